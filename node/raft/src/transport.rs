//! One connection to each other node, and the port where they call this one.
//!
//! Everything that two nodes say to each other goes over one HTTP/2 connection in each direction: the
//! Raft traffic of all groups (see [`link`]), snapshots, the engine's internal
//! requests, and calls of the public API that belong to another node's shard. Each call names the
//! cluster and the node it is meant for, so that a wrong address or a node of another cluster is found
//! at once and not after it has voted.
//!
//! What is deliberately absent: retries. A caller knows what may be repeated; this module only says
//! honestly what happened.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError, RwLock};
use std::time::Duration;

use bytes::Bytes;
use everlog_common::status::not_applied;
use everlog_engine::base::time::Time;
use everlog_proto::cluster as proto;
use everlog_proto::cluster::raft_message::Body;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use tokio::sync::watch;
use tonic::metadata::MetadataMap;
use tonic::{Request, Response, Status};

use crate::data_dir::DataDir;
use everlog_common::clock::Clock;
use everlog_common::metrics::Metrics;

mod connection;
mod link;
mod route;
mod server;
mod starts;

pub use connection::{
    CONNECTION_WINDOW_BYTES, HEADERS_BYTES_MAX, STREAM_WINDOW_BYTES, admin_client, dial_with, endpoint,
};
pub use link::{Lane, Link, LinkError};
pub use server::{Inbox, PeerService, routes};
pub use starts::Start;

use starts::Starts;

pub use everlog_common::limits::PEER_MESSAGE_BYTES_MAX as MESSAGE_BYTES_MAX;

/// The metadata key with the cluster that a call is meant for.
pub const CLUSTER_ID: &str = "everlog-cluster-id";
/// The metadata key with the node that a call is meant for.
pub const TARGET: &str = "everlog-target";
/// The metadata key with the node that calls.
pub const FROM: &str = "everlog-from";
/// The metadata keys with the release of the node that calls, and with the feature level that the cluster writes.
const VERSION: &str = "everlog-version";
const LEVEL: &str = "everlog-feature-level";
/// The metadata key of a public call that another node forwarded: it is answered or rejected here, and
/// never forwarded again. The API port removes it, so a client cannot pretend.
pub const FORWARDED: &str = "everlog-forwarded";

/// How long an internal request may take, unless the caller says otherwise.
pub const INTERNAL_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a node may take to say how it is.
pub const STATUS_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a node may take to say what time it is. Half of it is how wrong the answer may be.
const TIME_TIMEOUT: Duration = Duration::from_millis(500);

/// Answers the engine's internal requests from other nodes.
#[tonic::async_trait]
pub trait InternalHandler: Send + Sync + 'static {
    async fn handle(&self, from: u64, request: Bytes) -> Result<Bytes, Status>;

    /// The bytes of a backup, made now; the base is as in `BackupRequest`.
    async fn backup(&self, _base: &str) -> Result<BoxStream<'static, Result<Bytes, Status>>, Status> {
        Err(Status::unimplemented("this node makes no backups"))
    }
}

/// Answers public calls that other nodes forwarded. It gets the call as it came over the wire, marked
/// with [`FORWARDED`].
pub trait ForwardHandler: Send + Sync + 'static {
    fn handle(
        &self,
        request: http::Request<tonic::body::Body>,
    ) -> BoxFuture<'static, http::Response<tonic::body::Body>>;
}

/// The services of the public API are themselves the natural handler.
impl ForwardHandler for tonic::service::Routes {
    fn handle(
        &self,
        request: http::Request<tonic::body::Body>,
    ) -> BoxFuture<'static, http::Response<tonic::body::Body>> {
        use tower::Service as _;
        let mut routes = self.clone();
        Box::pin(async move {
            match routes.call(request).await {
                Ok(response) => response,
                Err(never) => match never {},
            }
        })
    }
}

/// Who this node is. The cluster id is settled once, at the latest when the cluster is formed.
#[derive(Clone)]
pub struct Identity {
    pub node_id: u64,
    cluster_id: Arc<OnceLock<String>>,
    starts: Arc<Starts>,
    /// The feature level that the cluster writes.
    level: Arc<AtomicU32>,
}

impl Identity {
    pub fn new(node_id: u64, dir: &Arc<DataDir>) -> Self {
        let cell = OnceLock::new();
        if let Some(cluster_id) = dir.cluster_id() {
            cell.get_or_init(|| cluster_id);
        }
        let starts = Arc::new(Starts::new(node_id, dir.clone()));
        Self { node_id, cluster_id: Arc::new(cell), starts, level: Arc::new(dir.feature_level().into()) }
    }

    /// Lets this node recover before it has a say again, unless it does already.
    pub fn doubt(&self, why: &str) {
        self.starts.doubt(why);
    }

