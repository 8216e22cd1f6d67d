//! Waiting for time, and for the end.

use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::Duration;

use super::Cx;
use crate::error::{Cancelled, Elapsed};
use crate::replay::command::{CallSite, Command};
use crate::replay::state::{RunState, Ticket};

/// A timer that runs. Dropping it cancels it.
#[must_use = "a timer that is dropped is cancelled; `.await` it"]
pub struct Sleep {
    state: Rc<RunState>,
    ticket: Ticket,
    done: bool,
}

impl Sleep {
    pub(super) fn start(cx: &Cx, duration: Duration, at: CallSite) -> Self {
        Self { ticket: cx.state.start_timer(duration, at), state: Rc::clone(&cx.state), done: false }
    }

    /// What the timer is for, to be shown by the web interface.
    #[doc = example!(r#"cx.sleep(30 * MINUTE).summary("time to object").await?;"#)]
    pub fn summary(self, text: impl Into<String>) -> Self {
        let text = text.into();
        self.state.configure(self.ticket, |command| {
            if let Command::StartTimer { summary, .. } = command {
                *summary = Some(text);
            }
        });
        self
    }
}

impl Future for Sleep {
    type Output = Result<(), Cancelled>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let polled = self.state.poll_slot(self.ticket, context.waker());
        self.done |= polled.is_ready();
        polled.map_ok(|_| ())
    }
}

impl Drop for Sleep {
    fn drop(&mut self) {
        if !self.done {
            self.state.abandon(self.ticket);
        }
    }
}

/// A future that is given up after some time; see [`Cx::timeout`].
#[must_use = "futures do nothing unless awaited"]
pub struct Timeout<F> {
    future: Pin<Box<F>>,
    sleep: Sleep,
}

impl<F: Future> Timeout<F> {
    pub(super) fn new(future: F, sleep: Sleep) -> Self {
        Self { future: Box::pin(future), sleep }
    }
}

impl<F: Future> Future for Timeout<F> {
    type Output = Result<F::Output, Elapsed>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        if let Poll::Ready(output) = self.future.as_mut().poll(context) {
            return Poll::Ready(Ok(output));
        }
        match Pin::new(&mut self.sleep).poll(context) {
            Poll::Ready(Ok(())) => Poll::Ready(Err(Elapsed)),
            // The future is told of a cancellation as well, and may take its time.
            Poll::Ready(Err(Cancelled)) | Poll::Pending => Poll::Pending,
        }
    }
}

/// Returns when the cancellation of the workflow is requested.
#[must_use = "futures do nothing unless awaited"]
pub struct WaitCancelled {
    state: Rc<RunState>,
    wait: u64,
}

impl WaitCancelled {
    pub(super) fn new(cx: &Cx) -> Self {
        Self { wait: cx.state.next_wait(), state: Rc::clone(&cx.state) }
    }
}

impl Future for WaitCancelled {
    type Output = ();

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        self.state.poll_cancelled(self.wait, context.waker())
    }
}

impl Drop for WaitCancelled {
    fn drop(&mut self) {
        self.state.forget_cancel_wait(self.wait);
    }
}
