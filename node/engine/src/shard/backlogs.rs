//! Offers a shard's [stored tasks](everlog_state::task::rows) to their queues, a bounded [window]
//! at a time.
//!
//! Actors report each task that begins or ceases to wait. A new task is offered at once if it falls
//! into the window, so a short backlog reads no rows. When tasks leave, the window slides on.
//! Queues need no backpressure, since a shard never has more offers outstanding than its memory
//! limit allows.
//!
//! The windows shrink while they exceed that limit (weighted max-min fairness), first those that no
//! worker drains. If even the smallest do not fit, the backlogs that have not moved for longest are
//! evicted, and take turns. Eviction begins with the namespace that has the most backlogs.

mod rotation;
#[cfg(test)]
mod scenarios;
mod window;

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

use everlog_state::{
    base::rows::{self, Kind},
    task::{
        Notice, Offer,
        rows::{BacklogId, Position, count_of},
    },
};
use everlog_types::{
    budget::interleave,
    id::{BlockId, NamespaceId, SlotId},
    key::RunKey,
    time::Time,
};

use self::{
    rotation::Rotation,
    window::{TASK_BYTES, Window},
};
use super::{
    Output, StateReader,
    proposer::{Proposer, TaskChange},
};
use crate::deployment::directory::percentile;

/// The default limit of the memory that a shard's offered tasks take, in the shard and in their
/// queues.
pub(super) const OFFERED_BYTES_DEFAULT: usize = 16 << 20;
/// The memory of a backlog and its queue, without tasks.
const BACKLOG_BYTES: usize = 2 << 10;
/// Maximum capacity of a window, in tasks. The others stay in the store.
const WINDOW_TASKS_MAX: usize = 4096;
/// A backlog is draining until this long after a worker has started one of its tasks.
const STALLED_AFTER: Duration = Duration::from_secs(60);
/// The share of the memory of a draining backlog, relative to that of a stalled one.
const DRAINING_WEIGHT: usize = 64;
const SHARE_MAX: usize = DRAINING_WEIGHT * WINDOW_TASKS_MAX;
/// A tick stops reading tasks after this many rows.
const ROWS_PER_TICK_MAX: usize = 512;
/// The number of backlogs that are loaded at once, and the pause after that while memory is short.
const PAGE_BACKLOGS: usize = 64;
const PAGE_PAUSE: Duration = Duration::from_millis(500);
/// The number of offers that are repeated at once, and the pause after that many.
const REPEATED_MAX: usize = 256;
const REPEAT_PAUSE: Duration = Duration::from_millis(20);
/// Finding the offers to repeat visits all of them, so it is followed by this pause for each.
const VISIT_PAUSE: Duration = Duration::from_micros(100);
const VISIT_PAUSE_MAX: Duration = Duration::from_secs(2);
/// How often a queue is sent the number of unoffered tasks if it changes, and if it does not.
const COUNT_EVERY: Duration = Duration::from_secs(1);
const COUNT_REPEATED_EVERY: Duration = Duration::from_secs(10);

/// The rows of the tasks.
pub(super) struct Source<'a> {
    pub(super) reader: &'a dyn StateReader,
    /// Whether a row agrees with the [`TaskChange`]s so far.
    pub(super) is_waiting: &'a dyn Fn(&Offer) -> bool,
}

#[derive(Debug)]
pub(super) struct Backlogs {
    blocks: Vec<BlockId>,
    loaded: BTreeMap<BacklogId, Backlog>,
    /// The search for backlogs that are not loaded, and the time of its next page.
    rotation: Rotation<BacklogId>,
    page_at: Time,
    /// The backlogs that need rows.
    reading: VecDeque<BacklogId>,
    /// The runs of the offers that could not be delivered, with the time of that failure.
    rejected: BTreeMap<RunKey, Time>,
    /// The end of the pause after offers were repeated.
    repeat_after: Time,
    count_at: Time,
    bytes_max: usize,
    totals: Totals,
}

/// The state that all windows share.
#[derive(Debug)]
struct Totals {
    /// The share of the memory of a draining backlog, in tasks.
    share: usize,
    /// The memory of all offered tasks.
    bytes: usize,
    /// No offer is due again before this time.
    repeat_at: Time,
}

