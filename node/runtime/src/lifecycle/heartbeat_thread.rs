//! The thread that sends and answers heartbeats, and decides about leadership.
//!
//! The main runtime cannot preempt a task, so a few large requests can keep all its threads busy for
//! longer than an election timeout. The operating system does preempt threads, and prefers one that
//! mostly sleeps. This one runs nothing that a caller can cause.

use std::{
    io,
    sync::mpsc::{self, SendError, Sender},
};

use everlog_raft::transport::Runtimes;
use tokio::runtime::{Builder, Handle, Runtime, RuntimeFlavor};

/// Owns the thread. Dropping it ends the thread and its tasks in the background.
///
/// Those tasks keep the data directory locked. So a blocking task of the main runtime waits for
/// their end, and the directory is free once that runtime has shut down.
pub(super) struct HeartbeatThread {
    runtime: Option<Runtime>,
    /// Leads to the blocking task.
    reaper: Sender<Runtime>,
}

impl HeartbeatThread {
    /// Starts the thread, unless the caller has chosen to run the node on a single one.
    pub(super) fn start() -> io::Result<HeartbeatThread> {
        let (reaper, ended) = mpsc::channel();
        if Handle::current().runtime_flavor() == RuntimeFlavor::CurrentThread {
            return Ok(HeartbeatThread { runtime: None, reaper });
        }

        let mut builder = Builder::new_multi_thread();
        builder.worker_threads(1).thread_name("everlog-heartbeat").enable_all();
        let runtime = builder.build()?;

        // It cannot be spawned later: a runtime that is shutting down starts no blocking task.
        tokio::task::spawn_blocking(move || drop(ended.recv()));
        Ok(HeartbeatThread { runtime: Some(runtime), reaper })
    }

    pub(super) fn runtimes(&self) -> Runtimes {
        let main = Handle::current();
        let heartbeat = self.runtime.as_ref().map_or(&main, Runtime::handle).clone();
        Runtimes { main, heartbeat }
    }
}

impl Drop for HeartbeatThread {
    fn drop(&mut self) {
        let Some(runtime) = self.runtime.take() else { return };

        // An async function, in which this is dropped, must not wait for a thread. The reaper is
        // missing only if the main runtime shut down while the node was starting.
        if let Err(SendError(runtime)) = self.reaper.send(runtime) {
            runtime.shutdown_background();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{sync::Arc, time::Duration};

    use tokio::sync::oneshot;

    use super::*;

    #[test]
    fn no_task_outlives_the_main_runtime() {
        let main = Builder::new_multi_thread().worker_threads(1).build().expect("a runtime");
        let directory = Arc::new(());
        let held = Arc::clone(&directory);

        main.block_on(async {
            let thread = HeartbeatThread::start().expect("a thread");
            let (running, is_running) = oneshot::channel();
            thread.runtimes().heartbeat.spawn(async move {
                drop(running);
                // The thread stands still, as it may on a busy machine.
                std::thread::sleep(Duration::from_millis(200));
                drop(held);
            });
            let _: Result<(), _> = is_running.await;
        });
        drop(main);

        assert_eq!(Arc::strong_count(&directory), 1);
    }
}
