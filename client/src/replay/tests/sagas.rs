//! A saga is undone completely, however it is interrupted.

use super::sim::{Sim, declined};
use crate::prelude::*;

#[activity(start_to_close = "5s")]
async fn book() -> Result<()> {
    Ok(())
}

#[activity(start_to_close = "5s")]
async fn undo() -> Result<()> {
    Ok(())
}

/// The steps have the ids 1 and 3, and their compensations 2 and 4.
#[workflow]
async fn trip(cx: &Cx, form: String, stop: Signals<()>) -> Result<()> {
    let saga = cx.saga(async |saga| {
        for _ in 0..2 {
            saga.step(cx.call(book, ()), cx.call(undo, ())).await?;
            cx.continue_as_new_if_long(trip, &form).await;
        }
        if form == "continues" {
            cx.continue_as_new(trip, &form).await
        }
        Ok(())
    });
    match form.as_str() {
        "timeout" => cx.timeout(Duration::from_secs(9), saga).await?,
        "select" => select! { stopped = stop.recv() => Ok(stopped?), done = saga => done },
        "pinned" => {
            let mut saga = std::pin::pin!(saga);
            select! { stopped = stop.recv() => Ok(stopped?), done = &mut saga => done }
        }
        _ => saga.await,
    }
}

fn in_second_step(form: &str) -> Sim {
    let mut sim = Sim::new(trip, form.to_owned());
    sim.is_long = true;
    assert!(sim.task().ends_with("ScheduleActivity(book, id 1)"));
    sim.done(1, ());
    assert_eq!(sim.task(), "ScheduleActivity(book, id 3)");
    sim
}

#[test]
fn a_saga_that_succeeds_undoes_nothing() {
    let mut sim = in_second_step("plain");
    sim.done(3, ());
    assert_eq!(sim.task(), "CompleteWorkflow");
}

#[test]
fn compensations_follow_the_interrupted_step_in_reverse() {
    let stop = |sim: &mut Sim| sim.signal("stop", ());
    let cases: [(&str, fn(&mut Sim), &str); 7] = [
        ("plain", Sim::cancel, "CancelWorkflow"),
        ("select", Sim::cancel, "CancelWorkflow"),
        ("pinned", Sim::cancel, "CancelWorkflow"),
        ("timeout", Sim::cancel, "CancelWorkflow"),
        ("select", stop, "CompleteWorkflow"),
        ("pinned", stop, "CompleteWorkflow"),
        ("timeout", |sim| sim.fire(1), "FailWorkflow(timed out)"),
    ];
    for (form, interrupt, end) in cases {
        let mut sim = in_second_step(form);
        interrupt(&mut sim);
        assert_eq!(sim.task(), "RequestCancelActivity(id 3)", "{form}");

        sim.evict();
        sim.failed(3, crate::failure::timed_out("its worker has died"));
        assert_eq!(sim.task(), "ScheduleActivity(undo, id 4)", "{form}");
        sim.done(4, ());
        assert_eq!(sim.task(), "ScheduleActivity(undo, id 2)", "{form}");
        sim.done(2, ());
        assert!(sim.task().ends_with(end), "{form}");
        assert_eq!(sim.problems(), "");
    }
}

#[test]
fn neither_a_failed_compensation_nor_a_cancellation_stops_the_others() {
    let mut sim = in_second_step("plain");
    sim.failed(3, declined("Full", ()));
    assert_eq!(sim.task(), "ScheduleActivity(undo, id 4)");
    sim.cancel();
    assert_eq!(sim.task(), "");
    sim.failed(4, declined("Down", ()));
    assert_eq!(sim.task(), "ScheduleActivity(undo, id 2)");
    sim.done(2, ());
    assert_eq!(
        sim.task(),
        "FailWorkflow(declined; not all steps were undone: call(undo) failed: declined)"
    );
}

#[test]
fn a_failed_compensation_in_a_losing_branch_is_reported() {
    let mut sim = in_second_step("select");
    sim.cancel();
    sim.task();
    sim.done(3, ());
    sim.task();
    sim.failed(4, declined("Down", ()));
    sim.task();
    sim.done(2, ());
    sim.task();
    assert!(sim.problems().contains("not all steps were undone"));
}

#[test]
fn a_saga_cannot_span_runs() {
    let mut sim = in_second_step("continues");
    sim.done(3, ());
    assert!(sim.try_task().unwrap_err().to_string().contains("Continue after the saga"));
}

#[workflow]
async fn nested(cx: &Cx) -> Result<()> {
    let step = async |saga: &crate::workflow::Saga| {
        Ok(saga.step(cx.call(book, ()).wait_cancelled(), cx.call(undo, ())).await?)
    };
    let outer = cx.saga(async |saga| {
        step(saga).await?;
        cx.saga(step).await
    });
    select! { stopped = cx.inbox::<()>().recv() => Ok(stopped?), done = outer => done }
}

