//! Updates, shared state and conditions.

use serde_json::json;

use super::sim::Sim;
use crate::prelude::*;
use crate::replay::TaskError;

const DAY: Duration = Duration::from_secs(86_400);

#[activity(start_to_close = "5s")]
async fn book(cents: u64) -> Result<u64> {
    Ok(cents)
}

/// Continues as new after every deposit, or only if the history is long.
#[workflow]
async fn account(
    cx: &Cx,
    opening: u64,
    always: bool,
    deposit: Updates<u64, u64>,
    balance: State<u64>,
) -> Result<()> {
    balance.set(opening);
    let deposit = deposit.validate_with(&balance, |balance, cents| {
        (balance + cents <= 100).then_some(()).ok_or("full")
    });
    loop {
        let (cents, reply) = deposit.recv().await?;
        balance.set(balance.get() + cx.call(book, cents).await?);
        reply.send(balance.get());
        if always {
            cx.continue_as_new(account, (balance.get(), always)).await
        }
        cx.continue_as_new_if_long(account, (balance.get(), always)).await;
    }
}

#[test]
fn a_run_answers_its_updates_and_defers_later_ones_before_it_continues() {
    for always in [false, true] {
        let mut sim = Sim::new(account, (0, always));
        sim.is_long = true;
        sim.update("a", "deposit", 1);
        sim.update("b", "deposit", 2);
        assert_eq!(sim.task(), "AcceptUpdate(a), ScheduleActivity(book, id 1), AcceptUpdate(b)");
        sim.done(1, 1);
        sim.update("c", "deposit", 4);
        assert_eq!(sim.task(), "CompleteUpdate(a), ScheduleActivity(book, id 2)");
        assert!(sim.outcome("c").starts_with("EverlogUpdateDeferred"));
        sim.done(2, 2);
        assert_eq!(sim.task(), "CompleteUpdate(b), ContinueAsNew(account)");
        assert_eq!(sim.outcome("b"), "3");
        sim.replay().unwrap();
        let mut next = sim.next_run(account);
        next.task();
        assert_eq!(next.query("balance"), Ok(json!(3)));
    }
}

#[test]
fn a_validator_sees_the_state_on_arrival_and_again_on_receipt() {
    let mut sim = Sim::new(account, (0, false));
    sim.update("a", "deposit", 60);
    sim.update("b", "deposit", 60);
    sim.task();
    sim.done(1, 60);
    sim.update("c", "deposit", 60);
    assert_eq!(sim.task(), "CompleteUpdate(a), CompleteUpdate(b)");
    assert_eq!(
        ["a", "b", "c"].map(|id| sim.outcome(id)),
        ["60", "Rejected: full", "Rejected: full"]
    );
    sim.replay().unwrap();
}

#[workflow]
async fn takes_one(cx: &Cx, add: Updates<i64>) -> Result<()> {
    cx.sleep(DAY).await?;
    let add = add.validate(|cents| (*cents > 0).then_some(()).ok_or("small"));
    drop(add.validate(|cents| (*cents < 9).then_some(()).ok_or("large")));
    cx.updates::<i64>("add").recv().await?.1.send("taken");
    Ok(cx.sleep(DAY).await?)
}

#[test]
fn no_validator_is_bypassed_and_a_closed_channel_leaves_no_sender_waiting() {
    let mut sim = Sim::new(takes_one, ());
    for (id, cents) in [("a", -1), ("b", 10), ("c", 5), ("d", 5)] {
        sim.update(id, "add", cents);
    }
    sim.task();
    sim.fire(1);
    sim.update("e", "add", 5);
    assert!(!sim.task().contains("(e)"));
    let closed = "Rejected: the workflow no longer receives the update \"add\"";
    let outcomes = ["a", "b", "c", "d", "e"].map(|id| sim.outcome(id));
    assert_eq!(outcomes, ["Rejected: small", "Rejected: large", "\"taken\"", closed, closed]);
    sim.replay().unwrap();
}

