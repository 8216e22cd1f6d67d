//! The open stores of a node, and the calls of the API to them.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::Arc,
    time::Duration,
};

use everlog_api::{
    backend::{Archive, ArchivedPage, ListPage},
    checks::archival::split,
};
use everlog_engine::{
    cluster::{Dataset, Namespace, archival_warning, custom_attributes},
    visibility::ArchiveQuery,
};
use everlog_raft_store::threads::spawn_blocking;
use everlog_runtime::drivers::{
    context::NodeContext,
    permits::{Permit, PermitPool},
    rpc::{Rpc, rpcs},
};
use everlog_state::base::reject::Reject;
use everlog_types::{
    id::{NamespaceId, ShardId},
    key::RunKey,
    time::Time,
};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::{sync::Semaphore, time::timeout};

use super::{
    index::Index,
    object::Files,
    read::{self, Position},
};
use crate::{
    owner::{Owner, Place},
    store::{self, Stoppable, Store},
};

/// The reads and the batches that one store has in flight. Each takes a thread, so a store that
/// hangs must have few, and none that another store needs.
const READS_MAX: usize = 8;
const NAMESPACE_READS_MAX: usize = 6;
const BATCHES_MAX: usize = 2;
/// The time for which a read waits for those in flight. It then gets `UNAVAILABLE`.
const READ_WAIT_MAX: Duration = Duration::from_secs(5);
const DELETION_TIMEOUT: Duration = Duration::from_secs(60);

/// Lets the archiver of a namespace begin its next round now.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct HurryArchiver(pub NamespaceId);

/// Removes an expired run from the archive. The reply says whether it was there.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct DeleteArchived(pub RunKey);

rpcs! {
    HurryArchiver => ();
    DeleteArchived => bool;
}

pub(crate) struct Archives {
    pub(super) context: NodeContext,
    is_encrypted: bool,
    /// By allowed prefix.
    stores: Mutex<BTreeMap<String, Arc<OpenStore>>>,
    /// The namespaces that have had a [`HurryArchiver`] since their last round began.
    pub(super) hurried: Mutex<BTreeSet<NamespaceId>>,
    /// The namespaces whose deletions are to be [repeated](super::turn), each since a time.
    pub(super) repeats: Mutex<BTreeMap<NamespaceId, Time>>,
}

pub(super) struct OpenStore {
    store: Arc<dyn Store>,
    reads: PermitPool,
    /// The monitor's own, so that a busy store is not taken for a missing one.
    checks: PermitPool,
    pub batches: Arc<Semaphore>,
    /// Held during a [removal](super::removal).
    pub removing: Mutex<()>,
}

/// A dataset in its store.
#[derive(Clone)]
pub(super) struct Location {
    pub files: Files,
    pub open: Arc<OpenStore>,
    place: Place,
}

impl Archives {
    pub(crate) fn new(context: NodeContext, is_encrypted: bool) -> Archives {
        Archives {
            context,
            is_encrypted,
            stores: Mutex::default(),
            hurried: Mutex::default(),
            repeats: Mutex::default(),
        }
    }

    /// Notes that a late write may have undone the deletions since a time.
    pub(super) fn repeat_deletions(&self, namespace_id: &NamespaceId, since: Time) {
        let mut repeats = self.repeats.lock();
        let earliest = repeats.entry(namespace_id.clone()).or_insert(since);
        *earliest = since.min(*earliest);
    }

    /// The shard whose leader runs the archiver of a namespace.
    pub(super) fn archiver_shard(&self, namespace_id: &NamespaceId) -> ShardId {
        self.context.router.shard_of(namespace_id, "")
    }

    /// Fails if the dataset has no URI, or the operator no longer allows it.
    pub(super) fn locate(
        &self,
        namespace: &Namespace,
        dataset: Dataset,
    ) -> Result<Location, Reject> {
        let Some(uri) = namespace.archival_uri(dataset) else {
            return Err(Reject::FailedPrecondition(
                archival_warning(namespace).unwrap_or_default(),
            ));
        };
        self.locate_uri(&namespace.name, &namespace.id, dataset, uri)
    }

