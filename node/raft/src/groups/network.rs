//! openraft's network interface, over the [transport](crate::transport).
//!
//! AppendEntries is pipelined: up to [`PIPELINE_DEPTH`] requests are in flight, and replies are handled in order. Their
//! timeout is longer than openraft's heartbeat timeout, because a follower replies after its disk sync: on a slow disk
//! a short timeout would resend the same entries again and again. Heartbeats keep the short timeout.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use everlog_proto::cluster::raft_message::Body;
use everlog_raft_store::{Member, SnapshotData};
use futures::{Stream, StreamExt as _};
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Timeout, Unreachable};
use openraft::network::{Backoff, RPCOption};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::type_config::alias::{SnapshotOf, VoteOf};
use openraft::{OptionalSend, RPCTypes, RaftNetworkFactory, RaftNetworkV2};

use super::bounded::Bounded;
use super::snapshot::Transfers;
use super::{C, bounded, pipeline, snapshot, wire};
use crate::transport::{LinkError, Peers, Priority, Source};

/// Maximum number of AppendEntries requests in flight to one follower of one group.
const PIPELINE_DEPTH: usize = 32;
/// The timeout of AppendEntries as a multiple of the heartbeat timeout: 1.5 seconds by default.
const APPEND_TIMEOUT: u32 = 10;
/// Maximum delay before a follower is sent a new commit index. No caller waits for it: reads go to the leader.
const COMMIT_TIMEOUT: Duration = Duration::from_millis(25);
/// The timeout of a large request grows at this rate.
const APPEND_BYTES_PER_SECOND_MIN: usize = 4 << 20;
/// Maximum time for which replication waits for a node's connection, before it reports the node as unreachable.
const CONNECT_WAIT_MAX: Duration = Duration::from_millis(800);
/// Backoff while a node is unreachable. The last value repeats.
const BACKOFF_MS: [u64; 5] = [50, 100, 200, 400, 800];

/// The factory for the connections of one group.
pub(super) struct Network {
    group: u64,
    peers: Peers,
    log: Bounded,
    transfers: Arc<Transfers>,
}

/// The connection of one group to one node.
pub(super) struct Connection {
    pub(super) group: u64,
    pub(super) target: u64,
    pub(super) peers: Peers,
    pub(super) log: Bounded,
    pub(super) transfers: Arc<Transfers>,
    /// The highest index that the node has acknowledged on this connection.
    acknowledged: Arc<AtomicU64>,
    is_for_heartbeats: bool,
}

impl Network {
    pub(super) fn new(group: u64, peers: Peers, log: Bounded, transfers: Arc<Transfers>) -> Self {
        Self { group, peers, log, transfers }
    }
}

impl RaftNetworkFactory<C> for Network {
    type Network = Connection;

    async fn new_client(&mut self, target: u64, node: &Member) -> Connection {
        if let Err(error) = self.peers.learn(target, &node.peer_address, Source::Gossip) {
            tracing::error!(group = self.group, target, %error, "the member's address cannot be used");
        }

        Connection {
            group: self.group,
            target,
            peers: self.peers.clone(),
            log: self.log.clone(),
            transfers: self.transfers.clone(),
            acknowledged: Arc::default(),
            is_for_heartbeats: false,
        }
    }

    async fn new_heartbeat_client(&mut self, target: u64, node: &Member) -> Connection {
        Connection { is_for_heartbeats: true, ..self.new_client(target, node).await }
    }
}

impl Connection {
    /// Queues a request immediately. The future resolves to the reply.
    fn send(
        &self,
        action: RPCTypes,
        priority: Priority,
        body: Result<Body, wire::Error>,
        timeout: Duration,
    ) -> impl Future<Output = Result<Body, RPCError<C>>> + Send + use<> {
        let group = self.group;
        let target = self.target;
        let me = self.peers.identity().node_id;
        let answer = body.map_err(|error| error.to_string()).and_then(|body| {
            let link = self.peers.link(target).map_err(|error| error.to_string())?;
            Ok(link.request(priority, group, body, timeout))
        });

        async move {
            match answer {
                Ok(answer) => answer.await.map_err(|error| failure(error, action, me, target)),
                Err(why) => Err(RPCError::Unreachable(Unreachable::from_string(why))),
            }
        }
    }

    pub(super) fn append(
        &self,
        priority: Priority,
        request: AppendEntriesRequest<C>,
        timeout: Duration,
    ) -> impl Future<Output = Result<AppendResult<C>, RPCError<C>>> + Send + use<> {
        let previous = request.prev_log_id.as_ref().map_or(0, |log_id| log_id.index);
        let answer = self.send(RPCTypes::AppendEntries, priority, wire::append(request), timeout);

        let group = self.group;
        let target = self.target;
        let peers = self.peers.clone();
        let acknowledged = self.acknowledged.clone();
        async move {
            let Body::AppendReply(reply) = answer.await? else { return Err(unexpected()) };
            let reply = wire::parse_append_reply(reply).map_err(malformed)?;

            match &reply {
                Ok(matching) => {
                    acknowledged.fetch_max(matching.map_or(0, |log_id| log_id.index), Ordering::Relaxed);
                }
                // A conflict at or below an acknowledged index means that the node has lost entries.
                Err(AppendError::Conflict { .. }) if previous > 0 => {
                    let before = acknowledged.swap(0, Ordering::Relaxed);
                    if previous <= before {
                        tokio::spawn(async move { peers.recover(target, group, previous).await });
                    }
                }
                Err(AppendError::HigherVote(higher)) => reject_own_id(higher, &peers)?,
                Err(AppendError::Conflict { .. }) => {}
            }
            Ok(reply)
        }
    }

