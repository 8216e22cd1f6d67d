//! Computation whose time grows with a payload, such as compression and JSON.
//!
//! A worker of the runtime that spends a second on one response delays every task in its queue,
//! including replication. Such work therefore leaves the runtime, and only one piece per core runs
//! at a time, so that the runtime's threads keep their share of the processor.

use std::sync::LazyLock;

use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::Semaphore;

/// Smaller payloads take about a millisecond or less, and are not worth a change of threads.
const BYTES_MIN: usize = 64 << 10;

static CORES: LazyLock<Semaphore> =
    LazyLock::new(|| Semaphore::new(std::thread::available_parallelism().map_or(1, usize::from)));

/// Runs work on a payload of about this many bytes, without delaying other tasks.
pub async fn offload<T>(bytes: usize, work: impl FnOnce() -> T) -> T {
    if bytes < BYTES_MIN || Handle::current().runtime_flavor() == RuntimeFlavor::CurrentThread {
        return work();
    }

    let _core = CORES.acquire().await.expect("it is never closed");
    tokio::task::block_in_place(work)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn other_tasks_run_during_large_work() {
        let (sender, receiver) = std::sync::mpsc::channel();
        let work = move || {
            tokio::spawn(async move { sender.send(()) });
            receiver.recv_timeout(std::time::Duration::from_secs(60))
        };
        assert_eq!(tokio::spawn(offload(BYTES_MIN, work)).await.unwrap(), Ok(()));
    }
}
