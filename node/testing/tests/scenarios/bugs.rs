//! Workflows with a bug that only a fault shows. The kit must find it, name its cause, and pass the
//! corrected code.

use std::{
    collections::BTreeMap,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering},
    },
};

use everlog_chaos::Kind;
use everlog_client::prelude::*;
use everlog_testing::{__private::chaos, Env, Outcome, days};

/// The faults of `#[everlog_testing::chaos]`.
const DEFAULT: [Kind; 8] = [
    Kind::RepeatActivity,
    Kind::DropCache,
    Kind::Delay,
    Kind::ContinueAsNew,
    Kind::LoseResponse,
    Kind::OverlapActivity,
    Kind::KillWorker,
    Kind::KillNode,
];

/// Runs a test that must fail, with the default settings and `more` faults, and returns its report.
fn report<T: Outcome>(more: &[Kind], test: impl AsyncFn(&Env) -> T) -> String {
    report_of(&[&DEFAULT[..], more].concat(), test)
}

fn report_of<T: Outcome>(kinds: &[Kind], test: impl AsyncFn(&Env) -> T) -> String {
    let failed = catch_unwind(AssertUnwindSafe(|| chaos(1, 100, kinds, test)));
    failed.expect_err("the kit finds the bug").downcast_ref::<String>().cloned().unwrap_or_default()
}

#[track_caller]
fn assert_cause(report: &str, cause: &str) {
    assert!(
        report.starts_with(&format!("fails when {cause}")) && !report.contains("\n  and "),
        "{report}"
    );
}

/// A payment provider, which ignores a charge whose key it has seen.
#[derive(Clone, Default)]
struct Bank(Arc<Mutex<Vec<(Option<String>, u64)>>>);

impl Bank {
    fn charge(&self, key: Option<String>, cents: u64) {
        let mut charges = self.0.lock().unwrap();
        if key.is_none() || charges.iter().all(|(seen, _)| *seen != key) {
            charges.push((key, cents));
        }
    }

    fn total(&self) -> u64 {
        self.0.lock().unwrap().iter().map(|(_, cents)| cents).sum()
    }
}

#[derive(Clone, Copy, Serialize, Deserialize)]
enum Charging {
    WithoutKey,
    WithKeyOfAttempt,
    OnlyInFirstAttempt,
    Correctly,
}

#[activity(start_to_close = "1h")]
async fn charge(acx: &Acx, how: Charging) -> Result<()> {
    let bank = acx.dep::<Bank>();
    match how {
        Charging::WithoutKey => bank.charge(None, 500),
        Charging::WithKeyOfAttempt => {
            bank.charge(Some(format!("{}-{}", acx.run_id(), acx.attempt())), 500)
        }
        Charging::OnlyInFirstAttempt if acx.attempt() > 1 => {}
        Charging::OnlyInFirstAttempt => bank.charge(None, 500),
        Charging::Correctly => bank.charge(Some(acx.idempotency_key()), 500),
    }
    Ok(())
}

#[activity(start_to_close = "1h")]
async fn step(number: u32) -> Result<u32> {
    Ok(number)
}

#[workflow]
async fn order(cx: &Cx, how: Charging) -> Result<()> {
    cx.call(step, 1_u32).await?;
    cx.call(step, 2_u32).await?;
    cx.call(charge, how).await?;
    cx.call(step, 4_u32).await?;
    cx.call(step, 5_u32).await?;
    Ok(())
}

async fn is_charged_once(env: &Env, how: Charging) -> Result<()> {
    let bank = Bank::default();
    env.dep(bank.clone());
    env.activity(step);
    env.activity(charge);
    env.start(order, how).await?.result().await?;
    assert_eq!(bank.total(), 500);
    Ok(())
}

#[test]
fn a_charge_without_a_key_is_found_and_its_seed_repeats() {
    let find = || report(&[], async |env| is_charged_once(env, Charging::WithoutKey).await);
    let first = find();
    assert_cause(&first, "`charge` runs twice");
    assert!(first.contains("bugs.rs") && first.contains("left: 1000"), "{first}");

    let seed =
        |report: &str| report.split_once("EVERLOG_SEED=").map(|(_, command)| command.to_owned());
    assert!(seed(&first).is_some());
    assert_eq!(seed(&first), seed(&find()));
}