    async fn request_vote(&self, body: Body, option: &RPCOption) -> Result<VoteResponse<C>, RPCError<C>> {
        match self.send(RPCTypes::Vote, Priority::Control, Ok(body), option.soft_ttl()).await? {
            Body::VoteReply(reply) => wire::parse_vote_reply(reply).map_err(malformed),
            _ => Err(unexpected()),
        }
    }
}

impl RaftNetworkV2<C> for Connection {
    type SnapshotData = SnapshotData;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<C>,
        option: RPCOption,
    ) -> Result<AppendResult<C>, RPCError<C>> {
        self.append(Priority::Entries, request, option.soft_ttl()).await
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, Result<AppendResult<C>, RPCError<C>>>, RPCError<C>>>
    where
        S: Stream<Item = AppendEntriesRequest<C>> + OptionalSend + Unpin + 'static,
    {
        // openraft sends no heartbeat while it waits for the reply to the previous one.
        let least =
            if self.is_for_heartbeats { option.hard_ttl() } else { option.soft_ttl() * APPEND_TIMEOUT };
        let connection = &*self;

        // A heartbeat is a stream without entries. Once entries were sent, later requests must stay in order with them.
        let mut priority = Priority::Control;
        // No delay in group 0: every node reads the cluster's settings from its own replica.
        let linger = if self.group == 0 { Duration::ZERO } else { COMMIT_TIMEOUT };
        let answers = pipeline::requests(input, linger)
            .map(move |request| {
                if !request.entries.is_empty() {
                    priority = Priority::Entries;
                }
                let bytes: usize = request.entries.iter().map(bounded::entry_bytes).sum();
                let timeout = least + Duration::from_secs(1) * (bytes / APPEND_BYTES_PER_SECOND_MIN) as u32;
                connection.append(priority, request, timeout)
            })
            .buffered(PIPELINE_DEPTH);

        // Polling `input` reads entries from the log, which each retry would repeat while the node is down.
        Box::pin(async move {
            let connected =
                tokio::time::timeout(CONNECT_WAIT_MAX, connection.peers.connected(connection.target));
            connected.await.map_err(|_| Unreachable::from_string("the node is not connected"))?;
            Ok(answers.boxed())
        })
    }

    async fn vote(
        &mut self,
        request: VoteRequest<C>,
        option: RPCOption,
    ) -> Result<VoteResponse<C>, RPCError<C>> {
        self.request_vote(wire::vote_request(request, false), &option).await
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<C>,
        option: RPCOption,
    ) -> Result<VoteResponse<C>, RPCError<C>> {
        self.request_vote(wire::vote_request(request, true), &option).await
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<C>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<C>, RPCError<C>> {
        let body = Ok(wire::transfer(&request));
        match self.send(RPCTypes::TransferLeader, Priority::Control, body, option.soft_ttl()).await? {
            Body::TransferReply(reply) => wire::parse_transfer_reply(reply, &request).map_err(malformed),
            _ => Err(unexpected()),
        }
    }

    async fn full_snapshot(
        &mut self,
        vote: VoteOf<C>,
        snapshot: SnapshotOf<C, SnapshotData>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<C>, StreamingError<C>> {
        let wanted = snapshot.meta.last_log_id;
        let bytes = snapshot.snapshot.estimated_bytes();
        // Do not pin a view for a receiver that may be dead or busy.
        drop(snapshot);

        tokio::select! {
            vote = snapshot::catch_up(self, vote, wanted, bytes) => Ok(SnapshotResponse::new(vote)),
            closed = cancel => Err(StreamingError::Closed(closed)),
        }
    }

    fn backoff(&self) -> Option<Backoff> {
        let last = BACKOFF_MS[BACKOFF_MS.len() - 1];
        let pauses = BACKOFF_MS.into_iter().chain(std::iter::repeat(last));
        Some(Backoff::new(pauses.map(Duration::from_millis)))
    }
}

fn failure(error: LinkError, action: RPCTypes, me: u64, target: u64) -> RPCError<C> {
    match error {
        LinkError::Down { .. } | LinkError::Rejected { .. } => {
            RPCError::Unreachable(Unreachable::new(&error))
        }
        LinkError::Full { .. } => RPCError::Network(NetworkError::new(&error)),
        LinkError::Timeout { after, .. } => {
            RPCError::Timeout(Timeout { action, id: me, target, timeout: after })
        }
    }
}

/// Rejects a higher vote for this node's own id. Another process with the same id won it, and openraft would mistake
/// that leadership for its own.
fn reject_own_id(higher: &VoteOf<C>, peers: &Peers) -> Result<(), Unreachable<C>> {
    let me = peers.identity().node_id;
    if wire::vote_node(higher) != me {
        return Ok(());
    }
    Err(Unreachable::from_string(format!("another process was elected as node {me}")))
}

fn malformed(error: wire::Error) -> RPCError<C> {
    RPCError::Network(NetworkError::new(&error))
}

fn unexpected() -> RPCError<C> {
    RPCError::Network(NetworkError::from_string("unexpected reply type from peer"))
}
