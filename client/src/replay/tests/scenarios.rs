//! Workflow scenarios, asserted as the commands of each task.

use serde_json::json;

use super::sim::{Sim, declined};
use crate::codec;
use crate::prelude::*;

const SECOND: Duration = Duration::from_secs(1);

#[derive(Debug, PartialEq, thiserror::Error, AppError, Serialize, Deserialize)]
#[error("declined, {cents} short")]
struct PayError {
    cents: u64,
}

#[activity(start_to_close = "5s")]
async fn charge(cents: u64) -> Result<String, PayError> {
    Ok(cents.to_string())
}

#[activity(start_to_close = "5s")]
async fn mail(to: String, text: String) -> Result<()> {
    drop((to, text));
    Ok(())
}

#[workflow]
async fn sequential(cx: &Cx, cents: u64) -> Result<String> {
    cx.sleep(SECOND).await?;
    let receipt = match cx.call(charge, cents).await {
        Ok(receipt) => receipt,
        Err(CallError::App(error)) => format!("{} short", error.cents),
        Err(error) => return Err(error.into()),
    };
    cx.call(mail, ("ada".to_owned(), receipt.clone())).await?;
    Ok(receipt)
}

#[test]
fn one_thing_after_another() {
    let mut sim = Sim::new(sequential, 500);
    assert_eq!(sim.task(), "StartTimer(id 1, 1s)");
    sim.fire(1);
    assert_eq!(sim.task(), "ScheduleActivity(charge, id 1)");
    sim.done(1, "r-1");
    assert_eq!(sim.task(), "ScheduleActivity(mail, id 2)");
    sim.evict();
    sim.done(2, ());
    assert_eq!(sim.task(), "CompleteWorkflow");
    sim.replay().unwrap();
}

#[test]
fn the_error_of_an_activity_keeps_its_type() {
    let mut sim = Sim::new(sequential, 500);
    sim.task();
    sim.fire(1);
    sim.task();
    sim.failed(1, declined("PayError", PayError { cents: 7 }));
    sim.task();
    sim.done(2, ());
    sim.task();
    assert_eq!(sim.result(), json!("7 short"));
}

#[test]
fn a_timed_out_task_has_no_effect() {
    let mut sim = Sim::new(sequential, 500);
    sim.task_times_out();
    assert_eq!(sim.task(), "StartTimer(id 1, 1s)");
    sim.fire(1);
    sim.task_times_out();
    sim.task_times_out();
    assert_eq!(sim.task(), "ScheduleActivity(charge, id 1)");
    sim.replay().unwrap();
}

#[workflow]
async fn race(cx: &Cx) -> Result<String> {
    let inbox = cx.inbox::<String>();
    let won = select! { cx;
        message = inbox.recv() => message?,
        slept = cx.sleep(SECOND) => { slept?; "timer".to_owned() }
        charged = cx.call(charge, 5) => charged?,
    };
    cx.sleep(SECOND).await?;
    Ok(won)
}

#[test]
fn the_losers_of_a_select_are_cancelled_before_the_next_command() {
    let mut sim = Sim::new(race, ());
    assert_eq!(sim.task(), "StartTimer(id 1, 1s), ScheduleActivity(charge, id 1)");
    sim.signal("inbox", "hello");
    assert_eq!(sim.task(), "CancelTimer(id 1), RequestCancelActivity(id 1), StartTimer(id 2, 1s)");
    sim.fire(2);
    assert_eq!(sim.task(), "CompleteWorkflow");
}

#[test]
fn the_winner_follows_the_order_of_events_not_of_branches() {
    let mut sim = Sim::new(race, ());
    sim.task();
    sim.done(1, "activity");
    sim.fire(1);
    sim.signal("inbox", "signal");
    // The timer fired in the same task, so it needs no cancel; the server would reject it.
    assert_eq!(sim.task(), "StartTimer(id 2, 1s)");
    sim.fire(2);
    sim.task();
    assert_eq!(sim.result(), json!("activity"));
}

#[test]
fn a_signal_that_comes_before_the_first_task_is_kept() {
    let mut sim = Sim::new(race, ());
    sim.signal("inbox", "early");
    // Created and dropped in the same task, so no command reaches the server.
    assert_eq!(sim.task(), "StartTimer(id 2, 1s)");
}