    /// Lets a recovering node use its id towards the others. From then on they reject its earlier starts.
    pub fn claim(&self) {
        self.starts.claim();
    }

    /// False while this node is recovering and has not [claimed](Self::claim) its id.
    pub fn has_claimed(&self) -> bool {
        self.starts.has_claimed()
    }

    /// The token of the latest start of each other node.
    pub fn admitted_starts(&self) -> Vec<String> {
        self.starts.admitted()
    }

    /// Whether another node took this process for the latest start of its id when it answered.
    pub fn is_admitted_by(&self, status: &proto::StatusReply) -> bool {
        status.admitted_starts.contains(&self.starts.token())
    }

    /// Returns when this node must recover, and its directory knows.
    pub async fn doubted(&self) {
        self.starts.doubted().await;
    }

    /// The highest feature level that this node has heard of, from its log or from a caller.
    pub fn feature_level(&self) -> u32 {
        self.level.load(Ordering::Relaxed)
    }

    pub fn hear_feature_level(&self, level: u32) {
        self.level.fetch_max(level, Ordering::Relaxed);
    }

    pub fn cluster_id(&self) -> Option<&str> {
        self.cluster_id.get().map(String::as_str)
    }

    /// Settles the cluster id; false if it already is another one.
    pub fn settle(&self, cluster_id: &str) -> bool {
        self.cluster_id.get_or_init(|| cluster_id.to_owned()) == cluster_id
    }
}

/// The connections to all other nodes. A cheap handle.
#[derive(Clone)]
pub struct Peers {
    inner: Arc<Inner>,
}

struct Inner {
    identity: Identity,
    clock: Clock,
    metrics: Metrics,
    table: Mutex<BTreeMap<u64, Arc<Peer>>>,
    handlers: RwLock<Option<Handlers>>,
    is_cut_off: watch::Sender<bool>,
    /// The voters of each group. Without any, all nodes count.
    voters: Mutex<BTreeSet<Vec<u64>>>,
}

/// Who answers what other nodes send.
#[derive(Clone)]
pub struct Handlers {
    pub internal: Arc<dyn InternalHandler>,
    pub forward: Arc<dyn ForwardHandler>,
}

/// Handlers that are in place for as long as this is held. Handlers tend to know the peers, who know the
/// handlers: letting go of this is what ends that circle.
#[must_use = "the handlers go when this is dropped"]
pub struct Installed(Peers);

impl Drop for Installed {
    fn drop(&mut self) {
        *self.0.inner.handlers.write().unwrap_or_else(PoisonError::into_inner) = None;
    }
}

/// Where an address comes from. Later ones count more.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Source {
    /// A Raft group, or another node: it may be old.
    Hearsay,
    /// The cluster's list of members, to which a node reports that it has moved.
    Members,
    /// The node itself, until the list says the same: the list may need its vote to change.
    Announcement,
    /// This node's configuration: the way to a node may depend on where it begins.
    Configuration,
}

/// The connection to one node.
#[derive(Clone)]
struct Peer {
    address: String,
    source: Source,
    channel: tonic::transport::Channel,
    link: Link,
}

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("node {0} is not known here")]
    UnknownNode(u64),
    #[error("`{0}` is not an address")]
    Address(String),
}

impl From<Error> for Status {
    fn from(error: Error) -> Self {
        not_applied(error.to_string())
    }
}

impl Peers {
    pub fn new(identity: Identity, clock: Clock, metrics: Metrics) -> Self {
        let inner = Arc::new(Inner {
            identity,
            clock,
            metrics,
            table: Mutex::default(),
            handlers: RwLock::default(),
            is_cut_off: watch::Sender::default(),
            voters: Mutex::default(),
        });
        tokio::spawn(Self::watch_quorum(Arc::downgrade(&inner)));
        Self { inner }
    }

    pub fn identity(&self) -> &Identity {
        &self.inner.identity
    }

    /// Drops the connection to a node that has left.
    pub fn forget(&self, node: u64) {
        self.table().remove(&node);
    }

    /// Settles which nodes count for a majority.
    pub fn set_voters(&self, voters: BTreeSet<Vec<u64>>) {
        *self.inner.voters.lock().unwrap_or_else(PoisonError::into_inner) = voters;
    }

    /// Makes a node known, unless a better source has given its address.
    pub fn learn(&self, node: u64, address: &str, source: Source) -> Result<(), Error> {
        if node == self.inner.identity.node_id {
            return Ok(());
        }
        let mut table = self.table();
        if let Some(peer) = table.get_mut(&node) {
            let is_confirmed = (peer.source, source) == (Source::Announcement, Source::Members);
            if (peer.source < source || is_confirmed) && peer.address == address {
                Arc::make_mut(peer).source = source;
            }
            if peer.address == address || peer.source > source || source == Source::Hearsay {
                return Ok(());
            }
        }
        let channel = connection::channel(address)?;
        let link = Link::start(
            self.inner.identity.clone(),
            node,
            channel.clone(),
            self.inner.clock.clone(),
            self.inner.metrics.clone(),
        );
        table.insert(node, Arc::new(Peer { address: address.to_owned(), source, channel, link }));
        Ok(())
    }

