//! The default list order, keyset pagination, and the merging of per-shard results and counts.
//!
//! Open runs come first, then closed runs by descending close time; ties are broken by descending start time. The order
//! is encoded in the bytes of a sort key, so the tables store rows in list order, and a page token is the key after
//! which to continue.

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
use crate::base::{
    codec,
    mutant::{self, Mutant},
    payload::keyword,
    reject::Reject,
    time::Time,
};

/// Maximum page size: Temporal's `frontend.visibilityMaxPageSize`.
pub const PAGE_ROWS_MAX: usize = 1_000;
/// The page size if a request specifies none.
pub const PAGE_ROWS_DEFAULT: usize = 1_000;

/// Maximum number of groups in a count, and the maximum total size of their names.
pub(super) const GROUPS_MAX: usize = 10_000;
pub(super) const GROUPS_BYTES_MAX: usize = 2 << 20;

const TOKEN_KIND: u8 = b'N';
const TOKEN_VERSION: u8 = 1;

/// The key prefix of open runs, which sorts before all closed runs.
const OPEN: [u8; 8] = [0; 8];

impl Row {
    /// The key of the row in the default list order.
    pub fn sort_key(&self) -> Vec<u8> {
        let mut key = Vec::with_capacity(24 + self.run_id.len());
        match self.close_time {
            None => key.extend(OPEN),
            Some(close) => key.extend(latest_first(close).max(1).to_be_bytes()),
        }
        self.push_tiebreaker(&mut key);
        key
    }

    /// Appends the suffix that makes a sort key unique. The run id alone is not enough, because an import can store one
    /// history under several workflow ids. The workflow id is hashed, since it may be long.
    pub(super) fn push_tiebreaker(&self, key: &mut Vec<u8>) {
        key.extend(latest_first(self.start_time).to_be_bytes());
        key.extend(self.run_id.as_bytes());
        let workflow_id = if mutant::is(Mutant::ListKeyNotUnique) { "" } else { &*self.workflow_id };
        key.extend(xxh3_64(workflow_id.as_bytes()).to_be_bytes());
    }
}

/// Whether runs with this status are sorted among the closed ones.
pub(super) fn is_closed(status: i32) -> bool {
    use WorkflowExecutionStatus::{Paused, Running, Unspecified};
    ![Unspecified, Running, Paused].map(|open| open as i32).contains(&status)
}

/// Maps times to integers in descending order.
pub(super) fn latest_first(nanos: i64) -> u64 {
    !((nanos as u64) ^ (1 << 63))
}

/// A range of sort keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct SortKeys {
    pub(super) from: Vec<u8>,
    /// Exclusive.
    pub(super) to: Vec<u8>,
}

impl SortKeys {
    pub(super) fn all() -> SortKeys {
        SortKeys { from: Vec::new(), to: vec![u8::MAX; 9] }
    }

    /// The part of the range after `key`, unless it is empty.
    pub(super) fn after(&self, key: &[u8]) -> Option<SortKeys> {
        let mut from = self.from.clone();
        if !key.is_empty() && *key >= *from {
            from = [key, &[0]].concat();
        }
        (from < self.to).then(|| SortKeys { from, to: self.to.clone() })
    }

    /// Whether the range covers only open runs.
    pub(super) fn is_open(&self) -> bool {
        self.to.starts_with(&OPEN)
    }
}

/// The sort key just before the open runs that started at `nanos`, and after those that started later.
pub(super) fn after_start(nanos: i64) -> Vec<u8> {
    [OPEN, latest_first(nanos).to_be_bytes()].concat()
}

/// The sort key just before the runs that closed at `nanos`, and after those that closed later.
pub(super) fn after_close(nanos: i64) -> Vec<u8> {
    latest_first(nanos).max(1).to_be_bytes().to_vec()
}

/// A matching row.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Found {
    #[serde(with = "serde_bytes")]
    pub sort_key: Vec<u8>,
    /// The encoded [`Row`].
    #[serde(with = "serde_bytes")]
    pub row: Vec<u8>,
}

/// The rows that one shard contributes to a page, or a merged page.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Part {
    pub rows: Vec<Found>,
    /// All matching rows up to this key are in `rows`. `None` at the end of the list.
    pub read_to: Option<Vec<u8>>,
}

/// The position at which a list continues. Opaque to clients.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PageToken {
    /// The sort key after which the next page begins.
    #[serde(with = "serde_bytes")]
    pub after: Vec<u8>,
    /// The time of the first request, from which relative times count on all pages.
    pub now: Time,
    /// The number of rows on earlier pages, for `LIMIT`.
    pub listed: u64,
}

impl PageToken {
    pub fn first(now: Time) -> PageToken {
        PageToken { after: Vec::new(), now, listed: 0 }
    }

    /// The maximum number of rows of the next page, given the page size and the query's `LIMIT`.
    pub fn rows_max(&self, filter: &Filter, size: usize) -> usize {
        filter.limit.map_or(size, |limit| limit.saturating_sub(self.listed).min(size as u64) as usize)
    }

    /// The token of the page after `page`, or `None` at the end of the list.
    pub fn next(&self, filter: &Filter, size: usize, page: &Part) -> Option<PageToken> {
        // A full page gets a token even if it is the last, as in Temporal.
        let full = page.rows.last().filter(|_| page.rows.len() >= size).map(|found| &found.sort_key);
        let after = full.or(page.read_to.as_ref())?.clone();
        let next =
            PageToken { after, now: self.now, listed: self.listed.saturating_add(page.rows.len() as u64) };
        (next.rows_max(filter, size) > 0).then_some(next)
    }

    pub fn encode(&self) -> Vec<u8> {
        codec::encode(TOKEN_KIND, TOKEN_VERSION, self)
    }

    /// Decodes a token. Empty bytes yield `None`, which requests the first page.
    pub fn decode(bytes: &[u8]) -> Result<Option<PageToken>, Reject> {
        if bytes.is_empty() {
            return Ok(None);
        }
        let token = codec::decode(TOKEN_KIND, TOKEN_VERSION, bytes);
        token.map(Some).map_err(|_| Reject::InvalidArgument("Invalid NextPageToken.".to_owned()))
    }
}

/// Merges the results of several shards into a page of at most `size` rows. Rows after the smallest `read_to` are left
/// for the next page, since that shard may still have earlier ones.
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

/// The number of matching runs, in total and by `GROUP BY` group.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Counts {
    pub total: i64,
    /// Keyed by workflow status number (zero for other fields) and then by name, which is Temporal's order.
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

    /// Counts matching runs that are in the same group as `row`. A missing value forms the group with the empty name.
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
