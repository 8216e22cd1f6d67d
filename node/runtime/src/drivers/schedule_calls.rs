//! Calls from a schedule to the workflows that it starts, watches and stops.
//!
//! Delivery is at least once: nothing is stored here, and a schedule repeats a call that got no
//! reply.

use std::time::Duration;

use everlog_admission::{Priority, Work};
use everlog_api::backend::HistoryRead;
use everlog_engine::{
    schedule::outbound::{OutboundReply, OutboundRequest},
    workflow::reply::Reply,
};
use everlog_proto::api::history::v1::HistoryEvent;
use everlog_state::{
    base::{reject::Reject, rows},
    workflow::{execution::Execution, history_rows},
};
use everlog_types::key::WorkflowKey;
use serde::{Deserialize, Serialize};

use super::{
    context::NodeContext,
    decoded::read_state,
    history, overrides,
    rpc::{Handlers, rpcs},
};

/// Timeout of a call, in addition to the duration of its long poll.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, Serialize, Deserialize)]
struct CallFromSchedule {
    workflow: WorkflowKey,
    call: OutboundRequest,
}

rpcs! { CallFromSchedule => OutboundReply; }

pub fn register(handlers: &mut Handlers, context: &NodeContext) {
    handlers.add(context, async |context, CallFromSchedule { workflow, call }| {
        Ok(handle(&context, &workflow, &call).await)
    });
}

/// Sends a call to the leader of the workflow's shard.
pub async fn send(
    context: &NodeContext,
    workflow: WorkflowKey,
    call: OutboundRequest,
) -> OutboundReply {
    if let OutboundRequest::Start(start) = &call {
        if context.is_storage_full(&workflow.namespace_id) {
            return OutboundReply::Rejected(Reject::Unavailable(
                "the disks are nearly full, or the namespace storage limit is exceeded".into(),
            ));
        }
        let rate = || {
            let limit = context.dynamic.api(&start.namespace).schedule_start_rate;
            limit.map_or(0.0, |limit| {
                limit / context.cluster.borrow().active_members().count().max(1) as f64
            })
        };
        context.schedule_starts.wait(&workflow.namespace_id, rate).await;
    }

    let (timeout, priority) = match call {
        OutboundRequest::Watch { timeout_ms, .. } => {
            (Duration::from_millis(timeout_ms) + CALL_TIMEOUT, Priority::Continue)
        }
        OutboundRequest::Start(_) => (CALL_TIMEOUT, Priority::New),
        _ => (CALL_TIMEOUT, Priority::Continue),
    };
    let is_long_poll = timeout > CALL_TIMEOUT;
    let seats = context
        .admission
        .admit(Work { is_long_poll, ..Work::new(&workflow.namespace_id, priority) })
        .await;

    let shard = context.router.shard_of_slot(workflow.slot());
    let reply = context.rpc.call_leader_within(shard, CallFromSchedule { workflow, call }, timeout);
    let timed_out =
        |_| Err(Reject::Unavailable("the workflow's shard did not reply in time".into()));
    let reply = seats.hold(tokio::time::timeout(timeout, reply)).await;
    reply.unwrap_or_else(timed_out).unwrap_or_else(OutboundReply::Rejected)
}

async fn handle(
    context: &NodeContext,
    workflow: &WorkflowKey,
    call: &OutboundRequest,
) -> OutboundReply {
    let reply =
        overrides::call(context, (workflow.clone(), call.request(&workflow.workflow_id)).into())
            .await;

    let event = match &reply {
        Ok(Reply::State(state)) if !state.execution.is_running() => {
            match last_event(context, &state.execution).await {
                Ok(event) => event,
                // The state has the status. Without the result, the schedule can still go on.
                Err(Reject::DataLoss(_)) => None,
                Err(reject) => return OutboundReply::Rejected(reject),
            }
        }
        _ => None,
    };

    call.conclude(
        reply,
        |_| event,
        |run_id| {
            let run = read_state::<Execution>(
                &context.tables,
                &rows::execution_key(&workflow.run(run_id)),
            );
            Some(run.ok()??.origin.request_id.clone())
        },
    )
}

/// The event that closed a run.
async fn last_event(
    context: &NodeContext,
    execution: &Execution,
) -> Result<Option<HistoryEvent>, Reject> {
    let id = execution.close_event_id;
    let rows = history::read(context, execution.key(), HistoryRead::event(id)).await?;
    let events = rows
        .iter()
        .filter_map(|row| history_rows::decode_history(row).ok())
        .flat_map(|history| history.events);
    Ok(events.into_iter().find(|event| event.event_id == id))
}