    /// The Raft streams to a node.
    pub fn link(&self, node: u64) -> Result<Link, Error> {
        Ok(self.peer(node)?.link.clone())
    }

    /// Whether the Raft streams to a node have been up for at least so long.
    pub fn up_for(&self, node: u64, at_least: Duration) -> bool {
        node == self.inner.identity.node_id || self.peer(node).is_ok_and(|peer| peer.link.up_for(at_least))
    }

    /// A node that can't be spoken to any more, since the task that does it has died.
    pub fn severed(&self) -> Option<u64> {
        self.table().iter().find(|(_, peer)| peer.link.has_ended()).map(|(node, _)| *node)
    }

    /// Whether the Raft stream to a node has been down for at least so long.
    pub fn down_for(&self, node: u64, at_least: Duration) -> bool {
        self.peer(node).is_ok_and(|peer| peer.link.down_since(at_least))
    }

    /// The other nodes whose Raft streams are up.
    pub fn reached(&self) -> Vec<u64> {
        self.table().iter().filter(|(_, peer)| peer.link.is_up()).map(|(node, _)| *node).collect()
    }

    /// The other nodes that are known.
    pub fn known(&self) -> Vec<(u64, String)> {
        self.table().iter().map(|(node, peer)| (*node, peer.address.clone())).collect()
    }

    /// Settles who answers what other nodes send. Until then they are told to come back.
    pub fn install(&self, handlers: Handlers) -> Installed {
        *self.inner.handlers.write().unwrap_or_else(PoisonError::into_inner) = Some(handlers);
        Installed(self.clone())
    }

    pub fn handlers(&self) -> Result<Handlers, Status> {
        let handlers = self.inner.handlers.read().unwrap_or_else(PoisonError::into_inner).clone();
        handlers.ok_or_else(|| not_applied("this node is still starting, or about to stop"))
    }

    /// One internal request to a node; this node answers its own requests without the network.
    pub async fn internal(&self, node: u64, request: Bytes) -> Result<Bytes, Status> {
        self.internal_within(node, request, INTERNAL_TIMEOUT).await
    }

    /// The same for a request that is frequent and soon answered. Those of one moment travel together.
    pub async fn internal_brief(&self, node: u64, request: Bytes) -> Result<Bytes, Status> {
        let Some(peer) = self.peer(node).ok().filter(|peer| peer.link.takes_internal()) else {
            return Box::pin(self.internal(node, request)).await;
        };
        match peer.link.request(Lane::Internal, 0, Body::Internal(request), INTERNAL_TIMEOUT).await {
            Ok(Body::Internal(answer)) => Ok(answer),
            Ok(_) => Err(Status::unavailable("the answer does not fit the request")),
            Err(error) => Err(Status::unavailable(error.to_string())),
        }
    }

    pub async fn internal_within(
        &self,
        node: u64,
        request: Bytes,
        timeout: Duration,
    ) -> Result<Bytes, Status> {
        if node == self.inner.identity.node_id {
            return self.handlers()?.internal.handle(node, request).await;
        }
        let mut addressed = Request::new(());
        connection::address(&mut addressed, &self.inner.identity, node)?;
        addressed.set_timeout(timeout);
        let answer = self.reach(node, addressed.metadata(), |channel, metadata| {
            let message = proto::InternalMessage { payload: request.clone() };
            let request = Request::from_parts(metadata, http::Extensions::default(), message);
            async move { connection::peer_client(channel).internal(request).await }
        });
        Ok(connection::within(timeout, answer).await?.into_inner().payload)
    }

    /// What the clock of another node's machine says.
    pub async fn machine_time(&self, node: u64) -> Result<Time, Status> {
        let mut client = connection::peer_client(self.peer(node)?.channel.clone());
        let mut request = Request::new(proto::TimeRequest {});
        connection::address(&mut request, &self.inner.identity, node)?;
        let answer = connection::within(TIME_TIMEOUT, client.time(request)).await?;
        Ok(Time(answer.into_inner().unix_nanos))
    }

    /// What the latest entries have written on another node.
    pub async fn span_hashes(
        &self,
        node: u64,
        request: proto::SpanHashesRequest,
    ) -> Result<proto::SpanHashesReply, Status> {
        let mut client = connection::peer_client(self.peer(node)?.channel.clone());
        let mut request = Request::new(request);
        connection::address(&mut request, &self.inner.identity, node)?;
        let answer = connection::within(INTERNAL_TIMEOUT, client.span_hashes(request)).await?;
        Ok(answer.into_inner())
    }

