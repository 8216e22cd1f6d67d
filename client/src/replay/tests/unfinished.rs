//! Unfinished work is awaited or reported, unless dropping it is intended.

use serde_json::json;

use super::sim::Sim;
use crate::prelude::*;

const DAY: Duration = Duration::from_secs(86_400);

#[activity(start_to_close = "5s")]
async fn pay(_cents: u64) -> Result<()> {
    Ok(())
}

#[workflow]
async fn shop(
    cx: &Cx,
    form: String,
    before: u64,
    orders: Signals<u64>,
    sum: State<u64>,
) -> Result<()> {
    sum.set(before);
    let serve = async {
        loop {
            let cents =
                select! { order = orders.recv() => order?, _ = cx.cancelled() => return Ok(()) };
            cx.call(pay, cents).await?;
            cx.call(pay, cents).await?;
            sum.modify(|sum| *sum += cents);
        }
    };
    let end = async {
        if form == "long" {
            cx.wait_until(|| cx.is_history_long()).await?;
        } else {
            cx.signals::<()>("end").recv().await?;
        }
        match form.as_str() {
            "returns" => return Ok(()),
            "waits" => cx.all_handlers_finished().await,
            _ => {}
        }
        cx.continue_as_new(shop, (&form, sum.get())).await
    };
    select! { ended = serve => ended, ended = end => ended }
}

/// A shop that is asked to end during the first of two orders.
fn ending_shop(form: &str) -> Sim {
    let mut sim = Sim::new(shop, (form.to_owned(), 0));
    sim.signal("orders", 1);
    sim.signal("orders", 2);
    sim.task();
    sim.is_long = true;
    sim.signal("end", ());
    sim
}

#[test]
fn continue_as_new_waits_for_the_signal_that_is_being_handled_and_carries_the_next() {
    for form in ["long", "waits"] {
        let mut sim = ending_shop(form);
        assert_eq!(sim.task(), "");
        let stack = sim.query("__stack_trace").unwrap().to_string();
        assert!(
            stack.contains("handles a signal") && stack.matches(file!()).count() == 2,
            "{stack}"
        );
        sim.done(1, ());
        assert_eq!(sim.task(), "ScheduleActivity(pay, id 2)");
        sim.done(2, ());
        assert_eq!((sim.task().as_str(), sim.problems().as_str()), ("ContinueAsNew(shop)", ""));

        let mut next = sim.next_run(shop);
        assert_eq!(next.task(), "ScheduleActivity(pay, id 1)");
        assert_eq!(next.query("sum"), Ok(json!(1)));
    }
}

#[test]
fn an_input_that_races_with_a_handler_is_an_error_even_if_it_wins() {
    let mut sim = Sim::new(shop, ("hasty".to_owned(), 0));
    sim.signal("orders", 1);
    for id in 1..=2 {
        sim.task();
        sim.done(id, ());
    }
    sim.signal("end", ());
    assert_eq!(sim.task(), "ContinueAsNew(shop)");
    assert!(sim.problems().starts_with("Error: computed the input"), "{}", sim.problems());
}

#[test]
fn completing_during_a_signal_is_an_error() {
    let mut sim = ending_shop("returns");
    sim.task();
    assert!(
        sim.problems().starts_with(concat!("Error: dropped the branch at ", file!())),
        "{}",
        sim.problems()
    );
}

#[workflow]
async fn drops(cx: &Cx, form: String, note: Signals<()>) -> Result<()> {
    let call = || cx.call(pay, 1);
    for _ in 0..2 {
        match form.as_str() {
            "unawaited" => drop(Some(1).map(|cents| cx.call(pay, cents))),
            "unawaited local" => drop(cx.local(pay, 1)),
            "unawaited join" => drop(cx.join_all([call()])),
            "again" => select! { _done = call() => {}, _done = note.recv() => {} },
            "again with a timeout" => {
                select! { _done = cx.timeout(DAY, call()) => {}, _done = note.recv() => {} }
            }
            "shielded" => {
                select! { _done = cx.shielded(call()) => {}, _done = note.recv() => break }
            }
            "continues" => {
                let next = async {
                    let _note = note.recv().await;
                    cx.continue_as_new(drops, &form).await
                };
                select! { _done = call() => {}, _done = next => {} }
            }
            "race" => select! { _done = call() => {}, _done = note.recv() => break },
            "cancellable" => {
                select! { _done = cx.cancellable(call()) => {}, _done = note.recv() => {} }
            }
            "background" => drop((cx.cancellable(call()), note.recv().await)),
            _ => drop(cx.timeout(DAY, call()).await),
        }
    }
    Ok(cx.sleep(DAY).await?)
}

