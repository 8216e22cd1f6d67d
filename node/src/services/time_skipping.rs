//! Skips the time in which nobody does anything, on a server for tests.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use everlog_engine::{
    base::{key::RunKey, rows::Rows, time::Time},
    entity::{entry::Entry, open::Pending},
    workflow::execution::Activity,
};
use tokio::sync::Notify;

use crate::runtime::shard::ShardHandle;
use everlog_common::{
    clock::Clock,
    time_skipping::{Skips, TimeSkipping},
};
use everlog_raft::groups::Groups;

/// The tables do not tell when the answer to a query has come, or the last entry was dealt with. So whoever wants to
/// skip looks again soon, and less often the longer nothing happens.
const LOOK_FIRST: Duration = Duration::from_micros(250);
const LOOK_LAST: Duration = Duration::from_millis(20);

/// The clock of a server for tests, and the open entities on which it depends. The nodes of one process share it.
#[derive(Clone)]
pub struct TestClock(Arc<Inner>);

struct Inner {
    time: Arc<TimeSkipping>,
    applied: Mutex<Applied>,
    has_changed: Notify,
}

#[derive(Default)]
struct Applied {
    pending: Pending,
    /// The last entry of each group that any node has applied.
    indexes: BTreeMap<u64, u64>,
}

impl TestClock {
    pub fn new(skips: Skips) -> TestClock {
        let time = Arc::new(TimeSkipping::new(Clock::default(), skips));
        TestClock(Arc::new(Inner { time, applied: Mutex::default(), has_changed: Notify::new() }))
    }

    pub fn time(&self) -> &Arc<TimeSkipping> {
        &self.0.time
    }

    fn state(&self) -> MutexGuard<'_, Applied> {
        self.0.applied.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Takes in an entry from the first node that applies it.
    pub(crate) fn applied(&self, group: u64, index: u64, entry: &Entry, rows: &impl Rows) {
        let mut state = self.state();
        if state.indexes.get(&group).is_none_or(|last| *last < index) {
            state.indexes.insert(group, index);
            state.pending.apply(entry, rows);
            self.0.has_changed.notify_one();
        }
    }
}

/// What is to come, if nobody does anything from outside.
enum Outlook {
    /// Somebody is busy.
    Work,
    Due(Time),
    Nothing,
}

/// Skips time for ever, whenever it is not locked and this node leads all shards.
pub async fn skip(clock: TestClock, groups: Groups, shards: Vec<ShardHandle>) {
    let time = clock.time();
    let mut changes = time.changes();
    let mut pause = LOOK_FIRST;
    loop {
        changes.borrow_and_update();
        if time.is_locked() {
            time.set_stalls(false);
            let _ = changes.changed().await;
            continue;
        }
        if !groups.iter().all(|group| group.leadership().borrow().is_me) {
            tokio::time::sleep(LOOK_LAST).await;
            continue;
        }
        let outlook = outlook(&clock, &shards).await;
        time.set_stalls(matches!(outlook, Outlook::Nothing));
        match outlook {
            Outlook::Due(at) if at > time.now() && time.skip_to(at) => {
                shards.iter().for_each(ShardHandle::look);
                pause = LOOK_FIRST;
            }
            _ => {
                pause = tokio::select! {
                    _ = changes.changed() => LOOK_FIRST,
                    () = clock.0.has_changed.notified() => LOOK_FIRST,
                    () = tokio::time::sleep(pause) => (pause * 2).min(LOOK_LAST),
                };
            }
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
    let is_left = |run: &RunKey, activity: &Activity| {
        time.is_left((&run.run_id, &activity.scheduled.activity_id, activity.attempt))
    };
    let due = clock.state().pending.next_due(time.now(), &is_left);
    match due.into_iter().chain(time.next_sleeper()).min() {
        Some(at) => Outlook::Due(at),
        None => Outlook::Nothing,
    }
}