#[test]
#[ignore = "slow: run by `cargo x slow`"]
fn a_key_made_anew_in_each_attempt_is_found() {
    let report = report(&[], async |env| is_charged_once(env, Charging::WithKeyOfAttempt).await);
    assert_cause(&report, "`charge` runs twice");
}

#[test]
#[ignore = "slow: run by `cargo x slow`"]
fn a_retry_that_assumes_an_earlier_effect_is_found() {
    let report = report(&[], async |env| is_charged_once(env, Charging::OnlyInFirstAttempt).await);
    assert_cause(&report, "the worker dies before `charge` runs");
}

#[everlog_testing::chaos(seeds = 5)]
async fn a_charge_with_a_key_passes(env: &Env) -> Result<()> {
    is_charged_once(env, Charging::Correctly).await
}

/// A table of receipts, in a database that is not the payment provider's.
type Receipts = Arc<AtomicU64>;

#[activity(start_to_close = "1h")]
async fn charge_unless_paid(acx: &Acx) -> Result<()> {
    if acx.dep::<Receipts>().load(Ordering::Relaxed) == 0 {
        acx.dep::<Bank>().charge(None, 500);
        tokio::task::yield_now().await;
        acx.dep::<Receipts>().store(1, Ordering::Relaxed);
    }
    Ok(())
}

#[workflow]
async fn invoice(cx: &Cx) -> Result<()> {
    Ok(cx.call(charge_unless_paid, ()).await?)
}

#[test]
#[ignore = "slow: run by `cargo x slow`"]
fn a_charge_between_the_look_for_a_receipt_and_its_write_is_found() {
    let test = async |env: &Env| -> Result<()> {
        let bank = Bank::default();
        env.dep(bank.clone());
        env.dep(Receipts::default());
        env.activity(charge_unless_paid);
        env.start(invoice, ()).await?.result().await?;
        assert_eq!(bank.total(), 500);
        Ok(())
    };

    let overlap = "`charge_unless_paid` times out and goes on beside its next attempt";
    assert_cause(&report_of(&[Kind::OverlapActivity], test), overlap);
    let death = "the worker dies in the middle of `charge_unless_paid`";
    assert_cause(&report_of(&[Kind::KillWorker], test), death);
    chaos(1, 5, &[Kind::RepeatActivity], test);
}

/// The memory of a worker.
#[derive(Default)]
struct Quotes(Mutex<BTreeMap<String, u64>>);

#[activity(start_to_close = "1h")]
async fn quote(acx: &Acx, item: String) -> Result<u64> {
    acx.dep::<Quotes>().0.lock().unwrap().insert(item, 500);
    Ok(500)
}

#[activity(start_to_close = "1h")]
async fn bill(acx: &Acx, item: String, price: Option<u64>) -> Result<u64> {
    let remembered = acx.dep::<Quotes>().0.lock().unwrap().get(&item).copied();
    Ok(price.or(remembered).unwrap_or(0))
}

#[workflow]
async fn sale(cx: &Cx, passes_price: bool) -> Result<u64> {
    let price = cx.call(quote, "book").await?;
    Ok(cx.call(bill, ("book".to_owned(), passes_price.then_some(price))).await?)
}

async fn bills_the_quote(env: &Env, passes_price: bool) -> Result<()> {
    env.dep_in_memory(Quotes::default);
    env.activity(quote);
    env.activity(bill);
    assert_eq!(env.start(sale, passes_price).await?.result().await?, 500);
    Ok(())
}

#[test]
#[ignore = "slow: run by `cargo x slow`"]
fn a_dependence_on_the_memory_of_the_worker_is_found() {
    assert_cause(&report(&[], async |env| bills_the_quote(env, false).await), "the worker dies");
}

