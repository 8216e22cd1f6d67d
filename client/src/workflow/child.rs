//! Child workflows.

use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use everlog_proto::api::command::v1::StartChildWorkflowExecutionCommandAttributes;
use everlog_proto::api::common::v1::{Memo, Payload, Payloads, SearchAttributes, WorkflowType};
use everlog_proto::api::enums::v1::ParentClosePolicy as WirePolicy;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::Cx;
use super::awaited::Awaited;
use crate::client::ReusePolicy;
use crate::codec::{self, CodecError};
use crate::error::{AppError, CallError, Error};
use crate::priority::{set_fairness, set_priority};
use crate::replay::command::{CallSite, Command, StartChild, to_queue};
use crate::replay::seq::Series;
use crate::retry::Retry;
use crate::time::to_wire;

/// What happens to a child when its parent closes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum ParentClosePolicy {
    /// It is terminated.
    #[default]
    Terminate,
    /// It is asked to stop.
    Cancel,
    /// It goes on.
    Abandon,
}

/// A child workflow that is started. Dropping it before it is finished asks the child to stop; if the parent
/// closes at once, only [`Child::on_close`] is sure to count.
///
/// If the workflow is cancelled, so is the child, and its parent waits until it has stopped.
///
/// ```
/// # use everlog_client::prelude::*;
/// # #[workflow] async fn ship(cx: &Cx, parcel: u32) -> Result<u32> { Ok(parcel) }
/// # #[workflow] async fn audit(cx: &Cx, parcels: u32) -> Result<()> { Ok(()) }
/// #[workflow]
/// async fn order(cx: &Cx, parcels: u32) -> Result<u32> {
///     let shipped = cx.join_all((0..parcels).map(|n| cx.child(ship, n).id(format!("ship-{n}")))).await;
///     let mut audit = cx.child(audit, parcels).on_close(ParentClosePolicy::Abandon);
///     audit.started().await?;
///     audit.detach();
///     Ok(shipped.into_iter().filter(|parcel| parcel.is_ok()).count() as u32)
/// }
/// ```
///
/// # Errors
/// [`CallError::Other`] of the kind `AlreadyStarted` if a workflow with its id is running, and `Terminated` if
/// somebody has terminated it.
#[must_use = "a child that is dropped is cancelled; `.await` it, or `.detach()` it"]
pub struct Child<Out, E = Error>(Awaited<Out, E>);

impl<Out, E> Child<Out, E> {
    pub(super) fn start(cx: &Cx, name: &str, input: Result<Payloads, CodecError>, at: CallSite) -> Self {
        let workflow_id = cx.state.child_id();
        let start = |input| {
            let attributes = StartChildWorkflowExecutionCommandAttributes {
                workflow_id,
                workflow_type: Some(WorkflowType { name: name.to_owned() }),
                task_queue: Some(to_queue(cx.info().task_queue.clone())),
                input: Some(input),
                header: cx.state.header_to_wire(),
                parent_close_policy: WirePolicy::Terminate as i32,
                ..Default::default()
            };
            cx.state.begin(Series::Other, format!("child({name})"), at, |seq| {
                Command::StartChild(Box::new(StartChild { seq, attributes, summary: None, at }))
            })
        };
        Self(Awaited::new(cx, input.map(start)))
    }

    /// The workflow id; random if none is given, and the same one in every replay.
    #[doc = example!(r#"cx.child(order, 500).id("order-7").await?;"#)]
    pub fn id(self, id: impl Into<String>) -> Self {
        self.with(|child| child.workflow_id = id.into())
    }

    /// The task queue, if it is not the parent's.
    #[doc = example!(r#"cx.child(order, 500).queue("orders").await?;"#)]
    pub fn queue(self, queue: impl Into<String>) -> Self {
        self.with(|child| child.task_queue = Some(to_queue(queue.into())))
    }

    /// What happens to it when this workflow closes.
    #[doc = example!("cx.child(order, 500).on_close(ParentClosePolicy::Cancel).await?;")]
    pub fn on_close(self, policy: ParentClosePolicy) -> Self {
        let policy = match policy {
            ParentClosePolicy::Terminate => WirePolicy::Terminate,
            ParentClosePolicy::Cancel => WirePolicy::RequestCancel,
            ParentClosePolicy::Abandon => WirePolicy::Abandon,
        };
        self.with(|child| child.parent_close_policy = policy as i32)
    }

    /// How long it may take, over all its runs.
    #[doc = example!("cx.child(order, 500).execution_timeout(60 * MINUTE).await?;")]
    pub fn execution_timeout(self, timeout: Duration) -> Self {
        self.with(|child| child.workflow_execution_timeout = Some(to_wire(timeout)))
    }

    /// How long one run may take.
    #[doc = example!("cx.child(order, 500).run_timeout(10 * MINUTE).await?;")]
    pub fn run_timeout(self, timeout: Duration) -> Self {
        self.with(|child| child.workflow_run_timeout = Some(to_wire(timeout)))
    }

