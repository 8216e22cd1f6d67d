//! A run that an operator has reset.

use everlog_client::api::common::v1::WorkflowExecution;
use everlog_client::api::enums::v1::EventType;
use everlog_client::api::workflowservice::v1::ResetWorkflowExecutionRequest;
use everlog_client::prelude::*;
use everlog_testing::{Env, hours};

#[activity(start_to_close = "10s")]
async fn note(key: String) -> Result<String> {
    Ok(key)
}

#[workflow]
async fn lottery(cx: &Cx, bet: Updates<u32>) -> Result<(u32, u64)> {
    cx.call(note, format!("{} {}", cx.info().run_id, cx.random())).await?;
    let (bet, reply) = bet.recv().await?;
    reply.send(());
    Ok((bet, cx.random()))
}

#[everlog_testing::test]
async fn a_reset_run_keeps_its_history_reapplies_updates_and_reseeds(env: &Env) -> Result<()> {
    env.activity(note);
    let handle = env.start(lottery, ()).id("lottery").await?;
    env.skip(hours(1)).await;
    let events = handle.history().await?.events;
    let point = events.iter().rfind(|event| event.event_type() == EventType::WorkflowTaskCompleted);
    handle.update(lottery::bet, 5).await?;
    let first = handle.result().await?;
    let reset = ResetWorkflowExecutionRequest {
        namespace: "default".into(),
        workflow_execution: Some(WorkflowExecution { workflow_id: "lottery".into(), ..Default::default() }),
        workflow_task_finish_event_id: point.expect("a task").event_id,
        request_id: everlog_client::new_id(),
        ..Default::default()
    };
    env.client().service().reset_workflow_execution(reset).await?;
    let second = env.client().handle::<lottery>("lottery").result().await?;
    assert!(second.0 == 5 && second.1 != first.1, "{first:?}, then {second:?}");
    Ok(())
}
