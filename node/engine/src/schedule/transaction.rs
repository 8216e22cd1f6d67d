//! A transaction on a schedule: a scratch copy of its state, and the records applied to it so far.
//!
//! Every transaction has the same steps: buffer the times that are due, handle the request, advance
//! backfills, apply the overlap policy to the buffer, and compute the next wake-up.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use everlog_proto::api::{
    enums::v1::{ScheduleOverlapPolicy as Policy, WorkflowExecutionStatus},
    schedule::v1::{Schedule, SchedulePolicies},
};
use everlog_state::schedule::{
    record::{ScheduleRecord, apply},
    state::{Backfill, BufferedStart, Flags, Launch, ScheduleState},
};
use everlog_types::time::{Time, proto_duration, set_duration};
use prost::Message as _;
use xxhash_rust::xxh3::{xxh3_64, xxh3_128};

use super::{Spec, SpecError, Steps, overlap, spec::Times, start::seconds_text};
use crate::base::{context::DecisionContext, limits::ScheduleLimits};

/// A running workflow is checked each time its age doubles, at intervals between these two.
const CHECK_INTERVAL_MIN: Duration = Duration::from_mins(1);
const CHECK_INTERVAL_MAX: Duration = Duration::from_hours(1);
/// Maximum number of action times per transaction. The next transaction handles the rest.
const TIMES_PER_TXN_MAX: usize = 10_000;
/// The search budget of a transaction, about a millisecond. The next transaction continues the
/// search. A schedule whose search keeps finding nothing is paused.
pub const STEPS_PER_TX_MAX: usize = 400_000;
/// Delay before an unfinished search continues, which limits its share of the shard.
const SEARCH_PAUSE: Duration = Duration::from_millis(100);
/// A schedule is paused after this many consecutive transactions that exhaust their budget without
/// finding a time or getting `SEARCHED_AHEAD_MIN` ahead of the clock.
const FRUITLESS_TXS_MAX: u32 = 30;
const SEARCHED_AHEAD_MIN: Duration = Duration::from_secs(60);
const FRUITLESS_NOTES: &str = "paused because the search for its next time takes too long: it has too many calendars or exclusions";
/// Maximum number of backfilled starts per transaction, and the delay before the next such
/// transaction.
const BACKFILLED_PER_TXN_MAX: usize = 10;
const BACKFILL_PAUSE: Duration = Duration::from_secs(1);
/// Numbers of future action times in a list entry and in a description.
const LISTED_TIMES_MAX: usize = 5;
const DESCRIBED_TIMES_MAX: usize = 10;
/// How long a triggered or backfilled start is retried.
const MANUAL_LAUNCH_TIMEOUT: Duration = Duration::from_secs(60);
/// A scheduled start is retried until its catch-up window closes, within these bounds.
const LAUNCH_TIMEOUT_MIN: Duration = Duration::from_secs(5);
const LAUNCH_TIMEOUT_MAX: Duration = Duration::from_secs(60 * 60);

/// A decoded and compiled definition, cached while the schedule is in memory.
#[derive(Debug)]
pub struct Compiled {
    pub schedule: Schedule,
    pub spec: Result<Spec, SpecError>,
    /// The jitter seed. It derives from the schedule's id, so an update does not change it.
    pub seed: u64,
}

impl Compiled {
    pub fn new(state: &ScheduleState) -> Arc<Compiled> {
        let schedule = state.schedule();
        let spec = Spec::new(&schedule.spec.clone().unwrap_or_default());
        let seed =
            xxh3_64(format!("{}-{}", state.key.namespace_id(), state.key.schedule_id()).as_bytes());
        Arc::new(Compiled { schedule, spec, seed })
    }

    fn policies(&self) -> SchedulePolicies {
        self.schedule.policies.clone().unwrap_or_default()
    }

    /// The effective overlap policy: that of the start, else that of the schedule, else `Skip`.
    fn resolve(&self, overlap: i32) -> Policy {
        [overlap, self.policies().overlap_policy]
            .into_iter()
            .filter_map(|policy| Policy::try_from(policy).ok())
            .find(|policy| *policy != Policy::Unspecified)
            .unwrap_or(Policy::Skip)
    }

    fn catchup_window(&self) -> Duration {
        set_duration(self.policies().catchup_window.as_ref())
            .unwrap_or(ScheduleLimits::default().catchup_window)
    }
}

