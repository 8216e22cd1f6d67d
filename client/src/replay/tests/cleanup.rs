//! Calls around the end of a run: shielded, detached, and after a failure.

use super::sim::{Sim, declined};
use crate::codec;
use crate::prelude::*;

const DAY: Duration = Duration::from_secs(86_400);

#[activity(start_to_close = "5s")]
async fn pay(cents: u64) -> Result<u64> {
    Ok(cents)
}

#[workflow]
async fn refunds(cx: &Cx, form: u8) -> Result<()> {
    cx.cancelled().await;
    let refund = || cx.call(pay, 1).retry(Retry::none());
    match form {
        0 => drop(cx.shielded(refund()).await),
        1 => drop(cx.shielded(cx.timeout(DAY, refund())).await),
        2 => drop(cx.shielded(cx.join_all([refund()])).await),
        3 => drop(cx.shielded(cx.each([()], 1, |()| refund())).await),
        4 => {
            let created_outside = refund();
            cx.shielded(async { created_outside.await.map(drop) }).await?;
        }
        5 => refund().detach(),
        6 => select! { _done = cx.shielded(refund()) => {}, _done = cx.sleep(DAY) => {} },
        7 => drop(cx.timeout(DAY, cx.shielded(refund())).await),
        8 => drop(cx.shielded(cx.local(pay, 1)).await),
        _ => drop(refund().await),
    }
    Err(Cancelled.into())
}

#[test]
fn a_shielded_or_detached_call_runs_after_a_cancellation_wherever_it_was_created() {
    let cancelled = |form| {
        let mut sim = Sim::new(refunds, form);
        sim.cancel();
        sim
    };
    for mut sim in (0..=7).map(cancelled) {
        let first = sim.task();
        assert!(first.starts_with("ScheduleActivity(pay") && !first.contains("Cancel"), "{first}");
        sim.done(1, 1);
        assert!(sim.task().ends_with("CancelWorkflow"));
    }
    let mut limited = cancelled(7);
    limited.task();
    limited.fire(1);
    assert_eq!(limited.task(), "RequestCancelActivity(id 1), CancelWorkflow");
    let local = cancelled(8).task_with_locals(|_| Ok(codec::encode(&1).unwrap()));
    assert_eq!(local, "RecordMarker(local activity pay, id 1), CancelWorkflow");
    assert_eq!(cancelled(9).task(), "CancelWorkflow");
}

#[workflow]
async fn leaves(cx: &Cx, continues: bool) -> Result<()> {
    cx.call(pay, 1).detach();
    if continues {
        cx.continue_as_new(leaves, false).await
    }
    Ok(())
}

#[test]
fn a_run_stays_open_for_a_detached_call_unless_it_is_cancelled() {
    for (continues, close) in [(false, "CompleteWorkflow"), (true, "ContinueAsNew(leaves)")] {
        for cancels in [false, true] {
            let mut sim = Sim::new(leaves, continues);
            assert_eq!(sim.task(), "ScheduleActivity(pay, id 1)");
            sim.signal("other", ());
            assert_eq!(sim.task(), "");
            if cancels {
                sim.cancel()
            } else {
                sim.done(1, 1)
            }
            assert_eq!(sim.task(), if cancels && !continues { "CancelWorkflow" } else { close });
            sim.replay().unwrap();
        }
    }
}

#[workflow]
async fn payroll(cx: &Cx) -> Result<u64> {
    Ok(cx
        .each(0..100, 3, |cents| cx.call(pay, cents))
        .try_fold(0, |sum, cents| sum + cents)
        .await?)
}

#[test]
fn a_fold_starts_nothing_once_any_item_has_failed() {
    let mut sim = Sim::new(payroll, ());
    sim.task();
    sim.done(3, 1);
    sim.failed(2, declined("Frozen", ()));
    assert_eq!(sim.task(), "RequestCancelActivity(id 1), FailWorkflow(declined)");
}

#[workflow]
async fn configures_late(cx: &Cx) -> Result<u64> {
    let call = cx.call(pay, 1);
    cx.sleep(DAY).await?;
    Ok(call.retry(Retry::none()).await?)
}

#[test]
fn an_option_that_comes_too_late_is_not_ignored() {
    let mut sim = Sim::new(configures_late, ());
    sim.task();
    sim.fire(1);
    assert!(sim.try_task().unwrap_err().to_string().contains("before the next await"));
}

#[workflow]
async fn refunds_each(cx: &Cx) -> Result<()> {
    let item = async |payments| {
        cx.cancelled().await;
        for _ in 0..payments {
            cx.shielded(cx.call(pay, 1)).await?;
        }
        Err(Cancelled.into())
    };
    cx.each([0, 2, 9], 2, item).try_fold((), |(), ()| ()).await
}

#[test]
fn a_cancelled_fold_lets_its_items_clean_up() {
    let mut sim = Sim::new(refunds_each, ());
    sim.cancel();
    for id in 1..=2 {
        assert_eq!(sim.task(), format!("ScheduleActivity(pay, id {id})"));
        sim.done(id, 1);
    }
    assert_eq!(sim.task(), "CancelWorkflow");
}

async fn pay_and_refund(cx: &Cx, payment: crate::workflow::Call<u64>) -> Result<u64> {
    let paid = payment.await;
    cx.shielded(cx.call(pay, 2)).await?;
    Ok(paid?)
}

#[workflow(name = "job")]
async fn without_heartbeat(cx: &Cx) -> Result<u64> {
    pay_and_refund(cx, cx.call(pay, 1)).await
}

#[workflow(name = "job")]
async fn with_heartbeat(cx: &Cx) -> Result<u64> {
    pay_and_refund(cx, cx.call(pay, 1).heartbeat(DAY)).await
}

#[test]
fn the_recorded_heartbeat_timeout_decides_whether_a_cancellation_waits() {
    let mut added = Sim::new(without_heartbeat, ());
    added.task();
    added.cancel();
    assert_eq!(added.task(), "RequestCancelActivity(id 1), ScheduleActivity(pay, id 2)");
    added.change_code(with_heartbeat);
    added.replay().unwrap();

    let mut removed = Sim::new(with_heartbeat, ());
    removed.task();
    removed.cancel();
    assert_eq!(removed.task(), "RequestCancelActivity(id 1)");
    removed.change_code(without_heartbeat);
    removed.stopped(1);
    assert_eq!(removed.task(), "ScheduleActivity(pay, id 2)");
}
