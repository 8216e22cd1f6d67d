//! The runs that a thread remembers.
//!
//! The one that was used longest ago goes first. A run that is in the middle of a task stays. Dropping a
//! run leaves no trace in its history; it only means a replay when its next task comes.

use std::collections::{BTreeMap, HashMap};

use everlog_proto::api::query::v1::WorkflowQuery;

use super::lane::Handler;
use crate::replay::run::Run;

pub(super) struct Cache {
    runs: HashMap<String, Entry>,
    by_use: BTreeMap<u64, String>,
    next_use: u64,
    /// Of the histories of all runs.
    bytes: usize,
    capacity: Capacity,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Capacity {
    pub(super) runs: usize,
    pub(super) bytes: usize,
}

pub(super) struct Entry {
    pub(super) run: Run,
    /// Queries to be answered at the end of the task in hand.
    pub(super) queries: Vec<(String, WorkflowQuery)>,
    /// In the middle of a task, for this handler.
    pub(super) busy: Option<Handler>,
    used: u64,
}

impl Cache {
    pub(super) fn new(capacity: Capacity) -> Self {
        Self { runs: HashMap::new(), by_use: BTreeMap::new(), next_use: 0, bytes: 0, capacity }
    }

    /// For whom a run is in the middle of a task.
    pub(super) fn handler(&self, run_id: &str) -> Option<Handler> {
        self.runs.get(run_id)?.busy
    }

    /// Takes a run out, to work on it.
    pub(super) fn take(&mut self, run_id: &str) -> Option<Entry> {
        let entry = self.runs.remove(run_id)?;
        self.by_use.remove(&entry.used);
        self.bytes -= entry.run.history_bytes();
        Some(entry)
    }

    /// Puts a run back, as the last one used.
    pub(super) fn put(
        &mut self,
        run_id: String,
        run: Run,
        queries: Vec<(String, WorkflowQuery)>,
        busy: Option<Handler>,
    ) {
        self.bytes += run.history_bytes();
        self.next_use += 1;
        let used = self.next_use;
        self.by_use.insert(used, run_id.clone());
        self.runs.insert(run_id, Entry { run, queries, busy, used });
        self.evict();
    }

    fn evict(&mut self) {
        // One run that is too large stays: to replay it for each task would take the same memory, and time.
        while self.runs.len() > self.capacity.runs
            || (self.bytes > self.capacity.bytes && self.runs.len() > 1)
        {
            let is_idle = |run_id: &&String| self.runs.get(*run_id).is_some_and(|entry| entry.busy.is_none());
            let Some(oldest) = self.by_use.values().find(is_idle).cloned() else { return };
            self.take(&oldest);
        }
    }
}
