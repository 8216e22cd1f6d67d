//! The archive of closed runs, which only a server has.

use everlog_engine::cluster::{Dataset, Namespace};
use everlog_state::base::reject::Reject;
use everlog_types::key::RunKey;

use super::ListPage;

/// Calls to the archive. Each may wait for an object store that does not respond.
#[tonic::async_trait]
pub trait Archive: Send + Sync {
    /// Marks the store of a URI as this cluster's, before a namespace is bound to it. Fails unless
    /// it can be listed, written, read and deleted from.
    async fn claim(&self, namespace: &str, dataset: Dataset, uri: &str) -> Result<(), Reject>;

    /// Removes a run that has expired. Returns whether the archive had it.
    async fn delete(&self, namespace: &Namespace, run: &RunKey) -> Result<bool, Reject>;

    /// Tells the archiver of a namespace that a deletion is waiting for it.
    fn hurry(&self, namespace: &Namespace);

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
