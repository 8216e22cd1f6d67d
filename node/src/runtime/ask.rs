//! Questions of schedules, carried to the workflows that they are about.
//!
//! Nothing is kept here: a schedule asks again what was not answered. The workflow's shard answers, here or
//! on the node that leads it, and the result of a run that has closed is read where it was written.

use std::time::Duration;

use everlog_engine::{
    base::{key::WorkflowKey, reject::Reject, rows},
    schedule::ask::{Ask, Asked},
    workflow::{execution::Execution, reply::Reply, run_rows},
};
use everlog_proto::api::history::v1::HistoryEvent;

use crate::runtime::{
    context::NodeContext,
    history,
    rpc::{self, NodeMessage, NodeReply, misfit},
    state_machine,
};
use everlog_api::backend::{HistoryRead, Order};

/// How long an answer may take beyond what the question itself waits for.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);

/// Asks wherever the workflow lives.
pub async fn anywhere(context: &NodeContext, workflow: &WorkflowKey, ask: &Ask) -> Asked {
    let timeout = match ask {
        Ask::Watch { timeout_ms, .. } => Duration::from_millis(*timeout_ms) + ANSWER_TIMEOUT,
        _ => ANSWER_TIMEOUT,
    };
    let answer = async {
        let shard = context.router.shard_of(&workflow.namespace_id, &workflow.workflow_id);
        let message = NodeMessage::Ask { workflow: workflow.clone(), ask: ask.clone() };
        match rpc::send_within(context, shard, message, timeout).await {
            Ok(NodeReply::Asked(answer)) => answer,
            Ok(_) => Asked::Rejected(misfit()),
            Err(reject) => Asked::Rejected(reject),
        }
    };
    tokio::time::timeout(timeout, answer)
        .await
        .unwrap_or_else(|_| Asked::Rejected(Reject::Unavailable("no answer in time".into())))
}

/// Asks a workflow whose shard this node leads.
pub async fn ask_workflow(context: &NodeContext, workflow: &WorkflowKey, ask: &Ask) -> Asked {
    let answer = context.call((workflow.clone(), ask.request(&workflow.workflow_id))).await;
    let event = match &answer {
        Ok(Reply::State(state)) if !state.execution.is_running() => {
            match last_event(context, &state.execution).await {
                Ok(event) => event,
                Err(reject) => return Asked::Rejected(reject),
            }
        }
        _ => None,
    };
    ask.conclude(
        answer,
        |_| event,
        |run_id| {
            let value = context.tables.get(&rows::execution_key(&workflow.run(run_id)))?;
            Some(state_machine::state_of::<Execution>(value).ok()?.origin.request_id.clone())
        },
    )
}

/// The event that closed a run.
async fn last_event(context: &NodeContext, execution: &Execution) -> Result<Option<HistoryEvent>, Reject> {
    let id = execution.close_event_id;
    let read = HistoryRead { from: id, to: id, order: Order::Forward, rows_max: 1, bytes_max: usize::MAX };
    let rows = history::read(context, execution.key(), read).await?;
    let events =
        rows.iter().filter_map(|row| run_rows::decode_history(row).ok()).flat_map(|history| history.events);
    Ok(events.into_iter().find(|event| event.event_id == id))
}
