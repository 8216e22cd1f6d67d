//! The transport between nodes: one gRPC connection to each peer, and the services of the peer
//! port.
//!
//! One HTTP/2 connection in each direction carries the Raft traffic of all groups (see [`Link`]),
//! internal requests, and forwarded calls of the public API. Only heartbeats and snapshots use
//! connections of their own. Each call names its cluster and target node, so a wrong address or a node of another
//! cluster is detected before it can vote.
//!
//! This module never retries: only the caller knows what is idempotent. Its errors distinguish a
//! call that certainly was not applied from one whose outcome is unknown.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use everlog_common::{clock::Clock, metrics::Metrics, status::not_applied};
use everlog_proto::cluster::{self as proto, raft_message::Body};
use everlog_types::id::{NodeId, ShardId};
use parking_lot::{Mutex, RwLock};
use tokio::{
    runtime::Handle,
    sync::{Notify, watch},
};
use tonic::{Code, Request, Status};

use crate::data_dir::{DataDir, FORMAT_VERSION, MixedFormats};
use connection::Connection;
use fencing::Fencing;

mod connection;
mod fencing;
mod foreign;
mod forward;
mod latency;
mod link;
mod route;
mod server;

pub use connection::{
    CONNECTION_WINDOW_BYTES, Dialer, HEADERS_BYTES_MAX, HEARTBEAT_PREFIX, STREAM_WINDOW_BYTES,
    endpoint, take_heartbeat_prefix,
};
pub use foreign::ForeignCall;
pub use forward::ForwardHandler;
pub(crate) use latency::BATCH_DELAY;
pub use link::{Disconnect, Link, LinkError, Priority, REDIAL_EVERY};
pub use server::{Inbox, PeerService, routes};

pub use everlog_common::message_sizes::PEER_MESSAGE_BYTES_MAX as MESSAGE_BYTES_MAX;

/// The metadata key for the target's cluster; see [`cluster_address`].
const CLUSTER_ID: &str = "everlog-cluster-id";
const IN_FORMAT: &str = " in format ";
/// The metadata key for the target's node id.
const TARGET: &str = "everlog-target";
/// The metadata key for the caller's node id.
const FROM: &str = "everlog-from";
/// The metadata keys for the caller's release, and for the cluster's feature level.
const VERSION: &str = "everlog-version";
const LEVEL: &str = "everlog-feature-level";

/// The default timeout of an internal request.
pub const INTERNAL_TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout of a status request.
pub const STATUS_TIMEOUT: Duration = Duration::from_secs(1);
/// The timeout of a time request. The reply can be off by half of it.
const TIME_TIMEOUT: Duration = Duration::from_millis(500);

/// Names a cluster in a call between nodes. The format version is part of the name, so that even a
/// build that knows of no such check rejects the call.
pub fn cluster_address(cluster_id: &str) -> String {
    format!("{cluster_id}{IN_FORMAT}{FORMAT_VERSION}")
}

/// The handler of internal requests from other nodes.
#[tonic::async_trait]
pub trait InternalHandler: Send + Sync + 'static {
    async fn handle(&self, from: NodeId, request: Bytes) -> Result<Bytes, Status>;
}

/// The identity of this node and process. The cluster id is set once, at bootstrap at the latest.
#[derive(Clone)]
pub struct Identity {
    pub node_id: NodeId,
    cluster_id: Arc<OnceLock<String>>,
    fencing: Arc<Fencing>,
    /// The cluster's feature level.
    level: Arc<AtomicU32>,
}

impl Identity {
    pub fn new(node_id: NodeId, dir: &Arc<DataDir>) -> Self {
        let cell = OnceLock::new();
        if let Some(cluster_id) = dir.cluster_id() {
            cell.get_or_init(|| cluster_id);
        }

        let fencing = Arc::new(Fencing::new(node_id, dir.clone()));
        Self {
            node_id,
            cluster_id: Arc::new(cell),
            fencing,
            level: Arc::new(dir.feature_level().into()),
        }
    }