#[test]
fn an_undecodable_signal_is_skipped() {
    let mut sim = Sim::new(race, ());
    sim.task();
    sim.signal("inbox", 17);
    assert_eq!(sim.task(), "RecordMarker(skipped signal \"inbox\")");
    sim.signal("inbox", "fits");
    assert_eq!(sim.task(), "CancelTimer(id 1), RequestCancelActivity(id 1), StartTimer(id 2, 1s)");
}

#[workflow]
async fn together(cx: &Cx, n: u64) -> Result<Vec<String>> {
    let (first, second) = join!(cx.call(charge, 1), cx.call(charge, 2));
    let mut all = vec![first?, second?];
    for receipt in cx.join_all((0..n).map(|cents| cx.call(charge, cents))).await {
        all.push(receipt?);
    }
    let (winner, receipt) = cx.select_all((0..n).map(|cents| cx.call(charge, cents))).await;
    all.push(format!("{winner} {}", receipt?));
    Ok(all)
}

#[test]
fn joined_calls_run_at_the_same_time_and_keep_their_order() {
    let mut sim = Sim::new(together, 3);
    assert_eq!(sim.task(), "ScheduleActivity(charge, id 1), ScheduleActivity(charge, id 2)");
    sim.done(2, "b");
    assert_eq!(sim.task(), "");
    sim.done(1, "a");
    assert_eq!(
        sim.task(),
        "ScheduleActivity(charge, id 3), ScheduleActivity(charge, id 4), ScheduleActivity(charge, id 5)"
    );
    for (seq, result) in [(5, "e"), (3, "c"), (4, "d")] {
        sim.done(seq, result);
    }
    assert_eq!(
        sim.task(),
        "ScheduleActivity(charge, id 6), ScheduleActivity(charge, id 7), ScheduleActivity(charge, id 8)"
    );
    sim.done(7, "g");
    assert_eq!(
        sim.task(),
        "RequestCancelActivity(id 6), RequestCancelActivity(id 8), CompleteWorkflow"
    );
    assert_eq!(sim.result(), json!(["a", "b", "c", "d", "e", "1 g"]));
}

#[test]
fn a_thousand_joined_calls_resolve_in_any_order() {
    let mut sim = Sim::new(together, 1_000);
    sim.task();
    sim.done(1, "a");
    sim.done(2, "b");
    sim.task();
    for seq in (3..=1_002).rev() {
        sim.done(seq, "x");
    }
    assert!(sim.task().starts_with("ScheduleActivity(charge, id 1003)"));
}

#[workflow]
async fn forgets(cx: &Cx) -> Result<()> {
    cx.call(charge, 1).detach();
    let dropped = cx.call(charge, 2);
    drop(dropped);
    cx.sleep(SECOND).await?;
    Ok(())
}

#[test]
fn a_detached_call_keeps_running_and_a_dropped_one_is_never_sent() {
    let mut sim = Sim::new(forgets, ());
    assert_eq!(sim.task(), "ScheduleActivity(charge, id 1), StartTimer(id 1, 1s)");
    sim.done(1, "ignored");
    assert_eq!(sim.task(), "");
    sim.fire(1);
    assert_eq!(sim.task(), "CompleteWorkflow");
}

#[workflow]
async fn counts(cx: &Cx, rounds: u32) -> Result<u32> {
    let inbox = cx.inbox::<u32>();
    let mut sum = rounds;
    cx.publish(&sum);
    while sum < 100 {
        sum += inbox.recv().await?;
        cx.publish(&sum);
        if sum >= 10 && rounds == 0 {
            cx.continue_as_new(counts, sum).await
        }
    }
    Ok(sum)
}

#[test]
fn unread_signals_carry_over_continue_as_new() {
    let mut sim = Sim::new(counts, 0);
    assert_eq!(sim.task(), "");
    sim.signal("inbox", 10);
    sim.signal("inbox", 20);
    sim.signal("other", "kept too");
    sim.signal("inbox", 30);
    assert_eq!(sim.task(), "ContinueAsNew(counts)");
    sim.replay().unwrap();
    let mut next = sim.next_run(counts);
    assert_eq!(next.task(), "");
    assert_eq!(next.query("state"), Ok(json!(60)));
    next.signal("inbox", 40);
    assert_eq!(next.task(), "CompleteWorkflow");
}

