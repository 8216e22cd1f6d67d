//! Workflow definitions and the API available to workflow code.
//!
//! A workflow interacts with the outside only through [`Cx`], whose methods return durable futures
//! that the engine can replay. A durable future takes effect when it is **created**, not when it is
//! first awaited, so two calls created one after the other run concurrently. A future that is
//! dropped unfinished is **cancelled**, unless it is detached.

mod awaited;
mod branch;
mod call;
mod child;
mod condition;
mod cx;
mod each;
mod external;
mod join;
mod local;
pub mod message;
mod next_run;
mod operation;
mod saga;
mod shield;
mod signal;
mod state;
mod timer;
mod topic;
mod update;

pub use crate::replay::info::Info;
pub use crate::replay::state::INBOX_SIGNAL;
pub use branch::Branch;
pub use call::Call;
pub use child::{Child, ParentClosePolicy};
pub use condition::WaitUntil;
pub use cx::{Cx, Recordable};
pub use each::Each;
pub use external::{External, Sent};
pub use join::{JoinAll, MaybeDone, SelectAll};
pub use local::Local;
pub use next_run::NextRun;
pub use operation::Operation;
pub use saga::{Saga, SagaCall};
pub use shield::Shielded;
pub use signal::{Receive, Signals};
pub use state::{Queries, State};
pub use timer::{Sleep, Timeout, WaitCancelled};
pub use topic::Topic;
pub use update::{ReceiveUpdate, Reply, Updates};

use std::future::Future;
use std::rc::Rc;
use std::sync::Arc;

use everlog_proto::api::common::v1::Payloads;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::codec::{self, CodecError};
use crate::error::{AppError, Error};
use crate::failure;
use crate::replay::Replayer;
use crate::replay::meaning::Encoded;
use crate::replay::run::{Definition, RunFailure};

/// A workflow definition. `#[workflow]` implements it for a unit type with the function's name.
pub trait Workflow: Copy + 'static {
    /// The function's arguments other than the context and the messages: `()`, the only one, or a
    /// tuple.
    type Input: 'static;
    /// The result type.
    type Output: Serialize + DeserializeOwned + 'static;
    /// The error type.
    type Error: AppError;
    /// The workflow type name.
    const NAME: &'static str;
    /// Whether its runs stay on the worker version that they started on. `None` leaves that to the
    /// worker.
    const PINNED: Option<bool> = None;

    /// Encodes the arguments, one payload each.
    fn encode(input: &Self::Input) -> Result<Payloads, CodecError>;
    /// Decodes the arguments.
    fn decode(payloads: Option<&Payloads>) -> Result<Self::Input, CodecError>;
    /// Runs the workflow function.
    fn run(
        cx: Cx,
        input: Self::Input,
    ) -> impl Future<Output = Result<Self::Output, Self::Error>> + 'static;
}

/// Stands for a workflow, or the result of an update, whose type is not known at compile time.
#[derive(Debug, Clone, Copy)]
pub enum Untyped {}

/// The result of a workflow as a client sees it. Implemented for each [`Workflow`], and for
/// [`Untyped`].
pub trait Returns: 'static {
    /// The result type.
    type Ok: DeserializeOwned;
    /// The error type.
    type Err: AppError;
}

impl<W: Workflow> Returns for W {
    type Ok = W::Output;
    type Err = W::Error;
}

impl Returns for Untyped {
    type Ok = serde_json::Value;
    type Err = Error;
}

/// Erases the types of a workflow.
pub(crate) fn definition<W: Workflow>() -> Definition {
    Definition {
        name: W::NAME,
        is_pinned: W::PINNED,
        start: Box::new(|state, input| {
            let input = W::decode(input)?;
            let cx = Cx::new(Rc::clone(&state));
            let future = W::run(cx, input);

            Ok(Box::pin(async move {
                match future.await {
                    Ok(output) => {
                        let result = state.encode(None, || codec::encode_one(&output));
                        Ok(result.unwrap_or_else(|error| {
                            state.fail_task(error.into());
                            Encoded::default()
                        }))
                    }
                    Err(error) => Err(RunFailure {
                        failure: failure::of_error(&error),
                        cancelled: error.is_cancelled(),
                    }),
                }
            }))
        }),
    }
}

impl Replayer {
    /// Registers a workflow.
    #[doc = example!(r#"Replayer::new().workflow(order).check_dir("histories")?;"#)]
    pub fn workflow<W: Workflow>(mut self, _: impl FnOnce() -> W) -> Self {
        self.workflows.insert(W::NAME, Arc::new(definition::<W>()));
        self
    }
}
