//! Continue-as-new treats the work around it alike, whether the run closes or its function
//! restarts.

use super::sim::Sim;
use crate::prelude::*;

const DAY: Duration = Duration::from_secs(86_400);

#[activity(start_to_close = "5s")]
async fn book() -> Result<()> {
    Ok(())
}

#[activity(start_to_close = "5s")]
async fn undo() -> Result<()> {
    Ok(())
}

/// One event lets the first branch continue as new, and the second begin a saga.
#[workflow]
async fn agency(cx: &Cx, form: String, add: Updates<()>) -> Result<()> {
    if form == "restarted" {
        add.recv().await?.1.send(());
        return Ok(cx.sleep(DAY).await?);
    }

    let began = cx.now();
    let renew = async || -> Result<()> {
        cx.wait_until(|| cx.now() > began).await?;
        cx.continue_as_new(agency, "restarted").await
    };
    let trip = async {
        match form.as_str() {
            "result" => cx.call(book, ()).await?,
            "foreign" => cx.wait_until(|| cx.now() > began).await?,
            _ => cx.sleep(DAY).await?,
        }
        cx.saga(async |saga| Ok(saga.step(cx.call(book, ()), cx.call(undo, ())).await?)).await
    };
    match form.as_str() {
        "foreign" => futures_util::future::join(renew(), trip).await.1,
        _ => join!(renew(), trip).1,
    }
}

#[test]
fn no_branch_proceeds_after_continue_as_new() {
    let mut sim = Sim::new(agency, "own".to_owned());
    sim.task();
    sim.fire(1);
    assert_eq!(sim.task(), "ContinueAsNew(agency)");
    assert_eq!(sim.problems(), "");
}

#[test]
fn a_result_that_its_branch_never_sees_is_reported() {
    let mut sim = Sim::new(agency, "result".to_owned());
    sim.task();
    sim.done(1, ());
    assert_eq!(sim.task(), "ContinueAsNew(agency)");
    assert!(
        sim.problems().starts_with("Error: continued as new before call(book)"),
        "{}",
        sim.problems()
    );
}

#[test]
fn a_saga_that_another_crates_combinator_begins_is_undone_first() {
    for (has_update, end) in
        [(false, "ContinueAsNew(agency)"), (true, "CompleteUpdate(a), StartTimer(id 1, 86400s)")]
    {
        let mut sim = Sim::new(agency, "foreign".to_owned());
        if has_update {
            sim.update("a", "add", ());
        }
        sim.task();
        sim.signal("any", ());
        assert_eq!(sim.task(), "ScheduleActivity(undo, id 2)");
        sim.done(2, ());
        assert_eq!(sim.task(), end);
        sim.replay().unwrap();
    }
}

#[workflow]
async fn parent(
    cx: &Cx,
    form: String,
    add: Updates<()>,
    go: Signals<()>,
    count: Queries<(), usize>,
) -> Result<()> {
    let children = cx.state(Vec::new());
    let add = match form.as_str() {
        "validated" => {
            add.validate_with(&children, |all, ()| (all.len() < 9).then_some(()).ok_or("busy"))
        }
        _ => add,
    };
    if matches!(form.as_str(), "queried" | "restarted") {
        count.answer(&children, |all, ()| all.len());
    }
    if form == "restarted" {
        loop {
            add.recv().await?.1.send(());
        }
    }

    let mut child = cx.child(parent, "restarted").id("kid").on_close(ParentClosePolicy::Abandon);
    child.started().await?;
    children.modify(|all| all.push(child));
    let renew = async {
        go.recv().await?;
        cx.continue_as_new(parent, "restarted").await
    };
    select! { booked = cx.call(book, ()) => Ok(booked?), never = renew => never }
}

/// The commands and the problems of the task in which `parent` continues as new.
fn continued(form: &str, has_update: bool) -> (String, String) {
    let mut sim = Sim::new(parent, form.to_owned());
    sim.task();
    sim.start_children();
    if has_update {
        sim.update("a", "add", ());
    }
    sim.task();
    sim.signal("go", ());
    let commands = sim.task();
    sim.replay().unwrap();
    (commands, sim.problems())
}

fn assert_restarts_like_a_close(form: &str) {
    let (commands, problems) = continued(form, false);
    assert_eq!(commands, "ContinueAsNew(parent)");
    assert!(problems.starts_with("Error: continued as new before call(book)"), "{problems}");
    assert_eq!(
        continued(form, true),
        ("RequestCancelActivity(id 1), CompleteUpdate(a)".to_owned(), problems)
    );
}

#[test]
fn a_restart_leaves_abandoned_children_running_and_reports_running_calls() {
    assert_restarts_like_a_close("plain");
}

#[test]
fn a_restart_drops_the_futures_in_the_state_of_a_validator() {
    assert_restarts_like_a_close("validated");
}

#[test]
fn a_restart_drops_the_futures_in_the_state_of_a_query() {
    assert_restarts_like_a_close("queried");
}

#[workflow]
async fn revalidates(cx: &Cx, mut add: Updates<()>) -> Result<()> {
    for _ in 0..2 {
        let timer = cx.state(cx.sleep(DAY));
        add = add.validate_with(&timer, |_, ()| Ok::<_, String>(()));
    }
    Ok(cx.sleep(DAY).await?)
}

#[test]
fn a_validator_that_is_replaced_may_own_a_future() {
    assert_eq!(
        Sim::new(revalidates, ()).task(),
        "StartTimer(id 2, 86400s), StartTimer(id 3, 86400s)"
    );
}