#[workflow]
async fn asks(
    cx: &Cx,
    number: Signals<u32>,
    state: State<u32>,
    double: Queries<(), u32>,
    times: Queries<Option<u32>, u32>,
) -> Result<()> {
    double.answer(&state, |n, ()| n * 2);
    times.answer(&state, |n, by| n * by.unwrap_or(10));
    loop {
        state.set(number.recv().await?);
    }
}

#[test]
fn queries_are_answered_from_the_current_state() {
    let mut sim = Sim::new(asks, ());
    sim.task();
    assert_eq!(sim.query("double"), Ok(json!(0)));
    sim.signal("number", 21);
    sim.task();
    assert_eq!(sim.query("double"), Ok(json!(42)));
    assert_eq!(sim.query("times"), Ok(json!(210)));
    assert_eq!(sim.query("state"), Ok(json!(21)));
    let stack = sim.query("__stack_trace").unwrap();
    assert!(
        stack.as_str().unwrap().starts_with(concat!("signal \"number\" at ", file!())),
        "{stack}"
    );
    let error = sim.query("triple").unwrap_err();
    assert!(error.contains("double, state, times"), "{error}");
}

#[workflow]
async fn cleans_up(cx: &Cx) -> Result<()> {
    let slept = cx.sleep(SECOND).await;
    if slept.is_err() {
        cx.shielded(async {
            cx.call(mail, ("ada".to_owned(), "stopped".to_owned())).await?;
            cx.sleep(SECOND).await?;
            Ok::<_, Error>(())
        })
        .await?;
        assert_eq!(cx.sleep(SECOND).await, Err(Cancelled));
        slept?;
    }
    Ok(())
}

#[test]
fn a_cancelled_workflow_cleans_up_and_closes_as_cancelled() {
    let mut sim = Sim::new(cleans_up, ());
    sim.task();
    sim.cancel();
    assert_eq!(sim.task(), "CancelTimer(id 1), ScheduleActivity(mail, id 1)");
    sim.done(1, ());
    assert_eq!(sim.task(), "StartTimer(id 2, 1s)");
    sim.evict();
    sim.fire(2);
    assert_eq!(sim.task(), "CancelWorkflow");
}

#[workflow]
async fn ignores_cancel(cx: &Cx) -> Result<String> {
    cx.cancelled().await;
    Ok("done all the same".into())
}

#[test]
fn a_workflow_may_answer_a_cancellation_with_a_value() {
    let mut sim = Sim::new(ignores_cancel, ());
    assert_eq!(sim.task(), "");
    sim.cancel();
    assert_eq!(sim.task(), "CompleteWorkflow");
}

#[workflow]
async fn fails(cx: &Cx) -> Result<(), PayError> {
    if cx.sleep(SECOND).await.is_err() {
        return Err(PayError { cents: 0 });
    }
    Err(PayError { cents: 9 })
}

#[test]
fn an_error_closes_the_workflow_as_failed() {
    let mut sim = Sim::new(fails, ());
    sim.task();
    sim.fire(1);
    assert_eq!(sim.task(), "FailWorkflow(declined, 9 short)");
}

#[workflow]
async fn rng(cx: &Cx) -> Result<Vec<String>> {
    let once = cx.run("once", || std::process::id().wrapping_add(COUNTER.next())).await;
    let first = (cx.random(), cx.uuid(), cx.now());
    cx.sleep(SECOND).await?;
    let second = (cx.random_below(6), cx.uuid(), cx.now());
    assert!(second.2 > first.2 && first.2 > std::time::UNIX_EPOCH);
    let twice = cx.run("twice", || COUNTER.next()).await;
    Ok(vec![once.to_string(), format!("{first:?}"), format!("{second:?}"), twice.to_string()])
}

/// A non-deterministic source that never returns the same value twice.
struct Counter(std::sync::atomic::AtomicU32);

impl Counter {
    fn next(&self) -> u32 {
        self.0.fetch_add(1, std::sync::atomic::Ordering::Relaxed)
    }
}

