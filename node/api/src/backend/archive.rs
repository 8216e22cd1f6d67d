//! The archive of closed runs, which only a server has.

use everlog_engine::cluster::{Dataset, Namespace};
use everlog_state::base::reject::Reject;
use everlog_types::key::RunKey;

use super::ListPage;

/// Reads of the archive. Each may wait for an object store that does not respond.
#[tonic::async_trait]
pub trait Archive: Send + Sync {
    /// Checks that the store of a URI can be read, before a namespace is bound to it.
    async fn check(&self, namespace: &str, dataset: Dataset, uri: &str) -> Result<(), Reject>;

    /// The page of a run's history that contains an event, or else its last page. `None`
    /// if the run is not archived.
    async fn history(
        &self,
        namespace: &Namespace,
        run: &RunKey,
        event_id: i64,
    ) -> Result<Option<ArchivedPage>, Reject>;

    /// Returns up to `page_size` runs that match `query`, the latest close first. A page may be
    /// short, or empty, and still have a token.
    async fn list(
        &self,
        namespace: &Namespace,
        query: &str,
        page_size: usize,
        token: &[u8],
    ) -> Result<ListPage, Reject>;
}

/// Consecutive events of an archived run.
#[derive(Debug)]
pub struct ArchivedPage {
    /// An encoded `History` message.
    pub events: Vec<u8>,
    /// The id of the run's close event.
    pub history_length: i64,
}
