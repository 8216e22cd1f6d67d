//! Human approval with daily reminders and a deadline of one week.

use everlog_client::prelude::*;
use everlog_testing::{Env, days, hours};

#[derive(Serialize, Deserialize)]
struct Decision {
    by: String,
    approve: bool,
}

#[activity(start_to_close = "10s")]
async fn remind(approver: String) -> Result<()> {
    println!("{approver}, please decide");
    Ok(())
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
    for _day in 0..7 {
        select! { cx;
            decision = decisions.recv() => {
                let (decision, reply) = decision?;
                reply.send("thank you");
                return Ok(Some(decision.approve));
            }
            slept = cx.sleep(days(1)) => slept?,
        }
        cx.call(remind, approver.get()).await?;
    }
    Ok(None)
}

#[everlog_testing::chaos(seeds = 3)]
async fn only_the_approver_decides(env: &Env) -> Result<()> {
    env.activity(remind);
    let asked = env.start(approval, "ada").await?;
    env.skip(days(2) + hours(1)).await;
    let decide =
        |by: &str| asked.update(approval::decide, Decision { by: by.into(), approve: true });
    assert_eq!(decide("bob").await.expect_err("rejected").to_string(), "not yours");
    assert_eq!(decide("ada").await?, "thank you");
    assert_eq!(asked.result().await?, Some(true));
    assert_eq!(env.calls(remind).len(), 2);
    assert_eq!(env.start(approval, "eve").await?.result().await?, None, "eve never answers");
    Ok(())
}
