//! Handles that outlive their run, or their workflow.

use everlog_client::api::common::v1::WorkflowExecution;
use everlog_client::api::enums::v1::EventType;
use everlog_client::api::workflowservice::v1::ResetWorkflowExecutionRequest;
use everlog_client::client::{ExecutionStatus, Handle};
use everlog_client::prelude::*;
use everlog_testing::Env;

/// Publishes its number, and obeys one signal.
#[workflow]
async fn relay(cx: &Cx, number: u32) -> Result<u32> {
    cx.publish(&number);
    match cx.inbox::<String>().recv().await?.as_str() {
        "continue" => cx.continue_as_new(relay, number + 1).await,
        "fail" => Err(Error::new("as requested")),
        _ => Ok(number),
    }
}

/// Sends a signal, and waits for the next run without telling the handle about it.
async fn advance(env: &Env, handle: &Handle<relay>, signal: &str) -> Result<()> {
    let unbound = env.client().handle::<relay>(handle.id());
    let before = unbound.describe().await?.execution.run_id;
    handle.send(signal).await?;
    while unbound.describe().await?.execution.run_id == before {
        env.skip(Duration::from_secs(1)).await;
    }
    env.skip(Duration::from_secs(2)).await;
    Ok(())
}

/// Resets the current run to its first workflow task.
async fn reset(env: &Env, id: &str) -> Result<()> {
    let events = env.client().handle_untyped(id).history().await?.events;
    let point = events.iter().find(|event| event.event_type() == EventType::WorkflowTaskCompleted);
    let request = ResetWorkflowExecutionRequest {
        namespace: "default".into(),
        workflow_execution: Some(WorkflowExecution {
            workflow_id: id.into(),
            ..Default::default()
        }),
        workflow_task_finish_event_id: point.expect("a task").event_id,
        request_id: everlog_client::new_id(),
        ..Default::default()
    };
    env.client().service().reset_workflow_execution(request).await?;
    Ok(())
}

#[everlog_testing::test]
async fn a_handle_follows_its_workflow_and_never_reaches_the_next(env: &Env) -> Result<()> {
    let started = env.start(relay, 1).retry(Retry::new()).await?;
    let id = started.id();
    advance(env, &started, "continue").await?;
    let attached = env.start(relay, 0).id(id).or_attach().await?;
    let listed = env.client().handle::<relay>(id).run(attached.run_id().expect("a run"));
    advance(env, &started, "fail").await?;
    advance(env, &started, "continue").await?;
    assert_eq!(started.state::<u32>().await?, 3);
    reset(env, id).await?;
    let signalled = env.start(relay, 0).id(id).signal_with(relay::inbox, "return").await?;
    assert_eq!(started.result().await?, 3);
    let last = signalled.history().await?;

    let next = env.start(relay, 100).id(id).await?;
    for old in [&started, &attached, &signalled] {
        assert_eq!(old.history().await?, last);
        assert_eq!(old.describe().await?.execution.status, ExecutionStatus::Completed);
    }
    for old in [&started, &attached, &signalled, &listed] {
        for sent in [old.send("continue").await, old.cancel().await, old.terminate("late").await] {
            assert!(matches!(sent, Err(ClientError::NotFound(_))), "{sent:?}");
        }
        let updated = old.update_named::<()>("any", ()).await;
        assert!(
            matches!(updated, Err(UpdateError::Client(ClientError::NotFound(_)))),
            "{updated:?}"
        );
        assert_eq!((old.result().await?, old.state::<u32>().await?), (3, 3));
    }
    assert_eq!(listed.describe().await?.execution.status, ExecutionStatus::Failed);
    next.send("return").await?;
    assert_eq!(next.result().await?, 100);
    Ok(())
}

#[everlog_testing::test]
async fn a_handle_stops_a_later_run_of_its_workflow(env: &Env) -> Result<()> {
    let started = env.start(relay, 1).await?;
    advance(env, &started, "continue").await?;
    let attached = env.start(relay, 0).id(started.id()).or_attach().await?;
    assert_eq!(attached.state::<u32>().await?, 2);
    started.terminate("enough").await?;
    assert!(matches!(started.result().await, Err(ResultError::Terminated(_))));
    reset(env, started.id()).await?;
    attached.cancel().await?;
    assert!(matches!(started.result().await, Err(ResultError::Cancelled)));
    Ok(())
}
