//! Stored bytes, and the largest histories.

use std::sync::Arc;

use everlog_engine::cluster::Namespace;
use everlog_proto::inspect::v1::{GetUsageResponse, ListLargestHistoriesResponse};

/// Reads across shards, which name the shards that do not reply instead of failing.
#[tonic::async_trait]
pub trait Usage: Send + Sync {
    /// `with_cluster` adds the disks, and the bytes that belong to no namespace.
    async fn usage(&self, namespaces: &[Arc<Namespace>], with_cluster: bool) -> GetUsageResponse;

    async fn largest_histories(
        &self,
        namespaces: &[Arc<Namespace>],
        limit: usize,
    ) -> ListLargestHistoriesResponse;
}