/// The [`Totals`] and the output of the shard, for an operation on a window.
struct Context<'a> {
    now: Time,
    capacity: usize,
    bytes: &'a mut usize,
    repeat_at: &'a mut Time,
    proposer: &'a mut Proposer,
}

impl Totals {
    /// The capacity of a window, in tasks.
    fn capacity(&self, is_draining: bool) -> usize {
        (self.share / if is_draining { 1 } else { DRAINING_WEIGHT }).clamp(1, WINDOW_TASKS_MAX)
    }

    fn context<'a>(
        &'a mut self,
        now: Time,
        drains_until: Time,
        proposer: &'a mut Proposer,
    ) -> Context<'a> {
        let capacity = self.capacity(now < drains_until);
        Context { now, capacity, bytes: &mut self.bytes, repeat_at: &mut self.repeat_at, proposer }
    }
}

#[derive(Debug, Default)]
struct Backlog {
    /// Set by its first change. Its id is only a hash.
    namespace_id: Option<NamespaceId>,
    /// The percentage of workflows that a ramp routes to another version.
    ramp: f32,
    /// The tasks outside and inside the ramp, so that a version without workers does not block the
    /// other one.
    windows: [Window; 2],
    /// For each window, a task whose queue was sent a count other than 0.
    counted: [Option<Box<Offer>>; 2],
    count_at: Time,
    /// When it was loaded, or last lost an offered task.
    moved_at: Time,
    drains_until: Time,
    /// Whether it is in [`Backlogs::reading`].
    is_reading: bool,
}

/// The index of a task's window.
fn side_of(offer: &Offer, ramp: f32) -> usize {
    usize::from(ramp > 0.0 && percentile(&offer.run.workflow.workflow_id) < ramp)
}

impl Backlog {
    fn new(now: Time, window: Window) -> Backlog {
        Backlog { windows: [window, Window::default()], moved_at: now, ..Backlog::default() }
    }

    /// `None` if it was just loaded, and no task has been read yet.
    fn namespace_id(&mut self) -> Option<NamespaceId> {
        let first = self.windows.iter_mut().flat_map(Window::offered).next();
        self.namespace_id.as_ref().or(first.map(|it| &it.offer.run.workflow.namespace_id)).cloned()
    }

    fn shrink(&mut self, capacity: usize, cx: &mut Context<'_>) {
        for window in &mut self.windows {
            window.shrink(capacity, cx);
        }
    }

    /// Sends the number of unoffered tasks of a window to the queue of `sample`.
    fn send_count(
        &mut self,
        id: BacklogId,
        side: usize,
        sample: Option<(Offer, u64)>,
        cx: &mut Context<'_>,
    ) {
        let window = id.hash as u64 ^ u64::from(id.block.first_slot().get()) ^ side as u64;
        let counted = sample.as_ref().map(|(offer, _)| Box::new(offer.clone()));
        let before = std::mem::replace(&mut self.counted[side], counted);

        if let Some((offer, tasks)) = sample.or(before.map(|offer| (*offer, 0))) {
            cx.proposer.emit(Output::Notify(offer, Notice::Unoffered { window, tasks }));
        }
    }

    /// Updates the counts of unoffered tasks, and follows a change of the ramp.
    fn count(&mut self, id: BacklogId, reader: &dyn StateReader, cx: &mut Context<'_>) {
        self.count_at = cx.now + COUNT_REPEATED_EVERY;
        for (side, percent) in [100.0 - self.ramp, self.ramp].into_iter().enumerate() {
            let window = &mut self.windows[side];
            let first = if window.is_partial() { window.offered().next() } else { None };
            let sample = first.map(|offered| (*offered.offer).clone());

            // Another ramp divides the tasks differently, so both windows are read again.
            if let Some(ramp) =
                sample.as_ref().map(|offer| reader.ramp(offer)).filter(|it| *it != self.ramp)
            {
                self.shrink(0, cx);
                let inside =
                    if ramp > 0.0 { Window::unread(cx.capacity) } else { Window::default() };
                self.ramp = ramp;
                self.windows = [Window::unread(cx.capacity), inside];
                return;
            }

            let sample = sample.map(|offer| {
                let stored = count_of(reader.row(&id.count_key()).as_deref()) as f64
                    * f64::from(percent)
                    / 100.0;
                // With a ramp, `stored` is only an estimate.
                (offer, (stored as u64).saturating_sub(window.len() as u64))
            });
            self.send_count(id, side, sample, cx);
        }
    }
}

