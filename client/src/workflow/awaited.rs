//! The future shared by activity calls, child workflows, Nexus operations and external requests.

use std::future::Future;
use std::marker::PhantomData;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};

use serde::de::DeserializeOwned;

use super::Cx;
use crate::codec::{self, CodecError};
use crate::error::{AppError, CallError, RemoteError};
use crate::failure;
use crate::replay::command::Command;
use crate::replay::state::{Resolution, RunState, Ticket, Until};

/// A durable future with a typed result. Dropping it unfinished cancels it.
pub(super) struct Awaited<Out, E> {
    pub(super) state: Rc<RunState>,
    /// An error if the input could not be encoded.
    pub(super) ticket: Result<Ticket, CodecError>,
    is_done: bool,
    types: PhantomData<fn() -> (Out, E)>,
}

impl<Out, E> Awaited<Out, E> {
    pub(super) fn new(cx: &Cx, ticket: Result<Ticket, CodecError>) -> Self {
        Self { state: Rc::clone(&cx.state), ticket, is_done: false, types: PhantomData }
    }

    /// Changes the command, which has not been sent yet.
    pub(super) fn configure(&self, change: impl FnOnce(&mut Command)) {
        if let Ok(ticket) = self.ticket {
            self.state.configure(ticket, change);
        }
    }

    pub(super) fn detach(mut self, until: Until) {
        self.is_done = true;
        match &self.ticket {
            Ok(ticket) => self.state.detach(*ticket, until),
            Err(error) => panic!("cannot detach a call: {error}"),
        }
    }
}

impl<Out: DeserializeOwned, E: AppError> Future for Awaited<Out, E> {
    type Output = Result<Out, CallError<E>>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let ticket = match &self.ticket {
            Ok(ticket) => *ticket,
            Err(error) => return Poll::Ready(Err(CallError::Other(codec_error(error)))),
        };
        let Poll::Ready(resolution) = self.state.poll_slot(ticket, context.waker()) else {
            return Poll::Pending;
        };
        self.is_done = true;
        Poll::Ready(match resolution {
            Ok(resolution) => outcome(resolution),
            Err(_) => Err(CallError::Cancelled),
        })
    }
}

impl<Out, E> Drop for Awaited<Out, E> {
    fn drop(&mut self) {
        if !self.is_done
            && let Ok(ticket) = self.ticket
        {
            self.state.abandon(ticket);
        }
    }
}

/// Converts a resolution into the caller's result.
fn outcome<Out: DeserializeOwned, E: AppError>(resolution: Resolution) -> Result<Out, CallError<E>> {
    match resolution {
        Resolution::Completed(result) => {
            codec::decode_one(result.as_ref()).map_err(|error| CallError::Other(codec_error(&error)))
        }
        Resolution::Failed(failure) => Err(failure::to_call_error(failure.as_deref())),
        Resolution::Rejected(error) => Err(CallError::Other(*error)),
        Resolution::Cancelled | Resolution::Fired => Err(CallError::Cancelled),
    }
}

pub(super) fn codec_error(error: &CodecError) -> RemoteError {
    RemoteError { kind: "Codec".into(), message: error.to_string(), retryable: false, cause: None }
}