    /// Whether the dataset has a URI that the operator allows, even if its store cannot be opened.
    pub(super) fn is_allowed(&self, namespace: &Namespace, dataset: Dataset) -> bool {
        let allowed = self.context.dynamic.api(&namespace.name).archival_prefixes.clone();
        namespace.archival_uri(dataset).is_some_and(|uri| split(&allowed, uri).is_some())
    }

    /// Like [`Self::locate`], for as long as this node runs the archiver.
    pub(super) fn locate_for_archiver(
        &self,
        namespace: &Namespace,
        dataset: Dataset,
    ) -> Result<Location, Reject> {
        let (context, shard) = (self.context.clone(), self.archiver_shard(&namespace.id));
        Ok(self.locate(namespace, dataset)?.only_while(move || context.router.is_leader(shard)))
    }

    /// Fails if the archive would be a plain copy of encrypted data that nobody has agreed to.
    pub(super) fn check_consent(&self, namespace: &str) -> Result<(), Reject> {
        if self.is_encrypted && !self.context.dynamic.api(namespace).archives_unencrypted {
            return Err(Reject::FailedPrecondition(
                "the cluster is encrypted at rest, and the archive is not; to allow that, set \
                 `archival.allowUnencrypted`"
                    .into(),
            ));
        }
        Ok(())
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
                reads: PermitPool::new(READS_MAX, NAMESPACE_READS_MAX),
                checks: PermitPool::new(READS_MAX, READS_MAX),
                batches: Arc::new(Semaphore::new(BATCHES_MAX)),
                removing: Mutex::default(),
            };
            stores.insert(prefix.to_owned(), Arc::new(open));
        }

        let open = stores[prefix].clone();
        let store = open.store.clone();
        let dir = store::join(path, &format!("namespace_id={id}/{}", dataset.name()));
        let files = Files { store: store.clone(), dir };
        let owner = Owner::of(&self.context);
        let place = Place { store, dir: path.to_owned(), location: uri.to_owned(), owner };
        Ok(Location { files, open, place })
    }

    /// A dataset that some namespace archives in the store of `location`, at its URI if possible.
    fn neighbour(&self, location: &Location) -> Option<Location> {
        let cluster = self.context.cluster.borrow().clone();
        let datasets = cluster.namespaces.values().flat_map(|it| Dataset::ALL.map(|set| (it, set)));
        datasets
            .filter(|(namespace, dataset)| namespace.has_archive() && namespace.archives(*dataset))
            .filter_map(|(namespace, dataset)| self.locate(namespace, dataset).ok())
            .filter(|other| Arc::ptr_eq(&other.open, &location.open))
            .max_by_key(|other| other.place.dir == location.place.dir)
    }

    /// The reply of the node that runs the archiver of a namespace.
    fn call_archiver<R: Rpc>(
        &self,
        namespace_id: &NamespaceId,
        request: R,
    ) -> impl Future<Output = Result<R::Reply, Reject>> + use<R> {
        let (context, shard) = (self.context.clone(), self.archiver_shard(namespace_id));
        async move { context.rpc.call_leader_within(shard, request, DELETION_TIMEOUT).await }
    }
}

impl Location {
    /// See [`Place::own`]. It blocks.
    pub(super) fn own(&self) -> io::Result<()> {
        self.place.own(|| self.predates_markers())
    }

    /// Like [`Self::own`], and fails unless the store accepts changes.
    pub(super) fn own_and_probe(&self) -> io::Result<()> {
        self.own()?;
        self.place.probe()
    }

    fn check_readable(&self) -> io::Result<()> {
        self.place.check_readable(|| self.predates_markers())
    }

    fn predates_markers(&self) -> io::Result<bool> {
        Ok(Index::open(&self.files)?.predates_markers())
    }

