//! Lists: the row of a run, the language that filters rows, and the order in which they are paged.
//!
//! A row is written in the same apply as the history, so a list sees every write that was acknowledged
//! before it. Rows lie in the tables in list order, found through an index where that leaves out many; a
//! list is a scan that decodes, filters and merges.
//! The row of an open run holds nothing that grows with each event: as in Temporal, lengths and
//! sizes appear when the run closes.
//!
//! The filter language is Temporal's, with its answers to what it rejects: they were taken down
//! from a server 1.32 with an SQL store. `LIKE`, `CONTAINS`, `ORDER BY`, `LIMIT`, groups by any keyword and
//! times such as `now-1h` are ours.

mod attributes;
mod datetime;
mod fields;
mod filter;
pub mod index;
pub(crate) mod json;
mod lexer;
mod order;
mod page;
pub(crate) mod pattern;
mod plan;
mod row;
mod search;
pub(crate) mod syntax;
mod value;

#[cfg(test)]
mod bounds;
#[cfg(test)]
mod property;
#[cfg(test)]
mod scenarios;

pub use self::{
    attributes::{ValueType, predefined_attributes, system_attributes},
    datetime::parse as parse_datetime,
    fields::OfOperation,
    filter::{Filter, FilterError, Purpose, Subject},
    page::{Counts, Found, PAGE_ROWS_DEFAULT, PAGE_ROWS_MAX, PageToken, Part, merge},
    row::{Closed, Parent, Row},
    search::{Rows, Search, SearchError, Stored},
    syntax::check_batch,
};
pub(crate) use self::{fields::NAMESPACE_DIVISION, row::encode_payloads};

/// A condition that holds for every run, also for those that lists hide.
pub const ALL_DIVISIONS: &str = "TemporalNamespaceDivision IS NULL OR TemporalNamespaceDivision IS NOT NULL";
/// Longer queries are rejected before they are read.
pub const QUERY_BYTES_MAX: usize = 64 << 10;
/// How deeply a query may nest parentheses and negations.
pub const QUERY_DEPTH_MAX: usize = 32;
/// Comparisons in one query.
pub const QUERY_TERMS_MAX: usize = 64;
/// Fields in one `ORDER BY`.
pub const QUERY_ORDER_FIELDS_MAX: usize = 4;
/// Values in one `IN (...)`.
pub const QUERY_IN_VALUES_MAX: usize = 1_000;