static COUNTER: Counter = Counter(std::sync::atomic::AtomicU32::new(0));

#[test]
fn side_effects_and_random_numbers_are_stable_in_replay() {
    let mut sim = Sim::new(rng, ());
    assert_eq!(sim.task(), "RecordMarker(value \"once\", id 1), StartTimer(id 1, 1s)");
    sim.evict();
    sim.fire(1);
    assert_eq!(sim.task(), "RecordMarker(value \"twice\", id 2), CompleteWorkflow");
    sim.replay().unwrap();
}

#[workflow]
async fn before_patch(cx: &Cx) -> Result<()> {
    cx.sleep(SECOND).await?;
    cx.call(charge, 1).await?;
    Ok(())
}

#[workflow(name = "before_patch")]
async fn with_patch(cx: &Cx) -> Result<()> {
    if cx.patched("mail first") {
        cx.call(mail, (String::new(), String::new())).await?;
    } else {
        cx.sleep(SECOND).await?;
    }
    assert_eq!(cx.patched("mail first"), cx.history_length() > 6 && cx.patched("mail first"));
    cx.call(charge, 1).await?;
    Ok(())
}

#[workflow(name = "before_patch")]
async fn after_patch(cx: &Cx) -> Result<()> {
    cx.deprecate_patch("mail first");
    cx.call(mail, (String::new(), String::new())).await?;
    cx.call(charge, 1).await?;
    Ok(())
}

#[workflow(name = "before_patch")]
async fn long_after_patch(cx: &Cx) -> Result<()> {
    cx.call(mail, (String::new(), String::new())).await?;
    cx.call(charge, 1).await?;
    Ok(())
}

#[test]
fn a_patch_keeps_old_runs_on_the_old_path() {
    let mut old = Sim::new(before_patch, ());
    old.task();
    old.change_code(with_patch);
    old.fire(1);
    assert_eq!(old.task(), "ScheduleActivity(charge, id 1)");
    old.done(1, "r");
    assert_eq!(old.task(), "CompleteWorkflow");
}

#[test]
fn a_patch_takes_new_runs_to_the_new_path_until_it_is_gone() {
    let mut new = Sim::new(with_patch, ());
    assert_eq!(new.task(), "RecordMarker(patch \"mail first\"), ScheduleActivity(mail, id 1)");
    new.done(1, ());
    new.change_code(after_patch);
    assert_eq!(new.task(), "ScheduleActivity(charge, id 2)");

    let mut newer = Sim::new(after_patch, ());
    assert_eq!(newer.task(), "RecordMarker(patch \"mail first\"), ScheduleActivity(mail, id 1)");
    newer.change_code(long_after_patch);
    newer.done(1, ());
    assert_eq!(newer.task(), "ScheduleActivity(charge, id 2)");

    let mut newest = Sim::new(long_after_patch, ());
    newest.task();
    newest.change_code(after_patch);
    newest.done(1, ());
    assert_eq!(newest.task(), "ScheduleActivity(charge, id 2)");
}

#[workflow]
async fn locally(cx: &Cx) -> Result<String> {
    let (first, second) = join!(cx.local(charge, 1), cx.local(charge, 2));
    let third = cx.local(charge, 3).await;
    cx.sleep(SECOND).await?;
    Ok(format!("{} {} {}", first?, second?, third.is_err()))
}

#[test]
fn local_activities_record_markers_in_completion_order() {
    let mut sim = Sim::new(locally, ());
    let mut left = 3;
    let commands = sim.task_with_locals(|_| {
        left -= 1;
        if left > 0 {
            Ok(codec::encode("ok").unwrap())
        } else {
            Err(Box::new(declined("PayError", PayError { cents: 1 })))
        }
    });
    assert_eq!(
        commands,
        "RecordMarker(local activity charge, id 1), RecordMarker(local activity charge, id 2), \
         RecordMarker(local activity charge, id 3), StartTimer(id 1, 1s)"
    );
    sim.evict();
    sim.fire(1);
    assert_eq!(sim.task(), "CompleteWorkflow");
}

