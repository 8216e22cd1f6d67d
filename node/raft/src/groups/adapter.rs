//! The adapter between [leadership](super::leadership) and openraft: its configuration, the view
//! of its state, and the calls that carry out a decision.
//!
//! openraft's timers are off, because they need a message for each group, and run on the threads
//! that serve callers. Everything here uses its documented interface, except for two workarounds.
//! `tests/cluster/contract.rs` tests each, so that an update of openraft cannot break them
//! unnoticed.
//!
//! 1. **Its leader lease never expires.** A leader rejects writes and reads once its lease has, and
//!    only AppendEntries requests renew it. An idle group sends none.
//! 2. **Every vote request counts as part of a transfer.** Otherwise that lease would block all
//!    elections. The lease of our own heartbeats applies to the pre-vote instead.

use std::time::Duration;

use everlog_common::config;
use everlog_proto::cluster::raft_message::Body;
use everlog_types::id::NodeId;
use futures::FutureExt as _;
use openraft::async_runtime::WatchReceiver as _;
use openraft::errors::{LinearizableReadError, RaftError};
use openraft::raft::linearizable_read::Linearizer;
use openraft::raft::{TransferLeaderRequest, VoteRequest, VoteResponse};
use openraft::type_config::alias::{LogIdOf, VoteOf};
use openraft::{ConfigError, ReadPolicy, ServerState};

use super::group::{Group, Sampled};
use super::leadership::view::{Replica, Role};
use super::trust::Trust;
use super::{C, wire};
use crate::transport::Priority;

/// openraft's leader lease: a century.
const LEASE_MS: u64 = 100 * 365 * 24 * 3_600_000;
/// The target of a transfer replies once it has the leader's entries, or after an election timeout.
const TRANSFER_REPLY_TIMEOUT: Duration = Duration::from_secs(2);

/// Translates our configuration to openraft's.
pub(super) fn config(config: &config::Raft) -> Result<openraft::Config, ConfigError> {
    let library = openraft::Config {
        cluster_name: "everlog".to_owned(),
        heartbeat_interval: config.heartbeat_ms,
        election_timeout_min: config.election_min_ms,
        election_timeout_max: LEASE_MS,
        max_payload_entries: config.append_entries_max,
        replication_lag_threshold: config.lag_entries_max,
        snapshot_policy: openraft::SnapshotPolicy::LogsSinceLast(config.snapshot_entries),
        // The module `purge` decides which entries leave the log.
        max_in_snapshot_log_to_keep: u64::MAX,
        // A restarted leader would campaign at once, before this node knows whether it can trust
        // its log.
        enable_leader_restore: Some(false),
        enable_tick: false,
        enable_elect: false,
        // A member that has lost entries receives them again. `connection.rs` detects the loss.
        allow_log_reversion: Some(true),
        backoff: Some("50ms 100ms 200ms ...1s".to_owned()),
        ..openraft::Config::default()
    };
    library.validate()
}

impl Group {
    /// Returns the state of this replica. It takes no lock that is held during I/O.
    pub(super) fn replica(&self) -> Replica {
        let last_log = self.raft().data_metrics().borrow_watched().last_log;
        let Sampled { rows, is_observer } = self.sampled();
        let trust = self.trust();
        let is_serving = self.current_leadership().is_me;
        let followed = self.followed();

        let metrics = self.raft().metrics();
        let metrics = metrics.borrow_watched();
        let membership = metrics.membership_config.membership();
        let is_committed = *metrics.membership_config.log_id() <= metrics.local_committed;
        let role = match metrics.state {
            ServerState::Shutdown => Role::Passive,
            ServerState::Leader => Role::Leader,
            _ if is_observer => Role::Passive,
            ServerState::Candidate => Role::Candidate,
            ServerState::Follower => Role::Follower,
            // Until its removal is committed, a former voter may have the only log that can win.
            ServerState::Learner if !is_committed => Role::Follower,
            ServerState::Learner => Role::Passive,
        };

        let acknowledged =
            |node: u64| Some(metrics.replication.as_ref()?.get(&node)?.as_ref()?.index);
        let members = membership.nodes().map(|(node, _)| *node);
        let followers = members.filter(|node| role == Role::Leader && *node != metrics.id);
        let configurations = membership.get_joint_config().iter();

        Replica {
            // Last, so that it is at least as late as the role.
            vote: self.latest_vote(),
            followed,
            role,
            term: metrics.current_term,
            leader: metrics.current_leader.map(NodeId::new),
            is_serving,
            configurations: configurations
                .map(|voters| voters.iter().copied().map(NodeId::new).collect())
                .collect(),
            acknowledged: followers.map(|node| (NodeId::new(node), acknowledged(node))).collect(),
            last_log: last_log.as_ref().map(wire::position),
            commit_index: metrics.local_committed.map_or(0, |log_id| log_id.index),
            has_proposals_in_flight: self.has_proposals_in_flight(),
            has_soft_state: self.has_soft_state(),
            rows,
            may_follow: trust != Trust::None,
            is_trusted: trust == Trust::Full,
        }
    }

