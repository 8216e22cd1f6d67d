//! Workflows that start, signal and cancel other workflows.

use std::sync::{Arc, Mutex};

use everlog_client::interceptor::{Attempt, Interceptor, Request, WorkflowTask};
use everlog_client::prelude::*;
use everlog_testing::{Env, days};

#[activity(start_to_close = "5s")]
async fn pack(parcel: u32) -> Result<u32> {
    Ok(parcel)
}

#[workflow]
async fn ship(cx: &Cx, parcel: u32) -> Result<u32> {
    cx.sleep(days(1)).await?;
    match cx.call(pack, parcel).await? {
        3 => Err(Error::permanent("lost").with_kind("Lost")),
        parcel => Ok(parcel * 10),
    }
}

#[workflow]
async fn order(cx: &Cx, parcels: u32) -> Result<Vec<String>> {
    let shipped =
        cx.join_all((0..parcels).map(|n| cx.child(ship, n).id(format!("ship-{n}")))).await;
    Ok(shipped.into_iter().map(|parcel| format!("{parcel:?}")).collect())
}

#[everlog_testing::test]
async fn children_run_at_the_same_time(env: &Env) -> Result<()> {
    env.activity(pack);
    env.workflow(ship);
    let begun = env.now();
    let shipped = env.start(order, 4_u32).await?.result().await?;
    assert_eq!(shipped, ["Ok(0)", "Ok(10)", "Ok(20)", "Err(App(Lost: lost))"]);
    assert!(env.now().duration_since(begun)? < days(2));
    Ok(())
}

/// Waits for a signal; if it is cancelled instead, takes a day to clean up.
#[workflow]
async fn waits(cx: &Cx) -> Result<String> {
    let told = cx.inbox::<String>().recv().await;
    match told {
        Ok(text) => Ok(text),
        Err(cancelled) => {
            cx.shielded(async { cx.sleep(days(1)).await }).await?;
            Err(cancelled.into())
        }
    }
}

#[workflow]
async fn gives_up(cx: &Cx, terminates: bool) -> Result<bool> {
    let mut child = cx.child(waits, ()).id("slow");
    if terminates {
        child = child.on_close(ParentClosePolicy::Terminate);
    }
    Ok(cx.timeout(days(3), child).await.is_err())
}

#[everlog_testing::test]
async fn a_child_that_is_dropped_cleans_up_although_its_parent_has_closed(env: &Env) -> Result<()> {
    env.workflow(waits);
    assert!(env.start(gives_up, false).await?.result().await?);
    let ended = env.client().handle::<waits>("slow").result().await;
    assert!(matches!(ended, Err(ResultError::Cancelled)), "{ended:?}");
    Ok(())
}

#[everlog_testing::test]
async fn a_child_is_terminated_with_its_parent_on_request(env: &Env) -> Result<()> {
    env.workflow(waits);
    assert!(env.start(gives_up, true).await?.result().await?);
    let ended = env.client().handle::<waits>("slow").result().await;
    assert!(matches!(ended, Err(ResultError::Terminated(_))), "{ended:?}");
    Ok(())
}

#[workflow]
async fn gives_up_and_waits(cx: &Cx) -> Result<bool> {
    let gave_up = cx.timeout(days(3), cx.child(waits, ()).id("slow")).await.is_err();
    cx.sleep(days(3)).await?;
    Ok(gave_up)
}

#[everlog_testing::test]
async fn a_child_that_is_dropped_is_cancelled_while_its_parent_runs(env: &Env) -> Result<()> {
    env.workflow(waits);
    let begun = env.now();
    let parent = env.start(gives_up_and_waits, ()).await?;
    env.skip(days(5)).await;
    let ended = env.client().handle::<waits>("slow").result().await;
    assert!(matches!(ended, Err(ResultError::Cancelled)), "{ended:?}");
    assert!(
        env.now().duration_since(begun)? < days(7),
        "the parent's close policy would end it only then"
    );
    assert!(parent.result().await?);
    Ok(())
}

#[workflow]
async fn cancelled_parent(cx: &Cx) -> Result<()> {
    cx.child(waits, ()).id("slow").await?;
    Ok(())
}

#[everlog_testing::test]
async fn a_cancelled_parent_waits_for_its_child(env: &Env) -> Result<()> {
    env.workflow(waits);
    let parent = env.start(cancelled_parent, ()).await?;
    env.skip(days(1)).await;
    let cancelled_at = env.now();
    parent.cancel().await?;
    let ended = parent.result().await;
    assert!(matches!(ended, Err(ResultError::Cancelled)), "{ended:?}");
    assert!(env.now().duration_since(cancelled_at)? >= days(1), "the child needed a day to stop");
    Ok(())
}