    /// How long a worker may take for one workflow task.
    #[doc = example!("cx.child(order, 500).task_timeout(MINUTE).await?;")]
    pub fn task_timeout(self, timeout: Duration) -> Self {
        self.with(|child| child.workflow_task_timeout = Some(to_wire(timeout)))
    }

    /// When it is repeated after it failed.
    #[doc = example!("cx.child(order, 500).retry(&Retry::new().max(3)).await?;")]
    pub fn retry(self, retry: &Retry) -> Self {
        self.with(|child| child.retry_policy = Some(retry.to_wire()))
    }

    /// What happens if a run with its id has closed.
    #[doc = example!(r#"cx.child(order, 500).reuse(ReusePolicy::AllowAfterFailure).id("order-7").await?;"#)]
    pub fn reuse(self, policy: ReusePolicy) -> Self {
        self.with(|child| child.workflow_id_reuse_policy = policy.to_wire() as i32)
    }

    /// Repeats it at these times, such as `"0 9 * * MON-FRI"`. It never returns then.
    #[doc = example!(r#"cx.child(order, 500).cron("@hourly").detach();"#)]
    pub fn cron(self, times: impl Into<String>) -> Self {
        self.with(|child| child.cron_schedule = times.into())
    }

    /// How soon its tasks, and those of its activities, are handed out: 1 before 2. Without it, the parent's priority
    /// counts.
    #[doc = example!("cx.child(order, 500).priority(1).await?;")]
    pub fn priority(self, priority: u32) -> Self {
        self.with(|child| set_priority(&mut child.priority, priority))
    }

    /// Shares workers fairly with the tasks of other keys; see [`Start::fairness`](crate::client::Start::fairness).
    #[doc = example!(r#"cx.child(order, 500).fairness("tenant-3", 2.0).await?;"#)]
    pub fn fairness(self, key: impl Into<String>, weight: f32) -> Self {
        self.with(|child| set_fairness(&mut child.priority, key.into(), weight))
    }

    /// A note that lists show.
    ///
    /// # Panics
    /// If the value cannot be written as JSON, which fails the task until the code is mended.
    #[doc = example!(r#"cx.child(order, 500).memo("note", "a gift").await?;"#)]
    pub fn memo(self, key: impl Into<String>, value: impl Serialize) -> Self {
        let (key, value) = (key.into(), written(codec::encode(&value)));
        self.with(|child| drop(child.memo.get_or_insert_with(Memo::default).fields.insert(key, value)))
    }

    /// A search attribute, by which workflows are listed.
    ///
    /// # Panics
    /// If the value cannot be written as JSON, which fails the task until the code is mended.
    #[doc = example!(r#"cx.child(order, 500).search_attribute("Region", "eu").await?;"#)]
    pub fn search_attribute(self, name: impl Into<String>, value: impl Serialize) -> Self {
        let (name, value) = (name.into(), written(codec::encode_attribute(&value)));
        self.with(|child| {
            let attributes = child.search_attributes.get_or_insert_with(SearchAttributes::default);
            attributes.indexed_fields.insert(name, value);
        })
    }

    /// What it is for, to be shown by the web interface.
    #[doc = example!(r#"cx.child(order, 500).summary("Tea for Ada").await?;"#)]
    pub fn summary(self, text: impl Into<String>) -> Self {
        self.0.configure(|command| {
            if let Command::StartChild(start) = command {
                start.summary = Some(text.into());
            }
        });
        self
    }

    /// Returns when the child runs. From then on it can be sent messages with [`Cx::workflow`].
    ///
    /// # Errors
    /// If it could not be started, or this workflow was cancelled before.
    #[doc = example!(
        r#"let mut child = cx.child(order, 500).id("order-7");"#,
        "child.started().await?;",
        r#"cx.workflow("order-7").send("hurry").await?;"#,
        "let paid = child.await?;"
    )]
    pub async fn started(&mut self) -> Result<(), CallError<Error>> {
        let Ok(ticket) = self.0.ticket else { return Ok(()) };
        poll_fn(|context| self.0.state.poll_started(ticket, context.waker())).await
    }

    /// Lets the child go on although nobody waits for its result. When this workflow closes, the child does what
    /// [`Child::on_close`] says.
    #[doc = example!(
        "let mut child = cx.child(order, 500).on_close(ParentClosePolicy::Abandon);",
        "child.started().await?;",
        "child.detach();"
    )]
    pub fn detach(self) {
        self.0.detach();
    }

    fn with(self, change: impl FnOnce(&mut StartChildWorkflowExecutionCommandAttributes)) -> Self {
        self.0.configure(|command| {
            if let Command::StartChild(start) = command {
                change(&mut start.attributes);
            }
        });
        self
    }
}

impl<Out: DeserializeOwned, E: AppError> Future for Child<Out, E> {
    type Output = Result<Out, CallError<E>>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.0).poll(context)
    }
}

fn written(value: Result<Payload, CodecError>) -> Payload {
    value.unwrap_or_else(|error| panic!("cx.child: {error}"))
}
