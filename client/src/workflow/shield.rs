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
    /// The source location, until the work has finished.
    unfinished: Option<CallSite>,
}

impl<F: Future> Shielded<F> {
    #[track_caller]
    pub(super) fn new(cx: &Cx, work: F) -> Self {
        Self { state: Rc::clone(&cx.state), work: Box::pin(work), unfinished: Some(Location::caller()) }
    }
}

impl<F: Future> Future for Shielded<F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        let Self { state, work, unfinished } = &mut *self;
        let polled = state.shield(|| work.as_mut().poll(context));
        unfinished.take_if(|_| polled.is_ready());
        polled
    }
}

impl<F> Drop for Shielded<F> {
    fn drop(&mut self) {
        if let Some(at) = self.unfinished {
            self.state.drop_shield(at);
        }
    }
}
