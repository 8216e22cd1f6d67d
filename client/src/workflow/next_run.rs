//! Continue-as-new.

use std::future::{Future, IntoFuture, pending};
use std::pin::Pin;

use everlog_proto::api::common::v1::Payload;
use serde::Serialize;

use super::{Cx, Never};
use crate::codec;
use crate::replay::command::ContinueAsNew;
use crate::retry::Retry;

/// A builder for continue-as-new; `.await` closes the current run and starts the next.
///
/// The next run inherits the memo, search attributes and retry policy unless they are overridden here.
///
/// # Panics
/// If a value cannot be serialized as JSON. The workflow task then fails until the code is fixed.
#[must_use = "the next run starts when this is awaited"]
pub struct NextRun {
    cx: Cx,
    next: ContinueAsNew,
}

impl NextRun {
    pub(super) fn new(cx: &Cx, workflow: &str, input: codec::Payloads) -> Self {
        Self { next: cx.state.next_run_of(workflow, input), cx: cx.clone() }
    }

    /// Sets a field of the memo.
    #[doc = example!(r#"match cx.continue_as_new(order, 500).memo("month", 2).await {}"#)]
    pub fn memo(mut self, name: impl Into<String>, value: impl Serialize) -> Self {
        self.next.memo.insert(name.into(), written(codec::encode(&value)));
        self
    }

    /// Sets a search attribute.
    #[doc = example!(r#"match cx.continue_as_new(order, 500).search_attribute("Region", "eu").await {}"#)]
    pub fn search_attribute(mut self, name: impl Into<String>, value: impl Serialize) -> Self {
        self.next.search_attributes.insert(name.into(), written(codec::encode_attribute(&value)));
        self
    }

    /// Sets the retry policy.
    #[doc = example!("match cx.continue_as_new(order, 500).retry(Retry::none()).await {}")]
    pub fn retry(mut self, retry: Retry) -> Self {
        self.next.retry = Some(retry.to_wire());
        self
    }

    /// Sets the task queue. Defaults to the current one.
    #[doc = example!(r#"match cx.continue_as_new(order, 500).queue("archive").await {}"#)]
    pub fn queue(mut self, queue: impl Into<String>) -> Self {
        self.next.queue = queue.into();
        self
    }
}

impl IntoFuture for NextRun {
    type Output = Never;
    type IntoFuture = Pin<Box<dyn Future<Output = Never>>>;

    fn into_future(self) -> Self::IntoFuture {
        let Self { cx, next } = self;
        Box::pin(async move {
            let requested = cx.state.tick();
            let _signals = cx.state.hold_signals();
            if let Some(name) = cx.state.update_in_progress().filter(|_| !cx.is_replaying()) {
                cx.state.warn(&format!(
                    "computed the input of its next run while the update {name:?} is being handled; await \
                     `cx.all_handlers_finished()` first"
                ));
            }
            cx.all_handlers_finished().await;
            assert!(
                next.input.payloads.is_empty() || cx.state.state_changed.get() < requested,
                "cx.continue_as_new: an update handler has changed a `State` after the input of the next run was \
                 computed. Await `cx.all_handlers_finished()` before computing it"
            );
            cx.state.continue_as_new(next);
            pending().await
        })
    }
}

fn written(value: Result<Payload, codec::CodecError>) -> Payload {
    value.unwrap_or_else(|error| panic!("cx.continue_as_new: {error}"))
}
