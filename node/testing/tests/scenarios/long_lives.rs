//! Workflows that outlive their runs, workers and releases.

use everlog_client::api::workflowservice::v1::{
    ListWorkersRequest, SetWorkerDeploymentCurrentVersionRequest,
};
use everlog_client::prelude::*;
use everlog_testing::{Env, hours};

use crate::{mistake::mistake, resets::reset};

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Continues as new after each deposit. A deposit of 0 takes a day, and one of 13 fails the run.
#[workflow]
async fn account(cx: &Cx, count: u64, deposit: Updates<u64, u64>) -> Result<()> {
    let (cents, reply) = deposit.recv().await?;
    match cents {
        0 => cx.sleep(hours(24)).await?,
        13 => {
            std::mem::forget(reply);
            return Err(Error::new("unlucky"));
        }
        _ => {}
    }
    reply.send(count + 1);
    cx.continue_as_new(account, count + 1).await
}

/// A clone of a request is what the client's own retry sends.
#[everlog_testing::test]
async fn a_retried_update_is_applied_once_however_many_runs_follow(env: &Env) -> Result<()> {
    let handle = env.start(account, 0).id("account").await?;
    let plain = handle.update(account::deposit, 1);
    let with_start =
        env.start(account, 0).id("account").or_attach().update_with(account::deposit, 1);
    assert_eq!((plain.clone().await?, with_start.clone().await?), (1, 2));

    for count in 3..25 {
        env.skip(Duration::from_secs(1)).await;
        assert_eq!(handle.update(account::deposit, 1).id("reused").await?, count);
    }
    assert_eq!((plain.await?, with_start.await?), (1, 2));
    Ok(())
}

#[everlog_testing::test]
async fn an_unanswered_update_is_not_applied_again_after_a_retry_or_a_reset(
    env: &Env,
) -> Result<()> {
    let handle = env.start(account, 0).id("account").retry(Retry::new().max(2)).await?;
    let failing = handle.update(account::deposit, 13);
    assert!(failing.clone().await.is_err() && failing.await.is_err());

    let slow = handle.update(account::deposit, 0);
    slow.clone().start().await?;
    reset(env, "account", 4).await?;
    assert_eq!((slow.clone().await?, handle.update(account::deposit, 1).await?), (1, 2));
    Ok(())
}

macro_rules! release {
    ($name:ident, $number:literal) => {
        #[workflow(name = "entity", pinned)]
        async fn $name(cx: &Cx, ask: Updates<bool, u8>) -> Result<()> {
            loop {
                let (may_upgrade, reply) = ask.recv().await?;
                reply.send($number);
                if may_upgrade && cx.should_upgrade() {
                    cx.continue_as_new($name, ()).upgrade().await
                }
            }
        }
    };
}
release!(first, 1);
release!(second, 2);

async fn make_current(env: &Env, build_id: &str) {
    let request = SetWorkerDeploymentCurrentVersionRequest {
        namespace: "default".into(),
        deployment_name: "shop".into(),
        build_id: build_id.into(),
        ..Default::default()
    };
    // It fails until a worker of that version has polled.
    while env
        .client()
        .service()
        .set_worker_deployment_current_version(request.clone())
        .await
        .is_err()
    {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

#[everlog_testing::test]
async fn a_pinned_workflow_stays_on_its_version_until_it_upgrades(env: &Env) -> Result<()> {
    let worker = |build_id| Worker::new(env.client(), "own").version("shop", build_id);
    let scenario = async {
        make_current(env, "1").await;
        let handle = env.client().start(first, ()).queue("own").await?;
        assert_eq!(handle.update(first::ask, true).await?, 1);

        make_current(env, "2").await;
        for (may_upgrade, version) in [(false, 1), (false, 1), (true, 1), (true, 2)] {
            assert_eq!(handle.update(first::ask, may_upgrade).await?, version);
        }
        Ok(())
    };
    worker("1")
        .workflow(first)
        .run_during(worker("2").workflow(second).run_during(scenario))
        .await??
}

#[everlog_testing::test]
async fn a_worker_is_listed(env: &Env) -> Result<()> {
    env.workflow(account);
    let query = "SdkName = 'everlog-rust' AND TaskQueue = 'test'".into();
    let request = ListWorkersRequest { namespace: "default".into(), query, ..Default::default() };
    while env
        .client()
        .service()
        .list_workers(request.clone())
        .await?
        .into_inner()
        .workers
        .is_empty()
    {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

#[workflow]
async fn forgets(cx: &Cx, count: Option<u64>) -> Result<()> {
    let _child = count.map(|count| cx.child(account, count));
    Ok(())
}

#[test]
fn a_call_that_is_never_awaited_fails_the_test() {
    let error =
        mistake(async |env| Ok::<_, Error>(env.start(forgets, Some(1)).await?.result().await?));
    assert!(error.contains("never awaited"), "{error}");
}

/// Has a threshold of its own, and checks it before it receives.
#[workflow]
async fn counter(cx: &Cx, mut sum: u64, add: Updates<u64, u64>) -> Result<()> {
    loop {
        if cx.history_length() > 30 {
            cx.continue_as_new(counter, sum).await
        }

        let (amount, reply) = add.recv().await?;
        cx.sleep(hours(1)).await?;
        sum += amount;
        reply.send(sum);
    }
}

#[everlog_testing::test]
async fn a_threshold_of_the_history_works_while_updates_are_queued(env: &Env) -> Result<()> {
    let handle = env.start(counter, 0_u64).await?;
    for round in 1..=3 {
        let updates = (0..10).map(|_| handle.update(counter::add, 1_u64).into_future());
        let sums = futures_util::future::try_join_all(updates).await?;
        assert_eq!(sums.into_iter().max(), Some(10 * round));
    }
    Ok(())
}
