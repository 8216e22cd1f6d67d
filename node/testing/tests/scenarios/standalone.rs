//! Activities that a client starts.

use everlog_client::TimeoutKind;
use everlog_client::client::{ExecutionStatus, ReusePolicy};
use everlog_client::codec::Encryption;
use everlog_client::prelude::*;
use everlog_testing::Env;

/// Fails once, and returns the idempotency keys of both attempts.
#[activity(start_to_close = "1m", retry(initial = "1h"))]
async fn keys(acx: &Acx) -> Result<(String, String)> {
    acx.heartbeat(&acx.idempotency_key());
    Ok((acx.last_heartbeat().ok_or(Error::new("once more"))?, acx.idempotency_key()))
}

#[activity(start_to_close = "1h", retry(max = 1))]
async fn unanswered(acx: &Acx) -> Result<()> {
    acx.leave_open().await
}

#[everlog_testing::test]
async fn a_standalone_activity_is_retried_with_a_key_of_its_own(env: &Env) -> Result<()> {
    env.activity(keys);
    env.activity(unanswered);
    let start = || env.client().start_activity(keys, ()).id("keys");
    let first = start().await?;
    let (key, again) = first.result().await?;
    assert_eq!(key, again);
    assert!(matches!(
        start().reuse(ReusePolicy::Reject).await,
        Err(ClientError::AlreadyStarted { .. })
    ));
    assert_ne!(start().await?.result().await?.0, key);
    assert_eq!((first.result().await?.0, first.describe().await?.attempt), (key, 2));

    let late = env.client().start_activity(unanswered, ()).await?.result().await;
    assert!(matches!(
        late,
        Err(ActivityError::Failed(CallError::Timeout(TimeoutKind::StartToClose, _)))
    ));
    Ok(())
}

#[everlog_testing::test]
async fn a_handle_stops_only_its_own_activity(env: &Env) -> Result<()> {
    let start = || env.client().start_activity(keys, ()).id("idle").queue("without-workers");
    let first = start().await?;
    assert_eq!(start().or_attach().await?.run_id(), first.run_id());
    first.cancel().await?;
    assert!(matches!(first.result().await, Err(ActivityError::Failed(CallError::Cancelled))));
    let second = start().await?;
    assert!(first.terminate("late").await.is_err());
    assert_eq!(second.describe().await?.execution.status, ExecutionStatus::Running);
    second.terminate("enough").await?;
    assert_eq!(Error::from(second.result().await.unwrap_err()).kind(), "Terminated");

    env.skip(Duration::from_secs(3)).await;
    let listed = env.client().list_activities("ActivityId = 'idle'").page_rows(1).collect().await?;
    let status =
        |run| listed.iter().find(|row| Some(row.run_id.as_str()) == run).map(|row| row.status);
    assert_eq!(status(first.run_id()), Some(ExecutionStatus::Cancelled));
    assert_eq!(status(second.run_id()), Some(ExecutionStatus::Terminated));
    Ok(())
}

#[workflow]
async fn calls_keys(cx: &Cx) -> Result<(String, String)> {
    Ok(cx.call(keys, ()).await?)
}

#[everlog_testing::test]
async fn descriptions_decode_heartbeat_details(env: &Env) -> Result<()> {
    let client = env.connect().queue("sealed").codec(Encryption::new("key", &[7; 32])).await?;
    let (alone, caller) =
        (client.start_activity(keys, ()).await?, client.start(calls_keys, ()).await?);
    let worker = Worker::new(&client, "sealed").workflow(calls_keys).activity(keys);
    worker.run_during(env.skip(Duration::from_secs(3))).await?;
    let pending = caller.describe().await?.pending_activities.remove(0);
    for (key, run) in [
        (pending.last_heartbeat::<String>(), caller.run_id()),
        (alone.describe().await?.last_heartbeat(), alone.run_id()),
    ] {
        assert!(key.expect("details").starts_with(run.expect("a run")));
    }
    Ok(())
}