#[workflow]
async fn lock(cx: &Cx, acquire: Updates<()>, release: Updates<()>) -> Result<()> {
    let is_held = cx.state(false);
    let acquire = acquire.serve(async |()| {
        cx.wait_until(|| !is_held.get()).await?;
        is_held.set(true);
        Ok(())
    });
    let release = release.serve(async |()| {
        is_held.set(false);
        Ok(())
    });
    select! {
        finished = async {
            let slept = cx.sleep(DAY).await;
            cx.all_handlers_finished().await;
            slept
        } => Ok(finished?),
        cancelled = acquire => Err(cancelled.into()),
        cancelled = release => Err(cancelled.into()),
    }
}

#[test]
fn a_draining_run_accepts_the_update_that_its_handlers_wait_for() {
    let mut sim = Sim::new(lock, ());
    sim.update("a", "acquire", ());
    sim.update("b", "acquire", ());
    assert!(sim.task().ends_with("CompleteUpdate(a), AcceptUpdate(b)"));
    sim.fire(1);
    sim.update("c", "acquire", ());
    assert_eq!(sim.task(), "");
    sim.update("d", "release", ());
    assert_eq!(
        sim.task(),
        "AcceptUpdate(d), CompleteUpdate(d), CompleteUpdate(b), CompleteWorkflow"
    );
    sim.replay().unwrap();
}

#[test]
fn a_stalled_drain_accepts_updates_again_and_a_cancellation_ends_the_handlers() {
    let mut sim = Sim::new(lock, ());
    sim.update("a", "acquire", ());
    sim.update("b", "acquire", ());
    sim.task();
    sim.fire(1);
    sim.task();
    sim.seconds += 30;
    sim.update("c", "acquire", ());
    assert_eq!(sim.task(), "AcceptUpdate(c)");
    sim.cancel();
    assert_eq!(sim.task(), "CompleteUpdate(b), CompleteUpdate(c), CancelWorkflow");
}

#[workflow]
async fn hasty(cx: &Cx, opening: u64, deposit: Updates<u64>) -> Result<()> {
    let balance = cx.state(opening);
    let deposit = deposit.serve(async |cents| {
        if let booked @ 1.. = cx.call(book, cents).await? {
            balance.modify(|balance| *balance += booked);
        }
        Ok(())
    });
    select! {
        cancelled = deposit => Err(cancelled.into()),
        stopped = cx.inbox::<()>().recv() => Ok(stopped?),
        failed = async {
            cx.sleep(DAY).await?;
            cx.continue_as_new(hasty, balance.get()).await
        } => failed,
    }
}

#[test]
fn continue_as_new_waits_for_a_handler_but_never_with_an_outdated_input() {
    let after_booking = |cents: u64| {
        let mut sim = Sim::new(hasty, 0);
        sim.update("a", "deposit", cents);
        sim.task();
        sim.fire(1);
        sim.signal("inbox", ());
        assert_eq!(sim.task(), "", "the signal is kept for the next run");
        sim.done(1, cents);
        sim.try_task()
    };
    assert_eq!(after_booking(0).unwrap(), "CompleteUpdate(a), ContinueAsNew(hasty)");
    assert!(after_booking(5).unwrap_err().to_string().contains("all_handlers_finished"));
}

#[workflow]
async fn forgets_to_reply(cx: &Cx, add: Updates<()>) -> Result<()> {
    let _update = add.recv().await?;
    cx.continue_as_new(forgets_to_reply, ()).await
}

#[test]
fn waiting_for_ones_own_reply_fails_the_task() {
    let mut sim = Sim::new(forgets_to_reply, ());
    sim.update("a", "add", ());
    assert!(matches!(sim.try_task(), Err(TaskError::Unanswered(name)) if name == "add"));
}

#[workflow]
async fn relay(cx: &Cx, go: Signals<()>) -> Result<u32> {
    let turn = &cx.state(0);
    let runners = (1..=40).rev().map(|own| async move {
        cx.wait_until(|| turn.get() == own).await.map(|()| turn.set(own + 1))
    });
    // With so many futures, this combinator wakes itself.
    join!(futures_util::future::join_all(runners), async { go.recv().await.map(|()| turn.set(1)) })
        .1?;
    Ok(turn.get())
}

