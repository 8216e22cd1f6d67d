//! Workflow updates.

use everlog_client::api::common::v1::WorkflowExecution;
use everlog_client::api::enums::v1::UpdateWorkflowExecutionLifecycleStage as Stage;
use everlog_client::api::update::v1::{Input, Request};
use everlog_client::api::workflowservice::v1::UpdateWorkflowExecutionRequest;
use everlog_client::prelude::*;
use everlog_testing::{Env, days};

#[derive(Debug, Serialize, Deserialize)]
struct Decision {
    by: String,
    approve: bool,
}

fn decision(by: &str, approve: bool) -> Decision {
    Decision { by: by.into(), approve }
}

#[workflow]
async fn approval(
    cx: &Cx,
    approver: String,
    decide: Updates<Decision, String>,
) -> Result<Option<bool>> {
    let approver = cx.state(approver);
    let decisions =
        decide.validate_with(&approver, |approver, decision| match decision.by == *approver {
            true => Ok(()),
            false => Err("not yours"),
        });
    select! { cx;
        decision = decisions.recv() => {
            let (decision, reply) = decision?;
            cx.sleep(days(1)).await?;
            reply.send(if decision.approve { "approved" } else { "declined" });
            cx.sleep(days(1)).await?;
            Ok(Some(decision.approve))
        }
        due = cx.sleep(days(3)) => { due?; Ok(None) }
    }
}

#[everlog_testing::test]
async fn an_update_is_validated_and_completed(env: &Env) -> Result<()> {
    let asked = env.start(approval, "ada").await?;
    let rejected = asked.update(approval::decide, decision("bob", true)).await;
    assert_eq!(rejected.expect_err("bob may not").to_string(), "not yours");
    let rejected = asked.update_named::<String>("decide", 7).await;
    assert!(rejected.expect_err("not a decision").to_string().contains("Decision"));
    let rejected = asked.update_named::<String>("paint", 7).await;
    assert!(rejected.expect_err("no such update").to_string().contains("known updates: decide"));
    let answer: String = asked.update(approval::decide, decision("ada", true)).id("d-1").await?;
    assert_eq!(answer, "approved");
    let again: String = asked.update(approval::decide, decision("ada", false)).id("d-1").await?;
    assert_eq!(again, "approved", "the update is the same one");
    assert_eq!(asked.result().await?, Some(true));
    Ok(())
}

#[everlog_testing::test]
async fn an_update_may_start_the_workflow(env: &Env) -> Result<()> {
    let start =
        || env.start(approval, "ada").id("a-7").reuse(everlog_client::client::ReusePolicy::Reject);
    let answer: String = start().update_with(approval::decide, decision("ada", false)).await?;
    assert_eq!(answer, "declined");
    assert_eq!(env.client().handle::<approval>("a-7").result().await?, Some(false));
    let late = start().update_with(approval::decide, decision("ada", true)).await;
    assert!(late.expect_err("it has closed").to_string().contains("already started"));
    Ok(())
}

#[workflow]
async fn counts(cx: &Cx, add: Updates<u64, u64>) -> Result<u64> {
    let done = cx.inbox::<()>();
    let mut sum = 0;
    loop {
        select! { cx;
            add = add.recv() => {
                let (number, reply) = add?;
                sum += number;
                match number {
                    0 => drop(reply),
                    13 => reply.fail(&Error::new("unlucky")),
                    _ => reply.send(sum),
                }
            }
            done = done.recv() => { done?; return Ok(sum); }
        }
    }
}

#[everlog_testing::test]
async fn updates_are_answered_in_their_order(env: &Env) -> Result<()> {
    let counting = env.start(counts, ()).await?;
    for (number, sum) in [(1, 1), (2, 3), (3, 6)] {
        assert_eq!(counting.update(counts::add, number).await?, sum);
    }
    let unlucky = counting.update(counts::add, 13).await;
    assert_eq!(unlucky.expect_err("unlucky").to_string(), "unlucky");
    let silent = counting.update(counts::add, 0).await;
    assert_eq!(
        silent.expect_err("no answer").to_string(),
        "the workflow dropped the update without a reply"
    );
    counting.send(()).await?;
    assert_eq!(counting.result().await?, 19);
    Ok(())
}

/// Takes a day for each visitor, and then continues as new.
#[workflow]
async fn office(cx: &Cx, before: u32, visit: Updates<(), u32>, served: State<u32>) -> Result<()> {
    served.set(before);
    if before == 3 {
        return Ok(());
    }
    let ((), reply) = visit.recv().await?;
    cx.sleep(days(1)).await?;
    reply.send(before + 1);
    cx.continue_as_new(office, before + 1).await
}

#[everlog_testing::test(nodes = 3)]
async fn started_updates_and_a_watch_survive_continue_as_new_and_leader_changes(
    env: &Env,
) -> Result<()> {
    let handle = env.start(office, 0).await?;
    let mut served = handle.watch(office::served);
    assert_eq!(served.next().await?, Some(0));
    let first = handle.update(office::visit, ()).start().await?;
    let second = handle.update(office::visit, ()).start().await?;
    env.kill_node().await;
    env.skip(days(1) + days(1) / 2).await;
    env.kill_node().await;
    // The watch comes first, because the clock may skip ahead during the wait for a result.
    assert_eq!((served.next().await?, first.result().await?), (Some(1), 1));
    let second = handle.clone().run(second.run_id()).update_handle(office::visit, second.id());
    assert_eq!(
        tokio::try_join!(handle.update(office::visit, ()).into_future(), second.result())?,
        (3, 2)
    );
    handle.result().await?;
    assert_eq!((served.next().await?, served.next().await?), (Some(3), None));
    Ok(())
}

#[everlog_testing::test]
async fn a_client_of_any_sdk_is_told_to_repeat_a_deferred_update(env: &Env) -> Result<()> {
    let handle = env.start(office, 0).id("office").await?;
    for _ in 0..2 {
        handle.update(office::visit, ()).start().await?;
    }
    env.skip(days(1) + days(1) / 2).await;
    let input = Some(Input { name: "visit".into(), ..Default::default() });
    let request = UpdateWorkflowExecutionRequest {
        namespace: "default".into(),
        workflow_execution: Some(WorkflowExecution {
            workflow_id: "office".into(),
            ..Default::default()
        }),
        request: Some(Request { meta: Some(Default::default()), input, ..Default::default() }),
        ..Default::default()
    };
    let response = env.client().service().update_workflow_execution(request).await?.into_inner();
    assert_eq!((response.stage(), response.outcome), (Stage::Admitted, None));
    Ok(())
}
