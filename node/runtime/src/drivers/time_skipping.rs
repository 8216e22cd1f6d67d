//! Time skipping for the test server: whenever no work is in flight, the clock jumps to the next
//! timer.

use std::{cell::Cell, collections::BTreeMap, sync::Arc, time::Duration};

use everlog_common::{
    clock::Clock,
    time_skipping::{Skips, TimeSkipping, Wait},
};
use everlog_engine::entity::open::OpenEntities;
use everlog_raft::groups::Groups;
use everlog_state::{base::rows::Rows, entity::entry::Entry, workflow::execution::Activity};
use everlog_types::{id::ShardId, time::Time};
use everlog_util::backoff::Backoff;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::mailbox::ShardHandle;

/// Nothing signals that a query was answered or that the last entry was handled, so the skipper
/// polls, with exponential backoff between these two intervals.
const POLL_MIN: Duration = Duration::from_micros(250);
const POLL_MAX: Duration = Duration::from_millis(20);

/// The clock of a test server, and the open entities whose timers drive it. All nodes of one
/// process share it.
#[derive(Clone)]
pub struct TestClock(Arc<Inner>);

struct Inner {
    time: Arc<TimeSkipping>,
    applied: Mutex<Applied>,
    has_changed: Notify,
}

#[derive(Default)]
struct Applied {
    pending: OpenEntities,
    /// The last entry of each group that any node has applied.
    indexes: BTreeMap<ShardId, u64>,
}

impl TestClock {
    pub fn new(skips: Skips) -> TestClock {
        let time = Arc::new(TimeSkipping::new(Clock::default(), skips));
        TestClock(Arc::new(Inner { time, applied: Mutex::default(), has_changed: Notify::new() }))
    }

    pub fn time(&self) -> &Arc<TimeSkipping> {
        &self.0.time
    }

    /// Tracks an entry, once: the first node to apply it wins.
    pub(super) fn applied(&self, group: ShardId, index: u64, entry: &Entry, rows: &impl Rows) {
        let mut state = self.0.applied.lock();
        if state.indexes.get(&group).is_none_or(|last| *last < index) {
            state.indexes.insert(group, index);
            state.pending.apply(entry, rows);
            self.0.has_changed.notify_one();
        }
    }
}

/// The next event, if clients send no further input.
enum Outlook {
    /// Work is in flight, or a response.
    Work,
    Due(Time),
    Nothing,
}

/// Skips time whenever skipping is unlocked and this node is the leader of all shards.
pub async fn skip(clock: TestClock, groups: Groups, shards: Vec<ShardHandle>) {
    let time = clock.time();
    let mut changes = time.changes();
    let mut backoff = Backoff::new(POLL_MIN, POLL_MAX);

    loop {
        changes.borrow_and_update();
        if time.is_locked() {
            time.set_stalls(false);
            let _ = changes.changed().await;
            continue;
        }
        if !groups.iter().all(|group| group.leadership().borrow().is_me) {
            tokio::time::sleep(POLL_MAX).await;
            continue;
        }

        let outlook = outlook(&clock, &shards).await;
        time.set_stalls(matches!(outlook, Outlook::Nothing));
        match outlook {
            Outlook::Due(at) if at > time.now() && time.skip_to(at) => {
                for shard in &shards {
                    shard.wake();
                }
                backoff.reset();
            }
            _ => tokio::select! {
                _ = changes.changed() => backoff.reset(),
                () = clock.0.has_changed.notified() => backoff.reset(),
                () = tokio::time::sleep(backoff.next_delay()) => {}
            },
        }
    }
}

async fn outlook(clock: &TestClock, shards: &[ShardHandle]) -> Outlook {
    let time = clock.time();
    for shard in shards {
        if shard.is_busy().await {
            return Outlook::Work;
        }
    }

    // In this order, the time of a sleeper that ends meanwhile still limits the jump.
    let sleeper = time.next_sleeper();
    let sleeping = Cell::new(time.sleeping_activities());
    let is_idle = |run_id: &str, activity: &Activity| {
        time.completes_async((run_id, &activity.scheduled.activity_id, activity.attempt))
            || sleeping.replace(sleeping.get().saturating_sub(1)) > 0
    };

    let state = clock.0.applied.lock();
    let is_wanted = time.is_wanted(|wait| is_pending(&state.pending, wait));
    match state.pending.next_due(time.now(), &is_idle).into_iter().chain(sleeper).min() {
        Some(at) if is_wanted => Outlook::Due(at),
        Some(_) => Outlook::Work,
        None => Outlook::Nothing,
    }
}

/// Whether the outcome for which a caller waits does not exist yet.
fn is_pending(open: &OpenEntities, wait: &Wait) -> bool {
    match wait {
        Wait::Run(run) => open.running(run).is_some(),
        Wait::Update { run, update_id } => open.running(run).is_some_and(|execution| {
            let updates = &execution.updates;
            updates.accepted.contains_key(update_id) || updates.admitted.contains_key(update_id)
        }),
        Wait::Standalone { kind, run } => open.has_standalone(*kind, run),
    }
}
