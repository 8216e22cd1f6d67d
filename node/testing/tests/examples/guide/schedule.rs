//! A report each working day at nine, in Tokyo.

use everlog_client::prelude::*;
use everlog_testing::{Env, days};

#[activity(start_to_close = "1m")]
async fn write(region: String) -> Result<()> {
    println!("a report for {region}");
    Ok(())
}

#[workflow]
async fn report(cx: &Cx, region: String) -> Result<()> {
    Ok(cx.call(write, region).await?)
}

#[everlog_testing::chaos(seeds = 3)]
async fn a_week_has_five_reports(env: &Env) -> Result<()> {
    env.activity(write);
    env.workflow(report);
    let reports =
        env.client().schedule("reports", report, "jp").cron("0 9 * * MON-FRI").zone("Asia/Tokyo");
    let reports = reports.await?;
    env.skip(days(7)).await;
    assert_eq!(env.calls(write).len(), 5);
    reports.pause("holidays").await?;
    env.skip(days(7)).await;
    assert_eq!(env.calls(write).len(), 5);
    let described = reports.describe().await?;
    assert_eq!(
        (described.is_paused, described.note.as_str(), described.started),
        (true, "holidays", 5)
    );
    Ok(())
}