    /// Records that this node may have lost state and must recover. Does nothing if it is
    /// recovering already.
    pub fn require_recovery(&self, why: &str) {
        self.fencing.require_recovery(why);
    }

    /// Lets a recovering node present its incarnation to the others, which then reject its earlier
    /// ones.
    pub fn claim(&self) {
        self.fencing.claim();
    }

    /// False while this node is recovering and has not [claimed](Self::claim) its id.
    pub fn has_claimed(&self) -> bool {
        self.fencing.has_claimed()
    }

    /// Returns the token of the latest incarnation of each other node.
    pub fn admitted_incarnations(&self) -> Vec<String> {
        self.fencing.admitted()
    }

    /// Returns when a loss was recorded in the data directory, so that this node must recover.
    pub async fn recovery_required(&self) {
        self.fencing.recovery_required().await;
    }

    /// Returns the highest feature level that this node has seen, in its log or from a caller.
    pub fn feature_level(&self) -> u32 {
        self.level.load(Ordering::Relaxed)
    }

    pub fn observe_feature_level(&self, level: u32) {
        self.level.fetch_max(level, Ordering::Relaxed);
    }

    pub fn cluster_id(&self) -> Option<&str> {
        self.cluster_id.get().map(String::as_str)
    }

    /// Sets the cluster id. Returns false if it already has another value.
    pub fn set_cluster_id(&self, cluster_id: &str) -> bool {
        self.cluster_id.get_or_init(|| cluster_id.to_owned()) == cluster_id
    }
}

/// The runtimes of a node.
#[derive(Clone, Debug)]
pub struct Runtimes {
    /// Runs everything that callers cause.
    pub main: Handle,
    /// Runs only the heartbeats, their connections, and the decisions about leadership.
    pub heartbeat: Handle,
}

impl Runtimes {
    /// Uses the current runtime for everything, as a simulation must.
    pub fn current() -> Runtimes {
        Runtimes { main: Handle::current(), heartbeat: Handle::current() }
    }
}

/// The connections to all other nodes. Cloning is cheap.
#[derive(Clone)]
pub struct Peers {
    inner: Arc<Inner>,
}

struct Inner {
    identity: Identity,
    dialer: Dialer,
    runtimes: Runtimes,
    /// Notified when a peer has connected or disconnected.
    connection_changed: Arc<Notify>,
    clock: Clock,
    /// Not the whole registry, which refers to the groups, and so to this.
    sent: link::SentMessages,
    table: Mutex<BTreeMap<NodeId, Arc<Peer>>>,
    handlers: RwLock<Option<Handlers>>,
    is_cut_off: watch::Sender<bool>,
    /// This node's reply to probes.
    report: watch::Sender<proto::NodeReport>,
    /// The voters of each group. While this is empty, all nodes count.
    voters: Mutex<BTreeSet<Vec<NodeId>>>,
    leader_zones: Mutex<LeaderZones>,
    foreign_call: watch::Sender<Option<ForeignCall>>,
}

/// The handlers of requests from other nodes.
#[derive(Clone)]
pub struct Handlers {
    pub internal: Arc<dyn InternalHandler>,
    pub forward: Arc<dyn ForwardHandler>,
}

/// A guard that uninstalls the handlers on drop. This breaks the reference cycle between handlers
/// and [`Peers`].
#[must_use = "the handlers are uninstalled when this is dropped"]
pub struct Installed(Peers);

impl Drop for Installed {
    fn drop(&mut self) {
        *self.0.inner.handlers.write() = None;
    }
}

/// The source of a peer address. Later variants take precedence.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Source {
    /// A Raft group's membership, or another node. It may be outdated.
    Gossip,
    /// The cluster's member list, which a node updates when it moves.
    Members,
    /// The node itself, until the member list agrees: updating the list may need that node's vote.
    Announcement,
    /// This node's configuration: the route to a node may depend on the caller.
    Configuration,
}