impl Backlogs {
    pub(super) fn new(slots: &[SlotId], bytes_max: usize) -> Backlogs {
        Backlogs {
            blocks: Vec::from_iter(slots.iter().map(|slot| slot.block()).collect::<BTreeSet<_>>()),
            loaded: BTreeMap::new(),
            rotation: Rotation::over_all(),
            page_at: Time(0),
            reading: VecDeque::new(),
            rejected: BTreeMap::new(),
            repeat_after: Time(0),
            count_at: Time::NEVER,
            bytes_max,
            totals: Totals { share: SHARE_MAX, bytes: 0, repeat_at: Time::NEVER },
        }
    }

    /// Drops all state, for the next term.
    pub(super) fn clear(&mut self) {
        let slots = Vec::from_iter(self.blocks.iter().flat_map(|block| block.slots()));
        *self = Backlogs::new(&slots, self.bytes_max);
    }

    pub(super) fn bytes(&self) -> usize {
        self.totals.bytes + self.loaded.len() * BACKLOG_BYTES
    }

    /// Whether more rows are to be read at once.
    fn is_reading(&self) -> bool {
        !self.reading.is_empty() || self.rotation.next().is_some() && self.page_at == Time(0)
    }

    pub(super) fn wake_at(&self) -> Option<Time> {
        let page_at = self.rotation.next().map_or(Time::NEVER, |_| self.page_at);
        let at = page_at.min(self.count_at).min(self.totals.repeat_at.max(self.repeat_after));
        if self.is_reading() { Some(Time(0)) } else { (at < Time::NEVER).then_some(at) }
    }

    /// Repeats the offers of a run soon, because one could not be delivered.
    pub(super) fn rejected(&mut self, now: Time, run: RunKey) {
        self.rejected.entry(run).or_insert(now);
        self.totals.repeat_at = Time(0);
    }

    /// Repeats the offers to the queues in `slots`, which may have moved.
    pub(super) fn queues_moved(&mut self, now: Time, slots: &BTreeSet<SlotId>) {
        for backlog in self.loaded.values_mut() {
            for window in &mut backlog.windows {
                if window.offered().next().is_some_and(|first| first.is_in(slots)) {
                    for offered in window.offered() {
                        offered.reset(now);
                    }
                    backlog.count_at = now;
                    self.totals.repeat_at = now;
                    self.repeat_after = now;
                }
            }
        }
    }

    /// Takes the changes that actors have reported, and sends the offers that are due.
    pub(super) fn end_tick(&mut self, now: Time, source: &Source<'_>, proposer: &mut Proposer) {
        while let Some(change) = proposer.next_task_change() {
            self.change(now, change, proposer);
        }

        if self.page_at <= now && self.reading.len() < PAGE_BACKLOGS {
            self.load_page(now, source.reader, proposer);
        }
        if self.count_at <= now {
            self.count(now, source.reader, proposer);
        }

        self.read(now, source, proposer);
        if self.totals.repeat_at.max(self.repeat_after) <= now {
            self.repeat(now, proposer);
        }

        // This also ends the pauses that began before the clock was set back.
        self.repeat_after = self.repeat_after.min(now + VISIT_PAUSE_MAX);
        self.page_at = self.page_at.min(now + PAGE_PAUSE);
    }