    /// Sends an empty AppendEntries request to each member, unless the group is too busy for that.
    pub(super) fn replicate(&self) {
        let trigger = self.raft().trigger();
        let _ = tokio::task::coop::unconstrained(trigger.heartbeat()).now_or_never();
    }

    /// Starts an election, unless the group has left this term.
    pub(super) async fn campaign(&self, term: u64) {
        let current = self.raft().with_raft_state(|state| wire::vote_term(state.vote_ref())).await;
        if current.is_ok_and(|current| current == term) {
            // This fails only if the group has stopped, which makes the node exit.
            let _ = self.raft().trigger().elect(false).await;
        }
    }

    /// Answers a request for a vote. An error means that the group has stopped.
    pub(super) async fn answer_vote(
        &self,
        request: VoteRequest<C>,
    ) -> Result<VoteResponse<C>, RaftError<C>> {
        if self.trust().may_elect(request.last_log_id.as_ref()) {
            return self.vote_despite_lease(request.vote, request.last_log_id).await;
        }

        // It still reports its own vote, so that an outdated candidate gives up.
        let reply = self.raft().pre_vote(request).await?;
        Ok(VoteResponse::new(reply.vote, reply.last_log_id, false))
    }

    /// Adopts and persists a vote, as if its candidate had requested it. The grant is not sent
    /// anywhere. Returns `None` if the group has stopped.
    pub(super) async fn promise(&self, vote: VoteOf<C>, last: Option<LogIdOf<C>>) -> Option<()> {
        self.vote_despite_lease(wire::uncommitted(&vote), last).await.ok().map(drop)
    }

    /// openraft ignores its lease only for a transfer from the leader that it follows, which may
    /// change until the request is handled.
    async fn vote_despite_lease(
        &self,
        vote: VoteOf<C>,
        last_log_id: Option<LogIdOf<C>>,
    ) -> Result<VoteResponse<C>, RaftError<C>> {
        let mut followed = self.vote();
        loop {
            let request =
                VoteRequest { vote, last_log_id, leadership_transfer_from: Some(followed) };
            let reply = self.raft().vote(request).await?;
            if reply.vote_granted || reply.vote == followed {
                return Ok(reply);
            }
            followed = reply.vote;
        }
    }

    /// Asks a voter to take over from this leader. Returns whether it has begun its election.
    ///
    /// openraft's own trigger would send the same request, but could not be undone.
    pub(super) async fn ask_to_campaign(
        &self,
        term: u64,
        to: NodeId,
        awaits_entries: bool,
    ) -> bool {
        let mut last_log = None;
        if awaits_entries {
            // This waits behind the proposals that passed the gate.
            let read = self.raft().with_raft_state(|state| state.log_ids.last().copied());
            let Ok(last) = read.await else { return false };
            last_log = last;
        } else {
            tracing::info!(group = self.id().get(), to = to.get(), "resigning as the leader");
        }

        let leader = wire::vote_of(term, self.me(), true);
        let request = TransferLeaderRequest::new(leader, to.get(), last_log);
        let Ok(link) = self.peers().link(to) else { return false };
        let body = wire::transfer(&request);
        let reply = link.request(Priority::Control, self.id(), body, TRANSFER_REPLY_TIMEOUT).await;

        let why = match reply {
            Ok(Body::TransferReply(reply)) => match wire::parse_transfer_reply(reply, &request) {
                Ok(Ok(())) => return true,
                Ok(Err(rejection)) => rejection.to_string(),
                Err(malformed) => malformed.to_string(),
            },
            Ok(_) => "unexpected reply type from peer".to_owned(),
            Err(error) => error.to_string(),
        };
        tracing::info!(group = self.id().get(), to = to.get(), why, "leadership transfer failed");
        false
    }

    /// Commits and applies a blank entry. Returns whether that has happened in this term.
    pub(super) async fn write_barrier(&self, term: u64) -> bool {
        let written = self.raft().write_blank().await;
        written.is_ok_and(|written| wire::term(&written.log_id) == term)
    }

    /// Returns the read index of this leader, **without** confirming that it is still the leader.
    pub(super) async fn unconfirmed_read_index(
        &self,
    ) -> Result<Linearizer<C>, RaftError<C, LinearizableReadError<C>>> {
        self.raft().get_read_linearizer(ReadPolicy::LeaseRead).await
    }
}
