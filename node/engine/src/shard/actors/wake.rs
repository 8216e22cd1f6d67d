//! Wakes the entities whose timers are due, no faster than the log commits their decisions.

use std::time::Duration;

use everlog_state::base::rows;
use everlog_types::{id::SlotId, time::Time};

use super::{Actor, Actors, Asleep, Sleeping, WAKES_PER_TICK_MAX, WOKEN_MAX, WOKEN_TIMEOUT};
use crate::shard::{Output, StateReader, proposer::Proposer};

/// Rows that are due within the same interval of this length are read slot by slot, since a slot's rows share storage
/// blocks.
const SLOT_GROUPING: Duration = Duration::from_secs(10);

impl<A: Actor> Actors<A> {
    /// Wakes due actors: those in memory by their timers, the others by their rows.
    pub(super) fn wake_due(&mut self, now: Time, reader: &dyn StateReader, proposer: &mut Proposer) {
        // Each timeout admits more actors, so `woken` can exceed its maximum.
        let permits =
            if now < self.throttled_until { WOKEN_MAX.saturating_sub(self.woken) } else { WOKEN_MAX };
        let full = self.woken + permits;

        for by_rows in [self.are_rows_first, !self.are_rows_first] {
            if by_rows {
                self.wake_slots(now, full, reader, proposer);
            } else {
                self.wake_in_memory(now, full, reader, proposer);
            }
        }

        if permits > 0 && self.woken >= full {
            self.throttled_until = now + WOKEN_TIMEOUT;
            self.are_rows_first = !self.are_rows_first;
        }
    }

    /// Wakes active and parked actors until `full` are woken.
    fn wake_in_memory(&mut self, now: Time, full: usize, reader: &dyn StateReader, proposer: &mut Proposer) {
        let mut budget = WAKES_PER_TICK_MAX;
        while budget > 0
            && self.woken < full
            && let Some((_, key)) = self.wakes.first().filter(|(at, _)| *at <= now).cloned()
        {
            budget -= 1;
            self.wakes.pop_first();

            if self.is_suspended(&key) || self.repeat(now, &key, proposer) {
                continue;
            }

            let active = self.activate(&key, reader);
            active.wake = None;
            if active.actor.is_due(now) {
                self.push_wake(&key);
            }
            self.touch(now, &key, proposer);
        }
    }

    /// Wakes entities by their rows until `full` are woken, starting with the most overdue slots.
    fn wake_slots(&mut self, now: Time, full: usize, reader: &dyn StateReader, proposer: &mut Proposer) {
        if now < self.sweep_at {
            return;
        }

        let woken = self.woken;
        let due = self.slot_wakes.iter().take_while(|(at, _)| *at <= now);
        let mut slots: Vec<_> =
            due.map(|(at, slot)| (at.0 / SLOT_GROUPING.as_nanos() as i64, *slot)).collect();
        slots.sort_unstable();

        for (_, slot) in slots {
            if self.woken >= full {
                break;
            }
            self.wake_slot(now, slot, full - self.woken, reader, proposer);
        }

        if A::SWEEP_PAUSE.is_some() && self.woken > woken {
            self.sweep_at = now + WOKEN_TIMEOUT;
        }
    }

    /// Repeats the offers of a parked actor. Returns false if the actor has to be activated.
    fn repeat(&mut self, now: Time, key: &A::Key, proposer: &mut Proposer) -> bool {
        let Some(asleep) = self.parked.get_mut(key) else { return false };
        if asleep.due.is_some_and(|due| due <= now) {
            return false;
        }

        for (_, parked) in &mut asleep.runs {
            let Some(offers) = parked.repeated(now) else { return false };
            for offer in offers {
                proposer.emit(Output::Offer(offer));
            }
        }

        let again = asleep.runs.iter().filter_map(|(_, parked)| parked.again_at());
        asleep.wake = again.chain(asleep.due).min();
        self.wakes.extend(asleep.wake.map(|at| (at, key.clone())));
        true
    }

    /// Wakes up to `limit` entities whose rows in this slot are due.
    fn wake_slot(
        &mut self,
        now: Time,
        slot: SlotId,
        limit: usize,
        reader: &dyn StateReader,
        proposer: &mut Proposer,
    ) {
        let Some(kind) = A::WAKE_ROWS else { return };
        let mut from = self.sleeping.get(&slot).map_or_else(Vec::new, |sleeping| sleeping.read.clone());
        if from.is_empty() {
            from = rows::kind_start(slot, kind);
        } else {
            // The smallest key after the last one read.
            from.push(0);
        }

        let mut found = reader.first_rows(from, rows::kind_end(slot, kind), limit + 1);
        let time_of = |row: &[u8]| rows::split_time(row).map_or(Time(i64::MIN), |(at, _)| at);
        let due = found.partition_point(|(row, _)| time_of(row) <= now).min(limit);
        // From now on, the rows before `next` are tracked by their actors in memory.
        let next = found.get(due).map(|(row, _)| time_of(row));
        found.truncate(due);

        for (row, _) in &found {
            if let Some((key, run_id)) = A::of_wake_row(row)
                && !self.is_in_memory(&key, &run_id)
            {
                self.wake(now, &key, &run_id, reader, proposer);
            }
        }

        let sleeping = self.set_slot_wake(slot, next);
        if let Some((last, _)) = found.into_iter().next_back() {
            sleeping.read = last;
        }

        if let Some(pause) = A::SWEEP_PAUSE
            && next.is_none()
            && !sleeping.read.is_empty()
        {
            self.set_slot_wake(slot, Some(now + pause)).read.clear();
        }
    }

    /// Sets the time at which the first unread row of a slot is due.
    fn set_slot_wake(&mut self, slot: SlotId, at: Option<Time>) -> &mut Sleeping {
        let sleeping = self.sleeping.entry(slot).or_default();
        if let Some(old) = std::mem::replace(&mut sleeping.at, at) {
            self.slot_wakes.remove(&(old, slot));
        }
        self.slot_wakes.extend(at.map(|at| (at, slot)));
        sleeping
    }

    /// Whether a run is covered by [`Actors::wakes`], so that its row can be ignored.
    fn is_in_memory(&self, key: &A::Key, run_id: &str) -> bool {
        let is_active = self.active.get(key).is_some_and(|active| active.actor.has_run(run_id));
        let is_parked = |parked: &Asleep| parked.runs.iter().any(|(id, _)| **id == *run_id);
        is_active || self.parked.get(key).is_some_and(is_parked)
    }

    /// Notes that this slot has a wake-up row at `at`, rewinding its scan position if needed.
    pub(super) fn sleep(&mut self, slot: SlotId, at: Time) {
        let Some(kind) = A::WAKE_ROWS else { return };
        let known = self.sleeping.get(&slot).and_then(|sleeping| sleeping.at);
        let sleeping = self.set_slot_wake(slot, Some(known.map_or(at, |known| known.min(at))));

        let rows_of_time = rows::time_key(slot, kind, at);
        if sleeping.read >= rows_of_time {
            sleeping.read = rows_of_time;
        }
    }
}
