//! The order of lists, pages of them, and counts.
//!
//! Open runs come first, then those that closed last; among equals, those that started last. The order is
//! in the bytes of a key, so tables keep rows in list order, and a page token is the key to go on after.

use std::collections::BTreeMap;

use everlog_proto::api::{
    enums::v1::WorkflowExecutionStatus,
    workflowservice::v1::{
        CountWorkflowExecutionsResponse, count_workflow_executions_response::AggregationGroup,
    },
};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::{
    filter::{Filter, status_name},
    row::Row,
    search::SearchError,
    value::Value,
};
use crate::base::{codec, payload::keyword, reject::Reject, time::Time};

/// `frontend.visibilityMaxPageSize`
pub const PAGE_ROWS_MAX: usize = 1_000;
/// What a client gets that does not say how much it wants.
pub const PAGE_ROWS_DEFAULT: usize = 1_000;

/// Groups of one count, and the bytes of their names.
pub(super) const GROUPS_MAX: usize = 10_000;
pub(super) const GROUPS_BYTES_MAX: usize = 2 << 20;

const TOKEN_KIND: u8 = b'N';
const TOKEN_VERSION: u8 = 1;

/// How an open run's key begins: before that of every closed one.
const OPEN: [u8; 8] = [0; 8];

impl Row {
    /// Sorts as lists do.
    pub fn sort_key(&self) -> Vec<u8> {
        let mut key = Vec::with_capacity(24 + self.run_id.len());
        match self.close_time {
            None => key.extend(OPEN),
            Some(close) => key.extend(latest_first(close).max(1).to_be_bytes()),
        }
        self.push_tiebreaker(&mut key);
        key
    }

    /// Ends a sort key, and makes it unique. A run id alone does not: an import can bring one history, with its
    /// times, under several workflow ids. The workflow id is hashed, since it may be long.
    pub(super) fn push_tiebreaker(&self, key: &mut Vec<u8>) {
        key.extend(latest_first(self.start_time).to_be_bytes());
        key.extend(self.run_id.as_bytes());
        key.extend(xxh3_64(self.workflow_id.as_bytes()).to_be_bytes());
    }
}

/// Whether a run of this status has a place among the closed ones.
pub(super) fn is_closed(status: i32) -> bool {
    use WorkflowExecutionStatus::{Paused, Running, Unspecified};
    ![Unspecified, Running, Paused].map(|open| open as i32).contains(&status)
}

/// Later moments get smaller numbers.
pub(super) fn latest_first(nanos: i64) -> u64 {
    !((nanos as u64) ^ (1 << 63))
}

/// Part of a list's order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct SortKeys {
    pub(super) from: Vec<u8>,
    /// Not included.
    pub(super) to: Vec<u8>,
}

impl SortKeys {
    pub(super) fn all() -> SortKeys {
        SortKeys { from: Vec::new(), to: vec![u8::MAX; 9] }
    }

    /// What of it lies behind a key.
    pub(super) fn after(&self, key: &[u8]) -> Option<SortKeys> {
        let mut from = self.from.clone();
        if !key.is_empty() && *key >= *from {
            from = [key, &[0]].concat();
        }
        (from < self.to).then(|| SortKeys { from, to: self.to.clone() })
    }

    /// Whether only open runs are in it.
    pub(super) fn is_open(&self) -> bool {
        self.to.starts_with(&OPEN)
    }
}

/// Before the open runs that started at this moment, and behind those that started later.
pub(super) fn after_start(nanos: i64) -> Vec<u8> {
    [OPEN, latest_first(nanos).to_be_bytes()].concat()
}

/// The same for closed runs and when they closed.
pub(super) fn after_close(nanos: i64) -> Vec<u8> {
    latest_first(nanos).max(1).to_be_bytes().to_vec()
}

/// A run that was found.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Found {
    #[serde(with = "serde_bytes")]
    pub sort_key: Vec<u8>,
    /// The encoded [`Row`].
    #[serde(with = "serde_bytes")]
    pub row: Vec<u8>,
}

/// Part of a list.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Part {
    pub rows: Vec<Found>,
    /// Everything up to this key is in `rows` or does not match; nothing if the list ends here.
    pub read_to: Option<Vec<u8>>,
}

/// Where a list goes on. Opaque to clients.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PageToken {
    /// The sort key after which the next page begins.
    #[serde(with = "serde_bytes")]
    pub after: Vec<u8>,
    /// When the first page was asked for: relative times count from it on all pages.
    pub now: Time,
    /// Rows on the pages before, for `LIMIT`.
    pub listed: u64,
}