    /// Lets the requests to the store fail once `is_wanted` is false.
    pub(super) fn only_while(
        mut self,
        is_wanted: impl Fn() -> bool + Send + Sync + 'static,
    ) -> Self {
        self.files.store = Arc::new(Stoppable { store: self.files.store, is_wanted });
        self.place.store = self.files.store.clone();
        self
    }

    /// [Owns](Self::own) the store, for the monitor.
    pub(super) async fn check(self) -> Result<(), Reject> {
        let permit = self.open.checks.acquire("").await;
        self.run(permit, Location::own).await
    }

    /// Runs blocking work that is short, in the share of `tenant`.
    async fn read<T: Send + 'static>(
        self,
        tenant: &str,
        read: impl FnOnce(&Location) -> io::Result<T> + Send + 'static,
    ) -> Result<T, Reject> {
        let Ok(permit) = timeout(READ_WAIT_MAX, self.open.reads.acquire(tenant)).await else {
            return Err(Reject::Unavailable("the archive is busy, or does not respond".into()));
        };
        self.run(permit, read).await
    }

    /// The work stops when the caller leaves.
    async fn run<T: Send + 'static>(
        self,
        permit: Permit,
        read: impl FnOnce(&Location) -> io::Result<T> + Send + 'static,
    ) -> Result<T, Reject> {
        let caller = Arc::new(());
        let waiting = Arc::downgrade(&caller);
        let location = self.only_while(move || waiting.strong_count() > 0);
        let reading = spawn_blocking(move || {
            // The thread is taken until the store responds, even if the caller has left.
            let _permit = permit;
            read(&location)
        });

        let read = reading.await.unwrap_or_else(|ended| Err(io::Error::other(ended)));
        drop(caller);
        read.map_err(unavailable)
    }
}

pub(super) fn unavailable(error: io::Error) -> Reject {
    Reject::Unavailable(format!("cannot use the archive: {error}"))
}

#[tonic::async_trait]
impl Archive for Archives {
    async fn claim(&self, namespace: &str, dataset: Dataset, uri: &str) -> Result<(), Reject> {
        self.check_consent(namespace)?;
        let location = self.locate_uri(namespace, NamespaceId::none(), dataset, uri)?;
        let neighbour = self.neighbour(&location);
        let claim = move |location: &Location| {
            // Otherwise the marker could go below the mount point of a volume that is away.
            neighbour.as_ref().map_or(Ok(()), Location::check_readable)?;
            location.place.own(|| Ok(true))?;
            location.place.probe()
        };
        match location.read("", claim).await {
            // A client would retry this, and then report only its own timeout.
            Err(Reject::Unavailable(why)) => Err(Reject::FailedPrecondition(why)),
            claimed => claimed,
        }
    }

    async fn delete(&self, namespace: &Namespace, run: &RunKey) -> Result<bool, Reject> {
        self.call_archiver(&namespace.id, DeleteArchived(run.clone())).await
    }

    fn hurry(&self, namespace: &Namespace) {
        // If this is lost, the deletion waits for the next round.
        tokio::spawn(self.call_archiver(&namespace.id, HurryArchiver(namespace.id.clone())));
    }

    async fn history(
        &self,
        namespace: &Namespace,
        run: &RunKey,
        event_id: i64,
    ) -> Result<Option<ArchivedPage>, Reject> {
        let RunKey { workflow, run_id } = run.clone();
        let read = move |location: &Location| {
            let page = read::history(&location.files, &workflow.workflow_id, &run_id, event_id)?;
            if page.is_none() {
                location.check_readable()?;
            }
            Ok(page)
        };
        self.locate(namespace, Dataset::History)?.read(&namespace.id, read).await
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
        let read = move |location: &Location| {
            let page = read::list(&location.files, &query, after, page_size)?;
            location.check_readable().map(|()| page)
        };
        let location = self.locate(namespace, Dataset::Visibility)?;
        let (rows, next) = location.read(&namespace.id, read).await?;

        let token = next.map(|next| serde_json::to_vec(&(now, next)).expect("it has no map"));
        Ok(ListPage { rows, next_page_token: token.unwrap_or_default() })
    }
}
