//! Workflow updates.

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
async fn approval(cx: &Cx, approver: String) -> Result<Option<bool>> {
    let decisions = cx.updates("decide").validate(move |decision: &Decision| match decision.by == approver {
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
    let rejected = asked.update::<String>("decide", decision("bob", true)).await;
    assert_eq!(rejected.expect_err("bob may not").to_string(), "not yours");
    let rejected = asked.update::<String>("decide", 7).await;
    assert!(rejected.expect_err("not a decision").to_string().contains("Decision"));
    let rejected = asked.update::<String>("paint", 7).await;
    assert!(rejected.expect_err("no such update").to_string().contains("known updates: decide"));
    let answer: String = asked.update("decide", decision("ada", true)).id("d-1").await?;
    assert_eq!(answer, "approved");
    let again: String = asked.update("decide", decision("ada", false)).id("d-1").await?;
    assert_eq!(again, "approved", "the update is the same one");
    assert_eq!(asked.result().await?, Some(true));
    Ok(())
}

#[everlog_testing::test]
async fn an_update_may_start_the_workflow(env: &Env) -> Result<()> {
    let start = || env.start(approval, "ada").id("a-7").reuse(everlog_client::client::ReusePolicy::Reject);
    let answer: String = start().update_with("decide", decision("ada", false)).await?;
    assert_eq!(answer, "declined");
    assert_eq!(env.client().handle::<approval>("a-7").result().await?, Some(false));
    let late = start().update_with::<String>("decide", decision("ada", true)).await;
    assert!(late.expect_err("it has closed").to_string().contains("already started"));
    Ok(())
}

#[workflow]
async fn counts(cx: &Cx) -> Result<u64> {
    let (adds, done) = (cx.updates::<u64>("add"), cx.inbox::<()>());
    let mut sum = 0;
    loop {
        select! { cx;
            add = adds.recv() => {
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
        assert_eq!(counting.update::<u64>("add", number).await?, sum);
    }
    let unlucky = counting.update::<u64>("add", 13).await;
    assert_eq!(unlucky.expect_err("unlucky").to_string(), "unlucky");
    let silent = counting.update::<u64>("add", 0).await;
    assert_eq!(silent.expect_err("no answer").to_string(), "the workflow dropped the update without a reply");
    counting.send(()).await?;
    assert_eq!(counting.result().await?, 19);
    Ok(())
}
