//! Signals with a wrong name or a wrong value, which must not block a run.

use super::sim::Sim;
use crate::prelude::*;

const SECOND: Duration = Duration::from_secs(1);

#[workflow]
async fn ticker(cx: &Cx, _note: Signals<u32>) -> Result<()> {
    while !cx.is_history_long() {
        cx.sleep(SECOND).await?;
    }
    cx.continue_as_new(ticker, ()).await
}

#[workflow(name = "ticker")]
async fn counts_unread(cx: &Cx) -> Result<Vec<usize>> {
    let count =
        |name| std::iter::from_fn(|| cx.signals::<serde_json::Value>(name).try_recv()).count();
    Ok(["_note", "early", "tpyo"].map(count).into())
}

#[test]
fn signals_without_a_receiver_do_not_prevent_continue_as_new() {
    let mut sim = Sim::new(ticker, ());
    sim.task();
    sim.signal("_note", 1);
    sim.signal("early", 1);
    sim.fire(1);
    for _ in 0..3 {
        sim.signal("tpyo", "x".repeat(750_000));
    }

    sim.is_long = true;
    assert_eq!(sim.task(), "ContinueAsNew(ticker)");
    assert!(sim.problems().contains("discarded 3 signals \"tpyo\""), "{}", sim.problems());
    sim.replay().unwrap();

    let mut next = sim.next_run(counts_unread);
    next.task();
    assert_eq!(next.result(), serde_json::json!([1, 1, 0]));
}

#[workflow(name = "job")]
async fn sleeps(cx: &Cx, note: Signals<String>) -> Result<u32> {
    loop {
        note.recv().await?;
    }
}

#[workflow(name = "job")]
async fn stops(cx: &Cx, note: Signals<String>, stop: Signals<u32>) -> Result<u32> {
    loop {
        select! {
            noted = note.recv() => drop(noted?),
            code = stop.recv() => return Ok(code?),
        }
    }
}

#[workflow(name = "job")]
async fn takes_numbers(cx: &Cx, note: Signals<u32>) -> Result<u32> {
    loop {
        note.recv().await?;
    }
}

#[test]
fn a_new_receiver_skips_an_old_malformed_signal() {
    let mut sim = Sim::new(sleeps, ());
    sim.signal("stop", "junk");
    sim.signal("note", "used");
    assert_eq!(sim.task(), "");

    sim.change_code(takes_numbers);
    assert!(sim.replay().is_err(), "the other signal of that task was used");

    sim.change_code(stops);
    sim.signal("stop", 7);
    sim.task();
    assert_eq!(sim.result(), 7);
    sim.replay().unwrap();
}
