//! Non-cancellable scopes.

use std::future::Future;
use std::panic::Location;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};

use super::Cx;
use crate::replay::command::CallSite;
use crate::replay::state::RunState;

/// The future of [`Cx::shielded`].
#[must_use = "futures do nothing unless awaited"]
pub struct Shielded<F> {
    state: Rc<RunState>,
    work: Pin<Box<F>>,
    at: CallSite,
    /// The work has awaited a call, and has not finished.
    is_under_way: bool,
}

impl<F: Future> Shielded<F> {
    #[track_caller]
    pub(super) fn new(cx: &Cx, work: F) -> Self {
        Self {
            state: Rc::clone(&cx.state),
            work: Box::pin(work),
            at: Location::caller(),
            is_under_way: false,
        }
    }
}

impl<F: Future> Future for Shielded<F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        let Self { state, work, is_under_way, .. } = &mut *self;
        let calls_polled = state.calls_polled.get();
        let polled = state.shield(|| work.as_mut().poll(context));
        *is_under_way = polled.is_pending() && (*is_under_way || state.calls_polled.get() > calls_polled);
        polled
    }
}

impl<F> Drop for Shielded<F> {
    fn drop(&mut self) {
        if self.is_under_way
            && let Some(state) = RunState::current()
        {
            state.report_dropped_shield(self.at);
        }
    }
}
