//! One decision about a schedule in the making: a scratch copy of its state and the records that led to it.
//!
//! Every turn goes the same way: what has fallen due since the last turn takes effect, then the request, then
//! backfills, then the buffer, and at the end the schedule says when it wants to be woken.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use everlog_proto::api::{
    enums::v1::{ScheduleOverlapPolicy as Policy, WorkflowExecutionStatus},
    schedule::v1::{Schedule, SchedulePolicies},
};
use xxhash_rust::xxh3::{xxh3_64, xxh3_128};

use super::{
    Spec, SpecError, Steps, overlap,
    record::{ScheduleRecord, evolve},
    spec::Times,
    state::{Backfill, BufferedStart, Flags, IDLE_LIFE, Launch, ScheduleState},
};
use crate::base::{
    stamp::Stamp,
    time::{Time, proto_duration, set_duration},
};

/// Starts and backfills that may wait.
pub const BUFFERED_STARTS_MAX: usize = 1000;
/// How long after its time a start may still be made up for, if the schedule does not say.
pub const CATCHUP_WINDOW_DEFAULT: Duration = Duration::from_secs(365 * 24 * 60 * 60);
pub const CATCHUP_WINDOW_MIN: Duration = Duration::from_secs(10);
/// Times that one turn looks at; more are left to the next one.
const TIMES_PER_TURN_MAX: usize = 10_000;
/// What one turn may compute, about a millisecond; the search goes on in the next one.
pub const STEPS_PER_TURN_MAX: usize = 400_000;
/// The pause before a search goes on, so that it takes little from others.
const SEARCH_PAUSE: Duration = Duration::from_millis(100);
/// A schedule that has used up so many turns in a row, found no time and not even come so far ahead is paused.
const FRUITLESS_TURNS_MAX: u32 = 30;
const SEARCHED_AHEAD_MIN: Duration = Duration::from_secs(60);
const FRUITLESS_NOTES: &str =
    "paused because the search for its next time takes too long: it has too many calendars or exclusions";
/// Starts that one turn takes from backfills, and the pause before the next such turn.
const BACKFILLED_PER_TURN_MAX: usize = 10;
const BACKFILL_PAUSE: Duration = Duration::from_secs(1);
/// Times that lists show, and descriptions.
const LISTED_TIMES_MAX: usize = 5;
const DESCRIBED_TIMES_MAX: usize = 10;
/// How long a start is tried again that somebody asked for.
const MANUAL_LAUNCH_TIMEOUT: Duration = Duration::from_secs(60);
/// The same for starts by the calendar: as long as they may be late, within these bounds.
const LAUNCH_TIMEOUT_MIN: Duration = Duration::from_secs(5);
const LAUNCH_TIMEOUT_MAX: Duration = Duration::from_secs(60 * 60);
const SECOND_NANOS: i64 = 1_000_000_000;

/// A definition, taken apart once for as long as it stays in memory.
#[derive(Debug)]
pub struct Compiled {
    pub schedule: Schedule,
    pub spec: Result<Spec, SpecError>,
    /// Belongs to the schedule's id, so that its jitter stays when it is updated.
    pub seed: u64,
}

impl Compiled {
    pub fn new(state: &ScheduleState) -> Arc<Compiled> {
        let schedule = state.schedule();
        let spec = Spec::new(&schedule.spec.clone().unwrap_or_default());
        let seed = xxh3_64(format!("{}-{}", state.key.namespace_id(), state.key.schedule_id()).as_bytes());
        Arc::new(Compiled { schedule, spec, seed })
    }

    fn policies(&self) -> SchedulePolicies {
        self.schedule.policies.unwrap_or_default()
    }

    /// The policy that a start's own stands for.
    fn resolve(&self, overlap: i32) -> Policy {
        [overlap, self.policies().overlap_policy]
            .into_iter()
            .filter_map(|policy| Policy::try_from(policy).ok())
            .find(|policy| *policy != Policy::Unspecified)
            .unwrap_or(Policy::Skip)
    }

    fn catchup_window(&self) -> Duration {
        set_duration(self.policies().catchup_window.as_ref()).unwrap_or(CATCHUP_WINDOW_DEFAULT)
    }
}

/// Fills in what the policies leave open, so that descriptions show it.
pub fn fill_in_policies(policies: &mut SchedulePolicies) {
    if policies.overlap_policy == Policy::Unspecified as i32 {
        policies.overlap_policy = Policy::Skip as i32;
    }
    let window = match &policies.catchup_window {
        None => CATCHUP_WINDOW_DEFAULT,
        given => set_duration(given.as_ref()).unwrap_or_default().max(CATCHUP_WINDOW_MIN),
    };
    policies.catchup_window = Some(proto_duration(window));
}

