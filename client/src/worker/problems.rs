//! Problem reporting. A worker retries whatever fails, so an unreported problem looks like a
//! workflow that hangs.

use std::collections::HashMap;
use std::io::Write as _;
use std::sync::Arc;
use std::time::{Duration, Instant};

use everlog_proto::api::failure::v1::Failure;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tonic::Code;

use crate::activity::Task;
use crate::error::{ClientError, Severity};
use crate::failure::{self, UNKNOWN_ACTIVITY};

/// Fixed-window rate limit: at most `MESSAGES_MAX` distinct messages per topic in each window.
const WINDOW: Duration = Duration::from_secs(60);
const MESSAGES_MAX: usize = 5;

/// The hooks through which `everlog-testing` supervises its worker. Not a stable interface.
#[doc(hidden)]
pub trait TestHooks: Send + Sync {
    /// Receives every problem, without a rate limit.
    fn problem(&self, severity: Severity, message: &str);
    /// Called before each workflow task.
    fn workflow_task(&self, workflow_id: &str);
    /// Called for each activity, child workflow and next run that a workflow task schedules.
    fn scheduled(&self, queue: &str, type_name: &str);
    /// Awaited before each attempt of an activity that has neither maximum attempts nor a
    /// schedule-to-close timeout.
    fn unlimited_attempt<'a>(
        &'a self,
        name: &'a str,
        run_id: &'a str,
        activity_id: &'a str,
    ) -> BoxFuture<'a, ()>;
}

#[derive(Clone, Default)]
pub(super) struct Problems {
    pub(super) on_error: Option<Arc<dyn Fn(&str) + Send + Sync>>,
    pub(super) test: Option<Arc<dyn TestHooks>>,
    limiter: Arc<Mutex<Limiter>>,
}

impl Problems {
    /// Logs a problem, and passes it to the callback or else to stderr. Problems of one `topic`
    /// share a rate limit.
    pub(super) fn report(&self, severity: Severity, topic: &str, message: &str) {
        if let Some(test) = &self.test {
            test.problem(severity, message);
        }

        let admitted = self.limiter.lock().admit(Instant::now(), topic, message);
        let Some(message) = admitted else {
            tracing::debug!("{message}");
            return;
        };

        match severity {
            Severity::Warning => tracing::warn!("{message}"),
            Severity::Error => tracing::error!("{message}"),
        }

        match &self.on_error {
            Some(callback) => callback(&message),
            None if tracing::dispatcher::has_been_set() => {}
            // There is nowhere to report a failure to write to stderr.
            None => drop(writeln!(std::io::stderr(), "{message}")),
        }
    }

    /// Reports a failed request as "cannot `action` `object`".
    pub(super) fn request_failed(&self, action: &str, object: &str, error: &ClientError) {
        let is_invalid = matches!(error, ClientError::Codec(_))
            || error.code() == Some(Code::InvalidArgument)
            || error.is_too_large();
        let severity = if is_invalid { Severity::Error } else { Severity::Warning };
        let topic = format!("{action} {:?}", error.code());
        self.report(severity, &topic, &format!("cannot {action} {object:?}: {error}"));
    }

    /// Reports a failed attempt of an activity or a local activity.
    pub(super) fn attempt_failed(&self, task: &Task, failed: &Failure) {
        let Task { name, attempt, workflow_id, .. } = task;
        let error = failure::remote(failed);
        let (severity, verb) = match error.kind.as_str() {
            failure::PANIC => (Severity::Error, "panicked"),
            UNKNOWN_ACTIVITY | "Codec" => (Severity::Error, "failed"),
            _ => (Severity::Warning, "failed"),
        };

        let mut message = match workflow_id.as_str() {
            "" => format!("attempt {attempt} of activity {name:?} {verb}"),
            id => format!("attempt {attempt} of activity {name:?} of workflow {id:?} {verb}"),
        };
        for cause in std::iter::successors(Some(failed), |failed| failed.cause.as_deref()) {
            message.extend([": ", cause.message.as_str()]);
        }
        self.report(severity, &format!("activity {name} {severity:?}"), &message);
    }
}

/// The failure of an unregistered activity. It is retryable, because the next deployment may have
/// the activity.
pub(super) fn unknown_activity(name: &str) -> Box<Failure> {
    let message = format!("no activity named {name:?} is registered with this worker");
    Box::new(failure::plain(message, UNKNOWN_ACTIVITY, true))
}

#[derive(Default)]
struct Limiter {
    window_end: Option<Instant>,
    /// The messages of the current window, by topic.
    admitted: HashMap<String, Vec<String>>,
}

impl Limiter {
    /// The text to log, or `None` if the message is a repetition or exceeds the limit.
    fn admit(&mut self, now: Instant, topic: &str, message: &str) -> Option<String> {
        if self.window_end.is_none_or(|end| end <= now) {
            *self = Self { window_end: Some(now + WINDOW), admitted: HashMap::new() };
        }

        let admitted = self.admitted.entry(topic.to_owned()).or_default();
        if admitted.len() == MESSAGES_MAX || admitted.iter().any(|earlier| earlier == message) {
            return None;
        }

        admitted.push(message.to_owned());
        Some(match admitted.len() {
            MESSAGES_MAX => {
                format!("{message} (similar messages are suppressed for up to {WINDOW:?})")
            }
            _ => message.to_owned(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_hides_neither_other_topics_nor_the_next_window() {
        let (mut limiter, now) = (Limiter::default(), Instant::now());
        let logged: Vec<_> =
            (0..100).filter_map(|n| limiter.admit(now, "a", &(n / 2).to_string())).collect();
        assert_eq!(
            logged,
            ["0", "1", "2", "3", "4 (similar messages are suppressed for up to 60s)"]
        );
        assert!(limiter.admit(now, "b", "0").is_some());
        assert!(limiter.admit(now + WINDOW, "a", "0").is_some());
    }
}
