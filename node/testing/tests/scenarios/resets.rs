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
    reset(env, "lottery", point.expect("a task").event_id).await?;
    let second = env.client().handle::<lottery>("lottery").result().await?;
    assert!(second.0 == 5 && second.1 != first.1, "{first:?}, then {second:?}");
    Ok(())
}

#[workflow]
async fn tally(cx: &Cx, before: u32, add: Updates<u32>, sum: State<u32>) -> Result<()> {
    sum.set(before);
    // The original run takes all updates. A later one continues as new after each.
    loop {
        let (number, reply) = add.recv().await?;
        sum.set(sum.get() + number);
        reply.send(());
        if cx.now() > cx.info().start_time + hours(1) {
            cx.continue_as_new(tally, sum.get()).await
        }
    }
}

#[everlog_testing::test]
async fn reapplied_updates_survive_continue_as_new(env: &Env) -> Result<()> {
    let handle = env.start(tally, 0).id("tally").await?;
    for number in [1, 2, 4] {
        handle.update(tally::add, number).await?;
    }
    env.skip(hours(2)).await;
    reset(env, "tally", 4).await?;
    env.skip(hours(1)).await;
    assert_eq!(handle.query(tally::sum).await?, 7);
    Ok(())
}

#[workflow]
async fn slow_echo(cx: &Cx, echo: Updates<u32, u32>) -> Result<()> {
    loop {
        let (number, reply) = echo.recv().await?;
        cx.sleep(hours(24)).await?;
        reply.send(number);
    }
}

#[everlog_testing::test]
async fn the_result_of_an_update_follows_a_reset(env: &Env) -> Result<()> {
    let handle = env.start(slow_echo, ()).id("echo").await?;
    env.skip(hours(1)).await;
    let accepted = handle.update(slow_echo::echo, 7).start().await?;

    reset(env, "echo", 4).await?;
    env.skip(hours(25)).await;
    assert_eq!(accepted.result().await?, 7);
    Ok(())
}

pub(crate) async fn reset(env: &Env, id: &str, workflow_task_finish_event_id: i64) -> Result<()> {
    let reset = ResetWorkflowExecutionRequest {
        namespace: "default".into(),
        workflow_execution: Some(WorkflowExecution {
            workflow_id: id.into(),
            ..Default::default()
        }),
        workflow_task_finish_event_id,
        request_id: everlog_client::new_id(),
        ..Default::default()
    };
    Ok(env.client().service().reset_workflow_execution(reset).await.map(drop)?)
}