    fn change(&mut self, now: Time, change: TaskChange, proposer: &mut Proposer) {
        let (TaskChange::Added(offer) | TaskChange::Started(offer) | TaskChange::Removed(offer)) =
            &change;
        let position = Position::of(offer);
        let backlog = self.loaded.entry(position.backlog).or_insert_with(|| {
            // Once the rotation has ended, a backlog that is not loaded has no rows.
            let unread = self.rotation.next().map(|_| Window::unread(self.totals.capacity(false)));
            Backlog::new(now, unread.unwrap_or_default())
        });
        backlog.namespace_id.get_or_insert_with(|| offer.run.workflow.namespace_id.clone());

        let window = &mut backlog.windows[side_of(offer, backlog.ramp)];
        if let TaskChange::Started(_) = change
            && std::mem::replace(&mut backlog.drains_until, now + STALLED_AFTER) <= now
        {
            window.grow(self.totals.capacity(true));
        }

        let mut cx = self.totals.context(now, backlog.drains_until, proposer);
        if let TaskChange::Added(offer) = change {
            window.add(position, offer, &mut cx);
        } else if window.remove(position, &mut cx) {
            backlog.moved_at = now;
            if let TaskChange::Removed(offer) = change {
                proposer.emit(Output::Notify(offer, Notice::Withdrawn));
            }
        }

        self.changed(now, position.backlog, proposer);
    }

    /// Schedules the reads and the count of a backlog that has changed, or drops it if it is empty.
    fn changed(&mut self, now: Time, id: BacklogId, proposer: &mut Proposer) {
        let Some(backlog) = self.loaded.get_mut(&id) else { return };
        if backlog.windows.iter().all(Window::is_empty) {
            let mut cx = self.totals.context(now, backlog.drains_until, proposer);
            for side in 0..2 {
                backlog.send_count(id, side, None, &mut cx);
            }
            self.loaded.remove(&id);
            return;
        }

        backlog.count_at = now;
        self.count_at = self.count_at.min(now + COUNT_EVERY);

        let capacity = self.totals.capacity(now < backlog.drains_until);
        if !backlog.is_reading && backlog.windows.iter().any(|window| window.needs_rows(capacity)) {
            backlog.is_reading = true;
            self.reading.push_back(id);
        }

        if self.bytes() > self.bytes_max {
            self.shrink(now, proposer);
        }
    }

    fn draining_bytes(&self, now: Time) -> usize {
        let draining = self.loaded.values().filter(|backlog| now < backlog.drains_until);
        draining.flat_map(|backlog| &backlog.windows).map(|window| window.len() * TASK_BYTES).sum()
    }

    /// Frees an eighth of the memory.
    fn shrink(&mut self, now: Time, proposer: &mut Proposer) {
        let target = self.bytes_max / 8 * 7;
        // Below this share, only draining windows could shrink further. They keep up to half of the
        // memory.
        while self.bytes() > target
            && (self.totals.share > DRAINING_WEIGHT
                || self.totals.share > 1 && self.draining_bytes(now) > target / 2)
        {
            self.totals.share = self.totals.share * 7 / 8;
            for backlog in self.loaded.values_mut() {
                let mut cx = self.totals.context(now, backlog.drains_until, proposer);
                backlog.shrink(cx.capacity, &mut cx);
            }
        }

        let mut by_age: Vec<_> = self
            .loaded
            .iter_mut()
            .map(|(id, backlog)| (backlog.moved_at, *id, backlog.namespace_id()))
            .collect();
        by_age.sort_unstable_by_key(|(moved_at, id, _)| Reverse((*moved_at, *id)));
        let mut kept = interleave(by_age, |(.., namespace_id)| namespace_id.clone());

        while self.bytes() > target
            && kept.len() > 1
            && let Some((_, id, _)) = kept.pop()
            && let Some(mut backlog) = self.loaded.remove(&id)
        {
            backlog.shrink(0, &mut self.totals.context(now, backlog.drains_until, proposer));
            self.rotation.include(id);
            if self.page_at <= now {
                self.page_at = now + PAGE_PAUSE;
            }
        }
    }

