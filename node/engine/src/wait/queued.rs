//! The stored tasks of a queue: a task's place among them, and the runs that they belong to.

use std::collections::BTreeSet;

use everlog_state::{
    base::fairness::{self, PRIORITY_MIN},
    task::{
        Offer,
        rows::{BacklogId, Position, count_of, counts_start},
    },
};
use everlog_types::{
    id::{BlockId, NamespaceId, ShardId},
    key::WorkflowKey,
};

use crate::{
    deployment::Directory,
    derived::Version,
    queue::{QueueKey, QueueKind, Task, place},
    visibility::{Row, Rows, Stored, scan},
    workflow::{pending, read},
};

/// Maximum number of a block's rows that are counted for a task's position.
const COUNTED_ROWS_MAX: usize = 2_000;

/// The versioned queue that a task is routed to.
pub fn queue_of(directory: &Directory, offer: &Offer) -> QueueKey {
    let (key, task) = Task::offered(ShardId::new(0), offer.clone());
    QueueKey { version: place(directory, &key, &task).flatten(), ..key }
}

/// A queue's value of the attribute [`QUEUED_TASK`](crate::visibility::QUEUED_TASK), such as
/// `activity:mail@shop.v2`.
pub fn name(key: &QueueKey) -> String {
    let kind = match key.kind {
        QueueKind::Workflow | QueueKind::Sticky => "workflow",
        QueueKind::Activity => "activity",
        QueueKind::Nexus => "nexus",
    };
    let version = key.version.as_ref().map(|it| format!("@{}", it.dotted())).unwrap_or_default();
    format!("{kind}:{}{version}", key.name)
}

/// Counts the tasks of some blocks that have a higher priority than `offer`, or its priority and
/// fairness key and a greater age. Also returns whether counting stopped early.
pub fn tasks_ahead(stored: &dyn Stored, blocks: &[BlockId], offer: &Offer) -> (u64, bool) {
    let mut ahead = 0;
    let mut is_partial = false;
    for &block in blocks {
        for priority in PRIORITY_MIN..fairness::priority(offer.priority) {
            let backlog = Position::in_block(&Offer { priority, ..offer.clone() }, block).backlog;
            ahead += count_of(stored.get(&backlog.count_key()).as_deref());
        }

        let own = Position::in_block(offer, block);
        let older = stored.scan(Position { rank: Default::default(), ..own }.key(), own.key());
        let older = older.take(COUNTED_ROWS_MAX).count();
        is_partial |= older == COUNTED_ROWS_MAX;
        ahead += older as u64;
    }
    (ahead, is_partial)
}

/// The tables, for a query on the attribute [`QUEUED_TASK`](crate::visibility::QUEUED_TASK). That
/// changes with every step of a workflow, so it is computed from the state and the task rows
/// instead of being stored.
pub struct WithQueuedTasks<'a> {
    pub stored: &'a dyn Stored,
    /// See [`queue_of`].
    pub queue_of: &'a dyn Fn(&Offer) -> QueueKey,
}

impl Stored for WithQueuedTasks<'_> {
    fn get(&self, key: &[u8]) -> Option<Vec<u8>> {
        self.stored.get(key)
    }

    fn scan(&self, from: Vec<u8>, to: Vec<u8>) -> Rows<'_> {
        self.stored.scan(from, to)
    }

    fn scan_back(&self, from: Vec<u8>, to: Vec<u8>) -> Rows<'_> {
        self.stored.scan_back(from, to)
    }

    fn queued_tasks(&self, row: &Row) -> BTreeSet<String> {
        if row.close_time.is_some() {
            return BTreeSet::new();
        }

        let run = WorkflowKey::new(&row.namespace_id, &row.workflow_id).run(&row.run_id);
        let run = read::execution(self.stored, &run);
        let tasks = run.iter().flat_map(|run| pending::stored_tasks(run));
        tasks.map(|offer| name(&(self.queue_of)(&offer))).collect()
    }

    fn runs_with_queued_tasks(
        &self,
        block: BlockId,
        namespace_id: &NamespaceId,
        names: &[String],
        tasks_max: usize,
    ) -> Option<Vec<Vec<u8>>> {
        let mut runs = BTreeSet::new();
        let mut left = tasks_max;
        for (key, count) in scan::with_prefix(self.stored, &counts_start(block, namespace_id)) {
            let tasks = scan::with_prefix(self.stored, &BacklogId::parse(&key)?.0.start());
            let mut tasks = tasks.filter_map(|(_, row)| Offer::decode(&row).ok()).peekable();

            // The tasks of one backlog may be routed to different versions.
            let queue = tasks.peek().map(|first| name(&(self.queue_of)(first).of_version(None)));
            left = left.checked_sub(1)?;
            if queue.is_some_and(|queue| names.iter().any(|name| name.starts_with(&queue))) {
                left = left.checked_sub(count_of(Some(&count)) as usize)?;
                runs.extend(tasks.map(|offer| offer.run));
            }
        }

        let states = runs.iter().filter_map(|run| read::execution(self.stored, run));
        Some(states.map(|state| Row::of(&state, Version::LATEST).sort_key()).collect())
    }
}