/// Why a start is due.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    Spec,
    Backfill,
    Trigger,
}

#[derive(Debug)]
pub struct ScheduleTurn<'a> {
    pub stamp: &'a Stamp<'a>,
    pub state: ScheduleState,
    pub compiled: Arc<Compiled>,
    pub records: Vec<ScheduleRecord>,
    /// Runs of which is known that they still run, although starts are waiting.
    pub seen_running: BTreeSet<String>,
    pub steps: Steps,
    /// How many turns in a row used up their steps and found no time.
    pub fruitless: u32,
    found: bool,
}

impl<'a> ScheduleTurn<'a> {
    pub fn new(
        stamp: &'a Stamp<'a>,
        state: ScheduleState,
        compiled: Arc<Compiled>,
        seen_running: BTreeSet<String>,
        fruitless: u32,
    ) -> ScheduleTurn<'a> {
        let steps = Steps::new(STEPS_PER_TURN_MAX);
        ScheduleTurn {
            stamp,
            state,
            compiled,
            records: Vec::new(),
            seen_running,
            steps,
            fruitless,
            found: false,
        }
    }

    pub fn record(&mut self, record: ScheduleRecord) {
        evolve(&mut self.state, &record);
        if matches!(record, ScheduleRecord::Created(_) | ScheduleRecord::Updated { .. }) {
            self.compiled = Compiled::new(&self.state);
        }
        self.records.push(record);
    }

    pub fn change_flags(&mut self, change: impl FnOnce(&mut Flags)) {
        let mut flags = self.state.flags.clone();
        change(&mut flags);
        self.record(ScheduleRecord::Flagged(flags));
    }

    /// Times of the specification, as far as this turn's steps reach.
    pub fn search(&mut self, after: Time, until: Time, most: usize) -> Times {
        let times = match &self.compiled.spec {
            Ok(spec) => spec.times(self.compiled.seed, after, until, most, &mut self.steps),
            Err(_) => Times { due: Vec::new(), searched: until, complete: true },
        };
        self.found |= !times.due.is_empty();
        times
    }

    /// Buffers what has fallen due since the last turn.
    pub fn process_times(&mut self) {
        let (from, now) = (self.state.last_processed, self.stamp.now.max(self.state.last_processed));
        if self.compiled.spec.is_err() || !self.state.may_act(false) {
            // Time that passes in a pause is not made up for.
            if now > from {
                self.record(ScheduleRecord::Processed(now));
            }
            return;
        }
        let catchup_window = self.compiled.catchup_window();
        let times = self.search(from, now, TIMES_PER_TURN_MAX);
        // Not worth an entry of its own.
        let idle = times.complete && times.due.is_empty() && self.records.is_empty();
        let woken = self.state.wake.is_some_and(|wake| wake <= now);
        let (mut missed, mut dropped) = (0, 0);
        for due in times.due {
            if self.state.update_time.is_some_and(|updated| updated > due.at) {
                // Times before an update that only the new specification names.
            } else if now.since(due.at) > catchup_window {
                missed += 1;
            } else {
                dropped +=
                    i64::from(!self.buffer(due.nominal, due.at, Policy::Unspecified as i32, Cause::Spec));
            }
        }
        if missed > 0 {
            self.record(ScheduleRecord::Missed(missed));
        }
        if dropped > 0 {
            self.record(ScheduleRecord::Dropped(dropped));
        }
        if times.searched > from && (woken || !idle) {
            self.record(ScheduleRecord::Processed(times.searched));
        }
    }

    /// Adds a start to the buffer, if there is room.
    pub fn buffer(&mut self, nominal: Time, at: Time, overlap: i32, cause: Cause) -> bool {
        if self.state.buffered.len() >= BUFFERED_STARTS_MAX {
            return false;
        }
        let number = self.state.next_start;
        let (manual, triggered) = (cause != Cause::Spec, cause == Cause::Trigger);
        self.record(ScheduleRecord::Buffered(BufferedStart {
            number,
            nominal,
            at,
            overlap,
            manual,
            triggered,
        }));
        // Whether something still runs has to be found out again.
        self.seen_running.clear();
        true
    }

    pub fn add_backfill(&mut self, backfill: Backfill) {
        if self.state.backfills.len() >= BUFFERED_STARTS_MAX {
            self.record(ScheduleRecord::Dropped(1));
        } else {
            self.record(ScheduleRecord::BackfillAdded(backfill));
        }
    }

    /// A few starts of the first backfills, as long as less than half of the buffer is full.
    fn process_backfills(&mut self) {
        let mut budget = BACKFILLED_PER_TURN_MAX;
        // Those before are answered first, so a long backfill never floods other shards.
        while budget > 0
            && !self.steps.used_up()
            && self.state.launching.is_empty()
            && self.state.buffered.len() < BUFFERED_STARTS_MAX / 2
        {
            let Some(backfill) = self.state.backfills.first().cloned() else { return };
            let times = self.search(backfill.after, backfill.until, budget);
            for due in &times.due {
                self.buffer(due.nominal, due.at, backfill.overlap, Cause::Backfill);
            }
            self.record(if times.complete {
                ScheduleRecord::BackfillEnded
            } else {
                ScheduleRecord::BackfillMoved(times.searched)
            });
            budget -= times.due.len();
        }
    }

    /// Decides about the starts that wait. What runs must have been looked at since the last of them came.
    fn process_buffer(&mut self) {
        let state = &self.state;
        let unsure = state.running.iter().any(|running| !self.seen_running.contains(&running.run_id));
        if state.buffered.is_empty() || !state.launching.is_empty() || unsure {
            return;
        }
        if super::start::action(&self.compiled.schedule).is_none() {
            let numbers = state.buffered.iter().map(|start| start.number).collect();
            self.record(ScheduleRecord::Unbuffered(numbers));
            return;
        }
        let compiled = self.compiled.clone();
        let is_running = !state.running.is_empty();
        let sorted = overlap::sort(&state.buffered, is_running, |policy| compiled.resolve(policy));
        if !sorted.skipped.is_empty() {
            self.record(ScheduleRecord::Skipped(sorted.skipped.len() as i64));
            self.record(ScheduleRecord::Unbuffered(sorted.skipped));
        }
        if !sorted.replaced.is_empty() {
            self.record(ScheduleRecord::Unbuffered(sorted.replaced));
        }
        let beside = sorted.beside.into_iter().map(|start| (start, false));
        for (start, tracked) in beside.chain(sorted.alone.map(|start| (start, true))) {
            self.launch(start, tracked);
        }
        let to_stop = self.state.running.iter().any(|running| match running.stop {
            None => sorted.cancel || sorted.terminate,
            Some(stop) => sorted.terminate && !stop.terminate,
        });
        if to_stop {
            self.record(ScheduleRecord::StopWanted { terminate: sorted.terminate });
        }
    }

    fn launch(&mut self, start: BufferedStart, tracked: bool) {
        if !self.state.may_act(start.manual) {
            self.record(ScheduleRecord::Unbuffered(vec![start.number]));
            return;
        }
        if !start.manual && self.state.flags.limited_actions {
            self.change_flags(|flags| flags.remaining_actions -= 1);
        }
        let now = self.stamp.now;
        let timeout = if start.manual {
            MANUAL_LAUNCH_TIMEOUT
        } else {
            let deadline = start.at + self.compiled.catchup_window();
            deadline.since(now).clamp(LAUNCH_TIMEOUT_MIN, LAUNCH_TIMEOUT_MAX)
        };
        let launch = Launch {
            workflow_id: self.workflow_id(&start),
            request_id: request_id(&self.state.incarnation, start.number),
            tracked,
            give_up_at: now + timeout,
            start,
        };
        self.record(ScheduleRecord::Launching(launch));
    }

    /// The action's id and the second of the start. A trigger adds its number if a workflow with that id may
    /// still run. Other starts do not: for them the id says that their time has had its workflow.
    fn workflow_id(&self, start: &BufferedStart) -> String {
        let base = super::start::action(&self.compiled.schedule).map_or("", |action| &action.workflow_id);
        let second = seconds_text(start.nominal);
        let id = format!("{base}-{second}");
        let (state, running) = (&self.state, WorkflowExecutionStatus::Running as i32);
        let is_taken = || {
            state.last_untracked_trigger.is_some_and(|time| seconds_text(time) == second)
                || state.launching.iter().any(|launch| launch.workflow_id == id)
                || state.running.iter().any(|running| running.workflow_id == id)
                || state.recent.iter().any(|action| action.workflow_id == id && action.status == running)
        };
        if start.triggered && is_taken() { format!("{id}-{}", start.number) } else { id }
    }

    /// What follows from the request, or from the time: backfills, starts, and when to look again.
    pub fn settle(&mut self) {
        if !self.state.is_open() {
            if self.state.closed_until.is_some_and(|until| until <= self.stamp.now) && !self.state.forgotten {
                self.record(ScheduleRecord::Forgotten);
            }
            return;
        }
        self.process_backfills();
        loop {
            let before = self.records.len();
            self.process_buffer();
            // What was dropped makes room for a decision about what stayed.
            if self.records.len() == before || !self.state.launching.is_empty() {
                break;
            }
        }
        self.foresee();
    }

    fn foresee(&mut self) {
        let ahead = self.times_ahead(LISTED_TIMES_MAX);
        self.judge_search(ahead.searched);
        let next = match ahead.due.first() {
            _ if !self.state.may_act(false) => None,
            Some(due) => Some(due.at),
            // Nothing comes before this time, when the search goes on.
            None => (!ahead.complete).then(|| ahead.searched.max(self.stamp.now + SEARCH_PAUSE)),
        };
        let future = self.to_be_taken(ahead);
        let more = !self.state.backfills.is_empty() && self.state.buffered.len() < BUFFERED_STARTS_MAX / 2;
        let life = self.end_of_idle_life(next);
        if life.is_some_and(|end| end <= self.stamp.now) {
            let keep_until = self.stamp.now + self.stamp.limits.retention;
            self.record(ScheduleRecord::Ended { keep_until });
            return;
        }
        let backfill = more.then(|| self.stamp.now + BACKFILL_PAUSE);
        let wake = [next, backfill, life].into_iter().flatten().min();
        if (wake, &future) != (self.state.wake, &self.state.future) {
            self.record(ScheduleRecord::Foreseen { wake, future });
        }
    }

    /// Whoever only computes is stopped. A search that leads far ahead, which it does for any schedule that somebody
    /// means, goes on when that time has come.
    fn judge_search(&mut self, searched: Time) {
        if self.found || !self.steps.used_up() || searched > self.stamp.now + SEARCHED_AHEAD_MIN {
            self.fruitless = 0;
            return;
        }
        self.fruitless += 1;
        if self.fruitless < FRUITLESS_TURNS_MAX {
            return;
        }
        self.fruitless = 0;
        let backfills = self.state.backfills.len();
        if backfills > 0 {
            (0..backfills).for_each(|_| self.record(ScheduleRecord::BackfillEnded));
            self.record(ScheduleRecord::Dropped(backfills as i64));
        }
        if !self.state.flags.paused {
            self.change_flags(|flags| {
                flags.paused = true;
                flags.notes = FRUITLESS_NOTES.to_owned();
            });
        }
    }

    /// An idle schedule is kept for a while. A paused one may be wanted again.
    fn end_of_idle_life(&self, next: Option<Time>) -> Option<Time> {
        let busy = self.state.flags.paused
            || next.is_some()
            || !self.state.backfills.is_empty()
            || !self.state.buffered.is_empty()
            || !self.state.launching.is_empty();
        (!busy).then(|| self.state.last_event() + IDLE_LIFE)
    }

    /// The times at which actions will be taken, as far as is known now.
    pub fn described_times(&mut self) -> Vec<Time> {
        let ahead = self.times_ahead(DESCRIBED_TIMES_MAX);
        self.to_be_taken(ahead)
    }

    fn to_be_taken(&self, ahead: Times) -> Vec<Time> {
        let flags = &self.state.flags;
        let left = usize::try_from(flags.remaining_actions.max(0)).unwrap_or(usize::MAX);
        let left = if flags.limited_actions { left } else { usize::MAX };
        ahead.due.iter().map(|due| due.at).take(left).collect()
    }

    fn times_ahead(&mut self, most: usize) -> Times {
        // Time that passes in a pause is not made up for.
        let after = if self.state.may_act(false) {
            self.state.last_processed
        } else {
            self.state.last_processed.max(self.stamp.now)
        };
        self.search(after, Time::NEVER, most)
    }
}

/// A moment in whole seconds, as RFC 3339 in UTC.
pub(super) fn seconds_text(time: Time) -> String {
    let seconds = time.0.div_euclid(SECOND_NANOS);
    prost_types::Timestamp { seconds, nanos: 0 }.to_string()
}

/// Always the same for one start, and a UUID by its looks.
fn request_id(incarnation: &str, number: u64) -> String {
    let hash = xxh3_128(format!("{incarnation}/{number}").as_bytes());
    let (high, low) = ((hash >> 64) as u64, hash as u64);
    let (high, low) =
        ((high & 0xFFFF_FFFF_FFFF_0FFF) | 0x4000, (low & 0x3FFF_FFFF_FFFF_FFFF) | 0x8000_0000_0000_0000);
    format!(
        "{:08x}-{:04x}-{:04x}-{:04x}-{:012x}",
        high >> 32,
        (high >> 16) & 0xFFFF,
        high & 0xFFFF,
        low >> 48,
        low & 0xFFFF_FFFF_FFFF
    )
}
