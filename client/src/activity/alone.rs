//! Activities alone, as a unit test runs them: no worker, no server, no history.

use std::any::type_name;
use std::collections::HashMap;
use std::future::{Future, IntoFuture};
use std::marker::PhantomData;
use std::pin::Pin;
use std::sync::Arc;
use std::time::SystemTime;

use everlog_proto::api::common::v1::Payloads;
use serde::Serialize;

use super::acx::{Beats, Deps, Stop, Task};
use super::{Activity, Acx};
use crate::codec::{self, Argument, CodecError};

/// Runs an activity in the place where it is called, which no workflow may do.
///
/// ```
/// # use everlog_client::prelude::*;
/// #[activity(start_to_close = "5s")]
/// async fn greet(name: String) -> Result<String> {
///     Ok(format!("Hello, {name}!"))
/// }
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() {
/// assert_eq!(greet.test("ada").await.unwrap(), "Hello, ada!");
/// # }
/// ```
pub trait RunAlone<A: Activity> {
    /// One attempt; `.await` runs it. The arguments travel as they would over the wire.
    ///
    /// # Panics
    /// When it runs, if the arguments cannot be encoded, or not be decoded again, and if it is left open.
    fn test(self, input: impl Argument<A::Input>) -> Alone<A>;
}

impl<A: Activity, F: FnOnce() -> A> RunAlone<A> for F {
    fn test(self, input: impl Argument<A::Input>) -> Alone<A> {
        let options = self().options();
        let task = Task {
            name: A::NAME.to_owned(),
            activity_id: "1".to_owned(),
            workflow_id: "test".to_owned(),
            run_id: "test".to_owned(),
            attempt: 1,
            scheduled: SystemTime::now(),
            heartbeat_timeout: options.heartbeat,
            start_to_close: options.start_to_close,
            last_details: None,
            header: HashMap::new(),
            token: Vec::new(),
        };
        let input = input.with(A::encode);
        Alone { input, task, deps: Deps::default(), beats: Beats::new(), activity: PhantomData }
    }
}

/// An activity that is to run alone.
#[must_use = "it runs when it is awaited"]
pub struct Alone<A: Activity> {
    input: Result<Payloads, CodecError>,
    task: Task,
    deps: Deps,
    beats: Arc<Beats>,
    activity: PhantomData<fn() -> A>,
}

impl<A: Activity> Alone<A> {
    /// What `acx.dep::<T>()` finds.
    ///
    /// # Panics
    /// If there is one of this type already.
    #[doc = example!(
        "struct Bank;",
        "charge.test(500).dep(Bank).await?;"
    )]
    pub fn dep<T: Send + Sync + 'static>(mut self, value: T) -> Self {
        assert!(self.deps.insert(value), "a dependency of type {} is given twice", type_name::<T>());
        self
    }

    /// The number of the attempt, from 1.
    #[doc = example!("charge.test(500).attempt(3).await?;")]
    pub fn attempt(mut self, attempt: u32) -> Self {
        self.task.attempt = attempt;
        self
    }

    /// What the attempt before reported last.
    ///
    /// # Panics
    /// If the value cannot be encoded.
    #[doc = example!("charge.test(500).last_heartbeat(40).await?;")]
    pub fn last_heartbeat(mut self, details: impl Serialize) -> Self {
        self.task.last_details = Some(codec::encode_one(&details).expect("the details can be encoded"));
        self
    }

    /// The workflow has asked it to stop.
    #[doc = example!("assert!(charge.test(500).cancelled().await.is_err());")]
    pub fn cancelled(self) -> Self {
        self.beats.set_stop(Stop::Requested);
        self
    }
}

impl<A: Activity> IntoFuture for Alone<A> {
    type Output = Result<A::Output, A::Error>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send>>;

    fn into_future(self) -> Self::IntoFuture {
        let input = self.input.and_then(|input| A::decode(Some(&input)));
        let input = input.unwrap_or_else(|error| panic!("the arguments of {}: {error}", A::NAME));
        let running = A::run(Acx::new(self.task, Arc::clone(&self.beats), Arc::new(self.deps)), input);
        Box::pin(async move {
            tokio::select! {
                result = running => result,
                () = self.beats.are_left_open() => panic!("{} leaves its result to somebody else", A::NAME),
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use crate::prelude::*;

    #[activity(start_to_close = "5s")]
    async fn count(acx: &Acx, from: u32, step: u32) -> Result<u32> {
        if acx.is_cancelled() {
            return Err(Cancelled.into());
        }
        Ok(acx.last_heartbeat().unwrap_or(from) + step * acx.attempt() + acx.dep::<u32>())
    }

    #[tokio::test]
    async fn an_activity_runs_without_a_server() {
        assert_eq!(count.test((1, 2)).dep(100_u32).await.expect("a number"), 103);
        let again = count.test((1, 2)).dep(100_u32).attempt(3).last_heartbeat(7).await;
        assert_eq!(again.expect("a number"), 113);
        let error = count.test((1, 2)).cancelled().await.expect_err("it was cancelled");
        assert!(error.is_cancelled());
    }
}
