//! Reads that fan out to all shards: lists, counts and the event log.

use std::time::Duration;

use everlog_engine::{
    entity::event_log::read::{Page, Query},
    visibility::{Counts, Row},
};
use everlog_types::id::NamespaceId;
use serde::{Deserialize, Serialize};

use super::CallError;

/// A page of a list ends with the row that reaches this size, including memos.
pub const LIST_BYTES_MAX: usize = 4 << 20;

/// Lists and counts within one namespace. Queries and page tokens are passed on unparsed.
#[tonic::async_trait]
pub trait Visibility: Send + Sync {
    /// Returns up to `page_size` rows that match `query`, in list order. An empty `token` selects
    /// the first page.
    async fn list(
        &self,
        kind: ListKind,
        namespace_id: &NamespaceId,
        query: &str,
        page_size: usize,
        token: &[u8],
    ) -> Result<ListPage, CallError>;

    /// Counts the rows that match `query`, per group if it has `GROUP BY`.
    async fn count(
        &self,
        kind: ListKind,
        namespace_id: &NamespaceId,
        query: &str,
    ) -> Result<Counts, CallError>;

    /// Returns the total size of a namespace's workflows in bytes. Slow if there are many.
    async fn stored_bytes(&self, namespace_id: &NamespaceId) -> Result<u64, CallError>;
}

/// The kind of entity to list or count.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ListKind {
    Workflows,
    Schedules,
    /// Standalone activities.
    Activities,
    /// Standalone Nexus operations.
    Operations,
}

/// One page of a list.
#[derive(Debug, Default)]
pub struct ListPage {
    pub rows: Vec<Row>,
    /// Empty on the last page.
    pub next_page_token: Vec<u8>,
}

/// The event log of a namespace.
#[tonic::async_trait]
pub trait EventLog: Send + Sync {
    /// Sets how long events are retained. Zero disables the log.
    async fn set_retention(
        &self,
        namespace_id: &NamespaceId,
        retention: Duration,
    ) -> Result<(), CallError>;

    /// Reads one page, merged from all shards.
    async fn read(&self, query: &Query) -> Result<Page, CallError>;
}
