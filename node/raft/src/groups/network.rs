//! openraft's network interface, over the [transport](crate::transport).
//!
//! AppendEntries is pipelined: up to [`PIPELINE_DEPTH`] requests are in flight, and replies are
//! handled in order. Their timeout is longer than openraft's heartbeat timeout, because a follower
//! replies after its disk sync: on a slow disk a short timeout would resend the same entries again
//! and again. Heartbeats keep the short timeout.
//!
//! Batching and pipelining are described in the [Raft dissertation], section 10.2.2.
//!
//! [Raft dissertation]: https://github.com/ongardie/dissertation

use std::sync::Arc;
use std::time::Duration;

use everlog_raft_store::{Member, SnapshotData};
use everlog_types::id::{NodeId, ShardId};
use everlog_util::backoff::Backoff;
use futures::{Stream, StreamExt as _};
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{self, RPCOption};
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::type_config::alias::{SnapshotOf, VoteOf};
use openraft::{OptionalSend, RaftNetworkFactory, RaftNetworkV2};

use super::bounded::Bounded;
use super::connection::Connection;
use super::snapshot::Transfers;
use super::{C, bounded, pipeline, snapshot, wire};
use crate::transport::{Peers, Priority, Source};

/// Maximum number of AppendEntries requests in flight to one follower of one group.
const PIPELINE_DEPTH: usize = 32;
/// The timeout of AppendEntries as a multiple of the heartbeat timeout: 1.5 seconds by default.
const APPEND_TIMEOUT: u32 = 10;
/// The timeout of a vote request. The voter replies after a sync, and a late vote still counts.
const VOTE_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum delay before a follower is sent a new commit index. No caller waits for it: reads go to
/// the leader. Under load it travels with later entries.
const COMMIT_TIMEOUT: Duration = Duration::from_millis(150);
/// The timeout of a large request grows at this rate.
const APPEND_BYTES_PER_SECOND_MIN: usize = 4 << 20;
/// Maximum time for which replication waits for a node's connection, before it reports the node as
/// unreachable.
const CONNECT_WAIT_MAX: Duration = Duration::from_millis(800);
/// Backoff while a node is unreachable.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_millis(800));

/// The factory for the clients of one group.
pub(super) struct Network {
    group: ShardId,
    peers: Peers,
    log: Bounded,
    transfers: Arc<Transfers>,
}

/// openraft's client of one group on one node.
pub(super) struct Client {
    connection: Connection,
    transfers: Arc<Transfers>,
    is_for_heartbeats: bool,
}

impl Network {
    pub(super) fn new(
        group: ShardId,
        peers: Peers,
        log: Bounded,
        transfers: Arc<Transfers>,
    ) -> Self {
        Self { group, peers, log, transfers }
    }
}

impl RaftNetworkFactory<C> for Network {
    type Network = Client;

    async fn new_client(&mut self, target: u64, node: &Member) -> Client {
        let target = NodeId::new(target);
        if let Err(error) = self.peers.learn(target, &node.peer_address, Source::Gossip) {
            let group = self.group.get();
            tracing::error!(group, target = target.get(), %error, "the member's address cannot be used");
        }

        Client {
            connection: Connection::new(self.group, target, self.peers.clone(), self.log.clone()),
            transfers: self.transfers.clone(),
            is_for_heartbeats: false,
        }
    }

    async fn new_heartbeat_client(&mut self, target: u64, node: &Member) -> Client {
        Client { is_for_heartbeats: true, ..self.new_client(target, node).await }
    }
}

impl RaftNetworkV2<C> for Client {
    type SnapshotData = SnapshotData;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<C>,
        option: RPCOption,
    ) -> Result<AppendResult<C>, RPCError<C>> {
        self.connection.append(Priority::Entries, request, option.soft_ttl()).await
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
        let least = if self.is_for_heartbeats {
            option.hard_ttl()
        } else {
            option.soft_ttl() * APPEND_TIMEOUT
        };
        let connection = &self.connection;

        // A heartbeat is a stream without entries. Once entries were sent, later requests must stay
        // in order with them.
        let mut priority = Priority::Control;
        // No delay in group 0: every node reads the cluster's settings from its own replica.
        let linger =
            if connection.group == ShardId::METADATA { Duration::ZERO } else { COMMIT_TIMEOUT };
        let answers = pipeline::requests(input, linger)
            .map(move |request| {
                if !request.entries.is_empty() {
                    priority = Priority::Entries;
                }
                let bytes: usize = request.entries.iter().map(bounded::entry_bytes).sum();
                let timeout =
                    least + Duration::from_secs(1) * (bytes / APPEND_BYTES_PER_SECOND_MIN) as u32;
                connection.append(priority, request, timeout)
            })
            .buffered(PIPELINE_DEPTH);

        // Polling `input` reads entries from the log, which each retry would repeat while the node
        // is down.
        Box::pin(async move {
            let connected = tokio::time::timeout(
                CONNECT_WAIT_MAX,
                connection.peers.connected(connection.target),
            );
            connected.await.map_err(|_| Unreachable::from_string("the node is not connected"))?;
            Ok(answers.boxed())
        })
    }

    async fn vote(
        &mut self,
        request: VoteRequest<C>,
        _option: RPCOption,
    ) -> Result<VoteResponse<C>, RPCError<C>> {
        self.connection.request_vote(wire::vote_request(&request), VOTE_TIMEOUT).await
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<C>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<C>, RPCError<C>> {
        self.connection.transfer_leader(request, &option).await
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

        let caught_up =
            snapshot::catch_up(&mut self.connection, &self.transfers, vote, wanted, bytes);
        tokio::select! {
            vote = caught_up => Ok(SnapshotResponse::new(vote)),
            closed = cancel => Err(StreamingError::Closed(closed)),
        }
    }

    fn backoff(&self) -> Option<network::Backoff> {
        let mut backoff = BACKOFF;
        Some(network::Backoff::new(std::iter::repeat_with(move || backoff.next_delay())))
    }
}