#[workflow]
async fn leaves(cx: &Cx) -> Result<()> {
    cx.child(waits, ()).id("free").on_close(ParentClosePolicy::Abandon).detach();
    Ok(())
}

#[workflow]
async fn tells(cx: &Cx, whom: String) -> Result<()> {
    Ok(cx.workflow(whom).signal(waits::inbox, "enough").await?)
}

#[everlog_testing::test]
async fn a_child_may_outlive_its_parent_and_receive_signals(env: &Env) -> Result<()> {
    env.workflow(waits);
    env.start(leaves, ()).await?.result().await?;
    env.start(tells, "free").await?.result().await?;
    assert_eq!(env.client().handle::<waits>("free").result().await?, "enough");
    let nobody = env.start(tells, "nobody").await?.result().await;
    assert!(nobody.is_err_and(|error| error.to_string().contains("\"nobody\" is not running")));
    Ok(())
}

#[workflow]
async fn stops(cx: &Cx, whom: String) -> Result<()> {
    Ok(cx.workflow(whom).cancel().await?)
}

#[everlog_testing::test]
async fn another_workflow_is_cancelled(env: &Env) -> Result<()> {
    let waiting = env.start(waits, ()).id("waiting").await?;
    env.start(stops, "waiting").await?.result().await?;
    assert!(matches!(waiting.result().await, Err(ResultError::Cancelled)));
    Ok(())
}

#[workflow]
async fn starts_a_second(cx: &Cx) -> Result<String> {
    match cx.child(waits, ()).id("one").await {
        Err(CallError::Other(error)) => Ok(error.kind),
        other => Ok(format!("{other:?}")),
    }
}

#[everlog_testing::test]
async fn a_child_whose_id_is_taken_does_not_start(env: &Env) -> Result<()> {
    let one = env.start(waits, ()).id("one").await?;
    assert_eq!(env.start(starts_a_second, ()).await?.result().await?, "AlreadyStarted");
    one.send("done").await?;
    one.result().await?;
    Ok(())
}

#[activity(start_to_close = "5s")]
async fn traced(acx: &Acx) -> Result<Option<String>> {
    Ok(acx.header("trace"))
}

#[workflow]
async fn traced_child(cx: &Cx, depth: u32) -> Result<Vec<Option<String>>> {
    let mut seen = match depth {
        0 => vec![cx.local(traced, ()).await?],
        1 => cx.continue_as_new(traced_child, 0_u32).await,
        depth => cx.child(traced_child, depth - 1).await?,
    };
    seen.extend([cx.header("trace"), cx.call(traced, ()).await?]);
    Ok(seen)
}

#[everlog_testing::test]
async fn a_header_is_propagated(env: &Env) -> Result<()> {
    env.activity(traced);
    let seen = env.start(traced_child, 2_u32).header("trace", "t-1").await?.result().await?;
    assert_eq!(seen, vec![Some("t-1".to_owned()); 5]);
    Ok(())
}

/// Adds a header to every start, and records activity attempts and workflow tasks.
#[derive(Default)]
struct Auditor(Mutex<Vec<String>>);

impl Interceptor for Auditor {
    fn request(&self, request: Request<'_>) {
        if let Request::Start(start) = request {
            let signature = everlog_client::codec::encode("t-2").expect("a text");
            start.header.get_or_insert_default().fields.insert("trace".into(), signature);
        }
    }

    fn activity<'a>(&'a self, acx: &'a Acx, attempt: Attempt<'a>) -> Attempt<'a> {
        Box::pin(async move {
            let ended = attempt.await;
            let line = format!("{} failed: {}", acx.activity_id(), ended.has_failed());
            self.0.lock().expect("no panic").push(line);
            ended
        })
    }

    fn workflow_task(&self, task: &WorkflowTask<'_>) {
        self.0.lock().expect("no panic").push(format!("{} {:?}", task.workflow_type, task.error));
    }
}

#[everlog_testing::test]
async fn an_interceptor_sees_all(env: &Env) -> Result<()> {
    let auditor = Arc::new(Auditor::default());
    let client = env.connect().interceptor(Arc::clone(&auditor)).queue("audited").await?;
    let worker = Worker::new(&client, "audited").workflow(traced_child).activity(traced);
    let started = client.start(traced_child, 0_u32).await?;
    worker
        .run_until(async {
            assert_eq!(started.result().await.expect("a result")[0], Some("t-2".into()))
        })
        .await?;
    let seen = auditor.0.lock().expect("no panic").clone();
    assert_eq!(
        seen,
        ["1 failed: false", "traced_child None", "2 failed: false", "traced_child None"]
    );
    Ok(())
}
