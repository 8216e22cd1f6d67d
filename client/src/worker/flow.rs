//! Credit-based flow control for the activity results of one run.
//!
//! While a workflow task is in flight, the server buffers the run's new events. Beyond 100 events
//! or 2 MiB it fails the task. The retry replays the whole history, so it takes longer and
//! overflows again. A worker therefore spends credits on each result, and gets them back when the
//! result cannot be in that buffer any more.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Semaphore, SemaphorePermit, watch};
use tokio::time::timeout;

/// A result is two events. The rest of the buffer is left for signals, timers and children.
const CREDITS: usize = 40;
const CREDIT_BYTES: usize = 48 << 10;
/// The time for which a result keeps its credits if no workflow task follows: when the run's last
/// task was on this worker, and otherwise.
const HOLD_STICKY: Duration = Duration::from_secs(1);
const HOLD_REMOTE: Duration = Duration::from_millis(25);
/// The time for which a window waits for the first of many activities.
const LINGER: Duration = Duration::from_secs(10);

/// The windows of the runs that have a workflow task or an activity on this worker.
#[derive(Clone, Default)]
pub(super) struct Windows(Arc<Mutex<HashMap<String, Weak<Window>>>>);

pub(super) struct Window {
    all: Windows,
    run_id: String,
    credits: Semaphore,
    tasks: watch::Sender<Tasks>,
}

/// The run's workflow tasks on this worker.
#[derive(Default)]
struct Tasks {
    in_flight: usize,
    is_sticky: bool,
    /// The numbers of completions sent and answered.
    sent: u64,
    answered: u64,
}

/// A guard that counts a workflow task as in flight.
pub(super) struct TaskInFlight(Arc<Window>);

impl Windows {
    pub(super) fn of(&self, run_id: &str) -> Arc<Window> {
        let mut all = self.0.lock();
        if let Some(window) = all.get(run_id).and_then(Weak::upgrade) {
            return window;
        }

        let window = Arc::new(Window {
            all: self.clone(),
            run_id: run_id.to_owned(),
            credits: Semaphore::new(CREDITS),
            tasks: watch::Sender::default(),
        });
        all.insert(run_id.to_owned(), Arc::downgrade(&window));
        window
    }
}

impl Window {
    /// Takes the credits for a result of this size. `None` if that takes longer than `wait_max`.
    pub(super) async fn acquire(
        &self,
        bytes: usize,
        wait_max: Duration,
    ) -> Option<SemaphorePermit<'_>> {
        let count = (1 + bytes / CREDIT_BYTES).min(CREDITS) as u32;
        timeout(wait_max, self.credits.acquire_many(count)).await.ok()?.ok()
    }

    /// Waits until a result that the server has just acknowledged has left the buffer.
    pub(super) async fn flushed(&self) {
        let mut tasks = self.tasks.subscribe();
        let sent = tasks.borrow().sent;
        loop {
            let hold = if tasks.borrow().is_sticky { HOLD_STICKY } else { HOLD_REMOTE };
            if timeout(hold, tasks.wait_for(|tasks| tasks.answered > sent)).await.is_ok() {
                return;
            }
            if tasks.borrow().in_flight == 0 {
                return self.tasks.send_modify(|tasks| tasks.is_sticky = false);
            }
        }
    }

    pub(super) fn begin_task(self: Arc<Self>) -> TaskInFlight {
        self.tasks.send_modify(|tasks| {
            tasks.in_flight += 1;
            tasks.is_sticky = true;
        });
        TaskInFlight(self)
    }
}

impl Drop for Window {
    fn drop(&mut self) {
        let mut all = self.all.0.lock();
        // The run may already have a new window.
        if all.get(&self.run_id).is_some_and(|window| window.strong_count() == 0) {
            all.remove(&self.run_id);
        }
    }
}

impl TaskInFlight {
    /// Keeps the window, which knows that the run is on this worker, if so many commands could fill
    /// it.
    pub(super) fn expect_results(&self, commands: usize) {
        if commands > CREDITS {
            let window = Arc::clone(&self.0);
            tokio::spawn(async move {
                tokio::time::sleep(LINGER).await;
                drop(window);
            });
        }
    }

    /// Runs the request that completes a task, and so flushes the results that were acknowledged
    /// before it.
    pub(super) async fn complete<T>(&self, request: impl Future<Output = T>) -> T {
        self.0.tasks.send_modify(|tasks| tasks.sent += 1);
        let response = request.await;
        self.0.tasks.send_modify(|tasks| tasks.answered += 1);
        response
    }
}

impl Drop for TaskInFlight {
    fn drop(&mut self) {
        self.0.tasks.send_modify(|tasks| tasks.in_flight -= 1);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn only_a_later_completion_flushes_a_result() {
        let windows = Windows::default();
        let (window, task) = (windows.of("run"), windows.of("run").begin_task());
        let (mut before, mut during) = (Box::pin(window.flushed()), Box::pin(window.flushed()));
        assert_eq!(before.as_mut().now_or_never(), None);
        assert_eq!(task.complete(async { during.as_mut().now_or_never() }).await, None);
        assert_eq!((before.now_or_never(), during.as_mut().now_or_never()), (Some(()), None));
        task.complete(async {}).await;
        assert_eq!(during.now_or_never(), Some(()));
        drop((window, task));
        assert!(windows.0.lock().is_empty());
    }

    #[tokio::test]
    async fn a_large_result_fills_the_window_of_its_run() {
        let windows = Windows::default();
        let window = windows.of("run");
        let _credits = window.acquire(3 << 20, Duration::ZERO).await.unwrap();
        assert!(window.acquire(0, Duration::ZERO).await.is_none());
        assert!(windows.of("other").acquire(0, Duration::ZERO).await.is_some());
    }
}
