//! Patching: changing the code while workflows started by the old code are running.

use everlog_client::prelude::*;
use everlog_testing::Env;

#[activity(start_to_close = "10s")]
async fn charge(cents: u64) -> Result<()> {
    println!("{cents} cents");
    Ok(())
}

#[activity(start_to_close = "10s")]
async fn check(cents: u64) -> Result<()> {
    println!("{cents} cents");
    Ok(())
}

mod yesterday {
    //! The old code, which only this test needs.
    use super::*;

    #[workflow]
    pub(super) async fn invoice(cx: &Cx, cents: u64) -> Result<()> {
        Ok(cx.call(charge, cents).await?)
    }
}

#[workflow]
async fn invoice(cx: &Cx, cents: u64) -> Result<()> {
    // Runs that passed this line before the change continue without the check.
    if cx.patched("check-first") {
        cx.call(check, cents).await?;
    }
    Ok(cx.call(charge, cents).await?)
}

#[everlog_testing::chaos(seeds = 3)]
async fn old_runs_keep_to_the_old_path(env: &Env) -> Result<()> {
    env.activity(charge);
    let old = env.start(yesterday::invoice, 500_u64).await?;
    old.result().await?;
    // The release check: replay recorded histories, usually from files, against the new code.
    everlog_client::Replayer::new().workflow(invoice).check(&old.history().await?)?;
    Ok(())
}

#[everlog_testing::chaos(seeds = 3)]
async fn new_runs_are_checked(env: &Env) -> Result<()> {
    env.activity(charge);
    env.activity(check);
    env.start(invoice, 500_u64).await?.result().await?;
    assert_eq!(env.calls(check), [500]);
    Ok(())
}
