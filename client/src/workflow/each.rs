//! Bounded concurrency over many items (a sliding window).

use std::future::{Future, IntoFuture, poll_fn};
use std::ops::ControlFlow;
use std::pin::Pin;
use std::task::{Context, Poll};

use super::join::Group;

/// The future of [`Cx::each`](super::Cx::each).
#[must_use = "futures do nothing unless awaited"]
pub struct Each<I, F, T: IntoFuture> {
    items: I,
    begin: F,
    window: usize,
    running: usize,
    group: Group<T::IntoFuture>,
    outputs: Vec<T::Output>,
}

impl<I, F, T> Each<I, F, T>
where
    I: Iterator,
    F: FnMut(I::Item) -> T,
    T: IntoFuture,
{
    pub(super) fn new(items: I, window: usize, begin: F) -> Self {
        let window = window.max(1);
        let mut each = Self { items, begin, window, running: 0, group: Group::new(), outputs: Vec::new() };
        each.fill();
        each
    }

    /// Folds the values in item order, without collecting them. The first error stops the fold and cancels the futures
    /// in flight.
    ///
    /// # Errors
    /// The first error in the order of the items.
    #[doc = example!(
        "let charges = cx.each(1..=1_000, 100, |cents| cx.call(charge, cents));",
        "let paid = charges.try_fold(0, |sum, cents| sum + cents).await?;"
    )]
    pub async fn try_fold<S, V, E>(mut self, initial: S, mut add: impl FnMut(S, V) -> S) -> Result<S, E>
    where
        T: IntoFuture<Output = Result<V, E>>,
    {
        let mut sum = Some(initial);
        let ended = poll_fn(|context| {
            self.poll_all(context, |_, output| match output {
                Ok(value) => {
                    sum = sum.take().map(|sum| add(sum, value));
                    ControlFlow::Continue(())
                }
                Err(error) => ControlFlow::Break(error),
            })
        });
        match (ended.await, sum) {
            (ControlFlow::Continue(()), Some(sum)) => Ok(sum),
            (ControlFlow::Break(error), _) => Err(error),
            (ControlFlow::Continue(()), None) => unreachable!("the sum is put back after each value"),
        }
    }

    /// Starts futures until the window is full. Returns whether it started any.
    fn fill(&mut self) -> bool {
        let before = self.running;
        while self.running < self.window
            && let Some(item) = self.items.next()
        {
            self.group.push((self.begin)(item));
            self.running += 1;
        }
        self.running > before
    }

    /// Passes each output to `take` in item order, until all are done.
    fn poll_all<B>(
        &mut self,
        context: &mut Context<'_>,
        mut take: impl FnMut(&mut Vec<T::Output>, T::Output) -> ControlFlow<B>,
    ) -> Poll<ControlFlow<B>> {
        loop {
            self.running -= self.group.poll(context);
            while let Some(output) = self.group.take_first() {
                if let ControlFlow::Break(end) = take(&mut self.outputs, output) {
                    return Poll::Ready(ControlFlow::Break(end));
                }
            }
            if self.fill() {
                continue;
            }
            return if self.running > 0 { Poll::Pending } else { Poll::Ready(ControlFlow::Continue(())) };
        }
    }
}

impl<I, F, T: IntoFuture> Unpin for Each<I, F, T> {}

impl<I, F, T> Future for Each<I, F, T>
where
    I: Iterator,
    F: FnMut(I::Item) -> T,
    T: IntoFuture,
{
    type Output = Vec<T::Output>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let polled = self.poll_all(context, |outputs, output| {
            outputs.push(output);
            ControlFlow::<()>::Continue(())
        });
        polled.map(|_| std::mem::take(&mut self.outputs))
    }
}
