//! Time skipping for test servers: while no worker is busy, the clock jumps to the next timer.
//!
//! Clients lock and unlock it as with Temporal's test server: time is skipped while no lock is
//! held. By default one lock is held from the start, so time passes normally until a client unlocks
//! it. A running activity holds a lock too, and an unlocked sleep borrows one lock of either kind.
//!
//! A client unlocks before it asks for a result, and locks again some time after the result exists.
//! The clock must not jump in those gaps, so the server tracks what each caller [waits](Wait) for.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use everlog_types::{
    key::{RunKey, StandaloneKind},
    time::Time,
};
use parking_lot::Mutex;
use tokio::{sync::watch, time::Instant};

use crate::clock::Clock;

/// The time that a client has to begin its wait after an unlock, or to lock again after its wait.
/// If it does neither, it has unlocked the clock for another purpose, and time is skipped.
const GRACE: Duration = Duration::from_secs(2);

/// An outcome for which a caller waits. An empty run id stands for the current run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Wait {
    Run(RunKey),
    Update { run: RunKey, update_id: String },
    Standalone { kind: StandaloneKind, run: RunKey },
}

/// The condition under which time is skipped.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Skips {
    /// While clients have unlocked it.
    #[default]
    Unlocked,
    /// From the start, until a client locks it.
    Always,
    /// Also while a client waits for an outcome, locked or not.
    ForResults,
}

#[derive(Debug)]
pub struct TimeSkipping {
    clock: Clock,
    skips: Skips,
    state: Mutex<SkippingState>,
    /// Wakes sleepers to reread the clock, and the skipping task to recheck the locks.
    changes: watch::Sender<()>,
    /// Whether no timer and no worker can make progress any more.
    stalls: watch::Sender<bool>,
}

#[derive(Debug, Default)]
struct SkippingState {
    locks: u32,
    /// Number of locks that sleepers have borrowed.
    borrowed: u32,
    /// Number of [`Hold`]s.
    holds: u32,
    /// One for each call that has not been answered. Its outcome may already exist.
    awaited: Vec<Wait>,
    /// The last time at which a client has unlocked the clock or ended a wait.
    released_at: Option<Instant>,
    /// The wake-up times of the callers that sleep.
    sleepers: BTreeMap<u64, Time>,
    next_sleeper: u64,
    /// Activity attempts that will complete asynchronously: run id, activity id, attempt.
    async_attempts: BTreeSet<(String, String, i32)>,
    is_halted: bool,
}

/// The error of an unlock when no lock is held.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NotLocked;

/// A guard that keeps jumps from passing a sleeper's wake-up time until the sleeper has finished.
struct Sleeper<'a>(&'a TimeSkipping, u64);

impl Drop for Sleeper<'_> {
    fn drop(&mut self) {
        self.0.state.lock().sleepers.remove(&self.1);
        self.0.changes.send_replace(());
    }
}

/// A guard that counts a client as waiting for a result.
pub struct Awaited<'a>(&'a TimeSkipping, Wait);

impl Drop for Awaited<'_> {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        if let Some(at) = state.awaited.iter().position(|wait| *wait == self.1) {
            state.awaited.swap_remove(at);
        }
        state.released_at = Some(Instant::now());
    }
}

/// A guard that keeps the clock from jumping, whatever clients lock or wait for.
pub struct Hold(Arc<TimeSkipping>);

impl Drop for Hold {
    fn drop(&mut self) {
        self.0.state.lock().holds -= 1;
        self.0.changes.send_replace(());
    }
}

struct BorrowedLock<'a>(&'a TimeSkipping);

impl Drop for BorrowedLock<'_> {
    fn drop(&mut self) {
        self.0.state.lock().borrowed -= 1;
    }
}

impl TimeSkipping {
    pub fn new(clock: Clock, skips: Skips) -> TimeSkipping {
        let locks = u32::from(skips != Skips::Always);
        let state = SkippingState { locks, ..SkippingState::default() };
        TimeSkipping {
            clock,
            skips,
            state: Mutex::new(state),
            changes: watch::channel(()).0,
            stalls: watch::channel(false).0,
        }
    }

    pub fn clock(&self) -> &Clock {
        &self.clock
    }

    pub fn now(&self) -> Time {
        self.clock.time()
    }

    pub fn lock(&self) {
        self.state.lock().locks += 1;
    }

    pub fn unlock(&self) -> Result<(), NotLocked> {
        let mut state = self.state.lock();
        state.locks = state.locks.checked_sub(1).ok_or(NotLocked)?;
        state.released_at = Some(Instant::now());
        drop(state);
        self.changes.send_replace(());
        Ok(())
    }