#[everlog_testing::chaos(seeds = 5)]
async fn a_price_that_is_passed_on_passes(env: &Env) -> Result<()> {
    bills_the_quote(env, true).await
}

#[workflow]
async fn pages(cx: &Cx, sorts: bool) -> Result<Vec<u32>> {
    let pages = cx.state(Vec::new());
    let render = async |page: u32| -> Result<()> {
        let rendered = cx.call(step, page).await?;
        pages.set([pages.get(), vec![rendered]].concat());
        Ok(())
    };
    cx.join_all([1, 2, 3].map(render)).await.into_iter().collect::<Result<()>>()?;

    let mut pages = pages.get();
    if sorts {
        pages.sort();
    }
    Ok(pages)
}

async fn pages_are_in_order(env: &Env, sorts: bool) -> Result<()> {
    env.activity(step);
    assert_eq!(env.start(pages, sorts).await?.result().await?, [1, 2, 3]);
    Ok(())
}

#[test]
fn a_dependence_on_the_order_of_completions_is_found() {
    // On a busy machine, the order can change without a fault, which the kit then reports.
    let report = report(&[], async |env| pages_are_in_order(env, false).await);
    assert!(report.contains("right: [1, 2, 3]"), "{report}");
}

#[everlog_testing::chaos(seeds = 5)]
async fn sorted_results_pass(env: &Env) -> Result<()> {
    pages_are_in_order(env, true).await
}

/// Collects items into batches of two, and returns their sum at the item 0.
#[workflow]
async fn batcher(
    cx: &Cx,
    keeps_batch: bool,
    sum: u32,
    batch: Vec<u32>,
    add: Updates<u32, ()>,
) -> Result<u32> {
    let mut sum = sum;
    let mut batch = batch;
    loop {
        let (item, reply) = add.recv().await?;
        batch.push(item);
        if batch.len() == 2 || item == 0 {
            sum += cx.call(step, batch.drain(..).sum::<u32>()).await?;
        }
        reply.send(());
        if item == 0 {
            return Ok(sum);
        }

        let carried = if keeps_batch { batch.clone() } else { Vec::new() };
        cx.continue_as_new_if_long(batcher, (keeps_batch, sum, carried)).await;
    }
}

async fn every_item_counts(env: &Env, keeps_batch: bool) -> Result<()> {
    env.activity(step);
    let handle = env.start(batcher, (keeps_batch, 0, Vec::new())).await?;
    for item in [1_u32, 2, 3, 4, 0] {
        handle.update(batcher::add, item).await?;
    }
    assert_eq!(handle.result().await?, 10);
    Ok(())
}

#[test]
#[ignore = "slow: run by `cargo x slow`"]
fn a_message_lost_at_continue_as_new_is_found() {
    // The suggestion races the next update, so on a busy machine the report may need a delay as
    // well.
    let report = report(&[], async |env| every_item_counts(env, false).await);
    assert!(
        report.contains("continue-as-new is suggested") && report.contains("right: 10"),
        "{report}"
    );
}

#[everlog_testing::chaos(seeds = 5)]
async fn a_batch_that_is_carried_over_passes(env: &Env) -> Result<()> {
    every_item_counts(env, true).await
}

#[derive(Clone, Default)]
struct Seats(Arc<Mutex<BTreeMap<u32, bool>>>);

#[activity(start_to_close = "1h", retry(max = 2))]
async fn book(acx: &Acx, seat: u32) -> Result<()> {
    // A booking that arrives after its release has no effect.
    acx.dep::<Seats>().0.lock().unwrap().entry(seat).or_insert(true);
    Ok(())
}

#[activity(start_to_close = "1h")]
async fn release(acx: &Acx, seat: u32) -> Result<()> {
    acx.dep::<Seats>().0.lock().unwrap().insert(seat, false);
    Ok(())
}

#[workflow]
async fn seats(cx: &Cx, is_saga: bool) -> Result<()> {
    if is_saga {
        return cx
            .saga(async |saga| {
                saga.step(cx.call(book, 1_u32), cx.call(release, 1_u32)).await?;
                saga.step(cx.call(book, 2_u32), cx.call(release, 2_u32)).await?;
                Ok(())
            })
            .await;
    }

    // It takes an error for proof that nothing was booked.
    cx.call(book, 1_u32).await?;
    Ok(cx.call(book, 2_u32).await?)
}

