//! RPCs from the owner of a task queue to the leader of a task's shard.

use bytes::Bytes;
use everlog_api::backend::{HistoryRead, Order};
use everlog_engine::{
    entity::EntityRequest,
    queue,
    standalone::{
        StandaloneKey,
        request::{StandaloneRequest, StartStandaloneTask},
    },
    workflow::{
        reply::{HistorySpan, Reply, WorkflowTaskReply},
        request::{Request, StartActivityTask, StartQueryTask, StartWorkflowTask},
    },
};
use everlog_proto::api::{
    history::v1::HistoryEvent,
    workflowservice::v1::{PollActivityTaskQueueResponse, PollWorkflowTaskQueueResponse},
};
use everlog_state::base::{
    codec::Proto,
    reject::Reject,
    token::{DeliveryId, TaskToken},
};
use everlog_types::key::{RunKey, WorkflowKey};
use serde::{Deserialize, Serialize};

use super::{DispatchedTask, speculation::Speculation};
use crate::drivers::{
    cluster,
    context::NodeContext,
    history,
    rpc::{Handlers, rpcs},
};

/// Maximum size of the history that the reply to a start carries, in rows and in bytes. The
/// poller's node reads a longer one.
const CARRIED_ROWS_MAX: usize = 16;
const CARRIED_BYTES_MAX: usize = 64 << 10;

/// Starts a matched task for its poller. The reply is `None` if the task is no longer pending.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum StartTask {
    Workflow(WorkflowKey, StartWorkflowTask),
    Activity(WorkflowKey, StartActivityTask),
    Query(WorkflowKey, StartQueryTask),
    StandaloneActivity(StandaloneKey, StartStandaloneTask),
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum StartedTask {
    /// Carries the range of the history, and its rows only if they are few and recent. The poller's
    /// node may have a replica of the others.
    Workflow {
        response: Proto<PollWorkflowTaskQueueResponse>,
        run: RunKey,
        from: i64,
        to: i64,
        rows: Vec<Bytes>,
        suffix: Vec<Proto<HistoryEvent>>,
    },
    /// With the id of the event from which a large input must be read.
    Activity(Proto<PollActivityTaskQueueResponse>, Option<i64>),
}

/// Reports that no worker polls the queue of a sticky workflow task or of a query.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct ReportNoPoller {
    pub workflow: WorkflowKey,
    pub run_id: String,
    pub scheduled_event_id: i64,
    pub query: Option<u64>,
    pub sticky: bool,
}

/// Asks for the pending tasks of a run to be offered again soon.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct RequestOffer(pub RunKey);

/// Makes a started task pending again, because it reached no worker. Idempotent: a token identifies
/// one start.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct ReturnTask(pub TaskToken);

rpcs! {
    StartTask => Option<StartedTask>, batched = true;
    ReportNoPoller => ();
    RequestOffer => (), batched = true;
    ReturnTask => ();
}

pub(super) fn register(handlers: &mut Handlers, context: &NodeContext) {
    handlers.add(&(context.clone(), Speculation::default()), start_task);
    handlers.add(context, async |context, report| {
        let ReportNoPoller { workflow, run_id, scheduled_event_id, query, sticky } = report;
        let request = Request::NoPoller { run_id, scheduled_event_id, query, sticky };
        context.call((workflow, request)).await.map(drop)
    });
    handlers.add(context, async |context, RequestOffer(run)| {
        context.offer_again(&run);
        Ok(())
    });
    handlers.add(context, async |context, ReturnTask(token)| {
        let run = token.run.clone();
        if let Some(request) = queue::returned(token) {
            context.call(request).await?;
        }
        context.offer_again(&run);
        Ok(())
    });
}