impl PageToken {
    pub fn first(now: Time) -> PageToken {
        PageToken { after: Vec::new(), now, listed: 0 }
    }

    /// How many rows the page may have, if its size and the query's limit both count.
    pub fn rows_max(&self, filter: &Filter, size: usize) -> usize {
        filter.limit.map_or(size, |limit| limit.saturating_sub(self.listed).min(size as u64) as usize)
    }

    /// The token behind a page of that size; none if the list ends with it.
    pub fn next(&self, filter: &Filter, size: usize, page: &Part) -> Option<PageToken> {
        // A full page may be the last; Temporal does not look either.
        let full = page.rows.last().filter(|_| page.rows.len() >= size).map(|found| &found.sort_key);
        let after = full.or(page.read_to.as_ref())?.clone();
        let next =
            PageToken { after, now: self.now, listed: self.listed.saturating_add(page.rows.len() as u64) };
        (next.rows_max(filter, size) > 0).then_some(next)
    }

    pub fn encode(&self) -> Vec<u8> {
        codec::encode(TOKEN_KIND, TOKEN_VERSION, self)
    }

    /// No bytes are no token: the list begins.
    pub fn decode(bytes: &[u8]) -> Result<Option<PageToken>, Reject> {
        if bytes.is_empty() {
            return Ok(None);
        }
        let token = codec::decode(TOKEN_KIND, TOKEN_VERSION, bytes);
        token.map(Some).map_err(|_| Reject::InvalidArgument("Invalid NextPageToken.".to_owned()))
    }
}

/// Makes one part of those of several shards that were asked for the same. What lies behind the point up to
/// which one of them has read must wait.
pub fn merge(parts: Vec<Part>, size: usize) -> Part {
    let read_to = parts.iter().filter_map(|part| part.read_to.clone()).min();
    let mut rows: Vec<Found> = parts.into_iter().flat_map(|part| part.rows).collect();
    rows.sort_by(|a, b| a.sort_key.cmp(&b.sort_key));
    let ready = match &read_to {
        Some(read_to) => rows.partition_point(|found| found.sort_key <= *read_to),
        None => rows.len(),
    };
    let is_cut = ready > size && size > 0;
    let read_to = if is_cut { Some(rows[size - 1].sort_key.clone()) } else { read_to };
    rows.truncate(ready.min(size));
    Part { rows, read_to }
}

/// How many runs match, in groups if the query asks for them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Counts {
    pub total: i64,
    /// By the number of a workflow's status, zero for other groups, and then by name: Temporal's order.
    pub groups: BTreeMap<(i32, String), i64>,
    name_bytes: usize,
}

impl Counts {
    /// Counts a row if it matches.
    pub fn add(&mut self, filter: &Filter, row: &Row) {
        if !filter.matches(row) {
            return;
        }
        self.add_runs(filter, row, 1);
    }

    /// Counts runs that all match, and are in the group of this row. Those without a value have the empty name.
    pub(super) fn add_runs(&mut self, filter: &Filter, row: &Row, runs: i64) {
        self.total += runs;
        let Some(field) = &filter.group_by else { return };
        let group = match field.value(row) {
            Some(Value::Text(name)) => (0, name),
            Some(Value::Int(_)) => {
                let status = WorkflowExecutionStatus::try_from(row.status).unwrap_or_default();
                (status as i32, status_name(status).to_owned())
            }
            _ => (0, String::new()),
        };
        self.add_to_group(group, runs);
    }

    fn add_to_group(&mut self, group: (i32, String), runs: i64) {
        let bytes = group.1.len();
        *self.groups.entry(group).or_insert_with(|| {
            self.name_bytes += bytes;
            0
        }) += runs;
    }

    pub fn merge(&mut self, other: &Counts) -> Result<(), SearchError> {
        self.total += other.total;
        for (group, runs) in &other.groups {
            self.add_to_group(group.clone(), *runs);
        }
        self.check()
    }

    pub(super) fn check(&self) -> Result<(), SearchError> {
        let fits = self.groups.len() <= GROUPS_MAX && self.name_bytes <= GROUPS_BYTES_MAX;
        if fits { Ok(()) } else { Err(SearchError::TooManyGroups) }
    }

    pub fn response(&self) -> CountWorkflowExecutionsResponse {
        let group = |((_, name), count): (&(i32, String), &i64)| AggregationGroup {
            group_values: vec![keyword(name)],
            count: *count,
        };
        CountWorkflowExecutionsResponse { count: self.total, groups: self.groups.iter().map(group).collect() }
    }
}
