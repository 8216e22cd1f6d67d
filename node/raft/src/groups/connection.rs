//! The requests of one group to one node, with their replies and failures in openraft's terms.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use everlog_proto::cluster::raft_message::Body;
use everlog_types::id::{NodeId, ShardId};
use openraft::RPCTypes;
use openraft::errors::{NetworkError, RPCError, Timeout, Unreachable};
use openraft::network::RPCOption;
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, TransferLeaderRequest, TransferLeaderResponse,
    VoteResponse,
};
use openraft::type_config::alias::VoteOf;

use super::bounded::Bounded;
use super::{C, wire};
use crate::transport::{LinkError, Peers, Priority};

/// The connection of one group to one node.
pub(super) struct Connection {
    pub(super) group: ShardId,
    pub(super) target: NodeId,
    pub(super) peers: Peers,
    pub(super) log: Bounded,
    /// The highest index that the node has acknowledged on this connection.
    acknowledged: Arc<AtomicU64>,
}

impl Connection {
    pub(super) fn new(group: ShardId, target: NodeId, peers: Peers, log: Bounded) -> Self {
        Self { group, target, peers, log, acknowledged: Arc::default() }
    }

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
        let answer = body.map_err(|error| Unreachable::<C>::new(&error)).and_then(|body| {
            let link = self.peers.link(target).map_err(|error| Unreachable::<C>::new(&error))?;
            Ok(link.request(priority, group, body, timeout))
        });

        async move {
            match answer {
                Ok(answer) => answer.await.map_err(|error| failure(error, action, me, target)),
                Err(error) => Err(RPCError::Unreachable(error)),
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
                    acknowledged
                        .fetch_max(matching.map_or(0, |log_id| log_id.index), Ordering::Relaxed);
                }
                // A conflict at or below an acknowledged index means that the node has lost
                // entries.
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

    pub(super) async fn transfer_leader(
        &self,
        request: TransferLeaderRequest<C>,
        option: &RPCOption,
    ) -> Result<TransferLeaderResponse<C>, RPCError<C>> {
        let body = Ok(wire::transfer(&request));
        match self
            .send(RPCTypes::TransferLeader, Priority::Control, body, option.soft_ttl())
            .await?
        {
            Body::TransferReply(reply) => {
                wire::parse_transfer_reply(reply, &request).map_err(malformed)
            }
            _ => Err(unexpected()),
        }
    }

    pub(super) async fn request_vote(
        &self,
        body: Body,
        timeout: Duration,
    ) -> Result<VoteResponse<C>, RPCError<C>> {
        match self.send(RPCTypes::Vote, Priority::Control, Ok(body), timeout).await? {
            Body::VoteReply(reply) => wire::parse_vote_reply(reply).map_err(malformed),
            _ => Err(unexpected()),
        }
    }
}

fn failure(error: LinkError, action: RPCTypes, me: NodeId, target: NodeId) -> RPCError<C> {
    match error {
        LinkError::Down { .. } | LinkError::Rejected { .. } => {
            RPCError::Unreachable(Unreachable::new(&error))
        }
        LinkError::Full { .. } => RPCError::Network(NetworkError::new(&error)),
        LinkError::Timeout { after, .. } => RPCError::Timeout(Timeout {
            action,
            id: me.get(),
            target: target.get(),
            timeout: after,
        }),
    }
}

/// Rejects a higher vote for this node's own id. Another process with the same id won it, and
/// openraft would mistake that leadership for its own.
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