#[test]
fn only_an_accidental_drop_is_an_error() {
    let problems = |form: &str| {
        let mut sim = Sim::new(drops, form.to_owned());
        sim.task();
        sim.evict();
        if form == "timeout" {
            sim.fire(1)
        } else {
            sim.signal("note", ())
        }
        sim.task();
        sim.problems()
    };

    for (form, expected) in [
        ("unawaited", "never awaited"),
        ("unawaited local", "never awaited"),
        ("unawaited join", "never awaited"),
        ("again", "started it again"),
        ("again with a timeout", "started it again"),
        ("shielded", "shielded cleanup"),
        ("continues", "continued as new before"),
    ] {
        let problems = problems(form);
        assert!(
            ["Error", file!(), expected].iter().all(|part| problems.contains(part)),
            "{form}: {problems}"
        );
    }
    for form in ["race", "cancellable", "background", "timeout"] {
        assert_eq!(problems(form), "", "{form}");
    }
}

#[workflow]
async fn refunds_late(cx: &Cx, selects: bool) -> Result<()> {
    let charge = cx.call(pay, 1).wait_cancelled();
    if selects {
        select! { _done = charge => {}, _done = cx.sleep(DAY) => {} }
    } else {
        let _ = cx.timeout(DAY, charge).await;
    }
    Ok(cx.call(pay, 2).await?)
}

#[test]
fn a_race_waits_for_a_loser_with_wait_cancelled() {
    for selects in [false, true] {
        let mut sim = Sim::new(refunds_late, selects);
        sim.task();
        sim.fire(1);
        assert_eq!(sim.task(), "RequestCancelActivity(id 1)");
        sim.done(1, ());
        assert_eq!(sim.task(), "ScheduleActivity(pay, id 2)");
    }
}

#[workflow]
async fn cleans_up(cx: &Cx, note: Signals<()>) -> Result<()> {
    let work = async {
        let slept = cx.sleep(DAY).await;
        for _ in 0..3 {
            cx.shielded(cx.call(pay, 1)).await?;
        }
        Ok(slept?)
    };
    select! { noted = note.recv() => Ok(noted?), done = work => done, never = std::future::pending() => never }
}

#[test]
fn a_cancelled_select_waits_for_the_cleanup_of_every_branch() {
    let mut sim = Sim::new(cleans_up, ());
    sim.task();
    sim.cancel();
    for id in 1..=3 {
        assert!(sim.task().ends_with(&format!("ScheduleActivity(pay, id {id})")));
        sim.done(id, ());
    }
    assert_eq!((sim.task().as_str(), sim.problems().as_str()), ("CancelWorkflow", ""));
}

/// Each form handles an order in two parts, while another branch asks to continue as new.
#[workflow]
async fn two_parts(cx: &Cx, form: String, orders: Signals<()>, approve: Signals<()>) -> Result<()> {
    let is_approved = cx.state(false);
    let handle = async {
        orders.recv().await?;
        match form.as_str() {
            "batch" => while orders.try_recv().is_some() {},
            "debounce" => while cx.timeout(DAY, orders.recv()).await.is_ok() {},
            "window" => select! { next = orders.recv() => next?, end = cx.sleep(DAY) => end? },
            _ => cx.wait_until(|| is_approved.get()).await?,
        }
        Ok::<_, Error>(cx.call(pay, 1).await?)
    };
    let approval = async {
        while approve.recv().await.is_ok() {
            is_approved.set(true);
        }
    };
    let renew = async {
        cx.inbox::<()>().recv().await?;
        cx.all_handlers_finished().await;
        cx.continue_as_new(two_parts, &form).await
    };
    join!(handle, approval, renew).2
}

#[test]
fn a_handler_that_fills_a_batch_or_needs_another_signal_finishes_before_the_next_run() {
    for form in ["batch", "debounce", "window", "condition"] {
        let mut sim = Sim::new(two_parts, form.to_owned());
        for name in ["orders", "inbox", "approve"] {
            sim.signal(name, ());
        }
        if matches!(form, "debounce" | "window") {
            sim.task();
            sim.fire(1);
        }
        assert_eq!(sim.task(), "ScheduleActivity(pay, id 1)", "{form}");
        sim.done(1, ());
        assert_eq!(sim.task(), "ContinueAsNew(two_parts)", "{form}");
    }
}

#[workflow]
async fn ignores_errors(cx: &Cx) -> Result<()> {
    let ticker = async {
        loop {
            let _ = cx.sleep(DAY).await;
        }
    };
    select! { () = cx.cancelled() => Ok(()), never = ticker => never }
}

#[test]
fn a_loser_that_ignores_the_cancellation_is_dropped() {
    let mut sim = Sim::new(ignores_errors, ());
    sim.task();
    sim.cancel();
    assert_eq!(sim.task(), "CancelTimer(id 1), CompleteWorkflow");
}