/// The connection to one node.
#[derive(Clone)]
struct Peer {
    address: String,
    source: Source,
    connection: Connection,
    link: Link,
}

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("node {0} is not known here")]
    UnknownNode(NodeId),
    #[error("`{0}` is not an address of the form HOST:PORT")]
    Address(String),
}

impl From<Error> for Status {
    fn from(error: Error) -> Self {
        not_applied(error.to_string())
    }
}

/// The nodes of each zone in which leaders should be, best first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct LeaderZones(pub Vec<BTreeSet<NodeId>>);

impl LeaderZones {
    /// The position of a node's zone. The nodes of all other zones share the last one.
    pub(crate) fn rank(&self, node: NodeId) -> usize {
        self.0.iter().position(|zone| zone.contains(&node)).unwrap_or(self.0.len())
    }
}

impl Peers {
    pub fn new(
        identity: Identity,
        dialer: Dialer,
        runtimes: Runtimes,
        clock: Clock,
        metrics: Metrics,
    ) -> Self {
        let inner = Arc::new(Inner {
            identity,
            dialer,
            runtimes,
            connection_changed: Arc::default(),
            clock,
            sent: metrics.raft.link_messages.clone(),
            table: Mutex::default(),
            handlers: RwLock::default(),
            is_cut_off: watch::Sender::default(),
            report: watch::Sender::default(),
            voters: Mutex::default(),
            leader_zones: Mutex::default(),
            foreign_call: watch::Sender::default(),
        });
        tokio::spawn(Self::watch_quorum(Arc::downgrade(&inner)));
        Self { inner }
    }

    pub fn identity(&self) -> &Identity {
        &self.inner.identity
    }

    pub fn dialer(&self) -> &Dialer {
        &self.inner.dialer
    }

    pub fn runtimes(&self) -> &Runtimes {
        &self.inner.runtimes
    }

    /// Drops the connection to a node that has left.
    pub fn forget(&self, node: NodeId) {
        self.inner.table.lock().remove(&node);
    }

    /// Sets the voters of each group, from which [`Peers::cut_off`] computes quorums.
    pub fn set_voters(&self, voters: BTreeSet<Vec<NodeId>>) {
        *self.inner.voters.lock() = voters;
    }

    pub fn set_leader_zones(&self, zones: LeaderZones) {
        *self.inner.leader_zones.lock() = zones;
    }

    pub(crate) fn leader_zones(&self) -> LeaderZones {
        self.inner.leader_zones.lock().clone()
    }

    /// Sets a node's address, unless a source of higher precedence has set it.
    pub fn learn(&self, node: NodeId, address: &str, source: Source) -> Result<(), Error> {
        if node == self.inner.identity.node_id {
            return Ok(());
        }

        let mut table = self.inner.table.lock();
        if let Some(peer) = table.get_mut(&node) {
            let is_confirmed = (peer.source, source) == (Source::Announcement, Source::Members);
            if (peer.source < source || is_confirmed) && peer.address == address {
                Arc::make_mut(peer).source = source;
            }
            if peer.address == address || peer.source > source || source == Source::Gossip {
                return Ok(());
            }
        }

        let Inner { dialer, runtimes, .. } = &*self.inner;
        let connection = Connection::new(dialer.clone(), address, runtimes.main.clone())?;
        let for_heartbeats =
            Connection::new(dialer.for_heartbeats(), address, runtimes.heartbeat.clone())?;
        let link = Link::start(&self.inner, node, connection.clone(), for_heartbeats);
        table
            .insert(node, Arc::new(Peer { address: address.to_owned(), source, connection, link }));
        Ok(())
    }

    /// Returns the Raft streams to a node.
    pub fn link(&self, node: NodeId) -> Result<Link, Error> {
        Ok(self.peer(node)?.link.clone())
    }

