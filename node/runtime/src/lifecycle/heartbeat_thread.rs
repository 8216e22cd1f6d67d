//! The thread that sends and answers heartbeats, and decides about leadership.
//!
//! The main runtime cannot preempt a task, so a few large requests can keep all its threads busy for
//! longer than an election timeout. The operating system does preempt threads, and prefers one that
//! mostly sleeps. This one runs nothing that a caller can cause.

use std::io;

use everlog_raft::transport::Runtimes;
use tokio::runtime::{Builder, Handle, Runtime, RuntimeFlavor};

/// Owns the thread. Dropping it ends the thread and its tasks.
pub(super) struct HeartbeatThread {
    runtime: Option<Runtime>,
}

impl HeartbeatThread {
    /// Starts the thread, unless the caller has chosen to run the node on a single one.
    pub(super) fn start() -> io::Result<HeartbeatThread> {
        if Handle::current().runtime_flavor() == RuntimeFlavor::CurrentThread {
            return Ok(HeartbeatThread { runtime: None });
        }

        let mut builder = Builder::new_multi_thread();
        builder.worker_threads(1).thread_name("everlog-heartbeat").enable_all();
        Ok(HeartbeatThread { runtime: Some(builder.build()?) })
    }

    pub(super) fn runtimes(&self) -> Runtimes {
        let main = Handle::current();
        let heartbeat = self.runtime.as_ref().map_or(&main, Runtime::handle).clone();
        Runtimes { main, heartbeat }
    }
}

impl Drop for HeartbeatThread {
    fn drop(&mut self) {
        // An async function, in which this is dropped, must not wait for a thread.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}
