//! Conversions between openraft's types and the wire format.
//!
//! The messages are those of `peer.proto`. A membership and the position of a snapshot travel in
//! them as bincode of the structs that the store writes. The payload of a received entry is not
//! copied: it stays a slice of its frame.

use bytes::Bytes;
use everlog_proto::cluster as proto;
use everlog_proto::cluster::raft_message::Body;
use everlog_raft_store::Payload;
use everlog_raft_store::metadata::{InvalidMembership, Membership, Position};
use everlog_types::id::NodeId;
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, TransferLeaderError, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::type_config::alias::{EntryOf, LeaderIdOf, LogIdOf, SnapshotMetaOf, VoteOf};
use openraft::vote::{RaftLeaderId as _, RaftVote as _};
use openraft::{EntryPayload, LogId};

use super::C;
use super::leadership::view::{LogPosition, Vote};
use super::leadership::{Reply, Report};

/// A malformed message.
#[derive(Debug, thiserror::Error)]
pub(super) enum Error {
    #[error("a message from another node lacks `{0}`")]
    Missing(&'static str),
    #[error("cannot decode a message from another node: {0}")]
    Malformed(#[from] bincode::Error),
    #[error("cannot accept a message from another node: {0}")]
    Invalid(#[from] InvalidMembership),
}

pub(super) fn leader_id(
    term: u64,
    node: NodeId,
) -> openraft::type_config::alias::CommittedLeaderIdOf<C> {
    LeaderIdOf::<C>::new(term, node.get()).to_committed()
}

pub(super) fn term(log_id: &LogIdOf<C>) -> u64 {
    log_id.leader_id.term
}

pub(super) fn vote_term(vote: &VoteOf<C>) -> u64 {
    vote.leader_id().term()
}

pub(super) fn vote_node(vote: &VoteOf<C>) -> NodeId {
    NodeId::new(*vote.leader_id().node_id())
}

/// Returns the sort key of a vote.
pub(super) fn vote_order(vote: &VoteOf<C>) -> (u64, u64, bool) {
    (vote_term(vote), vote_node(vote).get(), vote.is_committed())
}

pub(super) fn vote_of(term: u64, node: NodeId, committed: bool) -> VoteOf<C> {
    VoteOf::<C>::from_leader_id(LeaderIdOf::<C>::new(term, node.get()), committed)
}

/// Returns the same vote as for a candidate, not yet granted by a quorum.
pub(super) fn uncommitted(vote: &VoteOf<C>) -> VoteOf<C> {
    vote_of(vote_term(vote), vote_node(vote), false)
}

pub(super) fn vote(vote: &VoteOf<C>) -> proto::Vote {
    proto::Vote {
        term: vote_term(vote),
        node: vote_node(vote).get(),
        committed: vote.is_committed(),
    }
}

pub(super) fn parse_vote(vote: Option<proto::Vote>) -> Result<VoteOf<C>, Error> {
    let vote = vote.ok_or(Error::Missing("vote"))?;
    Ok(vote_of(vote.term, NodeId::new(vote.node), vote.committed))
}

pub(super) fn log_id(log_id: &LogIdOf<C>) -> proto::LogId {
    proto::LogId {
        term: log_id.leader_id.term,
        node: log_id.leader_id.node_id,
        index: log_id.index,
    }
}

pub(super) fn parse_log_id(log_id: proto::LogId) -> LogIdOf<C> {
    LogId::new(leader_id(log_id.term, NodeId::new(log_id.node)), log_id.index)
}

pub(super) fn append(request: AppendEntriesRequest<C>) -> Result<Body, Error> {
    Ok(Body::Append(proto::Append {
        vote: Some(vote(&request.vote)),
        prev: request.prev_log_id.as_ref().map(log_id),
        leader_commit: request.leader_commit.as_ref().map(log_id),
        entries: request.entries.into_iter().map(entry).collect::<Result<_, _>>()?,
    }))
}

pub(super) fn parse_append(append: proto::Append) -> Result<AppendEntriesRequest<C>, Error> {
    Ok(AppendEntriesRequest {
        vote: parse_vote(append.vote)?,
        prev_log_id: append.prev.map(parse_log_id),
        leader_commit: append.leader_commit.map(parse_log_id),
        entries: append.entries.into_iter().map(parse_entry).collect::<Result<_, _>>()?,
    })
}

fn entry(entry: EntryOf<C>) -> Result<proto::Entry, Error> {
    use proto::entry::Payload as Wire;
    let payload = match entry.payload {
        EntryPayload::Blank => Wire::Blank(true),
        EntryPayload::Normal(payload) => Wire::Normal(payload.bytes),
        EntryPayload::Membership(membership) => {
            Wire::Membership(bincode::serialize(&Membership::from(&membership))?.into())
        }
    };
    Ok(proto::Entry { log_id: Some(log_id(&entry.log_id)), payload: Some(payload) })
}

fn parse_entry(entry: proto::Entry) -> Result<EntryOf<C>, Error> {
    use proto::entry::Payload as Wire;
    let payload = match entry.payload.ok_or(Error::Missing("entry.payload"))? {
        Wire::Blank(_) => EntryPayload::Blank,
        Wire::Normal(bytes) => EntryPayload::Normal(Payload::new(bytes)),
        Wire::Membership(bytes) => {
            EntryPayload::Membership(bincode::deserialize::<Membership>(&bytes)?.try_into()?)
        }
    };
    let log_id = entry.log_id.map(parse_log_id).ok_or(Error::Missing("entry.log_id"))?;
    Ok(EntryOf::<C> { log_id, payload })
}

pub(super) fn append_reply(reply: AppendResult<C>) -> Body {
    use proto::append_reply::{Accepted, Outcome};
    let outcome = match reply {
        Ok(matching) => Outcome::Accepted(Accepted { matching: matching.as_ref().map(log_id) }),
        // Without the hint, the leader finds the last common entry by binary search.
        Err(AppendError::Conflict { log_id: missing, hint: _ }) => {
            Outcome::Conflict(log_id(&missing))
        }
        Err(AppendError::HigherVote(higher)) => Outcome::HigherVote(vote(&higher)),
    };
    Body::AppendReply(proto::AppendReply { outcome: Some(outcome) })
}

pub(super) fn parse_append_reply(reply: proto::AppendReply) -> Result<AppendResult<C>, Error> {
    use proto::append_reply::Outcome;
    Ok(match reply.outcome.ok_or(Error::Missing("outcome"))? {
        Outcome::Accepted(accepted) => Ok(accepted.matching.map(parse_log_id)),
        Outcome::Conflict(missing) => {
            Err(AppendError::Conflict { log_id: parse_log_id(missing), hint: None })
        }
        Outcome::HigherVote(higher) => Err(AppendError::HigherVote(parse_vote(Some(higher))?)),
    })
}

pub(super) fn vote_request(request: &VoteRequest<C>) -> Body {
    Body::Vote(proto::VoteRequest {
        vote: Some(vote(&request.vote)),
        last_log_id: request.last_log_id.as_ref().map(log_id),
    })
}

pub(super) fn parse_vote_request(request: proto::VoteRequest) -> Result<VoteRequest<C>, Error> {
    Ok(VoteRequest::new(parse_vote(request.vote)?, request.last_log_id.map(parse_log_id)))
}

/// Returns the candidate or leader of a vote, in the terms of the leadership machine.
pub(super) fn leader(vote: &VoteOf<C>) -> Vote {
    Vote { term: vote_term(vote), node: vote_node(vote) }
}

pub(super) fn position(log_id: &LogIdOf<C>) -> LogPosition {
    let leader = Vote { term: term(log_id), node: NodeId::new(log_id.leader_id.node_id) };
    LogPosition { leader, index: log_id.index }
}

pub(super) fn pre_vote(last_log: Option<LogPosition>) -> Body {
    let last_log_id = last_log.map(|LogPosition { leader, index }| proto::LogId {
        term: leader.term,
        node: leader.node.get(),
        index,
    });
    Body::PreVote(proto::PreVote { last_log_id })
}

pub(super) fn heartbeat_reply(Reply { groups, report }: Reply) -> proto::HeartbeatReply {
    proto::HeartbeatReply {
        groups,
        is_eligible: report.is_eligible,
        has_metadata: report.has_metadata,
        reachable_peers: report.reachable_peers.into_iter().map(NodeId::get).collect(),
    }
}

pub(super) fn parse_heartbeat_reply(reply: proto::HeartbeatReply) -> Reply {
    let report = Report {
        is_eligible: reply.is_eligible,
        has_metadata: reply.has_metadata,
        reachable_peers: reply.reachable_peers.into_iter().map(NodeId::new).collect(),
    };
    Reply { groups: reply.groups, report }
}

pub(super) fn vote_reply(reply: VoteResponse<C>) -> Body {
    Body::VoteReply(proto::VoteReply {
        vote: Some(vote(&reply.vote)),
        granted: reply.vote_granted,
        last_log_id: reply.last_log_id.as_ref().map(log_id),
    })
}

pub(super) fn parse_vote_reply(reply: proto::VoteReply) -> Result<VoteResponse<C>, Error> {
    Ok(VoteResponse::new(
        parse_vote(reply.vote)?,
        reply.last_log_id.map(parse_log_id),
        reply.granted,
    ))
}

pub(super) fn transfer(request: &TransferLeaderRequest<C>) -> Body {
    Body::Transfer(proto::Transfer {
        from_leader: Some(vote(request.from_leader())),
        to: *request.to_node_id(),
        last_log_id: request.last_log_id().map(log_id),
    })
}

pub(super) fn parse_transfer(transfer: proto::Transfer) -> Result<TransferLeaderRequest<C>, Error> {
    let from = parse_vote(transfer.from_leader)?;
    Ok(TransferLeaderRequest::new(from, transfer.to, transfer.last_log_id.map(parse_log_id)))
}

pub(super) fn transfer_reply(reply: TransferLeaderResponse<C>) -> Body {
    use proto::transfer_reply::Outcome;
    let outcome = match reply {
        Ok(()) => Some(Outcome::Accepted(true)),
        Err(TransferLeaderError::VoteChanged { actual, .. }) => {
            Some(Outcome::VoteChanged(vote(&actual)))
        }
        Err(TransferLeaderError::LogNotFlushed { actual, .. }) => {
            actual.as_ref().map(|actual| Outcome::LogNotFlushed(log_id(actual)))
        }
    };
    Body::TransferReply(proto::TransferReply { outcome })
}

pub(super) fn parse_transfer_reply(
    reply: proto::TransferReply,
    request: &TransferLeaderRequest<C>,
) -> Result<TransferLeaderResponse<C>, Error> {
    use proto::transfer_reply::Outcome;
    let not_flushed = |actual| {
        Err(TransferLeaderError::LogNotFlushed { expected: request.last_log_id().cloned(), actual })
    };
    Ok(match reply.outcome {
        Some(Outcome::Accepted(_)) => Ok(()),
        Some(Outcome::VoteChanged(actual)) => Err(TransferLeaderError::VoteChanged {
            expected: *request.from_leader(),
            actual: parse_vote(Some(actual))?,
        }),
        Some(Outcome::LogNotFlushed(actual)) => not_flushed(Some(parse_log_id(actual))),
        None => not_flushed(None),
    })
}

pub(super) fn snapshot_header(
    from: &VoteOf<C>,
    meta: &SnapshotMetaOf<C>,
) -> Result<proto::SnapshotHeader, Error> {
    let position = bincode::serialize(&Position::from(meta))?;
    Ok(proto::SnapshotHeader { vote: Some(vote(from)), meta: Bytes::from(position) })
}

pub(super) fn parse_snapshot_header(
    header: Option<proto::SnapshotHeader>,
) -> Result<(VoteOf<C>, SnapshotMetaOf<C>), Error> {
    let header = header.ok_or(Error::Missing("header"))?;
    let position: Position = bincode::deserialize(&header.meta)?;
    Ok((parse_vote(header.vote)?, position.try_into()?))
}
