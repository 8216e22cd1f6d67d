//! The single faults of `Env`, and the work that seeds must leave alone.

use std::sync::{
    Arc,
    atomic::{AtomicU32, Ordering},
};

use everlog_client::{
    ClientError,
    api::{
        common::v1::WorkflowExecution,
        history::v1::history_event::Attributes,
        workflowservice::v1::{PauseActivityRequest, pause_activity_request},
    },
    prelude::*,
};
use everlog_testing::{Env, days};
use tokio::sync::{Notify, mpsc};

use crate::mistake::mistake;

#[derive(Clone, Default)]
struct Effects(Arc<AtomicU32>);

#[activity(start_to_close = "1h")]
async fn count(acx: &Acx) -> Result<u32> {
    Ok(acx.dep::<Effects>().0.fetch_add(1, Ordering::Relaxed) + 1)
}

#[activity(start_to_close = "1h", retry(max = 1))]
async fn once(acx: &Acx) -> Result<u32> {
    Ok(acx.dep::<Effects>().0.fetch_add(1, Ordering::Relaxed) + 1)
}

#[workflow]
async fn counter(cx: &Cx, is_local: bool) -> Result<u32> {
    Ok(if is_local { cx.local(count, ()).await? } else { cx.call(count, ()).await? })
}

#[everlog_testing::test]
async fn a_repeated_activity_has_two_effects_and_one_call(env: &Env) -> Result<()> {
    env.activity(count);
    for (is_local, calls) in [(false, 1), (true, 2)] {
        env.dep(Effects::default());
        env.repeat(count);
        assert_eq!(env.start(counter, is_local).await?.result().await?, 2);
        assert_eq!(env.calls(count).len(), calls);
    }
    Ok(())
}

#[workflow]
async fn at_most_once(cx: &Cx) -> Result<u32> {
    Ok(cx.call(once, ()).await?)
}

#[test]
fn a_requested_fault_that_is_withheld_fails_the_test() {
    let message = mistake(async |env| -> Result<u32> {
        env.dep(Effects::default());
        env.activity(once);
        env.repeat(once);
        Ok(env.start(at_most_once, ()).await?.result().await?)
    });
    assert!(
        message.starts_with("the requested fault `repeat-activity` of `once` was not injected"),
        "{message}"
    );
}

#[workflow]
async fn two_at_once(cx: &Cx) -> Result<u32> {
    let (first, second) = join!(cx.call(count, ()), cx.call(once, ()));
    Ok(first? + second?)
}

#[everlog_testing::test]
async fn a_delayed_activity_is_overtaken(env: &Env) -> Result<()> {
    env.dep(Effects::default());
    env.activity(count);
    env.activity(once);
    env.delay(count);
    let both = env.start(two_at_once, ()).await?;
    both.result().await?;

    let completed =
        both.history().await?.events.into_iter().filter_map(|event| match event.attributes? {
            Attributes::ActivityTaskCompletedEventAttributes(it) => Some(it.scheduled_event_id),
            _ => None,
        });
    assert_eq!(completed.collect::<Vec<_>>(), [6, 5]);
    Ok(())
}

/// Returns whether it has been replayed, and whether continue-as-new is suggested.
#[workflow]
async fn observer(cx: &Cx, go: Signals<()>, seen: State<(bool, bool)>) -> Result<()> {
    let is_replayed = cx.is_replaying();
    cx.sleep(days(1)).await?;
    seen.set((is_replayed, cx.is_history_long()));
    Ok(go.recv().await?)
}

#[everlog_testing::test]
async fn a_workflow_is_replayed_or_gets_the_suggestion(env: &Env) -> Result<()> {
    let faults: [fn(&Env); 3] = [|_| {}, Env::drop_cache, Env::suggest_continue_as_new];
    for (fault, expected) in faults.into_iter().zip([(false, false), (true, false), (false, true)])
    {
        fault(env);
        let handle = env.start(observer, ()).await?;
        env.skip(days(2)).await;
        assert_eq!(handle.query(observer::seen).await?, expected);
        handle.signal(observer::go, ()).await?;
        handle.result().await?;
    }
    Ok(())
}

#[everlog_testing::test]
async fn a_start_whose_response_is_lost_starts_one_workflow(env: &Env) -> Result<()> {
    let effects = Effects::default();
    env.dep(effects.clone());
    env.activity(count);
    env.lose_response();
    assert_eq!(env.start(counter, false).id("once").await?.result().await?, 1);
    env.skip(days(1)).await;
    assert_eq!(effects.0.load(Ordering::Relaxed), 1);
    Ok(())
}

