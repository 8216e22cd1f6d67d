//! The watchdog, which fails a test that has met an error or would never end.

use std::{
    collections::HashMap,
    sync::{Arc, mpsc},
    time::{Duration, SystemTime},
};

use everlog_chaos::INJECTED_FAULT;
use everlog_client::{Client, Severity, worker::TestHooks};
use everlog_embedded::testing::TimeSkipping;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::{oneshot, watch};

use crate::{diagnosis, scheduled::Scheduled};

const LIMITS_DEFAULT: Limits = Limits { attempts: 100, workflow_tasks: 2_000 };
const REAL_TIME_DEFAULT: Duration = Duration::from_secs(120);
/// Real time that a test may wait while nothing can make progress. It allows the test itself to
/// act, for example to send a signal or start a worker after a pause.
const STALL_MAX: Duration = Duration::from_secs(3);
/// A task without a worker holds the clock. A timeout that is due within this time is awaited in
/// real time.
const TIMEOUT_AWAITED_MAX: Duration = Duration::from_secs(30);
const DIAGNOSIS_MAX: Duration = Duration::from_secs(10);

pub(crate) struct Limits {
    pub(crate) attempts: u32,
    pub(crate) workflow_tasks: u32,
}

pub(crate) struct Watchdog {
    pub(crate) limits: watch::Sender<Limits>,
    pub(crate) real_time: watch::Sender<Duration>,
    pub(crate) scheduled: Scheduled,
    client: Client,
    time: Arc<TimeSkipping>,
    /// Set under seeds, whose faults cause many harmless warnings.
    is_quiet: bool,
    seen: Mutex<Seen>,
    /// The first error of the worker.
    error: watch::Sender<Option<String>>,
    /// The description of a loop or of retries that have exceeded their limit.
    endless: watch::Sender<Option<String>>,
}

#[derive(Default)]
struct Seen {
    /// By workflow id.
    workflow_tasks: HashMap<String, u32>,
    /// By run id and activity id.
    attempts: HashMap<(String, String), u32>,
    last_warning: Option<String>,
}

impl Watchdog {
    pub(crate) fn new(client: Client, time: Arc<TimeSkipping>, is_quiet: bool) -> Self {
        Self {
            limits: watch::Sender::new(LIMITS_DEFAULT),
            real_time: watch::Sender::new(REAL_TIME_DEFAULT),
            scheduled: Scheduled::default(),
            client,
            time,
            is_quiet,
            seen: Mutex::default(),
            error: watch::Sender::default(),
            endless: watch::Sender::default(),
        }
    }

    /// Prints a problem of the worker. The test harness captures it, and shows it if the test
    /// fails.
    pub(crate) fn print(&self, problem: &str) {
        if !self.is_quiet {
            eprintln!("{problem}");
        }
    }

    pub(crate) fn fail(&self, error: &str) {
        self.error.send_modify(|first| {
            first.get_or_insert_with(|| error.to_owned());
        });
    }

    pub(crate) fn error(&self) -> Option<String> {
        self.error.borrow().clone()
    }

    /// Resolves with the reason when the test must fail.
    pub(crate) async fn fails(&self) -> String {
        let mut report = tokio::select! {
            error = first(&self.error) => return error,
            why = first(&self.endless) => why,
            why = self.missing_worker() => why,
            why = self.out_of_time() => why,
            () = self.time.stalled(STALL_MAX) => {
                "the test is stalled: it waits for a result, but no timer or task is pending".to_owned()
            }
        };

        self.time.halt();
        if let Some(warning) = &self.seen.lock().last_warning {
            report.extend(["\n  last warning: ", warning.as_str()]);
        }
        tokio::select! {
            _ = diagnosis::describe(&self.client, &mut report) => {}
            () = sleep_on_thread(DIAGNOSIS_MAX) => {}
        }
        report
    }