/// Fills in the default policies, so that `DescribeSchedule` shows them.
pub fn fill_in_policies(policies: &mut SchedulePolicies, limits: &ScheduleLimits) {
    if policies.overlap_policy == Policy::Unspecified as i32 {
        policies.overlap_policy = Policy::Skip as i32;
    }
    let window = match &policies.catchup_window {
        None => limits.catchup_window,
        given => set_duration(given.as_ref()).unwrap_or_default().max(limits.catchup_window_min),
    };
    policies.catchup_window = Some(proto_duration(window));
}

/// The origin of a start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    Spec,
    Backfill,
    Trigger,
}

#[derive(Debug)]
pub struct ScheduleTransaction<'a> {
    pub ctx: &'a DecisionContext<'a>,
    pub state: ScheduleState,
    pub compiled: Arc<Compiled>,
    pub records: Vec<ScheduleRecord>,
    /// Runs that were confirmed to be running since the last start was buffered.
    pub seen_running: BTreeSet<String>,
    pub steps: Steps,
    /// The number of consecutive transactions that exhausted their budget without finding a time.
    pub fruitless: u32,
    found: bool,
}

impl<'a> ScheduleTransaction<'a> {
    pub fn new(
        ctx: &'a DecisionContext<'a>,
        state: ScheduleState,
        compiled: Arc<Compiled>,
        seen_running: BTreeSet<String>,
        fruitless: u32,
    ) -> ScheduleTransaction<'a> {
        let steps = Steps::new(STEPS_PER_TX_MAX);
        ScheduleTransaction {
            ctx,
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
        apply(&mut self.state, &record);
        if matches!(
            record,
            ScheduleRecord::Created(_)
                | ScheduleRecord::Updated { .. }
                | ScheduleRecord::Cleared { .. }
        ) {
            self.compiled = Compiled::new(&self.state);
        }
        self.records.push(record);
    }

    pub fn change_flags(&mut self, change: impl FnOnce(&mut Flags)) {
        let mut flags = self.state.flags.clone();
        change(&mut flags);
        self.record(ScheduleRecord::Flagged(flags));
    }

    /// Closes the schedule. For a retention period it still recognizes the request that created it,
    /// and lists matching times, as in Temporal. Neither needs a payload.
    pub fn end(&mut self) {
        let keep_until = self.ctx.now + self.ctx.limits.retention;
        let kept = Schedule { spec: self.compiled.schedule.spec.clone(), ..Schedule::default() };
        self.record(ScheduleRecord::Ended { keep_until });
        self.record(ScheduleRecord::Cleared { definition: kept.encode_to_vec().into() });
    }

    /// Removes an open or closed schedule without a retention period.
    pub fn purge(&mut self) {
        self.record(ScheduleRecord::DeletionRequested);
        self.record(ScheduleRecord::Ended { keep_until: self.ctx.now });
        self.record(ScheduleRecord::Purged);
    }

    /// Searches for action times within the remaining budget.
    pub fn search(&mut self, after: Time, until: Time, limit: usize) -> Times {
        let times = match &self.compiled.spec {
            Ok(spec) => spec.times(self.compiled.seed, after, until, limit, &mut self.steps),
            Err(_) => Times { due: Vec::new(), searched: until, complete: true },
        };
        self.found |= !times.due.is_empty();
        times
    }