/// Its first attempt never ends.
#[activity(start_to_close = "1h")]
async fn hang(acx: &Acx) -> Result<u32> {
    if acx.attempt() == 1 {
        acx.dep::<Arc<Notify>>().notify_one();
        std::future::pending::<()>().await;
    }
    Ok(acx.attempt())
}

#[workflow]
async fn hangs(cx: &Cx) -> Result<u32> {
    Ok(cx.call(hang, ()).await?)
}

#[everlog_testing::test]
async fn an_activity_survives_its_node_but_not_its_worker(env: &Env) -> Result<()> {
    let started = Arc::new(Notify::new());
    env.dep(started.clone());
    env.activity(hang);
    let began = env.now();
    let handle = env.start(hangs, ()).await?;
    started.notified().await;

    env.kill_node().await;
    assert_eq!(handle.describe().await?.pending_activities[0].attempt, 1);
    env.kill_worker().await;
    assert_eq!(handle.result().await?, 2);
    assert!(
        env.now().duration_since(began)? < everlog_testing::hours(1),
        "the timeout is not waited out"
    );
    assert_eq!(env.calls(hang).len(), 1, "the second attempt replaces the first");
    Ok(())
}

/// The pause stands for a race: the completion of an attempt can outlive its worker, and then no
/// other attempt follows.
#[everlog_testing::test]
async fn a_lost_attempt_counts_until_another_replaces_it(env: &Env) -> Result<()> {
    let started = Arc::new(Notify::new());
    env.dep(started.clone());
    env.activity(hang);
    let handle = env.start(hangs, ()).await?;
    started.notified().await;

    let pause = PauseActivityRequest {
        namespace: "default".into(),
        execution: Some(WorkflowExecution {
            workflow_id: handle.id().into(),
            ..Default::default()
        }),
        activity: Some(pause_activity_request::Activity::Type("hang".into())),
        ..Default::default()
    };
    env.client().service().pause_activity(pause).await?;
    env.kill_worker().await;
    assert_eq!(env.calls(hang).len(), 1);
    Ok(())
}

#[activity(start_to_close = "1h")]
async fn ask(acx: &Acx) -> Result<u32> {
    acx.dep::<mpsc::UnboundedSender<String>>().send(acx.token())?;
    acx.leave_open().await
}

#[workflow]
async fn asks(cx: &Cx) -> Result<u32> {
    let (answer, first, second) = join!(cx.call(ask, ()), cx.call(once, ()), cx.call(once, ()));
    Ok(answer? + first? + second?)
}

#[everlog_testing::chaos(seeds = 5)]
async fn seeds_spare_a_token_and_a_single_attempt(env: &Env) -> Result<()> {
    let (tokens, mut asked) = mpsc::unbounded_channel::<String>();
    env.dep(tokens);
    env.dep(Effects::default());
    env.activity(ask);
    env.activity(once);

    let handle = env.start(asks, ()).await?;
    let token = asked.recv().await.expect("a token");
    match env.client().activity(token).complete(10_u32).await {
        // After a lost response, the repeat of the call finds the activity completed.
        Ok(()) | Err(ClientError::NotFound(_)) => {}
        Err(error) => return Err(error.into()),
    }
    assert_eq!(handle.result().await?, 13);
    Ok(())
}

/// The maximum, so that only a lost task times out, and not one that a busy machine delays.
const TASK_TIMEOUT: Duration = Duration::from_secs(120);

#[workflow]
async fn crowd(cx: &Cx) -> Result<()> {
    let children = (0..10).map(|number| {
        cx.child(counter, false).id(format!("child-{number}")).task_timeout(TASK_TIMEOUT)
    });
    cx.join_all(children).await.into_iter().try_for_each(|counted| counted.map(drop))?;
    Ok(())
}

#[everlog_testing::chaos(seeds = 5, faults(kill_worker))]
async fn no_task_of_a_busy_worker_has_to_time_out(env: &Env) -> Result<()> {
    env.dep(Effects::default());
    env.activity(count);
    env.workflow(counter);
    env.start(crowd, ()).id("crowd").task_timeout(TASK_TIMEOUT).await?.result().await?;

    for id in (0..10).map(|number| format!("child-{number}")).chain(["crowd".to_owned()]) {
        let events = env.client().handle_untyped(&id).history().await?.events;
        let timeout = events.iter().position(|event| {
            matches!(event.attributes, Some(Attributes::WorkflowTaskTimedOutEventAttributes(_)))
        });
        if let Some(at) = timeout {
            panic!("a task of {id} has timed out: {:?}", &events[at.saturating_sub(4)..=at]);
        }
    }
    Ok(())
}
