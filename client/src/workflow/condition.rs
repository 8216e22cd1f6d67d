//! Waiting for a condition.

use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};

use super::Cx;
use crate::error::Cancelled;
use crate::replay::command::CallSite;
use crate::replay::state::RunState;

/// The future of [`Cx::wait_until`].
#[must_use = "futures do nothing unless awaited"]
pub struct WaitUntil<F> {
    state: Rc<RunState>,
    wait: u64,
    at: CallSite,
    condition: F,
}

impl<F> WaitUntil<F> {
    pub(super) fn new(cx: &Cx, condition: F, at: CallSite) -> Self {
        Self { state: Rc::clone(&cx.state), wait: cx.state.tick(), at, condition }
    }
}

impl<F: Fn() -> bool> Future for WaitUntil<F> {
    type Output = Result<(), Cancelled>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        self.state.poll_condition(self.wait, (self.condition)(), self.at, context.waker())
    }
}

impl<F> Drop for WaitUntil<F> {
    fn drop(&mut self) {
        self.state.forget_condition(self.wait);
    }
}
