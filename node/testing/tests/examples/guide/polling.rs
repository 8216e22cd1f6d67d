//! Polls every six hours, for months if necessary, until a parcel has arrived.

use everlog_client::prelude::*;
use everlog_testing::{Env, days, hours};

#[activity(start_to_close = "10s")]
async fn arrived(parcel: String) -> Result<bool> {
    println!("parcel {parcel}");
    Ok(true)
}

#[workflow]
async fn track(cx: &Cx, parcel: String, polls: u32) -> Result<u32> {
    let mut polls = polls;
    while !cx.call(arrived, &parcel).await? {
        polls += 1;
        cx.sleep(hours(6)).await?;
        // Continue-as-new splits an unbounded history into runs with the same workflow id.
        cx.continue_as_new_if_long(track, (parcel.clone(), polls)).await;
    }
    Ok(polls)
}

#[everlog_testing::chaos(seeds = 1)]
async fn a_parcel_may_take_its_time(env: &Env) -> Result<()> {
    let there = env.now() + days(40);
    let clock = env.clock();
    env.mock(arrived, move |_| Ok(clock() >= there));
    assert_eq!(env.start(track, ("p-1".to_owned(), 0_u32)).await?.result().await?, 40 * 4);
    Ok(())
}