    /// See [`Link::grace`]. Zero for this node, and for an unknown one.
    pub fn grace(&self, node: NodeId) -> Duration {
        self.peer(node).map_or(Duration::ZERO, |peer| peer.link.grace())
    }

    /// Whether no quorum of this node usually waits for a peer; see [`latency`].
    pub fn is_batched(&self, node: NodeId) -> bool {
        self.peer(node).is_ok_and(|peer| peer.link.is_batched())
    }

    /// Chooses the batched peers by the latest latencies.
    fn choose_batched_peers(&self, voters: &BTreeSet<Vec<NodeId>>) {
        let table = self.inner.table.lock().clone();
        let latency =
            |node| table.get(&node).map_or(Duration::MAX, |peer| peer.link.append_latency());
        let needed = latency::fastest_quorums(self.identity().node_id, voters, latency);
        for (node, peer) in &table {
            peer.link.set_batched(!needed.contains(node));
        }
    }

    /// Whether the Raft stream to a node has been up for at least this long. True for this node.
    pub fn up_for(&self, node: NodeId, at_least: Duration) -> bool {
        node == self.inner.identity.node_id
            || self.peer(node).is_ok_and(|peer| peer.link.up_for(at_least))
    }

    /// Whether the Raft stream to another node is up, and that node has replied to anything within
    /// this time.
    pub fn has_replied_within(&self, node: NodeId, within: Duration) -> bool {
        self.peer(node).is_ok_and(|peer| peer.link.has_replied_within(within))
    }

    /// Resolves when the Raft stream to a node is up. A node without an address is never connected.
    pub async fn connected(&self, node: NodeId) {
        match self.link(node) {
            Ok(link) if link.wait_until_up().await => {}
            _ => std::future::pending().await,
        }
    }

    pub(crate) fn links(&self) -> Vec<(NodeId, Link)> {
        self.inner.table.lock().iter().map(|(node, peer)| (*node, peer.link.clone())).collect()
    }

    /// Resolves when a peer has connected or disconnected since the last call. For one caller.
    pub(crate) async fn connection_changed(&self) {
        self.inner.connection_changed.notified().await;
    }

    /// Returns a node whose link task has panicked, if there is one.
    pub fn dead_link(&self) -> Option<NodeId> {
        self.inner
            .table
            .lock()
            .iter()
            .find(|(_, peer)| peer.link.has_exited())
            .map(|(node, _)| *node)
    }

    /// Whether the Raft stream to a node has been down for at least this long.
    pub fn down_for(&self, node: NodeId, at_least: Duration) -> bool {
        self.peer(node).is_ok_and(|peer| peer.link.down_since(at_least))
    }

    /// Returns the other nodes whose Raft streams are up.
    pub fn reached(&self) -> Vec<NodeId> {
        self.inner
            .table
            .lock()
            .iter()
            .filter(|(_, peer)| peer.link.is_up())
            .map(|(node, _)| *node)
            .collect()
    }

    /// Returns the known other nodes with their addresses.
    pub fn known(&self) -> Vec<(NodeId, String)> {
        self.inner.table.lock().iter().map(|(node, peer)| (*node, peer.address.clone())).collect()
    }

    /// Installs the handlers. Until then, requests fail as unavailable and not applied.
    pub fn install(&self, handlers: Handlers) -> Installed {
        *self.inner.handlers.write() = Some(handlers);
        Installed(self.clone())
    }

    pub fn handlers(&self) -> Result<Handlers, Status> {
        let handlers = self.inner.handlers.read().clone();
        handlers.ok_or_else(|| not_applied("this node is still starting, or about to stop"))
    }

    /// Sends an internal request to a node. A request to this node bypasses the network.
    pub async fn internal(&self, node: NodeId, request: Bytes) -> Result<Bytes, Status> {
        self.internal_within(node, request, INTERNAL_TIMEOUT).await
    }

