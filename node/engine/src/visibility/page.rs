//! Keyset pagination, and the merging of per-shard results and counts. A page token is the sort key
//! after which to continue.

use std::collections::BTreeMap;

use everlog_proto::api::{
    enums::v1::WorkflowExecutionStatus,
    workflowservice::v1::{
        CountWorkflowExecutionsResponse, count_workflow_executions_response::AggregationGroup,
    },
};
use everlog_state::base::{codec, payload::keyword, reject::Reject};
use everlog_types::time::Time;
use serde::{Deserialize, Serialize};

use super::{
    GROUPS_BYTES_MAX, GROUPS_MAX,
    error::SearchError,
    filter::{Filter, status_name},
    row::Row,
    value::Value,
};

/// Maximum page size: Temporal's `frontend.visibilityMaxPageSize`.
pub const PAGE_ROWS_MAX: usize = 1_000;
/// The page size if a request specifies none.
pub const PAGE_ROWS_DEFAULT: usize = 1_000;

const TOKEN_KIND: u8 = b'N';
const TOKEN_VERSION: u8 = 1;
/// Maximum size of a token, which has the values of `ORDER BY`. Each block of a search copies it.
/// A larger one gets `INVALID_ARGUMENT`.
const TOKEN_BYTES_MAX: usize = 64 << 10;

/// A matching row.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Found {
    #[serde(with = "serde_bytes")]
    pub sort_key: Vec<u8>,
    /// The encoded [`Row`].
    #[serde(with = "serde_bytes")]
    pub row: Vec<u8>,
}

impl Found {
    pub fn bytes(&self) -> usize {
        self.sort_key.len() + self.row.len()
    }
}

/// The rows that one shard contributes to a page, or a merged page.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Part {
    pub rows: Vec<Found>,
    /// All matching rows up to this key are in `rows`. `None` at the end of the list.
    pub read_to: Option<Vec<u8>>,
}

impl Part {
    pub fn bytes(&self) -> usize {
        self.rows.iter().map(Found::bytes).sum()
    }

    /// Cuts it off after the row that reaches a size.
    pub fn fit(self, bytes_max: usize) -> Part {
        let mut bytes = 0;
        let last = self.rows.iter().position(|found| {
            bytes += found.bytes();
            bytes >= bytes_max
        });
        match last {
            Some(last) => merge(vec![self], last + 1),
            None => self,
        }
    }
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
        // `listed` comes from the client's token, and may exceed the limit.
        filter
            .limit
            .map_or(size, |limit| limit.saturating_sub(self.listed).min(size as u64) as usize)
    }

    /// The token of the page after `page`, or `None` at the end of the list.
    pub fn next(&self, filter: &Filter, size: usize, page: &Part) -> Option<PageToken> {
        // A full page gets a token even if it is the last, as in Temporal.
        let after = match page.rows.last() {
            Some(last) if page.rows.len() >= size => last.sort_key.clone(),
            _ => page.read_to.clone()?,
        };

        let next = PageToken {
            after,
            now: self.now,
            listed: self.listed.saturating_add(page.rows.len() as u64),
        };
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

        let invalid = || Reject::InvalidArgument("Invalid NextPageToken.".to_owned());
        if bytes.len() > TOKEN_BYTES_MAX {
            return Err(invalid());
        }
        codec::decode(TOKEN_KIND, TOKEN_VERSION, bytes).map(Some).map_err(|_| invalid())
    }
}

/// Merges the results of several shards into a page of at most `size` rows. Rows after the smallest
/// `read_to` are left for the next page, since that shard may still have earlier ones.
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
    /// Keyed by workflow status number (zero for other fields) and then by name, which is
    /// Temporal's order.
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

    /// Counts matching runs that are in the same group as `row`. A missing value forms the group
    /// with the empty name.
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
        CountWorkflowExecutionsResponse {
            count: self.total,
            groups: self.groups.iter().map(group).collect(),
        }
    }
}