#[test]
fn a_condition_sees_what_later_branches_change_in_the_same_task() {
    let mut sim = Sim::new(relay, ());
    assert_eq!(sim.task(), "");
    sim.signal("go", ());
    sim.task();
    assert_eq!(sim.result(), json!(41));
}

#[workflow]
async fn batches(cx: &Cx, add: Updates<()>) -> Result<()> {
    loop {
        cx.sleep(Duration::from_secs(1)).await?;
        cx.continue_as_new_if_long(batches, ()).await;
        while let Some(((), reply)) = add.try_recv() {
            reply.send(());
        }
    }
}

#[test]
fn a_steady_sender_does_not_keep_a_polling_run_from_continuing() {
    let mut sim = Sim::new(batches, ());
    sim.is_long = true;
    for (round, id) in [(1, "a"), (2, "b")] {
        sim.update(id, "add", ());
        sim.task();
        sim.fire(round);
    }
    assert_eq!(sim.task(), "ContinueAsNew(batches)");
}

#[workflow]
async fn continues_in_handler(cx: &Cx, add: Updates<()>) -> Result<()> {
    Err(add.serve(async |()| cx.continue_as_new(continues_in_handler, ()).await).await.into())
}

#[test]
fn a_handler_cannot_wait_for_itself() {
    let mut sim = Sim::new(continues_in_handler, ());
    sim.update("a", "add", ());
    assert!(sim.try_task().unwrap_err().to_string().contains("beside `serve`"));
}

#[workflow]
async fn checks_rarely(cx: &Cx, add: Updates<u64, u64>) -> Result<()> {
    select! {
        cancelled = add.serve(async |cents| Ok(cx.call(book, cents).await?)) => Err(cancelled.into()),
        failed = async {
            loop {
                cx.sleep(Duration::from_secs(10)).await?;
                cx.continue_as_new_if_long(checks_rarely, ()).await;
            }
        } => failed,
    }
}

#[test]
fn a_drained_run_stays_drained_until_its_next_check() {
    let mut sim = Sim::new(checks_rarely, ());
    sim.is_long = true;
    sim.update("a", "add", 1);
    sim.task();
    sim.fire(1);
    sim.done(1, 1);
    sim.update("b", "add", 1);
    assert_eq!(sim.task(), "StartTimer(id 2, 10s), CompleteUpdate(a)");
    sim.fire(2);
    assert_eq!(sim.task(), "ContinueAsNew(checks_rarely)");
}

#[workflow]
async fn wallet(cx: &Cx, change: Updates<i64, i64>, balance: State<i64>) -> Result<()> {
    let change = change.validate_with(&balance, |balance, by| {
        (balance + by >= 0).then_some(()).ok_or("overdrawn")
    });
    loop {
        let (by, reply) = change.recv().await?;
        cx.call(book, by.unsigned_abs()).await?;
        balance.modify(|balance| *balance += by);
        reply.send(balance.get());
    }
}

#[test]
fn a_reapplied_update_is_validated_after_those_before_it_have_had_their_effect() {
    let mut sim = Sim::new(wallet, ());
    sim.reapply("a", "change", 100);
    sim.reapply("b", "change", -100);
    assert_eq!(sim.task(), "AcceptUpdate(a), ScheduleActivity(book, id 1), AcceptUpdate(b)");
    for id in 1..=2 {
        sim.done(id, 100);
        sim.task();
    }
    assert_eq!((sim.outcome("b").as_str(), sim.problems().as_str()), ("0", ""));
}

#[test]
fn a_reapplied_update_that_has_no_effect_is_reported() {
    let cases = [
        (Sim::new(wallet, ()), "change", "overdrawn"),
        (Sim::new(wallet, ()), "other", "unknown update"),
        (Sim::new(hasty, 0), "deposit", "no longer receives"),
    ];
    for (mut sim, name, reason) in cases {
        sim.task();
        sim.signal("inbox", ());
        sim.reapply("a", name, if name == "change" { -1 } else { 1 });
        sim.task();
        sim.replay().unwrap();
        let problems = sim.problems();
        assert!(
            problems.starts_with("Error: lost the update") && problems.contains(reason),
            "{problems}"
        );
    }
}