#[workflow]
async fn attributes(cx: &Cx) -> Result<()> {
    cx.set_search_attribute("CustomKeywordField", "gold");
    cx.sleep_until(cx.now() + SECOND).await?;
    Ok(())
}

#[test]
fn search_attributes_are_commands_too() {
    let mut sim = Sim::new(attributes, ());
    assert_eq!(sim.task(), "UpsertSearchAttributes(CustomKeywordField), StartTimer(id 1, 1s)");
    sim.fire(1);
    sim.task();
    sim.replay().unwrap();
}

#[activity(start_to_close = "30s", heartbeat = "5s")]
async fn roll_out(version: String) -> Result<()> {
    drop(version);
    Ok(())
}

#[workflow]
async fn release(cx: &Cx) -> Result<String> {
    // Passes a `&str` for a `String`, and shadows the activity's name with a variable.
    let roll_out = cx.call(roll_out, "1.0").await;
    cx.shielded(async { cx.call(mail, ("ada".to_owned(), format!("{roll_out:?}"))).await }).await?;
    Ok("told".to_owned())
}

#[test]
fn a_cancelled_call_waits_until_an_activity_that_heartbeats_has_stopped() {
    let mut sim = Sim::new(release, ());
    assert_eq!(sim.task(), "ScheduleActivity(roll_out, id 1)");
    sim.cancel();
    assert_eq!(sim.task(), "RequestCancelActivity(id 1)");
    sim.signal("other", ());
    assert_eq!(sim.task(), "", "cancellation is requested once");
    sim.stopped(1);
    assert_eq!(sim.task(), "ScheduleActivity(mail, id 2)");
    sim.done(2, ());
    assert_eq!(sim.task(), "CompleteWorkflow");
}

#[workflow]
async fn read_late(cx: &Cx, run: u32) -> Result<usize> {
    let inbox = cx.inbox::<String>();
    cx.sleep(SECOND).await?;
    if run < 2 {
        cx.continue_as_new(read_late, run + 1).await
    }
    Ok(std::iter::from_fn(|| inbox.try_recv()).count())
}

#[test]
fn too_many_unread_signals_restart_the_workflow_in_the_same_run() {
    let mut sim = Sim::new(read_late, 0);
    sim.task();
    let text = "x".repeat(1 << 20);
    for _ in 0..3 {
        sim.signal("inbox", &text);
    }
    sim.fire(1);
    assert_eq!(sim.task(), "StartTimer(id 2, 1s)", "the workflow restarted in the same run");
    sim.fire(2);
    assert_eq!(sim.task(), "StartTimer(id 3, 1s)");
    sim.fire(3);
    assert_eq!(sim.task(), "CompleteWorkflow");
    assert_eq!(sim.result(), json!(3));
    sim.replay().unwrap();
}

#[workflow]
async fn hop(cx: &Cx, more: u32) -> Result<()> {
    cx.set_search_attribute("Step", more);
    match more {
        0 => Ok(()),
        1 => cx.continue_as_new(hop, 0).memo("note", "other").retry(Retry::none()).await,
        _ => cx.continue_as_new(hop, more - 1).await,
    }
}

#[test]
fn the_next_run_keeps_what_is_not_replaced() {
    use everlog_proto::api::common::v1::{Memo, SearchAttributes};
    use everlog_proto::api::history::v1::history_event::Attributes;
    let mut sim = Sim::new(hop, 2);
    let field = |value: &str| codec::encode(value).unwrap();
    if let Some(Attributes::WorkflowExecutionStartedEventAttributes(started)) =
        &mut sim.events[0].attributes
    {
        started.memo = Some(Memo { fields: [("note".to_owned(), field("first"))].into() });
        let indexed_fields =
            [("Shop".to_owned(), field("north")), ("Step".to_owned(), field("none"))].into();
        started.search_attributes = Some(SearchAttributes { indexed_fields });
    }
    for (note, step) in [("first", 2), ("other", 1)] {
        assert!(sim.task().contains("ContinueAsNew(hop)"));
        let Some(Attributes::WorkflowExecutionContinuedAsNewEventAttributes(next)) =
            sim.events.last().and_then(|event| event.attributes.clone())
        else {
            panic!("{}", sim.history());
        };
        let attributes = next.search_attributes.unwrap().indexed_fields;
        assert_eq!(codec::decode::<String>(&next.memo.unwrap().fields["note"]).unwrap(), note);
        assert_eq!(codec::decode::<String>(&attributes["Shop"]).unwrap(), "north");
        assert_eq!(codec::decode::<u32>(&attributes["Step"]).unwrap(), step);
        sim = sim.next_run(hop);
    }
}