#[test]
fn nested_sagas_are_undone_from_the_inside_even_if_the_last_step_succeeds() {
    for interrupt in [Sim::cancel, |sim: &mut Sim| sim.signal("inbox", ())] {
        let mut sim = Sim::new(nested, ());
        sim.task();
        sim.done(1, ());
        sim.task();
        interrupt(&mut sim);
        assert_eq!(sim.task(), "RequestCancelActivity(id 3)");
        for (ended, next) in [(3, 4), (4, 2)] {
            sim.done(ended, ());
            assert_eq!(sim.task(), format!("ScheduleActivity(undo, id {next})"));
        }
    }
}

#[workflow]
async fn gives_up(cx: &Cx) -> Result<()> {
    cx.saga(async |saga| {
        saga.step(cx.call(book, ()), cx.call(undo, ())).detach();
        Err(Error::permanent("no"))
    })
    .await
}

#[test]
fn a_detached_step_that_never_started_does_not_keep_the_run_open() {
    let mut sim = Sim::new(gives_up, ());
    assert_eq!(sim.task(), "ScheduleActivity(undo, id 2)");
    sim.done(2, ());
    assert_eq!(sim.task(), "FailWorkflow(no)");
}

#[workflow]
async fn siblings(cx: &Cx) -> Result<()> {
    let attempt = || {
        let saga =
            cx.saga(async |saga| Ok(saga.step(cx.call(book, ()), cx.call(undo, ())).await?));
        cx.timeout(Duration::from_secs(9), saga)
    };
    cx.join_all([attempt(), attempt()]).await;
    Ok(())
}

#[test]
fn sibling_sagas_are_undone_independently() {
    let mut sim = Sim::new(siblings, ());
    sim.task();
    sim.fire(2);
    assert_eq!(sim.task(), "RequestCancelActivity(id 3)");
    sim.failed(1, declined("Full", ()));
    assert_eq!(sim.task(), "ScheduleActivity(undo, id 2)");
    sim.done(3, ());
    assert_eq!(sim.task(), "ScheduleActivity(undo, id 4)");
    sim.done(2, ());
    sim.done(4, ());
    assert!(sim.task().ends_with("CompleteWorkflow"));
}

/// A saga hands its step to a sibling, which gives up on it. Then both wait for its end.
#[workflow]
async fn shares_a_step(cx: &Cx) -> Result<()> {
    let shared = cx.state(None::<crate::workflow::Call<()>>);
    let branch = async |is_saga: bool| {
        if !is_saga {
            let step = shared.modify(Option::take).expect("the saga is polled first");
            return drop(cx.timeout(Duration::from_secs(1), step).await);
        }
        let saga = cx.saga::<()>(async |saga| {
            shared.set(Some(saga.step(cx.call(book, ()).wait_cancelled(), cx.call(undo, ()))));
            cx.sleep(Duration::from_secs(2)).await?;
            Err(Error::permanent("no"))
        });
        drop(saga.await);
    };
    cx.join_all([branch(true), branch(false)]).await;
    Ok(())
}

#[test]
fn several_branches_can_wait_for_the_end_of_one_call() {
    let mut sim = Sim::new(shares_a_step, ());
    sim.task();
    sim.fire(2);
    sim.fire(1);
    assert_eq!(sim.task(), "RequestCancelActivity(id 1)");
    sim.stopped(1);
    assert_eq!(sim.task(), "ScheduleActivity(undo, id 2)");
    sim.done(2, ());
    assert_eq!(sim.task(), "CompleteWorkflow");
}

#[workflow]
async fn sells_out(cx: &Cx) -> Result<()> {
    let step = async |saga: &crate::workflow::Saga| {
        Ok(saga.step(cx.call(book, ()), cx.call(undo, ())).await?)
    };
    cx.saga(async |outer| {
        step(outer).await?;
        cx.saga(async |inner| {
            step(inner).await?;
            step(outer).await
        })
        .await?;
        Err(Error::permanent("sold out"))
    })
    .await
}

#[test]
fn an_inner_saga_that_has_succeeded_is_undone_with_the_outer_one() {
    let mut sim = Sim::new(sells_out, ());
    for id in [1, 3, 5] {
        sim.task();
        sim.done(id, ());
    }
    for id in [6, 4, 2] {
        assert_eq!(sim.task(), format!("ScheduleActivity(undo, id {id})"));
        sim.done(id, ());
    }
    assert_eq!(sim.task(), "FailWorkflow(sold out)");
}

#[activity(start_to_close = "5s")]
async fn lock(seat: u32) -> Result<u32> {
    Ok(seat)
}

#[activity(start_to_close = "5s")]
async fn unlock(seat: u32) -> Result<u32> {
    Ok(seat)
}

#[workflow]
async fn races_a_local_step(cx: &Cx) -> Result<()> {
    cx.saga(async |saga| {
        let _slow = saga.step(cx.local(lock, 1), cx.local(unlock, 1));
        Err(Error::permanent("sold out"))
    })
    .await
}

#[test]
fn a_local_step_ends_before_it_is_undone() {
    let mut sim = Sim::new(races_a_local_step, ());
    assert_eq!(
        sim.task_with_locals(|_| Ok(crate::codec::encode(&1).unwrap())),
        "RecordMarker(local activity lock, id 1), RecordMarker(local activity unlock, id 2), \
         FailWorkflow(sold out)"
    );
}