    /// Keeps the clock from jumping while an injected fault delays a client.
    pub fn hold(self: &Arc<Self>) -> Hold {
        self.state.lock().holds += 1;
        Hold(Arc::clone(self))
    }

    /// Resolves when the clock reaches `at`.
    pub async fn sleep_until(&self, at: Time) {
        let _sleeper = self.sleeper(at);
        self.reached(at).await;
    }

    /// Like [`Self::sleep_until`], but borrows one lock meanwhile.
    pub async fn sleep_unlocked_until(&self, at: Time) {
        let _sleeper = self.sleeper(at);
        self.state.lock().borrowed += 1;
        let _borrowed = BorrowedLock(self);
        self.changes.send_replace(());
        self.reached(at).await;
    }

    /// The number of running activities whose locks are borrowed, so that they do not hold the
    /// clock.
    pub fn sleeping_activities(&self) -> u32 {
        let state = self.state.lock();
        state.borrowed.saturating_sub(state.locks)
    }

    /// Whether the server stands in for Temporal's test server, on which every namespace exists.
    pub fn replaces_test_server(&self) -> bool {
        self.skips != Skips::ForResults
    }

    fn sleeper(&self, at: Time) -> Sleeper<'_> {
        let mut state = self.state.lock();
        let sleeper = state.next_sleeper;
        state.next_sleeper += 1;
        state.sleepers.insert(sleeper, at);
        Sleeper(self, sleeper)
    }

    async fn reached(&self, at: Time) {
        let mut changes = self.changes.subscribe();
        loop {
            let left = at.since(self.now());
            if left.is_zero() {
                return;
            }
            tokio::select! {
                () = tokio::time::sleep(left) => {}
                _ = changes.changed() => {}
            }
        }
    }

    /// Returns a receiver that is notified when time may have become skippable, and after each
    /// jump.
    pub fn changes(&self) -> watch::Receiver<()> {
        self.changes.subscribe()
    }

    pub fn is_locked(&self) -> bool {
        self.is_held(&self.state.lock())
    }

    fn is_held(&self, state: &SkippingState) -> bool {
        let is_overridden = self.skips == Skips::ForResults && !state.awaited.is_empty();
        state.holds > 0 || (state.locks > state.borrowed && !is_overridden)
    }

    /// Sets whether time is passing with no timer that will ever fire.
    pub fn set_stalls(&self, stalls: bool) {
        self.stalls.send_if_modified(|before| std::mem::replace(before, stalls) != stalls);
    }

    /// Resolves when a client waits for a result, and neither a timer nor a worker could make
    /// progress for `timeout`.
    pub async fn stalled(&self, timeout: Duration) {
        let mut stalls = self.stalls.subscribe();
        loop {
            // The sender lives in `self`.
            let _ = stalls.wait_for(|stalls| *stalls).await;
            if tokio::time::timeout(timeout, stalls.changed()).await.is_err()
                && !self.state.lock().awaited.is_empty()
            {
                return;
            }
        }
    }

    /// Records that this activity attempt completes asynchronously, so no worker is busy with it.
    pub fn mark_async_completion(&self, run_id: &str, activity_id: &str, attempt: i32) {
        self.state.lock().async_attempts.insert((
            run_id.to_owned(),
            activity_id.to_owned(),
            attempt,
        ));
        self.changes.send_replace(());
    }

    pub fn completes_async(&self, (run_id, activity_id, attempt): (&str, &str, i32)) -> bool {
        let attempts = &self.state.lock().async_attempts;
        !attempts.is_empty()
            && attempts.contains(&(run_id.to_owned(), activity_id.to_owned(), attempt))
    }

    /// Counts a client as waiting for a result, until the guard is dropped.
    pub fn await_result(&self, wait: Wait) -> Awaited<'_> {
        self.state.lock().awaited.push(wait.clone());
        self.changes.send_replace(());
        Awaited(self, wait)
    }

    /// Whether a caller needs the unlocked clock to move. `is_pending` tells whether the outcome of
    /// a wait does not exist yet.
    pub fn is_wanted(&self, is_pending: impl Fn(&Wait) -> bool) -> bool {
        let state = self.state.lock();
        if state.awaited.iter().any(is_pending) {
            return true;
        }
        if state.locks > state.borrowed {
            return false;
        }

        let is_between_calls =
            !state.awaited.is_empty() || state.released_at.is_some_and(|at| at.elapsed() < GRACE);
        !state.sleepers.is_empty() || !is_between_calls
    }

    /// Returns the earliest wake-up time of a sleeper.
    pub fn next_sleeper(&self) -> Option<Time> {
        self.state.lock().sleepers.values().min().copied()
    }

    /// Stops skipping permanently, so that the state of a failed test can be read.
    pub fn halt(&self) {
        self.state.lock().is_halted = true;
    }

    /// Jumps to `at`, unless a lock is held or the clock has halted. Returns whether it jumped.
    pub fn skip_to(&self, at: Time) -> bool {
        let state = self.state.lock();
        if self.is_held(&state) || state.is_halted {
            return false;
        }

        // A sleeper may have arrived since `at` was chosen.
        self.clock.skip_to(state.sleepers.values().copied().fold(at, Time::min));
        drop(state);
        self.changes.send_replace(());
        true
    }
}