    async fn missing_worker(&self) -> String {
        let mut before = None;
        loop {
            tokio::time::sleep(STALL_MAX).await;
            let soon = self.time.now() + TIMEOUT_AWAITED_MAX;
            if self.time.is_locked() || self.time.next_sleeper().is_some_and(|wakes| wakes < soon) {
                before = None;
                continue;
            }

            let soon = SystemTime::UNIX_EPOCH + soon.since(Default::default());
            match diagnosis::unpolled_task(&self.client, soon).await.unwrap_or_default() {
                Some(task) if before.as_ref() == Some(&task) => {
                    return format!("the test is stalled: {task}");
                }
                task => before = task,
            }
        }
    }

    async fn out_of_time(&self) -> String {
        let mut limits = self.real_time.subscribe();
        loop {
            let limit = *limits.borrow_and_update();
            tokio::select! {
                _ = limits.changed() => {}
                () = sleep_on_thread(limit) => {
                    return format!("the test has not ended after {limit:?} of real time; see `env.max_real_time`");
                }
            }
        }
    }

    /// Whether time is being skipped without a limit: for a result, and not for `Env::skip`.
    fn awaits_result(&self) -> bool {
        !self.time.is_locked() && self.time.next_sleeper().is_none()
    }
}

impl TestHooks for Watchdog {
    fn problem(&self, severity: Severity, message: &str) {
        match severity {
            Severity::Warning if message.contains(INJECTED_FAULT) => {}
            Severity::Warning => self.seen.lock().last_warning = Some(message.to_owned()),
            Severity::Error => self.fail(message),
        }
    }

    fn workflow_task(&self, workflow_id: &str) {
        let limit = self.limits.borrow().workflow_tasks;
        if self.awaits_result()
            && exceeds(
                self.seen.lock().workflow_tasks.entry(workflow_id.to_owned()).or_default(),
                limit,
            )
        {
            self.endless.send_replace(Some(format!(
                "workflow {workflow_id:?} seems to loop forever: it ran more than {limit} workflow tasks while \
                 the test waited for a result. Use `env.skip` to run it for a limited time, or raise \
                 `env.max_workflow_tasks`"
            )));
        }
    }

    fn scheduled(&self, queue: &str, type_name: &str) {
        self.scheduled.add(queue, type_name);
    }

    fn unlimited_attempt<'a>(
        &'a self,
        name: &'a str,
        run_id: &'a str,
        activity_id: &'a str,
    ) -> BoxFuture<'a, ()> {
        let key = (run_id.to_owned(), activity_id.to_owned());
        let limit = self.limits.borrow().attempts;
        let is_suspect = self.awaits_result()
            && exceeds(self.seen.lock().attempts.entry(key).or_default(), limit);

        // The attempt waits for the verdict, and holds the clock meanwhile.
        Box::pin(async move {
            if is_suspect
                && diagnosis::is_unlimited(&self.client, run_id, activity_id).await.unwrap_or(false)
            {
                self.endless.send_replace(Some(format!(
                    "activity {name:?} seems to be retried forever: {limit} attempts did not succeed. Limit its \
                     retry policy, return `Error::permanent`, or raise `env.max_attempts`"
)));
                std::future::pending().await
            }
        })
    }
}

/// Increments `count`. Returns true, and starts over, when it would exceed `limit`.
fn exceeds(count: &mut u32, limit: u32) -> bool {
    *count = if *count < limit { *count + 1 } else { 0 };
    *count == 0
}

/// Waits until the channel has a value.
async fn first(channel: &watch::Sender<Option<String>>) -> String {
    channel
        .subscribe()
        .wait_for(Option::is_some)
        .await
        .ok()
        .and_then(|value| value.clone())
        .unwrap_or_default()
}

/// A sleep that ends even if activities block all threads of the runtime.
async fn sleep_on_thread(time: Duration) {
    let (_cancel_on_drop, cancelled) = mpsc::channel::<()>();
    let (wake, woken) = oneshot::channel();
    std::thread::spawn(move || wake.send(cancelled.recv_timeout(time)));
    let _ = woken.await;
}