    /// Buffers the starts that have become due since the last transaction.
    pub fn process_times(&mut self) {
        let from = self.state.last_processed;
        let now = self.ctx.now.max(from);
        if self.compiled.spec.is_err() || !self.state.may_act(false) {
            // Times during a pause are skipped.
            if now > from {
                self.record(ScheduleRecord::Processed(now));
            }
            return;
        }

        let catchup_window = self.compiled.catchup_window();
        let times = self.search(from, now, TIMES_PER_TXN_MAX);
        // Progress alone is not worth a log entry.
        let idle = times.complete && times.due.is_empty() && self.records.is_empty();
        let woken = self.state.wake.is_some_and(|wake| wake <= now);

        let mut missed = 0;
        let mut dropped = 0;
        for due in times.due {
            if self.state.update_time.is_some_and(|updated| updated > due.at) {
                // Skip times before an update that only the new specification matches.
            } else if now.since(due.at) > catchup_window {
                missed += 1;
            } else if !self.buffer(due.nominal, due.at, Policy::Unspecified as i32, Cause::Spec) {
                dropped += 1;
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

    /// Adds a start to the buffer. Returns false if the buffer is full.
    pub fn buffer(&mut self, nominal: Time, at: Time, overlap: i32, cause: Cause) -> bool {
        if self.state.buffered.len() >= self.ctx.limits.schedules.buffered_max {
            return false;
        }

        let number = self.state.next_start;
        let manual = cause != Cause::Spec;
        let triggered = cause == Cause::Trigger;
        self.record(ScheduleRecord::Buffered(BufferedStart {
            number,
            nominal,
            at,
            overlap,
            manual,
            triggered,
        }));

        // The status of the running workflows must be checked again.
        self.seen_running.clear();
        true
    }

    pub fn add_backfill(&mut self, backfill: Backfill) {
        if self.state.backfills.len() >= self.ctx.limits.schedules.buffered_max {
            self.record(ScheduleRecord::Dropped(1));
        } else {
            self.record(ScheduleRecord::BackfillAdded(backfill));
        }
    }

    /// The number of starts that backfills may add. They leave half of the buffer to the others.
    fn backfill_capacity(&self) -> usize {
        self.ctx.limits.schedules.buffered_max.div_ceil(2).saturating_sub(self.state.buffered.len())
    }

    /// Buffers a few starts of the first backfills.
    fn process_backfills(&mut self) {
        let mut budget = BACKFILLED_PER_TXN_MAX;
        // Wait for in-flight launches, so that a long backfill does not flood other shards.
        while budget > 0
            && !self.steps.is_exhausted()
            && self.state.launching.is_empty()
            && self.backfill_capacity() > 0
        {
            let Some(backfill) = self.state.backfills.first().cloned() else { return };
            let times =
                self.search(backfill.after, backfill.until, budget.min(self.backfill_capacity()));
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

    /// Applies the overlap policy to the buffer, once all running workflows have been checked since
    /// the last start was added.
    fn process_buffer(&mut self) {
        let state = &self.state;
        let unsure =
            state.running.iter().any(|running| !self.seen_running.contains(&running.run_id));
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
        let plan = overlap::resolve_overlaps(&state.buffered, is_running, |policy| {
            compiled.resolve(policy)
        });
        if !plan.skipped.is_empty() {
            self.record(ScheduleRecord::Skipped(plan.skipped));
        }
        if !plan.replaced.is_empty() {
            self.record(ScheduleRecord::Unbuffered(plan.replaced));
        }

        let concurrent = plan.concurrent.into_iter().map(|start| (start, false));
        for (start, tracked) in concurrent.chain(plan.exclusive.map(|start| (start, true))) {
            self.launch(start, tracked);
        }

        let to_stop = self.state.running.iter().any(|running| match running.stop {
            None => plan.cancel || plan.terminate,
            Some(stop) => plan.terminate && !stop.terminate,
        });
        if to_stop {
            self.record(ScheduleRecord::StopDecided { terminate: plan.terminate });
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

        let now = self.ctx.now;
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

    /// The action's workflow id with the nominal time appended. A trigger also appends its number
    /// if a workflow with that id may still be running. Other starts do not, because for them the
    /// id deduplicates the action time.
    fn workflow_id(&self, start: &BufferedStart) -> String {
        let base =
            super::start::action(&self.compiled.schedule).map_or("", |action| &action.workflow_id);
        let second = seconds_text(start.nominal);
        let id = format!("{base}-{second}");

        let state = &self.state;
        let running = WorkflowExecutionStatus::Running as i32;
        let is_taken = || {
            state.last_untracked_trigger.is_some_and(|time| seconds_text(time) == second)
                || state.launching.iter().any(|launch| launch.workflow_id == id)
                || state.running.iter().any(|running| running.workflow_id == id)
                || state
                    .recent
                    .iter()
                    .any(|action| action.workflow_id == id && action.status == running)
        };
        if start.triggered && is_taken() { format!("{id}-{}", start.number) } else { id }
    }

    /// Completes the transaction: advances backfills, launches starts and computes the next
    /// wake-up.
    pub fn finish(&mut self) {
        if !self.state.is_open() {
            if self.state.closed_until.is_some_and(|until| until <= self.ctx.now)
                && !self.state.purged
            {
                self.record(ScheduleRecord::Purged);
            }
            return;
        }

        self.process_backfills();
        loop {
            let before = self.records.len();
            self.process_buffer();
            // Discarding a start may allow a decision about the remaining ones.
            if self.records.len() == before || !self.state.launching.is_empty() {
                break;
            }
        }
        self.plan_wake_up();
    }

    fn plan_wake_up(&mut self) {
        let ahead = self.times_ahead(LISTED_TIMES_MAX);
        self.check_search_progress(ahead.searched);
        let next = match ahead.due.first() {
            _ if !self.state.may_act(false) => None,
            Some(due) => Some(due.at),
            // The search is unfinished. No action is due before this time, so continue then.
            None => (!ahead.complete).then(|| ahead.searched.max(self.ctx.now + SEARCH_PAUSE)),
        };
        let future = self.within_action_limit(ahead);

        let more = !self.state.backfills.is_empty() && self.backfill_capacity() > 0;
        let expiry = self.idle_expiry(next);
        if expiry.is_some_and(|end| end <= self.ctx.now) {
            return self.end();
        }

        let backfill = more.then(|| self.ctx.now + BACKFILL_PAUSE);
        let wake = [next, backfill, expiry, self.next_check()].into_iter().flatten().min();
        if (wake, &future) != (self.state.wake, &self.state.future) {
            self.record(ScheduleRecord::WakeUpPlanned { wake, future });
        }
    }

    /// The next time at which the running workflows are checked, so that the list entry does not
    /// stay stale.
    fn next_check(&self) -> Option<Time> {
        if self.state.running.is_empty() {
            return None;
        }

        let interval = self
            .ctx
            .now
            .since(self.state.last_event())
            .clamp(CHECK_INTERVAL_MIN, CHECK_INTERVAL_MAX);
        // A wake-up that is already planned is kept, which saves a log entry.
        let planned = self.state.wake.filter(|wake| *wake > self.ctx.now).unwrap_or(Time::NEVER);
        Some(planned.min(self.ctx.now + interval))
    }

    /// Pauses a schedule whose searches keep exhausting their budget. The search of any reasonable
    /// schedule gets far ahead of the clock, and then sleeps until that time.
    fn check_search_progress(&mut self, searched: Time) {
        if self.found || !self.steps.is_exhausted() || searched > self.ctx.now + SEARCHED_AHEAD_MIN
        {
            self.fruitless = 0;
            return;
        }

        self.fruitless += 1;
        if self.fruitless < FRUITLESS_TXS_MAX {
            return;
        }

        self.fruitless = 0;
        let backfills = self.state.backfills.len();
        if backfills > 0 {
            for _ in 0..backfills {
                self.record(ScheduleRecord::BackfillEnded);
            }
            self.record(ScheduleRecord::Dropped(backfills as i64));
        }
        if !self.state.flags.paused {
            self.change_flags(|flags| {
                flags.paused = true;
                flags.notes = FRUITLESS_NOTES.to_owned();
            });
        }
    }

    /// The time at which an idle schedule expires. A paused one never does, since it may be
    /// resumed.
    fn idle_expiry(&self, next: Option<Time>) -> Option<Time> {
        let busy = self.state.flags.paused
            || next.is_some()
            || !self.state.backfills.is_empty()
            || !self.state.buffered.is_empty()
            || !self.state.launching.is_empty();
        let ttl = self.ctx.limits.schedules.idle_ttl;
        (!busy && !ttl.is_zero()).then(|| self.state.last_event() + ttl)
    }

    /// The future action times for `DescribeSchedule`.
    pub fn described_times(&mut self) -> Vec<Time> {
        let ahead = self.times_ahead(DESCRIBED_TIMES_MAX);
        self.within_action_limit(ahead)
    }

    fn within_action_limit(&self, ahead: Times) -> Vec<Time> {
        let flags = &self.state.flags;
        let left = usize::try_from(flags.remaining_actions.max(0)).unwrap_or(usize::MAX);
        let left = if flags.limited_actions { left } else { usize::MAX };
        ahead.due.iter().map(|due| due.at).take(left).collect()
    }

    fn times_ahead(&mut self, limit: usize) -> Times {
        // Times during a pause are skipped.
        let after = if self.state.may_act(false) {
            self.state.last_processed
        } else {
            self.state.last_processed.max(self.ctx.now)
        };
        self.search(after, Time::NEVER, limit)
    }
}

/// A deterministic request id for a start, formatted as a UUID.
fn request_id(incarnation: &str, number: u64) -> String {
    let hash = xxh3_128(format!("{incarnation}/{number}").as_bytes());
    // Sets the version and the variant of a random UUID.
    let high = ((hash >> 64) as u64 & 0xFFFF_FFFF_FFFF_0FFF) | 0x4000;
    let low = (hash as u64 & 0x3FFF_FFFF_FFFF_FFFF) | 0x8000_0000_0000_0000;

    format!(
        "{:08x}-{:04x}-{:04x}-{:04x}-{:012x}",
        high >> 32,
        (high >> 16) & 0xFFFF,
        high & 0xFFFF,
        low >> 48,
        low & 0xFFFF_FFFF_FFFF
    )
}
