//! Random values and ids under changes of the code.

use super::meaning::release;
use super::sim::Sim;
use crate::prelude::*;

/// Each letter of `plan` is a step. Only `k` draws the key, which the query `state` returns.
async fn follow(cx: &Cx, plan: &str) -> Result<()> {
    for step in plan.chars() {
        match step {
            'k' => cx.publish(&cx.uuid().to_string()),
            'u' => _ = cx.uuid(),
            'r' => _ = cx.random(),
            'b' => _ = cx.random_below(600),
            'B' => _ = cx.random_below(900),
            'p' if cx.patched("more") => _ = cx.uuid(),
            'm' => cx.set_memo("invoice", cx.uuid().to_string()),
            'v' => _ = cx.run("token", || cx.uuid().to_string()).await,
            '-' => cx.sleep(Duration::from_secs(1)).await?,
            _ => {}
        }
    }
    Ok(())
}

thread_local! {
    static PLAN: std::cell::Cell<&'static str> = const { std::cell::Cell::new("") };
}

release!(planned(cx) follow(cx, PLAN.get()).await?);

/// Runs all of the plan `before`, and then replays it as `after`. Returns "ok" if the key is kept,
/// or else the error.
fn change(before: &'static str, after: &'static str) -> String {
    PLAN.set(before);
    let mut sim = Sim::new(planned, ());
    sim.task();
    for timer in 1..=before.matches('-').count() {
        sim.fire(timer as u64);
        sim.task();
    }
    let key = sim.query("state");

    PLAN.set(after);
    let verdict = sim.replay_with(planned);
    if verdict == "ok" {
        sim.task();
        assert_eq!(sim.query("state"), key, "{before} to {after}");
    }
    verdict
}

#[test]
fn a_new_draw_that_shifts_nothing_passes() {
    for (before, after) in
        [("k-", "brk-"), ("k-", "k-u"), ("-k", "k-"), ("-k", "p-k"), ("rk", "kr")]
    {
        assert_eq!(change(before, after), "ok", "{before} to {after}");
    }
}

#[test]
fn a_change_that_would_shift_a_value_fails_the_task() {
    for (before, after) in [("k-", "uk-"), ("-k", "u-k"), ("u-k", "-k"), ("k-", "-k"), ("bk", "Bk")]
    {
        let error = change(before, after);
        assert!(error.contains("other results of `cx."), "{before} to {after}: {error}");
    }
}

#[test]
fn an_id_in_a_memo_cannot_change_places() {
    assert!(change("km", "mk").contains("An id that the run has used would change"));
}

#[test]
fn a_draw_in_a_side_effect_shifts_nothing() {
    assert_eq!(change("vk-", "vk-"), "ok");
}

/// A history without digests, like that of a run whose methods have always shared a generator.
#[test]
fn a_shared_generator_is_kept_once_the_run_has_digests() {
    PLAN.set("--");
    let mut sim = Sim::new(planned, ());
    sim.task();

    PLAN.set("r-bk-");
    sim.evict();
    sim.fire(1);
    sim.task();
    let key = sim.query("state");

    sim.evict();
    sim.fire(2);
    sim.task();
    assert_eq!(sim.query("state"), key);

    PLAN.set("r-k-");
    assert!(sim.replay_with(planned).contains("other results of `cx.uuid`"));
}

#[test]
fn a_draw_that_was_added_to_the_past_is_protected_from_the_next_task_on() {
    PLAN.set("-");
    let mut sim = Sim::new(planned, ());
    sim.task();

    PLAN.set("k-");
    sim.evict();
    sim.fire(1);
    sim.task();

    PLAN.set("uk-");
    assert!(sim.replay_with(planned).contains("other results of `cx.uuid`"));
}