    /// Like [`Peers::internal`], for frequent, short requests. Concurrent ones are batched into one
    /// frame.
    pub async fn internal_brief(&self, node: NodeId, request: Bytes) -> Result<Bytes, Status> {
        let Some(peer) = self.peer(node).ok().filter(|peer| peer.link.accepts_internal()) else {
            return Box::pin(self.internal(node, request)).await;
        };

        match peer
            .link
            .request(Priority::Internal, ShardId::new(0), Body::Internal(request), INTERNAL_TIMEOUT)
            .await
        {
            Ok(Body::Internal(answer)) => Ok(answer),
            Ok(_) => Err(Status::unavailable("unexpected reply type from peer")),
            Err(error) => Err(Status::unavailable(error.to_string())),
        }
    }

    /// Sends an internal request that gets no reply, and is lost if the connection breaks. Returns
    /// false, without sending it, if the link is down or congested.
    pub fn internal_one_way(&self, node: NodeId, request: Bytes) -> bool {
        self.peer(node)
            .is_ok_and(|peer| peer.link.accepts_internal() && peer.link.send(Body::OneWay(request)))
    }

    pub async fn internal_within(
        &self,
        node: NodeId,
        request: Bytes,
        timeout: Duration,
    ) -> Result<Bytes, Status> {
        if node == self.inner.identity.node_id {
            return self.handlers()?.internal.handle(node, request).await;
        }

        let mut addressed = Request::new(());
        connection::address(&mut addressed, &self.inner.identity, node)?;
        addressed.set_timeout(timeout);

        let answer = self.call_routed(node, addressed.metadata(), |channel, metadata| {
            let message = proto::InternalMessage { payload: request.clone() };
            let request = Request::from_parts(metadata, http::Extensions::default(), message);
            async move { connection::peer_client(channel).internal(request).await }
        });
        let payload = connection::within(timeout, answer).await?.into_inner().payload;
        if let Ok(peer) = self.peer(node) {
            peer.link.note_reply();
        }
        Ok(payload)
    }

    /// Sets the report with which this node answers probes.
    pub fn set_report(&self, report: proto::NodeReport) {
        self.inner.report.send_replace(report);
    }

    /// Requests the report of another node, on the control stream. `None` if it does not
    /// reply in time.
    pub async fn probe(&self, node: NodeId) -> Option<proto::NodeReport> {
        let probe = Body::Probe(proto::NodeReport::default());
        match self
            .link(node)
            .ok()?
            .request(Priority::Control, ShardId::new(0), probe, STATUS_TIMEOUT)
            .await
        {
            Ok(Body::Probe(report)) => Some(report),
            _ => None,
        }
    }

    /// Reads the clocks of another node.
    pub async fn time(&self, node: NodeId) -> Result<proto::TimeReply, Status> {
        let peer = self.peer(node)?;
        let mut client = connection::peer_client(peer.connection.channel());
        let mut request = Request::new(proto::TimeRequest {});
        connection::address(&mut request, &self.inner.identity, node)?;

        let timeout = TIME_TIMEOUT + peer.link.grace();
        Ok(connection::within(timeout, client.time(request)).await?.into_inner())
    }

    /// Requests the hashes of another node's latest writes.
    pub async fn span_hashes(
        &self,
        node: NodeId,
        request: proto::SpanHashesRequest,
    ) -> Result<proto::SpanHashesReply, Status> {
        let mut client = connection::peer_client(self.peer(node)?.connection.channel());
        let mut request = Request::new(request);
        connection::address(&mut request, &self.inner.identity, node)?;
        let answer = connection::within(INTERNAL_TIMEOUT, client.span_hashes(request)).await?;
        Ok(answer.into_inner())
    }

