//! The clock of a server for tests: while nobody works, it jumps to whatever falls due next.
//!
//! Clients lock it and unlock it, as those of the official test server do: time is skipped while nobody holds a lock.
//! One is held from the start, if nothing else is asked for, so that time passes as anywhere else until somebody wants
//! it.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use everlog_engine::base::time::Time;
use tokio::sync::watch;

use crate::clock::Clock;

/// When time is skipped.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Skips {
    /// While clients have unlocked that.
    #[default]
    Unlocked,
    /// From the start, until a client locks it.
    Always,
    /// Also while a client waits for the result of a workflow, locked or not.
    ForResults,
}

#[derive(Debug)]
pub struct TimeSkipping {
    clock: Clock,
    skips: Skips,
    state: Mutex<SkippingState>,
    /// Who sleeps looks at the clock again, and whoever skips looks at the locks.
    changes: watch::Sender<()>,
    /// Whether nothing can happen any more by itself, though somebody waits.
    stalls: watch::Sender<bool>,
}

#[derive(Debug, Default)]
struct SkippingState {
    locks: u32,
    /// Clients that wait for the result of a workflow.
    waiting: u32,
    /// When callers want to be woken.
    sleepers: BTreeMap<u64, Time>,
    next_sleeper: u64,
    /// Attempts of activities that their workers have left to somebody else: run id, activity id, attempt.
    left: BTreeSet<(String, String, i32)>,
    /// Jumps that are left before the clock [halts](TimeSkipping::halt_after).
    jumps_left: Option<u64>,
    is_halted: bool,
}

/// There is no lock that could be released.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NotLocked;

/// Holds time at a sleeper's moment until it has done what it slept for.
struct Sleeper<'a>(&'a TimeSkipping, u64);

impl Drop for Sleeper<'_> {
    fn drop(&mut self) {
        self.0.state().sleepers.remove(&self.1);
        self.0.changes.send_replace(());
    }
}

/// A client waits for a result.
pub struct Awaited<'a>(&'a TimeSkipping);

impl Drop for Awaited<'_> {
    fn drop(&mut self) {
        self.0.state().waiting -= 1;
    }
}

struct LockAgain<'a>(&'a TimeSkipping);

