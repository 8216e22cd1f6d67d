//! Deterministic future combinators.
//!
//! The combinators of other crates poll in random order or in wake order. These poll in source
//! order. `select!`, `join!` and [`SelectAll`] poll every future each time; [`JoinAll`] may hold
//! thousands, so it polls only the woken ones.

use std::collections::{BTreeSet, VecDeque};
use std::future::Future;
use std::panic::Location;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};

use parking_lot::Mutex;

use super::Branch;
use crate::replay::command::CallSite;

/// A future, or its output until that is taken.
#[doc(hidden)]
pub enum MaybeDone<F: Future> {
    /// Still running.
    Running(Branch<F>),
    /// Finished; `None` once the result was taken.
    Done(Option<F::Output>),
}

impl<F: Future> MaybeDone<F> {
    /// Wraps a future.
    #[doc(hidden)]
    #[track_caller]
    pub fn new(future: impl IntoFuture<IntoFuture = F>) -> Self {
        MaybeDone::Running(Branch::new(future))
    }

    /// Polls the future unless it is finished. Returns whether it is finished.
    #[doc(hidden)]
    pub fn poll_done(&mut self, context: &mut Context<'_>) -> bool {
        if let MaybeDone::Running(future) = self {
            let Poll::Ready(output) = Pin::new(future).poll(context) else { return false };
            *self = MaybeDone::Done(Some(output));
        }
        true
    }

    /// Takes the output, if there is one.
    #[doc(hidden)]
    pub fn take(&mut self) -> Option<F::Output> {
        match self {
            MaybeDone::Running(_) => None,
            MaybeDone::Done(output) => output.take(),
        }
    }

    /// The result of a future that is known to be finished.
    ///
    /// # Panics
    /// If it is not.
    #[doc(hidden)]
    pub fn into_output(mut self) -> F::Output {
        match self.take() {
            Some(output) => output,
            None => panic!("the future is not finished"),
        }
    }
}

/// An ordered set of concurrent futures. Only woken futures are polled.
pub(super) struct Group<F: Future> {
    /// Excludes the prefix whose outputs were taken.
    futures: VecDeque<MaybeDone<F>>,
    /// The length of that prefix.
    taken: usize,
    running: usize,
    at: CallSite,
    woken: Arc<Woken>,
}

/// The positions of the futures that were woken.
#[derive(Default)]
struct Woken(Mutex<BTreeSet<usize>>);

/// The waker of one future in a group: records its position and wakes the group's task.
struct Part {
    position: usize,
    woken: Arc<Woken>,
    whole: Waker,
}

impl Wake for Part {
    fn wake(self: Arc<Self>) {
        self.woken.0.lock().insert(self.position);
        self.whole.wake_by_ref();
    }
}

impl<F: Future> Group<F> {
    #[track_caller]
    pub(super) fn new() -> Self {
        Self {
            futures: VecDeque::new(),
            taken: 0,
            running: 0,
            at: Location::caller(),
            woken: Arc::default(),
        }
    }

    pub(super) fn push(&mut self, future: impl IntoFuture<IntoFuture = F>) {
        self.woken.0.lock().insert(self.taken + self.futures.len());
        self.futures.push_back(MaybeDone::Running(Branch::at(future, self.at)));
        self.running += 1;
    }

    /// Polls the woken futures.
    pub(super) fn poll(&mut self, context: &mut Context<'_>) {
        self.poll_until(context, |_| false);
    }

    /// Polls the woken futures, but stops at the first output for which `is_fatal` holds, and takes
    /// it. The outputs after it can then no longer be taken.
    pub(super) fn poll_until(
        &mut self,
        context: &mut Context<'_>,
        is_fatal: fn(&F::Output) -> bool,
    ) -> Option<F::Output> {
        let mut woken = std::mem::take(&mut *self.woken.0.lock());
        while let Some(position) = woken.pop_first() {
            // A waker may outlive its future.
            let Some(index) = position.checked_sub(self.taken) else { continue };
            let Some(future @ MaybeDone::Running(_)) = self.futures.get_mut(index) else {
                continue;
            };

            let part =
                Part { position, woken: Arc::clone(&self.woken), whole: context.waker().clone() };
            let waker = Waker::from(Arc::new(part));
            if future.poll_done(&mut Context::from_waker(&waker)) {
                self.running -= 1;
            }

            if let MaybeDone::Done(output) = future
                && let Some(fatal) = output.take_if(|output| is_fatal(output))
            {
                self.woken.0.lock().append(&mut woken);
                return Some(fatal);
            }
        }
        None
    }

    /// The number of unfinished futures.
    pub(super) fn running(&self) -> usize {
        self.running
    }

    /// The result of the first future, if it has finished.
    pub(super) fn take_first(&mut self) -> Option<F::Output> {
        let output = self.futures.front_mut()?.take()?;
        self.futures.pop_front();
        self.taken += 1;
        Some(output)
    }
}

/// The future of [`Cx::join_all`](super::Cx::join_all).
#[must_use = "futures do nothing unless awaited"]
pub struct JoinAll<F: Future> {
    group: Group<F>,
}

impl<F: Future> JoinAll<F> {
    #[track_caller]
    pub(super) fn new<I>(futures: I) -> Self
    where
        I: IntoIterator,
        I::Item: IntoFuture<IntoFuture = F>,
    {
        let mut group = Group::new();
        for future in futures {
            group.push(future);
        }
        Self { group }
    }
}

impl<F: Future> Unpin for JoinAll<F> {}

impl<F: Future> Future for JoinAll<F> {
    type Output = Vec<F::Output>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        self.group.poll(context);
        if self.group.running() > 0 {
            return Poll::Pending;
        }
        Poll::Ready(std::iter::from_fn(|| self.group.take_first()).collect())
    }
}

/// The future of [`Cx::select_all`](super::Cx::select_all).
#[must_use = "futures do nothing unless awaited"]
pub struct SelectAll<F: Future> {
    futures: Vec<Branch<F>>,
    /// Kept until the others have stopped.
    winner: Option<(usize, F::Output)>,
}

impl<F: Future> Unpin for SelectAll<F> {}

impl<F: Future> SelectAll<F> {
    #[track_caller]
    pub(super) fn new<I>(futures: I) -> Self
    where
        I: IntoIterator,
        I::Item: IntoFuture<IntoFuture = F>,
    {
        let at = Location::caller();
        Self {
            futures: futures.into_iter().map(|future| Branch::at(future, at)).collect(),
            winner: None,
        }
    }
}

impl<F: Future> Future for SelectAll<F> {
    type Output = (usize, F::Output);

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        if self.winner.is_none() {
            for (position, future) in self.futures.iter_mut().enumerate() {
                if let Poll::Ready(output) = Pin::new(future).poll(context) {
                    self.winner = Some((position, output));
                    break;
                }
            }
        }

        if self.winner.is_some() {
            self.futures.retain_mut(|future| !future.poll_stop(context));
        }

        if self.futures.is_empty()
            && let Some(winner) = self.winner.take()
        {
            return Poll::Ready(winner);
        }
        Poll::Pending
    }
}
