//! An order ships its parcels concurrently, each in a child workflow.

use everlog_client::prelude::*;
use everlog_testing::Env;

#[activity(start_to_close = "10s")]
async fn send(parcel: u32) -> Result<()> {
    println!("parcel {parcel}");
    Ok(())
}

#[workflow]
async fn ship(cx: &Cx, parcel: u32) -> Result<u32> {
    cx.call(send, parcel).await?;
    Ok(parcel)
}

#[workflow]
async fn audit(cx: &Cx, parcels: u32, lost: Signals<usize>) -> Result<u32> {
    lost.recv().await?;
    Ok(parcels)
}

#[workflow]
async fn order(cx: &Cx, parcels: u32) -> Result<usize> {
    // This child keeps running after the parent closes.
    let mut audited = cx.child(audit, parcels).id("audit").on_close(ParentClosePolicy::Abandon);
    audited.started().await?;
    audited.detach();
    let shipped =
        cx.join_all((0..parcels).map(|n| cx.child(ship, n).id(format!("ship-{n}")))).await;
    let lost = shipped.iter().filter(|parcel| parcel.is_err()).count();
    cx.workflow("audit").signal(audit::lost, lost).await?;
    Ok(lost)
}

#[everlog_testing::chaos(seeds = 1)]
async fn one_lost_parcel_does_not_stop_the_others(env: &Env) -> Result<()> {
    env.mock(send, |parcel| if parcel == 7 { Err(Error::permanent("lost")) } else { Ok(()) });
    env.workflow(ship);
    env.workflow(audit);
    assert_eq!(env.start(order, 50_u32).await?.result().await?, 1);
    assert_eq!(env.client().handle::<audit>("audit").result().await?, 50);
    Ok(())
}