#[workflow]
async fn all_of(cx: &Cx, count: usize) -> Result<usize> {
    let polls = std::rc::Rc::new(std::cell::Cell::new(0));
    let calls = (0..count).map(|n| {
        let (polls, mut call) = (polls.clone(), Box::pin(cx.call(charge, n as u64)));
        std::future::poll_fn(move |context| {
            polls.set(polls.get() + 1);
            call.as_mut().poll(context)
        })
    });
    assert_eq!(cx.join_all(calls).await.len(), count);
    Ok(polls.get())
}

#[test]
fn join_all_polls_those_that_were_woken() {
    let mut sim = Sim::new(all_of, 20);
    sim.task();
    for seq in 1..=20 {
        sim.done(seq, "receipt");
    }
    assert_eq!(sim.task(), "CompleteWorkflow");
    assert_eq!(sim.result(), json!(40), "once when they begin, and once when they end");
}

#[test]
fn a_failed_call_keeps_its_kind_through_the_question_mark() {
    let remote = everlog_proto::api::failure::v1::Failure { ..declined("SoldOut", ()) };
    let call: CallError<Error> = crate::failure::to_call_error(Some(&remote));
    let error = Error::from(call);
    assert_eq!(AppError::kind(&error), "SoldOut");
    let result: Result<()> = (|| Err(anyhow::anyhow!("no disk").context("cannot save"))?)();
    assert_eq!(result.unwrap_err().to_string(), "cannot save: no disk");
}

#[workflow]
async fn drains(cx: &Cx) -> Result<Vec<u32>> {
    cx.sleep(SECOND).await?;
    Ok(std::iter::from_fn(|| cx.inbox().try_recv()).collect())
}

#[test]
fn a_workflow_that_drains_its_inbox_gets_all_messages_of_its_last_task() {
    let mut sim = Sim::new(drains, ());
    sim.task();
    sim.signal("inbox", 1);
    sim.fire(1);
    sim.signal("inbox", 2);
    sim.signal("inbox", 3);
    sim.task();
    assert_eq!(sim.result(), json!([1, 2, 3]));
}

#[test]
fn a_cancellation_carries_over_continue_as_new() {
    let mut sim = Sim::new(counts, 0);
    sim.task();
    sim.signal("inbox", 10);
    sim.cancel();
    assert_eq!(sim.task(), "ContinueAsNew(counts)");
    assert_eq!(sim.next_run(counts).task(), "CancelWorkflow");
}

#[derive(Serialize, Deserialize)]
struct Cached {
    #[serde(skip)]
    skipped: bool,
}

#[workflow]
async fn lossy(cx: &Cx) -> Result<String> {
    let (cached, root) = cx.run("lossy", || (Cached { skipped: true }, 10_f64.sqrt() / 7.0)).await;
    assert_eq!(root.to_bits(), (10_f64.sqrt() / 7.0).to_bits());
    Ok(cx.call(charge, u64::from(cached.skipped)).await?)
}

#[test]
fn a_value_is_the_same_the_first_time_as_in_a_replay() {
    let mut sim = Sim::new(lossy, ());
    sim.task();
    sim.replay().unwrap();
}

#[workflow]
async fn returns_call_result(cx: &Cx, is_one: bool) -> Result<String> {
    if is_one {
        cx.call(charge, 1).priority(1).await
    } else {
        cx.join_all([cx.call(charge, 1)]).await.into_iter().collect()
    }
}

#[test]
fn the_outcome_of_calls_may_be_that_of_the_workflow() {
    for is_one in [true, false] {
        let mut sim = Sim::new(returns_call_result, is_one);
        sim.task();
        sim.failed(1, declined("PayError", PayError { cents: 7 }));
        assert_eq!(sim.task(), "FailWorkflow(declined, 7 short)");
    }
}
