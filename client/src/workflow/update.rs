//! Update channels.

use std::fmt::Display;
use std::future::Future;
use std::marker::PhantomData;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};

use everlog_proto::api::common::v1::Payloads;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::Cx;
use crate::codec;
use crate::error::{AppError, Cancelled};
use crate::failure;
use crate::replay::state::RunState;

/// A channel that receives the updates of one name. The caller of an update waits for its result.
///
/// An update is rejected if it arrives before the workflow has created this channel, or does not decode as `M`. An
/// accepted update is durable, but its caller gets an error if the run closes without completing it.
///
/// ```
/// # use everlog_client::prelude::*;
/// #[derive(Serialize, Deserialize)]
/// struct Decision {
///     by: String,
///     approve: bool,
/// }
///
/// #[workflow]
/// async fn approval(cx: &Cx, approver: String) -> Result<Option<bool>> {
///     let decisions = cx.updates("decide").validate(move |decision: &Decision| match decision.by == approver {
///         true => Ok(()),
///         false => Err("not yours"),
///     });
///     select! { cx;
///         decision = decisions.recv() => {
///             let (decision, reply) = decision?;
///             reply.send(decision.approve);
///             Ok(Some(decision.approve))
///         }
///         due = cx.sleep(Duration::from_secs(3 * 86_400)) => { due?; Ok(None) }
///     }
/// }
/// ```
pub struct Updates<M> {
    state: Rc<RunState>,
    name: Rc<str>,
    types: PhantomData<fn() -> M>,
}

impl<M: DeserializeOwned + 'static> Updates<M> {
    pub(super) fn new(cx: &Cx, name: &str) -> Self {
        let updates = Self { state: Rc::clone(&cx.state), name: name.into(), types: PhantomData };
        updates.validate(|_| Ok::<_, &str>(()))
    }

    /// Sets the validator. If `check` returns an error, the update is rejected, the caller receives the error, and
    /// nothing is recorded in the history. The validator is not called during replay.
    #[doc = example!(
        r#"let adds = cx.updates("add").validate(|cents: &u64| (*cents > 0).then_some(()).ok_or("nothing"));"#
    )]
    pub fn validate<R: Display>(self, check: impl Fn(&M) -> Result<(), R> + 'static) -> Self {
        let check = move |input: &Payloads| {
            let message = codec::decode_one(Some(input)).map_err(|error| error.to_string())?;
            check(&message).map_err(|reason| reason.to_string())
        };
        self.state.register_updates(&self.name, Rc::new(check));
        self
    }

    /// Receives the next update, in acceptance order, with the [`Reply`] that completes it.
    #[doc = example!(
        r#"let (cents, reply) = cx.updates::<u64>("add").recv().await?;"#,
        "reply.send(cx.call(charge, cents).await?);"
    )]
    pub fn recv(&self) -> ReceiveUpdate<M> {
        ReceiveUpdate {
            wait: self.state.next_wait(),
            shielded: self.state.shields.get() > 0,
            state: Rc::clone(&self.state),
            name: Rc::clone(&self.name),
            types: PhantomData,
        }
    }
}

/// The future of [`Updates::recv`].
#[must_use = "futures do nothing unless awaited"]
pub struct ReceiveUpdate<M> {
    state: Rc<RunState>,
    name: Rc<str>,
    wait: u64,
    shielded: bool,
    types: PhantomData<fn() -> M>,
}

impl<M: DeserializeOwned> Future for ReceiveUpdate<M> {
    type Output = Result<(M, Reply), Cancelled>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        loop {
            let polled = self.state.poll_update(&self.name, self.wait, self.shielded, context.waker());
            let (id, input) = match polled {
                Poll::Pending => return Poll::Pending,
                Poll::Ready(Err(cancelled)) => return Poll::Ready(Err(cancelled)),
                Poll::Ready(Ok(update)) => update,
            };
            let reply = Reply { state: Rc::clone(&self.state), id: Some(id) };
            match codec::decode_one(Some(&input)) {
                Ok(message) => return Poll::Ready(Ok((message, reply))),
                // An earlier version of the code accepted it with a different type.
                Err(error) => reply.answer(Err(Box::new(failure::plain(error.to_string(), "Codec", false)))),
            }
        }
    }
}

impl<M> Drop for ReceiveUpdate<M> {
    fn drop(&mut self) {
        self.state.forget_update_wait(&self.name, self.wait);
    }
}

/// Completes an update. Dropping it fails the update.
#[must_use = "the caller of the update waits for a reply"]
pub struct Reply {
    state: Rc<RunState>,
    /// `None` once the update is completed.
    id: Option<String>,
}

impl Reply {
    /// Completes the update with a result.
    ///
    /// # Panics
    /// If the value cannot be serialized as JSON. The workflow task then fails until the code is fixed.
    #[doc = example!(
        r#"let (name, reply) = cx.updates::<String>("greet").recv().await?;"#,
        r#"reply.send(format!("Hello, {name}!"));"#
    )]
    pub fn send(self, value: impl Serialize) {
        match codec::encode_one(&value) {
            Ok(value) => self.answer(Ok(value)),
            Err(error) => panic!("reply.send: {error}"),
        }
    }

    /// Fails the update.
    #[doc = example!(
        r#"let (_, reply) = cx.updates::<u64>("add").recv().await?;"#,
        r#"reply.fail(&Error::permanent("the order is closed"));"#
    )]
    pub fn fail(self, error: &impl AppError) {
        self.answer(Err(Box::new(failure::of_error(error))));
    }

    fn answer(mut self, outcome: Result<Payloads, Box<everlog_proto::api::failure::v1::Failure>>) {
        if let Some(id) = self.id.take() {
            self.state.answer_update(id, outcome);
        }
    }
}

impl Drop for Reply {
    fn drop(&mut self) {
        if let Some(id) = self.id.take() {
            let failure =
                failure::plain("the workflow dropped the update without a reply", "NoAnswer", false);
            self.state.answer_update(id, Err(Box::new(failure)));
        }
    }
}
