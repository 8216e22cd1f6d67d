//! Continue-as-new.

use std::future::{Future, IntoFuture, pending};
use std::panic::Location;
use std::pin::Pin;
use std::rc::Rc;

use everlog_proto::api::common::v1::Payload;
use serde::Serialize;

use super::condition::wait_for_handlers;
use crate::codec;
use crate::error::Severity;
use crate::replay::command::{CallSite, ContinueAsNew};
use crate::replay::meaning::Encoded;
use crate::replay::state::RunState;
use crate::retry::Retry;

/// A builder for continue-as-new; `.await` closes the current run and starts the next.
///
/// The next run inherits the memo, search attributes and retry policy unless they are overridden
/// here.
///
/// # Panics
/// If a value cannot be serialized as JSON. The workflow task then fails until the code is fixed.
#[must_use = "the next run starts when this is awaited"]
pub struct NextRun {
    state: Rc<RunState>,
    next: ContinueAsNew,
    at: CallSite,
}

impl NextRun {
    #[track_caller]
    pub(super) fn new(state: &Rc<RunState>, workflow: &str, input: Encoded) -> Self {
        Self {
            next: state.next_run_of(workflow, input),
            state: Rc::clone(state),
            at: Location::caller(),
        }
    }

    /// Sets a field of the memo.
    #[doc = example!(r#"cx.continue_as_new(order, 500).memo("month", 2).await;"#)]
    pub fn memo(mut self, name: impl Into<String>, value: impl Serialize) -> Self {
        self.next.memo.insert(name.into(), written(codec::encode(&value)));
        self
    }

    /// Sets a search attribute.
    #[doc = example!(r#"cx.continue_as_new(order, 500).search_attribute("Region", "eu").await;"#)]
    pub fn search_attribute(mut self, name: impl Into<String>, value: impl Serialize) -> Self {
        self.next.search_attributes.insert(name.into(), written(codec::encode_attribute(&value)));
        self
    }

    /// Sets the retry policy.
    #[doc = example!("cx.continue_as_new(order, 500).retry(Retry::none()).await;")]
    pub fn retry(mut self, retry: Retry) -> Self {
        self.next.retry = Some(retry.to_wire());
        self
    }

    /// Starts the next run of a pinned workflow on the current version of its deployment; see
    /// [`Cx::should_upgrade`](super::Cx::should_upgrade). That version must be able to decode the
    /// input and the unread signals.
    #[doc = example!("cx.continue_as_new(order, 500).upgrade().await;")]
    pub fn upgrade(mut self) -> Self {
        self.next.upgrades = true;
        self
    }

    /// Sets the task queue. Defaults to the current one.
    #[doc = example!(r#"cx.continue_as_new(order, 500).queue("archive").await;"#)]
    pub fn queue(mut self, queue: impl Into<String>) -> Self {
        self.next.queue = queue.into();
        self
    }
}

impl IntoFuture for NextRun {
    type Output = !;
    type IntoFuture = Pin<Box<dyn Future<Output = !>>>;

    fn into_future(self) -> Self::IntoFuture {
        let Self { state, next, at } = self;
        Box::pin(async move {
            let requested = state.tick();
            let _signals = state.hold_signals();
            if !next.input.payloads.is_empty() && !state.is_replaying() {
                report_early_input(&state, at);
            }

            wait_for_handlers(&state, at).await;
            assert!(
                !state.has_saga(),
                "cx.continue_as_new: the compensations of a saga would be lost. Continue after the saga"
            );
            assert!(
                next.input.payloads.is_empty() || state.state_changed.get() < requested,
                "cx.continue_as_new at {at}: a handler has changed a `State` after the input of the next run was \
                 computed. Await `cx.all_handlers_finished()` before computing it"
            );

            state.continue_as_new(next);
            pending().await
        })
    }
}

/// Reports an input that may miss the effect of a handler. With a `State`, a test fails even if it
/// wins that race.
fn report_early_input(state: &RunState, at: CallSite) {
    let may_race = state.may_race_with_handler();
    let is_racing = !state.poll_handlers_finished();
    let severity = if may_race && (is_racing || state.state_changed.get() > 0) {
        Severity::Error
    } else if may_race || is_racing {
        Severity::Warning
    } else {
        return;
    };

    let problem = format!(
        "computed the input of its next run at {at}, while another branch may be handling a message; await \
         `cx.all_handlers_finished()` first"
    );
    state.report(severity, &problem);
}

fn written(value: Result<Payload, codec::CodecError>) -> Payload {
    value.unwrap_or_else(|error| panic!("cx.continue_as_new: {error}"))
}
