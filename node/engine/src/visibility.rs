//! Visibility: the rows, indexes and [query language] that serve the list and count APIs.
//!
//! A run's row is written in the same apply as its history, so unlike in Temporal a list sees every
//! acknowledged write. Rows are stored in list order, and every field is in an [`index`]. The row
//! of an open run holds nothing that changes with every event: as in Temporal, history length and
//! size appear when the run closes.
//!
//! A query is tokenized (`lexer`), parsed (`syntax`), type-checked (`filter`) and planned (`plan`,
//! `lookup`). Each shard reads its `candidates`, and lists (`search`), sorts (`sorted`) or counts
//! them (`count`). The results are merged into a page (`page`).
//!
//! The query language and its error messages are Temporal's, as recorded from version 1.32 with an
//! SQL store. `LIKE`, `CONTAINS`, `ORDER BY`, `LIMIT`, grouping by any keyword, and relative times
//! such as `NOW() - '1h'` are extensions.
//!
//! [query language]: https://docs.temporal.io/list-filter

mod archived;
mod attributes;
mod candidates;
mod condition;
mod count;
mod datetime;
mod encoding;
mod error;
mod fields;
mod filter;
pub mod index;
mod lexer;
mod lookup;
mod order;
mod page;
pub(crate) mod pattern;
mod plan;
mod row;
pub(crate) mod scan;
mod search;
mod sort_key;
mod sorted;
mod stored;
pub(crate) mod syntax;
pub mod tally;
mod value;

#[cfg(test)]
pub(crate) mod bounds;
#[cfg(test)]
mod property;
#[cfg(test)]
mod scenarios;

pub use self::{
    archived::ArchiveQuery,
    attributes::{
        PROBLEM, QUEUED_TASK, REPORTED_PROBLEMS, ValueType, is_read_only, predefined_attributes,
        system_attributes,
    },
    datetime::parse as parse_datetime,
    error::{FilterError, SearchError},
    filter::{ExecutionKind, Filter, Purpose},
    page::{Counts, Found, PAGE_ROWS_DEFAULT, PAGE_ROWS_MAX, PageToken, Part, merge},
    row::{Closed, MEMO_TAG, OperationField, Parent, Row},
    search::Search,
    stored::{Rows, RunState, Stored},
    syntax::check_batch,
};
pub(crate) use self::{
    fields::{NAMESPACE_DIVISION, SCHEDULE_ATTRIBUTES},
    row::encode_payloads,
};

/// A condition that matches every run, including those that lists hide by default.
pub const ALL_DIVISIONS: &str =
    "TemporalNamespaceDivision IS NULL OR TemporalNamespaceDivision IS NOT NULL";
/// Maximum number of tokens in a query, which limits the memory for parsing it. A longer query gets
/// `INVALID_ARGUMENT`.
pub const QUERY_TOKENS_MAX: usize = 1 << 18;
/// Maximum nesting depth of parentheses and signs. Temporal accepts 199 levels. A deeper query gets
/// `INVALID_ARGUMENT`.
pub const QUERY_DEPTH_MAX: usize = 200;
/// Maximum number of comparisons in a query. Temporal accepts a chain of about 1,000. A query with
/// more gets `INVALID_ARGUMENT`.
pub const QUERY_TERMS_MAX: usize = 1 << 14;
/// The memory of a parsed query or of its plan, for each byte of its text. `LIKE` patterns take
/// most.
pub const QUERY_MEMORY_FACTOR: usize = 32;
/// Maximum number of fields in `ORDER BY`.
pub const QUERY_ORDER_FIELDS_MAX: usize = 4;
/// Maximum number of groups in a count, and the maximum total size of their names. A larger count
/// gets `INVALID_ARGUMENT`.
const GROUPS_MAX: usize = 10_000;
const GROUPS_BYTES_MAX: usize = 2 << 20;

/// Formats a text as a string literal of the filter language.
pub fn quoted(text: &str) -> String {
    format!("'{}'", text.replace('\\', "\\\\").replace('\'', "''"))
}
