//! The surroundings of a shard: the applied tables, and the limits in force.

use std::{fmt::Debug, sync::Arc};

use crate::{
    base::{
        codec::CodecError,
        key::{RunKey, WorkflowKey},
        limits::Limits,
        rows::{self, Row},
    },
    deployment::{self, DeploymentKey, DeploymentState},
    schedule::{self, ScheduleKey, state::ScheduleState},
    standalone::{self, Standalone, StandaloneKey, StandaloneRun},
    workflow::{execution::Execution, record::Event, run_rows},
};

/// A long history is not held in memory twice.
const HISTORY_PAGE_ROWS: usize = 64;

/// What a shard may read. Whoever keeps tables says how rows are found; how they are read is said here.
pub trait World {
    fn limits(&self, namespace_id: &str) -> Arc<Limits>;
    fn row(&self, key: &[u8]) -> Option<Vec<u8>>;
    /// Rows from a key on and before another, the first of them.
    fn first_rows(&self, from: Vec<u8>, to: Vec<u8>, most: usize) -> Vec<Row>;
    fn last_row(&self, from: Vec<u8>, to: Vec<u8>) -> Option<Row>;
    /// The state of a run, which tables may have in memory as it is.
    fn execution(&self, run: &RunKey) -> Option<Arc<Execution>>;
    fn standalone(&self, run: &StandaloneRun) -> Option<Arc<Standalone>>;

    /// Something is there and cannot be read. It is taken as absent.
    fn unreadable(&self, _what: &dyn Debug, _error: &dyn Debug) {}

    fn current(&self, workflow: &WorkflowKey) -> Option<String> {
        text(self.row(&rows::current_key(workflow)))
    }

    /// The events of a run from an id on.
    fn history(&self, run: &RunKey, from: i64) -> Vec<Event> {
        // The row that holds the first event may begin before it.
        let (first, behind) = (rows::history_key(run, 0), rows::history_key(run, from.saturating_add(1)));
        let begin = self.last_row(first, behind).map_or_else(|| rows::history_key(run, from), |(key, _)| key);
        let (mut next, mut events) = (Some(begin), Vec::new());
        while let Some(begin) = next.take() {
            let page = self.first_rows(begin, rows::history_key(run, i64::MAX), HISTORY_PAGE_ROWS);
            for (_, row) in &page {
                let read = run_rows::events_of(row, from);
                events.extend(read.inspect_err(|error| self.unreadable(run, error)).unwrap_or_default());
            }
            next = page.into_iter().next_back().map(|(mut last, _)| {
                last.push(0);
                last
            });
        }
        events
    }

    fn schedule(&self, key: &ScheduleKey) -> Option<Arc<ScheduleState>> {
        let state = ScheduleState::decode(&self.row(&schedule::rows::state_key(key))?);
        readable(self, key, state).map(Arc::new)
    }

    fn deployment(&self, key: &DeploymentKey) -> Option<Arc<DeploymentState>> {
        let (from, to) = deployment::rows::range(key);
        let found = self.first_rows(from, to, usize::MAX);
        let states = deployment::rows::states(found.iter().map(|(_, row)| row));
        readable(self, key, states)?.pop().map(Arc::new)
    }

    fn standalone_current(&self, key: &StandaloneKey) -> Option<String> {
        text(self.row(&standalone::rows::current_key(key)))
    }
}

fn text(row: Option<Vec<u8>>) -> Option<String> {
    String::from_utf8(row?).ok()
}

fn readable<T>(world: &(impl World + ?Sized), what: &dyn Debug, read: Result<T, CodecError>) -> Option<T> {
    read.inspect_err(|error| world.unreadable(what, error)).ok()
}