    /// Loads the next backlogs that may be missing. A page takes only a part of the memory, so that
    /// it is not evicted before its tasks can be dispatched.
    fn load_page(&mut self, now: Time, reader: &dyn StateReader, proposer: &mut Proposer) {
        let mut left = (self.bytes_max / (32 * BACKLOG_BYTES)).clamp(1, PAGE_BACKLOGS);
        self.page_at = Time(0);

        while left > 0
            && let Some(next) = self.rotation.next()
        {
            let Some(&block) = self.blocks.iter().find(|block| **block >= next.block) else {
                self.rotation.advance(None);
                continue;
            };

            let from = next.max(BacklogId { block, hash: 0 }).count_key();
            let page = reader.first_rows(from, rows::kind_end(block, Kind::TaskCount), left + 1);
            let page: Vec<_> =
                page.iter().filter_map(|(key, _)| Some(BacklogId::parse(key)?.0)).collect();
            let next_block = self
                .blocks
                .iter()
                .find(|it| **it > block)
                .map(|&block| BacklogId { block, hash: 0 });
            self.rotation.advance(page.get(left).copied().or(next_block));

            for id in page.into_iter().take(left) {
                self.loaded.entry(id).or_insert_with(|| {
                    Backlog::new(now, Window::unread(self.totals.capacity(false)))
                });
                self.changed(now, id, proposer);
                left -= 1;
            }
        }
    }

    /// Refills windows in round-robin order.
    fn read(&mut self, now: Time, source: &Source<'_>, proposer: &mut Proposer) {
        let mut rows = 0;
        while rows < ROWS_PER_TICK_MAX
            && let Some(id) = self.reading.pop_front()
        {
            // It may have been emptied or evicted while it waited.
            let Some(backlog) = self.loaded.get_mut(&id) else { continue };
            backlog.is_reading = false;

            for (side, window) in backlog.windows.iter_mut().enumerate() {
                let is_own = |offer: &Offer| side_of(offer, backlog.ramp) == side;
                let mut cx = self.totals.context(now, backlog.drains_until, proposer);
                rows += window.read(id, source, is_own, &mut cx);
            }
            self.changed(now, id, proposer);
        }
    }

    /// Sends the counts that are due, and lets the windows grow if there is memory.
    fn count(&mut self, now: Time, reader: &dyn StateReader, proposer: &mut Proposer) {
        let is_partial =
            self.loaded.values().flat_map(|backlog| &backlog.windows).any(Window::is_partial);
        self.count_at = if is_partial { now + COUNT_EVERY } else { Time::NEVER };

        let is_cramped =
            self.totals.share < DRAINING_WEIGHT && self.draining_bytes(now) < self.bytes_max / 4;
        if self.bytes() < self.bytes_max / 2 || is_cramped {
            self.totals.share =
                if is_partial { SHARE_MAX.min(self.totals.share * 3 / 2 + 1) } else { SHARE_MAX };
        }

        let mut reading = Vec::new();
        for (id, backlog) in self.loaded.iter_mut().filter(|(_, backlog)| backlog.count_at <= now) {
            let mut cx = self.totals.context(now, backlog.drains_until, proposer);
            backlog.count(*id, reader, &mut cx);
            if backlog.windows.iter().any(|window| window.needs_rows(cx.capacity)) {
                reading.push(*id);
            }
        }
        for id in reading {
            self.changed(now, id, proposer);
        }
    }

    fn repeat(&mut self, now: Time, proposer: &mut Proposer) {
        let rejected = std::mem::take(&mut self.rejected);
        let mut repeated = 0;
        let mut visited = 0;
        self.totals.repeat_at = Time::NEVER;

        for offered in self
            .loaded
            .values_mut()
            .flat_map(|backlog| &mut backlog.windows)
            .flat_map(Window::offered)
        {
            if let Some(at) = rejected.get(&offered.offer.run) {
                offered.rejected(*at);
            }
            if repeated < REPEATED_MAX
                && let Some(offer) = offered.repeat(now)
            {
                proposer.emit(Output::Offer(offer));
                repeated += 1;
            }

            self.totals.repeat_at = self.totals.repeat_at.min(offered.again_at());
            visited += 1;
        }

        self.repeat_after =
            now + if repeated == REPEATED_MAX { REPEAT_PAUSE } else { VISIT_PAUSE * visited };
    }

    #[cfg(any(test, feature = "testing"))]
    pub(super) fn check_invariants(&self) {
        let mut bytes = 0;
        for (id, backlog) in &self.loaded {
            assert!(
                !backlog.is_reading || self.reading.contains(id),
                "a reading backlog has a turn"
            );
            for window in &backlog.windows {
                window.check_invariants();
                bytes += window.bytes();
            }
        }
        assert_eq!(self.totals.bytes, bytes, "the offered bytes are those of the windows");
    }
}