async fn start_task(
    (context, speculation): (NodeContext, Speculation),
    start: StartTask,
) -> Result<Option<StartedTask>, Reject> {
    let is_query = matches!(start, StartTask::Query(..));
    let delivery = start.delivery();
    let request = EntityRequest::from(start);
    let group = context.group(context.router.shard_of_slot(request.entity().slot()))?;

    cluster::ensure_caught_up(&context).await?;
    // A query has no effect that could happen twice.
    if !is_query {
        speculation.admit(group).await?;
    }
    // Wait out a leadership transfer, which would have to commit this start first.
    group.transfer_finished().await;

    let reply = context.call(request).await?;
    if let Some((id, token)) = delivery.zip(reply.task_tokens().pop()) {
        context.machine.deliveries().hold(id, token.into());
    }

    Ok(match reply {
        Reply::WorkflowTask(task) => {
            let WorkflowTaskReply { response, history } = *task;
            let rows = recent_rows(&context, &history);
            let HistorySpan { run, from, to, suffix, .. } = history;
            let suffix = suffix.into_iter().map(Proto).collect();
            Some(StartedTask::Workflow { response: Proto(response), run, from, to, rows, suffix })
        }
        Reply::ActivityTask(task, input_event_id) => {
            Some(StartedTask::Activity(Proto(*task), input_event_id))
        }
        _ => None,
    })
}

/// The rows of a short history, if they are in memory. A follower applies an entry only when the
/// next one arrives, so the poller's node would have to ask for them.
fn recent_rows(context: &NodeContext, span: &HistorySpan) -> Vec<Bytes> {
    if span.to < span.from {
        return Vec::new();
    }

    let read = HistoryRead {
        from: span.from,
        to: span.to,
        order: Order::Forward,
        rows_max: CARRIED_ROWS_MAX,
        bytes_max: CARRIED_BYTES_MAX,
        is_urgent: true,
    };
    let rows = history::read_recent(&context.tables, &span.run, read);
    // A read returns a single row whatever its size.
    rows.filter(|rows| rows[0].len() <= CARRIED_BYTES_MAX).unwrap_or_default()
}

impl StartTask {
    fn delivery(&self) -> Option<DeliveryId> {
        match self {
            StartTask::Workflow(_, start) => DeliveryId::of(&start.request_id),
            StartTask::Activity(_, start) => DeliveryId::of(&start.request_id),
            StartTask::StandaloneActivity(_, start) => DeliveryId::of(&start.request_id),
            // Its shard offers it to the next owner of its queue, whether or not it has started.
            StartTask::Query(..) => None,
        }
    }

    /// `None` if the request does not start a task.
    pub(super) fn new(request: EntityRequest) -> Option<StartTask> {
        Some(match request {
            EntityRequest::Workflow(key, Request::StartWorkflowTask(start)) => {
                StartTask::Workflow(key, start)
            }
            EntityRequest::Workflow(key, Request::StartActivityTask(start)) => {
                StartTask::Activity(key, start)
            }
            EntityRequest::Workflow(key, Request::StartQueryTask(start)) => {
                StartTask::Query(key, start)
            }
            EntityRequest::Standalone(key, StandaloneRequest::StartActivityTask(start)) => {
                StartTask::StandaloneActivity(key, start)
            }
            _ => return None,
        })
    }
}

impl From<StartTask> for EntityRequest {
    fn from(start: StartTask) -> EntityRequest {
        match start {
            StartTask::Workflow(key, start) => (key, Request::StartWorkflowTask(start)).into(),
            StartTask::Activity(key, start) => (key, Request::StartActivityTask(start)).into(),
            StartTask::Query(key, start) => (key, Request::StartQueryTask(start)).into(),
            StartTask::StandaloneActivity(key, start) => {
                (key, StandaloneRequest::StartActivityTask(start)).into()
            }
        }
    }
}

impl From<StartedTask> for DispatchedTask {
    fn from(task: StartedTask) -> DispatchedTask {
        match task {
            StartedTask::Workflow { response, run, from, to, rows, suffix } => {
                let suffix = suffix.into_iter().map(|event| event.0).collect();
                let history = HistorySpan { run, from, to, rows, suffix };
                DispatchedTask::Workflow(Box::new(WorkflowTaskReply {
                    response: response.0,
                    history,
                }))
            }
            StartedTask::Activity(task, _) => DispatchedTask::Activity(Box::new(task.0)),
        }
    }
}