    /// One call of the public API, answered by another node as if it had been called there. `path` is
    /// the full method name with its leading slash. Status details and metadata come back as they are.
    pub async fn forward(
        &self,
        node: u64,
        path: &str,
        request: Bytes,
        metadata: MetadataMap,
        timeout: Duration,
    ) -> Result<Response<Bytes>, Status> {
        let path = http::uri::PathAndQuery::try_from(path)
            .map_err(|_| Status::internal(format!("`{path}` is not a method")))?;
        let mut addressed = Request::from_parts(metadata, http::Extensions::default(), ());
        connection::address(&mut addressed, &self.inner.identity, node)?;
        addressed.metadata_mut().insert(FORWARDED, connection::number(self.inner.identity.node_id));
        addressed.set_timeout(timeout);
        let answer = self.reach(node, addressed.metadata(), |channel, metadata| {
            let request = Request::from_parts(metadata, http::Extensions::default(), request.clone());
            let path = path.clone();
            async move {
                let mut client = tonic::client::Grpc::new(channel)
                    .max_decoding_message_size(MESSAGE_BYTES_MAX)
                    .max_encoding_message_size(MESSAGE_BYTES_MAX);
                client.ready().await.map_err(|error| not_applied(format!("node {node}: {error}")))?;
                client.unary(request, path, everlog_proto::Raw).await
            }
        });
        connection::within(timeout, answer).await
    }

    /// A node's own account of itself.
    pub async fn status(&self, node: u64) -> Result<proto::StatusReply, Status> {
        let peer = self.peer(node)?;
        let mut client = connection::admin_over(peer.channel.clone());
        let reply =
            connection::within(STATUS_TIMEOUT, client.status(proto::StatusRequest {})).await?.into_inner();
        if reply.node_id != node {
            return Err(Status::failed_precondition(format!(
                "{} is node {} and not node {node}",
                peer.address, reply.node_id
            )));
        }
        Ok(reply)
    }

    /// The accounts of all other nodes of this cluster that answer.
    pub async fn statuses(&self) -> BTreeMap<u64, proto::StatusReply> {
        let asked = self.known().into_iter().map(|(node, _)| self.status(node));
        let answers = futures::future::join_all(asked).await.into_iter().flatten();
        let ours = answers.filter(|status| self.identity().cluster_id() == Some(&status.cluster_id));
        ours.map(|status| (status.node_id, status)).collect()
    }

    /// Gives a node without a cluster its cluster id.
    pub async fn adopt(&self, node: u64, cluster_id: &str) -> Result<(), Status> {
        let peer = self.peer(node)?;
        let mut client = connection::admin_over(peer.channel.clone());
        let request =
            proto::AdoptRequest { cluster_id: cluster_id.to_owned(), from: self.inner.identity.node_id };
        connection::within(INTERNAL_TIMEOUT, client.adopt(request)).await?;
        Ok(())
    }

    /// Tells a node that it has lost an entry which it had acknowledged, so that it votes no more before it has
    /// recovered. One that can't be told will hear of it when it is sent the entry again.
    pub(crate) async fn recover(&self, node: u64, group: u64, index: u64) {
        let why = format!("it has lost entry {index} of group {group}, which it had acknowledged");
        tracing::warn!(node, group, "a node has lost entries that it had acknowledged; they are sent again");
        if let Ok(peer) = self.peer(node) {
            let mut client = connection::admin_over(peer.channel.clone());
            let told = client.recover(proto::RecoverRequest { why });
            if let Err(status) = connection::within(INTERNAL_TIMEOUT, told).await {
                tracing::warn!(node, why = status.message(), "the node could not be told");
            }
        }
    }

    /// A connection for one snapshot. Pieces that wait for a slow disk would fill the window of the common one.
    pub(crate) fn snapshot_client(
        &self,
        node: u64,
    ) -> Result<proto::peer_client::PeerClient<tonic::transport::Channel>, Error> {
        Ok(connection::peer_client(connection::channel(&self.peer(node)?.address)?))
    }

    /// Writes on a request whom it is meant for.
    pub(crate) fn address<T>(&self, request: &mut Request<T>, node: u64) -> Result<(), Status> {
        connection::address(request, &self.inner.identity, node)
    }

    fn peer(&self, node: u64) -> Result<Arc<Peer>, Error> {
        self.table().get(&node).cloned().ok_or(Error::UnknownNode(node))
    }

    fn table(&self) -> std::sync::MutexGuard<'_, BTreeMap<u64, Arc<Peer>>> {
        self.inner.table.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
