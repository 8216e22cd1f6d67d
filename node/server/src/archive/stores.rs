//! The open stores of a node, and the reads of the API in them.

use std::{collections::BTreeMap, io, sync::Arc, time::Duration};

use everlog_api::{
    backend::{Archive, ArchivedPage, ListPage},
    checks::archival::split,
};
use everlog_engine::{
    cluster::{Dataset, Namespace, custom_attributes},
    visibility::ArchiveQuery,
};
use everlog_raft_store::threads::spawn_blocking;
use everlog_runtime::drivers::context::NodeContext;
use everlog_state::base::reject::Reject;
use everlog_types::{id::NamespaceId, key::RunKey, time::Time};
use parking_lot::Mutex;
use tokio::{sync::Semaphore, time::timeout};

use super::{
    index::Index,
    read::{self, Position},
    store::{self, Files, Store},
};

/// The reads and the batches that one store has in flight. Each takes a thread, so a store that
/// hangs must have few, and none that another store needs.
const READS_MAX: usize = 8;
const BATCHES_MAX: usize = 2;
/// The time for which a read waits for those in flight. It then gets `UNAVAILABLE`.
const READ_WAIT_MAX: Duration = Duration::from_secs(5);

pub(crate) struct Archives {
    pub(super) context: NodeContext,
    /// By allowed prefix.
    stores: Mutex<BTreeMap<String, OpenStore>>,
}

#[derive(Clone)]
struct OpenStore {
    store: Arc<dyn Store>,
    reads: Arc<Semaphore>,
    batches: Arc<Semaphore>,
}

/// A dataset, with the permits of its store.
pub(super) struct Location {
    pub files: Files,
    pub batches: Arc<Semaphore>,
    reads: Arc<Semaphore>,
}

impl Archives {
    pub(crate) fn new(context: NodeContext) -> Archives {
        Archives { context, stores: Mutex::default() }
    }

    /// Fails if the dataset has no URI, or the operator no longer allows it.
    pub(super) fn locate(
        &self,
        namespace: &Namespace,
        dataset: Dataset,
    ) -> Result<Location, Reject> {
        let uri = namespace.archival_uri(dataset).unwrap_or_default();
        self.locate_uri(&namespace.name, &namespace.id, dataset, uri)
    }

    fn locate_uri(
        &self,
        namespace: &str,
        id: &NamespaceId,
        dataset: Dataset,
        uri: &str,
    ) -> Result<Location, Reject> {
        let cannot = |why: String| {
            Reject::FailedPrecondition(format!("cannot use the archive {uri}: {why}"))
        };
        let allowed = self.context.dynamic.api(namespace).archival_prefixes.clone();
        let Some((prefix, path)) = split(&allowed, uri) else {
            return Err(cannot("it is not in `archival.allowedPrefixes`".into()));
        };

        let mut stores = self.stores.lock();
        if !stores.contains_key(prefix) {
            let open = OpenStore {
                store: store::open(prefix).map_err(|error| cannot(error.to_string()))?,
                reads: Arc::new(Semaphore::new(READS_MAX)),
                batches: Arc::new(Semaphore::new(BATCHES_MAX)),
            };
            stores.insert(prefix.to_owned(), open);
        }

        let OpenStore { store, reads, batches } = stores[prefix].clone();
        let dir = format!("{path}/namespace_id={id}/{}", dataset.name());
        let dir = dir.trim_start_matches('/').to_owned();
        Ok(Location { files: Files { store, dir }, batches, reads })
    }
}

impl Location {
    async fn read<T: Send + 'static>(
        self,
        read: impl FnOnce(&Files) -> io::Result<T> + Send + 'static,
    ) -> Result<T, Reject> {
        let Ok(Ok(permit)) = timeout(READ_WAIT_MAX, self.reads.acquire_owned()).await else {
            return Err(Reject::Unavailable("the archive is busy, or does not respond".into()));
        };
        let files = self.files;
        let reading = spawn_blocking(move || {
            // The thread is taken until the store responds, even if the caller has left.
            let _permit = permit;
            read(&files)
        });

        let read = reading.await.unwrap_or_else(|ended| Err(io::Error::other(ended)));
        read.map_err(|error| Reject::Unavailable(format!("cannot read the archive: {error}")))
    }
}

#[tonic::async_trait]
impl Archive for Archives {
    async fn check(&self, namespace: &str, dataset: Dataset, uri: &str) -> Result<(), Reject> {
        let location = self.locate_uri(namespace, NamespaceId::none(), dataset, uri)?;
        match location.read(|files| Index::open(files).map(drop)).await {
            // A client would retry this, and then report only its own timeout.
            Err(Reject::Unavailable(why)) => Err(Reject::FailedPrecondition(why)),
            checked => checked,
        }
    }

    async fn history(
        &self,
        namespace: &Namespace,
        run: &RunKey,
        event_id: i64,
    ) -> Result<Option<ArchivedPage>, Reject> {
        let run = run.clone();
        let read = move |files: &Files| {
            read::history(files, &run.workflow.workflow_id, &run.run_id, event_id)
        };
        self.locate(namespace, Dataset::History)?.read(read).await
    }

    async fn list(
        &self,
        namespace: &Namespace,
        query: &str,
        page_size: usize,
        token: &[u8],
    ) -> Result<ListPage, Reject> {
        // Relative times count from the first page.
        let (now, after): (Time, Position) = if token.is_empty() {
            (self.context.clock.time(), Position::before(Time::NEVER))
        } else {
            let invalid = |_| Reject::InvalidArgument("Invalid NextPageToken.".into());
            serde_json::from_slice(token).map_err(invalid)?
        };

        let query = ArchiveQuery::parse(query, &custom_attributes(namespace), now)?;
        let read = move |files: &Files| read::list(files, &query, after, page_size);
        let (rows, next) = self.locate(namespace, Dataset::Visibility)?.read(read).await?;

        let token = next.map(|next| serde_json::to_vec(&(now, next)).expect("it has no map"));
        Ok(ListPage { rows, next_page_token: token.unwrap_or_default() })
    }
}