    /// Requests a node's status. Fails if another node answers at its address.
    pub async fn status(&self, node: NodeId) -> Result<proto::StatusReply, Status> {
        let peer = self.peer(node)?;
        let mut client = connection::admin_over(peer.connection.channel());
        let timeout = STATUS_TIMEOUT + peer.link.grace();
        let reply = connection::within(timeout, client.status(proto::StatusRequest {})).await;

        // The link checks its party too, but it does not connect before the bootstrap, or while
        // this node is recovering.
        let is_ours =
            |id: &str| id.is_empty() || self.identity().cluster_id().is_none_or(|it| it == id);
        let is_right_party = match &reply {
            Ok(reply) => {
                reply.get_ref().node_id == node.get() && is_ours(&reply.get_ref().cluster_id)
            }
            Err(status) => status.code() == Code::DeadlineExceeded && peer.link.is_up(),
        };
        if !is_right_party {
            peer.connection.replace();
        }

        let reply = reply?.into_inner();
        if reply.node_id != node.get() {
            return Err(Status::failed_precondition(format!(
                "{} is node {} and not node {node}",
                peer.address, reply.node_id
            )));
        }
        MixedFormats::check(reply.format_version)
            .map_err(|mixed| Status::failed_precondition(mixed.to_string()))?;
        Ok(reply)
    }

    /// Returns the status of each other node of this cluster that answers within
    /// [`STATUS_TIMEOUT`].
    pub async fn statuses(&self) -> BTreeMap<NodeId, proto::StatusReply> {
        let asked = self.known().into_iter().map(|(node, _)| self.status(node));
        let answers = futures::future::join_all(asked).await.into_iter().flatten();
        let ours =
            answers.filter(|status| self.identity().cluster_id() == Some(&status.cluster_id));
        ours.map(|status| (NodeId::new(status.node_id), status)).collect()
    }

    /// Assigns the cluster id to a node that has none.
    pub async fn adopt(&self, node: NodeId, cluster_id: &str) -> Result<(), Status> {
        let peer = self.peer(node)?;
        let mut client = connection::admin_over(peer.connection.channel());
        let request = proto::AdoptRequest {
            cluster_id: cluster_id.to_owned(),
            from: self.inner.identity.node_id.get(),
        };
        connection::within(INTERNAL_TIMEOUT, client.adopt(request)).await?;
        Ok(())
    }

    /// Notifies a node that it has lost an acknowledged entry, so that it recovers before it votes
    /// again. Best effort: if the call fails, the node is still sent the entry again.
    pub(crate) async fn recover(&self, node: NodeId, group: ShardId, index: u64) {
        let why = format!("it has lost entry {index} of group {group}, which it had acknowledged");
        tracing::warn!(
            node = node.get(),
            group = group.get(),
            "a node has lost entries that it had acknowledged; they are sent again"
        );

        if let Ok(peer) = self.peer(node) {
            let mut client = connection::admin_over(peer.connection.channel());
            let notified = client.recover(proto::RecoverRequest { reason: why });
            if let Err(status) = connection::within(INTERNAL_TIMEOUT, notified).await {
                tracing::warn!(node = node.get(), why = status.message(), "cannot notify the node");
            }
        }
    }

    /// Opens a dedicated connection for one snapshot. Chunks that wait for a slow disk would fill
    /// the flow-control window of the shared one.
    pub(crate) fn snapshot_client(
        &self,
        node: NodeId,
    ) -> Result<proto::peer_client::PeerClient<tonic::transport::Channel>, Error> {
        Ok(connection::peer_client(self.inner.dialer.channel(&self.peer(node)?.address)?))
    }

    /// Adds the metadata that identifies the caller and the target.
    pub(crate) fn address<T>(&self, request: &mut Request<T>, node: NodeId) -> Result<(), Status> {
        connection::address(request, &self.inner.identity, node)
    }

    fn peer(&self, node: NodeId) -> Result<Arc<Peer>, Error> {
        self.inner.table.lock().get(&node).cloned().ok_or(Error::UnknownNode(node))
    }
}