async fn books_all_or_none(env: &Env, is_saga: bool) -> Result<()> {
    let booked = Seats::default();
    env.dep(booked.clone());
    env.activity(book);
    env.activity(release);
    let expected = if env.start(seats, is_saga).await?.result().await.is_ok() { 2 } else { 0 };
    assert_eq!(booked.0.lock().unwrap().values().filter(|is_booked| **is_booked).count(), expected);
    Ok(())
}

#[test]
#[ignore = "slow: run by `cargo x slow`"]
fn a_missing_compensation_is_found_on_request() {
    let test = async |env: &Env| books_all_or_none(env, false).await;
    assert_cause(
        &report(&[Kind::Cancel], test),
        "the workflow is cancelled as `seats` schedules `book`",
    );
    assert_cause(&report(&[Kind::ActivityTimeout], test), "`book` times out after its effect");
}

#[everlog_testing::chaos(seeds = 5)]
async fn the_default_faults_use_up_no_last_attempt(env: &Env) -> Result<()> {
    env.dep(Seats::default());
    env.activity(book);
    Ok(env.start(seats, false).await?.result().await?)
}

#[everlog_testing::chaos(seeds = 5, cancel, activity_timeout)]
async fn a_saga_passes(env: &Env) -> Result<()> {
    books_all_or_none(env, true).await
}

#[workflow]
async fn trial(cx: &Cx) -> Result<u32> {
    cx.call(step, 1_u32).await?;
    cx.sleep(days(30)).await?;
    Ok(cx.call(step, 2_u32).await?)
}

mod unpatched {
    use super::*;

    #[workflow]
    pub(super) async fn trial(cx: &Cx) -> Result<u32> {
        cx.call(step, 1_u32).await?;
        cx.call(step, 9_u32).await?;
        cx.sleep(days(30)).await?;
        Ok(cx.call(step, 2_u32).await?)
    }
}

mod patched {
    use super::*;

    #[workflow]
    pub(super) async fn trial(cx: &Cx) -> Result<u32> {
        cx.call(step, 1_u32).await?;
        if cx.patched("welcome") {
            cx.call(step, 9_u32).await?;
        }
        cx.sleep(days(30)).await?;
        Ok(cx.call(step, 2_u32).await?)
    }
}

#[test]
fn a_release_without_a_patch_is_found() {
    let report = report(&[], async |env| -> Result<u32> {
        env.activity(step);
        env.next_release(unpatched::trial);
        Ok(env.start(trial, ()).await?.result().await?)
    });
    assert_cause(&report, "the next release is deployed after `trial` starts a timer");
}

#[test]
fn a_release_that_would_never_run_is_rejected() {
    let report = report(&[], async |env| -> Result<u32> {
        env.activity(step);
        env.next_release(pages);
        Ok(env.start(trial, ()).await?.result().await?)
    });
    assert!(report.contains("the next release `pages` replaces no workflow"), "{report}");
}

#[everlog_testing::chaos(seeds = 3)]
async fn a_patched_release_passes(env: &Env) -> Result<u32> {
    env.activity(step);
    env.next_release(patched::trial);
    Ok(env.start(trial, ()).await?.result().await?)
}

#[test]
fn a_failure_that_needs_no_fault_is_not_blamed_on_one() {
    static RUNS: AtomicU64 = AtomicU64::new(0);
    let test = async |env: &Env| {
        is_charged_once(env, Charging::Correctly).await.unwrap();
        assert_eq!(RUNS.fetch_add(1, Ordering::Relaxed), 0);
    };
    assert!(report(&[], test).starts_with("the test passed once without any fault, but not again"));
    assert!(report(&[], test).starts_with("the test fails without any fault"));
    assert!(
        report(&[], async |_| {})
            .starts_with("the test has no step at which a fault can be injected")
    );
}