#[cfg(test)]
mod tests {
    use everlog_types::key::WorkflowKey;
    use futures::FutureExt as _;

    use super::*;

    const DAY: Duration = Duration::from_secs(24 * 60 * 60);

    fn result() -> Wait {
        Wait::Run(WorkflowKey::new(&"n".into(), "w").run(""))
    }

    #[tokio::test(start_paused = true)]
    async fn the_clock_stands_between_an_unlock_and_a_wait_and_after_the_outcome() {
        let time = TimeSkipping::new(Clock::default(), Skips::Unlocked);
        time.unlock().unwrap();
        assert!(!time.is_wanted(|_| true), "the client has not asked yet");

        let awaited = time.await_result(result());
        assert!(time.is_wanted(|_| true));
        tokio::time::advance(2 * GRACE).await;
        assert!(!time.is_wanted(|_| false), "the response is on its way");
        drop(awaited);
        assert!(!time.is_wanted(|_| true), "the client has not locked yet");

        tokio::time::advance(GRACE).await;
        assert!(time.is_wanted(|_| false), "the unlock had another purpose");
    }

    #[test]
    fn a_hold_outweighs_a_waiting_client() {
        let time = Arc::new(TimeSkipping::new(Clock::default(), Skips::ForResults));
        let _awaited = time.await_result(result());
        let hold = time.hold();
        assert!(!time.skip_to(time.now() + DAY));
        drop(hold);
        assert!(time.skip_to(time.now() + DAY));
    }

    #[test]
    fn locks_are_counted() {
        let time = TimeSkipping::new(Clock::default(), Skips::ForResults);
        let tomorrow = time.now() + DAY;
        time.lock();
        assert_eq!(time.unlock(), Ok(()));
        assert!(time.is_locked() && !time.skip_to(tomorrow), "one is held from the start");
        assert_eq!((time.unlock(), time.unlock()), (Ok(()), Err(NotLocked)));
        assert!(time.skip_to(tomorrow));
        assert!(time.now() >= tomorrow);
    }

    #[test]
    fn a_client_that_waits_for_a_result_skips_time() {
        let time = TimeSkipping::new(Clock::default(), Skips::ForResults);
        let tomorrow = time.now() + DAY;
        let awaited = time.await_result(result());
        assert!(!time.is_locked() && time.skip_to(tomorrow));
        drop(awaited);
        assert!(time.is_locked());
        let manual = TimeSkipping::new(Clock::default(), Skips::Unlocked);
        let _awaited = manual.await_result(result());
        assert!(manual.is_locked(), "the official clients unlock it themselves");
    }

    #[tokio::test]
    async fn an_unlocked_sleep_restores_the_lock() {
        let time = Arc::new(TimeSkipping::new(Clock::default(), Skips::ForResults));
        let tomorrow = time.now() + DAY;
        let mut sleep = Box::pin(time.sleep_unlocked_until(tomorrow));
        assert_eq!(sleep.as_mut().now_or_never(), None);
        assert_eq!((time.is_locked(), time.next_sleeper()), (false, Some(tomorrow)));
        assert!(time.skip_to(tomorrow));
        assert_eq!(time.next_sleeper(), Some(tomorrow), "jumps wait for the woken sleeper");
        sleep.await;
        assert_eq!((time.is_locked(), time.next_sleeper()), (true, None));
    }

    #[tokio::test]
    async fn a_cancelled_unlocked_sleep_restores_the_lock() {
        let time = TimeSkipping::new(Clock::default(), Skips::ForResults);
        let tomorrow = time.now() + DAY;
        assert_eq!(time.sleep_unlocked_until(tomorrow).now_or_never(), None);
        assert!(time.is_locked());
    }

    #[tokio::test]
    async fn a_sleep_borrows_the_lock_of_an_activity_if_no_client_holds_one() {
        let time = TimeSkipping::new(Clock::default(), Skips::Unlocked);
        let mut sleep = Box::pin(time.sleep_unlocked_until(time.now() + DAY));
        assert_eq!((sleep.as_mut().now_or_never(), time.sleeping_activities()), (None, 0));
        assert_eq!((time.unlock(), time.sleeping_activities()), (Ok(()), 1));
        drop(sleep);
        assert_eq!((time.is_locked(), time.sleeping_activities()), (false, 0));
    }
}
