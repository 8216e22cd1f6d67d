//! Dispatch of Raft messages from other nodes to the groups.
//!
//! This is where [`Trust`] is enforced: a recovering member accepts no entries and grants no votes
//! until it may.

use everlog_proto::cluster as proto;
use everlog_proto::cluster::raft_message::Body;
use everlog_types::id::{NodeId, ShardId};
use futures::FutureExt as _;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use openraft::errors::RaftError;
use openraft::raft::AppendError;
use tonic::{Status, Streaming};

use super::control::Command;
use super::rejection::Rejection;
use super::trust::Trust;
use super::{C, Group, Groups, compare, observer, snapshot, wire};
use crate::transport::Inbox;

impl Inbox for Groups {
    fn handle(&self, from: NodeId, group: ShardId, body: Body) -> BoxFuture<'static, Body> {
        if self.is_closed() {
            return reject(Rejection::NodeStopped);
        }
        let Ok(group) = self.get(group) else {
            return reject(Rejection::UnknownGroup(group));
        };

        let mut answer = handle(from, group.clone(), body).boxed();
        // The first poll queues the message in the group. Do it here, regardless of tokio's
        // cooperative budget, to keep the order of the stream.
        match tokio::task::coop::unconstrained(&mut answer).now_or_never() {
            Some(done) => futures::future::ready(done).boxed(),
            None => answer,
        }
    }

    fn snapshot(
        &self,
        from: NodeId,
        chunks: Streaming<proto::SnapshotChunk>,
    ) -> BoxStream<'static, Result<proto::SnapshotReply, Status>> {
        snapshot::receive(from, self.clone(), chunks)
    }

    fn span_hashes(&self, request: &proto::SpanHashesRequest) -> proto::SpanHashesReply {
        compare::span_hashes(self, request)
    }
}

fn reject(rejection: Rejection) -> BoxFuture<'static, Body> {
    futures::future::ready(Body::Rejected(rejection.to_string())).boxed()
}

async fn handle(from: NodeId, group: Group, body: Body) -> Body {
    match answer(from, &group, body).await {
        Ok(answer) => answer,
        Err(rejection) => Body::Rejected(rejection.to_string()),
    }
}

async fn answer(from: NodeId, group: &Group, body: Body) -> Result<Body, Rejection> {
    let raft = group.raft();
    let trust = group.trust();

    match body {
        // An observer acknowledges nothing, and needs notices to learn which voters to survey.
        Body::Notice(_) if trust == Trust::None && !group.is_observer() => {
            Err(Rejection::Recovering)
        }
        Body::Append(_) if trust == Trust::None => Err(Rejection::Recovering),
        Body::Transfer(_) if trust != Trust::Full => Err(Rejection::Recovering),
        Body::Transfer(_) if group.control().is_stopping() => Err(Rejection::NodeStopped),
        Body::Heartbeat(heartbeat) => {
            let reply = group.control().call(|reply| Command::Heartbeat { from, heartbeat, reply });
            Ok(Body::HeartbeatReply(reply.await.ok_or(Rejection::NodeStopped)?))
        }
        Body::PreVote(request) => {
            let last_log_id = request.last_log_id.map(wire::parse_log_id);
            if !trust.may_elect(last_log_id.as_ref()) {
                return Ok(Body::PreVoteGranted(false));
            }

            let last_log = last_log_id.as_ref().map(wire::position);
            let command = |reply| Command::PreVote { group: group.id(), last_log, reply };
            let is_granted = group.control().call(command).await;
            Ok(Body::PreVoteGranted(is_granted.ok_or(Rejection::NodeStopped)?))
        }
        Body::Append(append) => {
            let request = wire::parse_append(append)?;
            group.check_entries(&request).await?;

            let vote = request.vote;
            let reply = observer::append(group, request).await?;
            if !matches!(reply, Err(AppendError::HigherVote(_))) {
                group.follow(wire::leader(&vote));
            }
            Ok(wire::append_reply(reply))
        }
        Body::Notice(notice) => observer::handle_notice(group, notice).await,
        Body::Vote(vote) => {
            let request = wire::parse_vote_request(vote)?;
            let reply = group.answer_vote(request).await?;
            Ok(wire::vote_reply(reply))
        }
        Body::Transfer(transfer) => {
            let request = wire::parse_transfer(transfer)?;
            let reply =
                raft.handle_transfer_leader(request).await.map_err(RaftError::<C>::Fatal)?;
            Ok(wire::transfer_reply(reply))
        }
        Body::AppendReply(_)
        | Body::VoteReply(_)
        | Body::TransferReply(_)
        | Body::Rejected(_)
        | Body::Internal(_)
        | Body::OneWay(_)
        | Body::Call(_)
        | Body::CallReply(_)
        | Body::ResponseChunk(_)
        | Body::CancelCall(_)
        | Body::PreVoteGranted(_)
        | Body::HeartbeatReply(_)
        | Body::Probe(_) => Err(Rejection::NotARequest { from }),
    }
}