impl Drop for LockAgain<'_> {
    fn drop(&mut self) {
        self.0.lock();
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

    fn state(&self) -> MutexGuard<'_, SkippingState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn clock(&self) -> &Clock {
        &self.clock
    }

    pub fn now(&self) -> Time {
        self.clock.time()
    }

    pub fn lock(&self) {
        self.state().locks += 1;
    }

    pub fn unlock(&self) -> Result<(), NotLocked> {
        let mut state = self.state();
        state.locks = state.locks.checked_sub(1).ok_or(NotLocked)?;
        drop(state);
        self.changes.send_replace(());
        Ok(())
    }

    /// Resolves when the clock says so.
    pub async fn sleep_until(&self, at: Time) {
        let _sleeper = self.sleeper(at);
        self.reached(at).await;
    }

    /// The same, with one lock fewer meanwhile.
    pub async fn sleep_unlocked_until(&self, at: Time) -> Result<(), NotLocked> {
        let _sleeper = self.sleeper(at);
        self.unlock()?;
        let _lock_again = LockAgain(self);
        self.reached(at).await;
        Ok(())
    }

    fn sleeper(&self, at: Time) -> Sleeper<'_> {
        let mut state = self.state();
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

    /// Changes when there may be a reason to skip time, and when it was skipped.
    pub fn changes(&self) -> watch::Receiver<()> {
        self.changes.subscribe()
    }

    pub fn is_locked(&self) -> bool {
        self.is_held(&self.state())
    }

    fn is_held(&self, state: &SkippingState) -> bool {
        state.locks > 0 && (state.waiting == 0 || self.skips != Skips::ForResults)
    }

    /// Tells whether time goes on, and nothing will ever fall due in it.
    pub fn set_stalls(&self, stalls: bool) {
        self.stalls.send_if_modified(|before| std::mem::replace(before, stalls) != stalls);
    }

    /// Resolves when a client waits for a result, and nothing has been able to happen for so long: not by time, and
    /// not by a worker.
    pub async fn stalled(&self, timeout: Duration) {
        let mut stalls = self.stalls.subscribe();
        loop {
            // Its sender is kept here.
            let _ = stalls.wait_for(|stalls| *stalls).await;
            if tokio::time::timeout(timeout, stalls.changed()).await.is_err() && self.state().waiting > 0 {
                return;
            }
        }
    }

    /// Nobody works on this attempt of an activity until somebody from outside completes it.
    pub fn leave(&self, run_id: &str, activity_id: &str, attempt: i32) {
        self.state().left.insert((run_id.to_owned(), activity_id.to_owned(), attempt));
        self.changes.send_replace(());
    }

    pub fn is_left(&self, (run_id, activity_id, attempt): (&str, &str, i32)) -> bool {
        let left = &self.state().left;
        !left.is_empty() && left.contains(&(run_id.to_owned(), activity_id.to_owned(), attempt))
    }

    /// A client waits for a result, for as long as this is kept.
    pub fn await_result(&self) -> Awaited<'_> {
        self.state().waiting += 1;
        self.changes.send_replace(());
        Awaited(self)
    }

    /// When the first sleeper wants to be woken.
    pub fn next_sleeper(&self) -> Option<Time> {
        self.state().sleepers.values().min().copied()
    }

    /// Allows so many more jumps, or any number. The clock halts before the next one, until this is called again.
    pub fn halt_after(&self, jumps: Option<u64>) {
        let mut state = self.state();
        (state.jumps_left, state.is_halted) = (jumps, false);
        drop(state);
        self.changes.send_replace(());
    }

    /// Resolves when the clock has halted: it would jump, so nobody works.
    pub async fn halted(&self) {
        let mut changes = self.changes.subscribe();
        while !self.state().is_halted {
            // Its sender is kept here.
            let _ = changes.changed().await;
        }
    }

    /// Jumps to this moment, if nobody holds a lock by now. Whether it did.
    pub fn skip_to(&self, at: Time) -> bool {
        let mut state = self.state();
        if self.is_held(&state) || state.is_halted {
            return false;
        }
        if state.jumps_left == Some(0) {
            state.is_halted = true;
            self.changes.send_replace(());
            return false;
        }
        state.jumps_left = state.jumps_left.map(|jumps| jumps - 1);
        // Somebody may have begun to sleep since the moment was chosen.
        self.clock.skip_to(state.sleepers.values().copied().fold(at, Time::min));
        drop(state);
        self.changes.send_replace(());
        true
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use futures::FutureExt as _;

    use super::*;

    const DAY: Duration = Duration::from_secs(24 * 60 * 60);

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
        let awaited = time.await_result();
        assert!(!time.is_locked() && time.skip_to(tomorrow));
        drop(awaited);
        assert!(time.is_locked());
        let by_hand = TimeSkipping::new(Clock::default(), Skips::Unlocked);
        let _awaited = by_hand.await_result();
        assert!(by_hand.is_locked(), "the official clients unlock it themselves");
    }

    #[tokio::test]
    async fn who_sleeps_unlocked_wakes_with_the_lock() {
        let time = Arc::new(TimeSkipping::new(Clock::default(), Skips::ForResults));
        let tomorrow = time.now() + DAY;
        let mut sleep = Box::pin(time.sleep_unlocked_until(tomorrow));
        assert_eq!(sleep.as_mut().now_or_never(), None);
        assert_eq!((time.is_locked(), time.next_sleeper()), (false, Some(tomorrow)));
        assert!(time.skip_to(tomorrow));
        assert_eq!(time.next_sleeper(), Some(tomorrow), "time waits for whoever was woken");
        assert_eq!(sleep.await, Ok(()));
        assert_eq!((time.is_locked(), time.next_sleeper()), (true, None));
    }

    #[tokio::test]
    async fn a_caller_who_goes_away_leaves_the_lock() {
        let time = TimeSkipping::new(Clock::default(), Skips::ForResults);
        let tomorrow = time.now() + DAY;
        assert_eq!(time.sleep_unlocked_until(tomorrow).now_or_never(), None);
        assert!(time.is_locked());
        assert_eq!(time.unlock(), Ok(()));
        assert_eq!(time.sleep_unlocked_until(tomorrow).await, Err(NotLocked));
    }
}
