//! A handle to one Raft group: proposals, leadership and its transfer.
//!
//! A background task derives [`Leadership`] from openraft's metrics. While openraft waits for the
//! disk, a view set from outside overrides it, until openraft has caught up.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use everlog_proto::cluster::{Configuration, GroupStatus, RowCondition};
use everlog_raft_store::{
    KeyRange, LogStore, Machine, Member, Payload, SnapshotData, StateMachine, Tables, View,
    threads::spawn_blocking,
};
use everlog_types::id::{NodeId, ShardId};
use futures::FutureExt as _;
use openraft::async_runtime::WatchReceiver as _;
use openraft::impls::ProgressResponder;
use openraft::storage::RaftStateMachine as _;
use openraft::type_config::alias::{SnapshotOf, VoteOf};
use openraft::{Instant as _, ServerState};
use parking_lot::Mutex;
use prometheus_client::metrics::{counter::Counter, gauge::Gauge};
use tokio::sync::watch;
use tokio::time::Instant;

use super::bounded::Bounded;
use super::control::{Command, Control};
use super::leadership::view::{Vote, is_quorum};
use super::leadership::{Gate, Target, TransferError};
use super::propose::{Applied, NotProposed, Pending, Proposal, ProposeError};
use super::rejection::Divergence;
use super::trust::Trust;
use super::{C, wire};
use crate::transport::Peers;
use everlog_common::message_sizes::ENTRY_BYTES_MAX;
use everlog_common::metrics::{Metrics, ShardLabel};

pub(crate) type Raft = openraft::Raft<C, StateMachine>;

/// One Raft group on this node. Cloning is cheap, and all clones are the same group.
#[derive(Clone)]
pub struct Group {
    inner: Arc<Inner>,
}

struct Inner {
    id: ShardId,
    me: NodeId,
    raft: Raft,
    log: Bounded,
    tables: Tables,
    machine: Arc<dyn Machine>,
    trust: Mutex<Trust>,
    leadership: watch::Receiver<Leadership>,
    /// Overrides openraft's view, which is stale while it waits for the disk.
    view_override: watch::Sender<Option<Leadership>>,
    gate: watch::Sender<Gate>,
    has_soft_state: AtomicBool,
    sampled: Mutex<Sampled>,
    /// The latest leader from which this process has accepted an AppendEntries request.
    followed: Mutex<Option<Vote>>,
    /// On the leader: when each member was sent the last heartbeat that it has confirmed.
    confirmed_at: Mutex<BTreeMap<NodeId, Instant>>,
    rows_lock: tokio::sync::RwLock<AtomicU64>,
    noticed: Mutex<Option<Instant>>,
    peers: Peers,
    control: Arc<Control>,
    lease: Duration,
    proposals: Counter,
    failed: Counter,
    pending: Gauge,
    read_indexes: Counter,
}

/// The leader of a group, as far as this node knows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Leadership {
    pub leader: Option<NodeId>,
    pub term: u64,
    /// This node is the leader in `term` and has applied that term's first entry, so it may serve.
    pub is_me: bool,
}

impl Leadership {
    /// Whether this view overrides that of openraft on node `me`: it has a later term, or openraft
    /// still takes the node for the leader of the term in which it has stepped down.
    fn overrides(&self, term: u64, leader: Option<u64>, me: NodeId) -> bool {
        let has_stepped_down = self.term == term && self.leader.is_none();
        self.term > term || (has_stepped_down && leader == Some(me.get()))
    }
}

/// The state of a replica in the store, as of a moment ago.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Sampled {
    pub rows: RowCondition,
    pub is_observer: bool,
}

/// The fatal error of a group on this node.
#[derive(Debug, thiserror::Error)]
#[error("group {group} has stopped: {error}")]
pub struct GroupStopped {
    group: ShardId,
    error: openraft::errors::Fatal<C>,
}

impl Group {
    pub(super) fn new(
        id: ShardId,
        me: NodeId,
        raft: Raft,
        log: Bounded,
        tables: Tables,
        machine: Arc<dyn Machine>,
        peers: Peers,
        control: Arc<Control>,
        lease: Duration,
        metrics: &Metrics,
    ) -> Self {
        let label = ShardLabel { shard: id.group() };
        let (publish, leadership) = watch::channel(Leadership::default());
        let changes = metrics.raft.leader_changes.get_or_create(&label).clone();
        let (view_override, overridden) = watch::channel(None);
        tokio::spawn(follow_leadership(
            id,
            me,
            raft.clone(),
            tables.clone(),
            overridden,
            publish,
            changes,
        ));

        Self {
            inner: Arc::new(Inner {
                id,
                me,
                raft,
                log,
                tables,
                machine,
                trust: Mutex::new(Trust::None),
                leadership,
                view_override,
                gate: watch::Sender::default(),
                has_soft_state: AtomicBool::new(false),
                sampled: Mutex::default(),
                followed: Mutex::default(),
                confirmed_at: Mutex::default(),
                rows_lock: Default::default(),
                noticed: Mutex::default(),
                peers,
                control,
                lease,
                proposals: metrics.raft.proposals.get_or_create(&label).clone(),
                failed: metrics.raft.proposals_failed.get_or_create(&label).clone(),
                pending: metrics.raft.proposals_pending.get_or_create(&label).clone(),
                read_indexes: metrics.raft.read_indexes.get_or_create(&label).clone(),
            }),
        }
    }

    pub fn id(&self) -> ShardId {
        self.inner.id
    }

    /// Queues an entry, to be appended only if this node is the leader in exactly this term.
    ///
    /// The entry is queued when the call returns, so consecutive calls are appended in order.
    /// Entries that are queued together are appended, synced and sent as one batch (group commit).
    /// The payload may have at most [`ENTRY_BYTES_MAX`] bytes.
    pub fn propose(&self, term: u64, payload: Payload) -> Proposal {
        let inner = &*self.inner;
        inner.proposals.inc();
        let obstacle = match *inner.gate.borrow() {
            _ if self.trust() == Trust::None => Some(NotProposed::Recovering),
            // This log could take the entry, but no message could carry it to a follower.
            _ if payload.bytes.len() > ENTRY_BYTES_MAX => Some(NotProposed::TooLarge),
            Gate::NoQuorum => Some(NotProposed::NoQuorum),
            Gate::Transferring | Gate::SteppedDown => Some(NotProposed::Transferring),
            Gate::Open | Gate::WindingDown | Gate::Draining => None,
        };
        if let Some(obstacle) = obstacle {
            return Proposal::rejected(ProposeError::NotProposed(obstacle), inner.failed.clone());
        }

        let (responder, answer) = ProgressResponder::complete_only();
        let write = inner
            .raft
            .write(payload)
            .responder(responder)
            .with_leader(wire::leader_id(term, inner.me));
        // Ignore tokio's cooperative budget, which would fail a long run of proposals although the
        // queue has capacity.
        match tokio::task::coop::unconstrained(write.into_future()).now_or_never() {
            Some(Ok(())) => {
                Proposal::waiting(answer, Pending::new(inner.pending.clone()), inner.failed.clone())
            }
            Some(Err(_)) => Proposal::rejected(ProposeError::Fatal, inner.failed.clone()),
            // The future was dropped before the entry was queued, so it is certainly not proposed.
            None if self.stopped().is_some() => {
                Proposal::rejected(ProposeError::Fatal, inner.failed.clone())
            }
            None => Proposal::rejected(
                ProposeError::NotProposed(NotProposed::QueueFull),
                inner.failed.clone(),
            ),
        }
    }

    /// Returns the current leader, without subscribing to changes.
    pub fn current_leadership(&self) -> Leadership {
        *self.inner.leadership.borrow()
    }

    /// Returns a receiver of the current leader and its changes.
    pub fn leadership(&self) -> watch::Receiver<Leadership> {
        self.inner.leadership.clone()
    }

    /// Transfers the leadership to a voter that is caught up and healthy. Returns when another node
    /// has become the leader, or at once if the target is this node.
    ///
    /// # Errors
    ///
    /// If this node is not the leader, if no such voter is found within a second, or if it does not
    /// take over. This node then usually remains the leader.
    pub async fn transfer_leader(&self, target: Target) -> Result<(), TransferError> {
        let group = self.inner.id;
        let moved = self.control().call(|reply| Command::Move { group, target, reply });
        moved.await.unwrap_or(Err(TransferError::Fatal { group }))
    }

    /// Returns when no transfer is in progress.
    pub async fn transfer_finished(&self) {
        let is_finished =
            |gate: &Gate| !matches!(gate, Gate::WindingDown | Gate::Draining | Gate::Transferring);
        // The sender lives in `self`.
        let _ = self.inner.gate.subscribe().wait_for(is_finished).await;
    }

    /// Whether callers should wait for the next leader.
    pub fn is_closed(&self) -> bool {
        matches!(*self.inner.gate.borrow(), Gate::Draining | Gate::Transferring)
    }

    /// Returns a receiver of the changes after which [`Group::is_closed`] may differ.
    pub fn gate(&self) -> watch::Receiver<Gate> {
        self.inner.gate.subscribe()
    }

    /// Whether the application knows something as the leader that the log does not.
    pub fn has_soft_state(&self) -> bool {
        self.inner.has_soft_state.load(Ordering::Relaxed)
    }

    /// While this is set, a transfer waits with the group closed, so that the application can
    /// commit that state.
    pub fn set_has_soft_state(&self, has_soft_state: bool) {
        self.inner.has_soft_state.store(has_soft_state, Ordering::Relaxed);
    }

    pub(super) fn set_gate(&self, gate: Gate) {
        self.inner.gate.send_replace(gate);
    }

    /// Overrides openraft's view of the leader, unless an override of this term or a later one
    /// exists.
    pub(super) fn override_leadership(&self, view: Leadership) {
        self.inner.view_override.send_if_modified(|current| {
            let is_newer = current.is_none_or(|before| view.term > before.term);
            if is_newer {
                *current = Some(view);
            }
            is_newer
        });
    }

    /// Withdraws the override with which this leader has stepped down in a term.
    pub(super) fn end_override(&self, term: u64) {
        let is_own = |view: &mut Leadership| view.term == term && view.leader.is_none();
        self.inner.view_override.send_if_modified(|current| current.take_if(is_own).is_some());
    }

    /// Whether this node is the leader, and a quorum has acknowledged that within this time.
    pub fn has_quorum_within(&self, age_max: Duration) -> bool {
        self.leads_quorum(|node| self.is_responsive(node, age_max))
    }

    /// Whether this node is the leader, and a quorum has acknowledged a message that it sent at or
    /// after this instant.
    pub fn has_quorum_since(&self, instant: Instant) -> bool {
        self.leads_quorum(|node| node == self.me() || self.acknowledged_at(node) >= Some(instant))
    }

    fn leads_quorum(&self, contains: impl Fn(NodeId) -> bool) -> bool {
        let (state, membership) = {
            let metrics = self.inner.raft.metrics();
            let metrics = metrics.borrow_watched();
            (metrics.state, metrics.membership_config.clone())
        };
        let configurations = membership.membership().get_joint_config();
        state == ServerState::Leader && is_quorum(configurations, |id| contains(NodeId::new(id)))
    }

    /// Whether this node alone is a quorum.
    pub(super) fn is_only_voter(&self) -> bool {
        self.leads_quorum(|node| node == self.me())
    }

    /// Whether a member has acknowledged a heartbeat or entries of this leader within this time.
    pub(super) fn is_responsive(&self, node: NodeId, age_max: Duration) -> bool {
        let is_recent = |at: Instant| at.elapsed() <= age_max + self.peers().grace(node);
        node == self.me() || self.acknowledged_at(node).is_some_and(is_recent)
    }

    /// When a member was sent the last heartbeat or entries that it has acknowledged.
    fn acknowledged_at(&self, node: NodeId) -> Option<Instant> {
        let confirmed = self.inner.confirmed_at.lock().get(&node).copied();
        let metrics = self.inner.raft.metrics();
        let metrics = metrics.borrow_watched();
        let appended = metrics.heartbeat.as_ref().and_then(|all| all.get(&node.get())?.as_ref());
        confirmed.max(appended.and_then(|at| Instant::now().checked_sub(at.elapsed())))
    }

    pub(super) fn record_confirmation(&self, node: NodeId, sent_at: Instant) {
        let mut confirmed_at = self.inner.confirmed_at.lock();
        let latest = confirmed_at.entry(node).or_insert(sent_at);
        *latest = sent_at.max(*latest);
    }

    /// Returns the voters, sorted by id.
    pub fn voters(&self) -> Vec<NodeId> {
        let metrics = self.inner.raft.metrics();
        let metrics = metrics.borrow_watched();
        let configurations = metrics.membership_config.membership().get_joint_config();
        let mut voters: Vec<NodeId> =
            configurations.iter().flatten().copied().map(NodeId::new).collect();
        voters.sort_unstable();
        voters.dedup();
        voters
    }

    /// Returns the voters and learners with their addresses.
    pub fn members(&self) -> BTreeMap<NodeId, Member> {
        let metrics = self.inner.raft.metrics();
        let metrics = metrics.borrow_watched();
        metrics
            .membership_config
            .nodes()
            .map(|(id, member)| (NodeId::new(*id), member.clone()))
            .collect()
    }

    /// Returns each other member's lag in entries. Empty unless this node is the leader.
    pub fn peer_lag(&self) -> Vec<(NodeId, u64)> {
        let metrics = self.inner.raft.metrics();
        let metrics = metrics.borrow_watched();
        let last = metrics.last_log_index.unwrap_or_default();
        let lag = |matched: &Option<openraft::type_config::alias::LogIdOf<C>>| {
            last.saturating_sub(matched.as_ref().map_or(0, |log_id| log_id.index))
        };
        metrics
            .replication
            .iter()
            .flatten()
            .filter(|(node, _)| **node != self.inner.me.get())
            .map(|(node, matched)| (NodeId::new(*node), lag(matched)))
            .collect()
    }

    /// Returns the state of the group for operators.
    pub fn status(&self) -> GroupStatus {
        // A suspended group skips its entries, so its rows lag behind openraft's applied index.
        let applied_to_rows = self.inner.tables.applied(self.inner.id.group()).unwrap_or_default();
        let metrics = self.inner.raft.metrics();
        let metrics = metrics.borrow_watched();
        let index = |log_id: &Option<openraft::type_config::alias::LogIdOf<C>>| {
            log_id.as_ref().map_or(0, |id| id.index)
        };
        let membership = metrics.membership_config.membership();
        let leadership = *self.inner.leadership.borrow();
        let view_override =
            self.inner.view_override.borrow().filter(|view| {
                view.overrides(metrics.current_term, metrics.current_leader, self.me())
            });

        GroupStatus {
            group: self.inner.id.group(),
            role: match (&metrics.running_state, metrics.state) {
                (Err(_), _) => "stopped",
                (Ok(()), _) if self.is_observer() => "observer",
                (Ok(()), ServerState::Leader) if view_override.is_some() => "follower",
                (Ok(()), ServerState::Leader) => "leader",
                (Ok(()), ServerState::Follower) => "follower",
                (Ok(()), ServerState::Candidate) => "candidate",
                (Ok(()), ServerState::Learner) => "learner",
                (Ok(()), ServerState::Shutdown) => "stopped",
            }
            .to_owned(),
            leader: view_override
                .map_or(metrics.current_leader, |view| view.leader.map(NodeId::get))
                .unwrap_or_default(),
            term: view_override.map_or(metrics.current_term, |view| view.term),
            last_log_index: metrics.last_log_index.unwrap_or_default(),
            commit_index: index(&metrics.cluster_committed).max(index(&metrics.local_committed)),
            applied_index: index(&metrics.last_applied).min(applied_to_rows),
            snapshot_index: index(&metrics.snapshot),
            purged_index: index(&metrics.purged),
            voters: membership
                .voter_ids()
                .collect::<std::collections::BTreeSet<u64>>()
                .into_iter()
                .collect(),
            learners: membership.non_write_voter_ids().collect(),
            error: metrics
                .running_state
                .as_ref()
                .err()
                .map(ToString::to_string)
                .unwrap_or_default(),
            serving: leadership.is_me,
            configurations: (membership.get_joint_config().iter())
                .map(|voters| Configuration { voters: voters.iter().copied().collect() })
                .collect(),
            ..GroupStatus::default()
        }
    }

    /// Returns the error that stopped the group, if any.
    pub fn stopped(&self) -> Option<GroupStopped> {
        let error = self.inner.raft.metrics().borrow_watched().running_state.clone().err()?;
        Some(GroupStopped { group: self.inner.id, error })
    }

    /// Returns the applied index and the hash of all rows at that index, for comparing replicas.
    /// This reads all rows of the group from a view, while applies continue.
    pub async fn state_hash(&self) -> Result<(u64, Bytes), ProposeError> {
        let tables = self.inner.tables.clone();
        let ranges = self.inner.machine.ranges(self.inner.id.group());
        let pinned = self.inner.raft.with_state_machine(move |state| {
            Box::pin(async move {
                Ok::<_, std::io::Error>((state.applied_state().await?.0, tables.pin()))
            })
        });
        let (applied, view) =
            pinned.await.map_err(|_| ProposeError::Fatal)?.map_err(|_| ProposeError::Fatal)?;

        let hash = spawn_blocking(move || hash_rows(&view, ranges)).await;
        Ok((
            applied.map_or(0, |log_id| log_id.index),
            hash.ok().flatten().ok_or(ProposeError::Fatal)?,
        ))
    }

    /// Triggers a snapshot, regardless of the policy.
    pub async fn snapshot(&self) -> Result<(), ProposeError> {
        self.inner.raft.trigger().snapshot().await.map_err(|_| ProposeError::Fatal)
    }

    /// Triggers a purge of the log up to this index, as far as a snapshot covers it.
    pub async fn purge(&self, upto: u64) -> Result<(), ProposeError> {
        self.inner.raft.trigger().purge_log(upto).await.map_err(|_| ProposeError::Fatal)
    }

    /// Whether this node is an observer of the group: it has none of its rows.
    pub fn is_observer(&self) -> bool {
        self.inner.tables.is_metadata_only(self.inner.id.group())
    }

    /// Whether the group applies no entries on this node, because its rows are damaged.
    pub fn is_suspended(&self) -> bool {
        self.inner.tables.is_suspended(self.inner.id.group())
    }

    /// Whether this node has rows of the group that it may read.
    pub fn has_rows(&self) -> bool {
        !self.is_observer() && !self.is_suspended()
    }

    /// Whether the rows may be read, and reflect the entry at an index.
    pub(super) fn has_applied(&self, index: u64) -> bool {
        self.has_rows() && self.inner.tables.applied(self.inner.id.group()) >= Some(index)
    }

    /// The size of the group's rows on disk, roughly.
    pub(super) fn estimated_bytes(&self) -> u64 {
        self.inner.tables.estimated_bytes(&self.inner.machine.ranges(self.inner.id.group()))
    }

    /// See [`StateMachine::suspend`].
    pub(super) async fn suspend(&self) -> bool {
        let me = self.inner.me.get();
        let suspended = self
            .inner
            .raft
            .with_state_machine(move |state| Box::pin(async move { state.suspend(me) }));
        suspended.await.unwrap_or(false)
    }

    /// See [`StateMachine::refill`]. Call [`resume`](Self::resume) afterwards.
    pub(super) async fn refill(
        &self,
        SnapshotOf::<C, _> { meta, snapshot }: SnapshotOf<C, SnapshotData>,
    ) -> bool {
        let raft = &self.inner.raft;
        let refilled = raft.with_state_machine(move |state| {
            Box::pin(async move { state.refill(&meta, snapshot).await })
        });
        matches!(refilled.await, Ok(Ok(true)))
    }

    /// See [`StateMachine::resume`].
    pub(super) async fn resume(&self) {
        // An error has stopped the store or the group, which makes the node exit.
        let _ = self.inner.raft.with_state_machine(|state| Box::pin(state.resume())).await;
        // This node may have been elected meanwhile.
        self.inner.view_override.send_modify(|_| {});
    }

    /// Returns the time since this observer last learned of a leader with a quorum.
    pub fn notice_age(&self) -> Option<Duration> {
        self.inner.noticed.lock().map(|at| at.elapsed())
    }

    pub(super) fn noticed(&self) {
        *self.inner.noticed.lock() = Some(Instant::now());
    }

    /// The lock that is held shared to add entries or rows, and exclusively to drop the rows. It
    /// guards the highest commit index that came with entries.
    pub(super) fn rows_lock(&self) -> &tokio::sync::RwLock<AtomicU64> {
        &self.inner.rows_lock
    }

    /// Marks data as damaged, because it differs from that of the others. The node restarts, and
    /// replaces it.
    pub(super) async fn condemn(&self, divergence: Divergence) {
        let tables = self.inner.tables.clone();
        // If this fails, the next start detects the same problem.
        let _ =
            spawn_blocking(move || tables.fail_as_diverged(divergence.place(), divergence)).await;
    }

    pub(super) fn me(&self) -> NodeId {
        self.inner.me
    }

    pub(super) fn vote(&self) -> VoteOf<C> {
        self.inner.raft.server_metrics().borrow_watched().vote
    }

    /// Awaits a proposal, and also returns when the leader learned that each node had persisted it.
    /// Nodes that had not by then are missing.
    pub async fn timed(
        &self,
        proposal: Proposal,
    ) -> (Result<Applied, ProposeError>, BTreeMap<NodeId, SystemTime>) {
        let mut metrics = self.inner.raft.data_metrics();
        let mut seen = Vec::new();
        let mut proposal = std::pin::pin!(proposal);
        let outcome = loop {
            tokio::select! {
                biased;
                Ok(()) = metrics.changed() => {
                    seen.push((everlog_common::traces::now(), metrics.borrow_and_update().replication.clone()));
                }
                outcome = &mut proposal => break outcome,
            }
        };

        // Newest first, so that each node ends up with the earliest time.
        let index = outcome.as_ref().map_or(u64::MAX, |applied| applied.index);
        let mut durable = BTreeMap::new();
        for (at, matched) in seen.into_iter().rev() {
            let nodes = matched
                .into_iter()
                .flatten()
                .filter(|(_, last)| last.is_some_and(|last| last.index >= index));
            durable.extend(nodes.map(|(node, _)| (NodeId::new(node), at)));
        }
        (outcome, durable)
    }

    /// Returns what this member may do in the group.
    pub(super) fn trust(&self) -> Trust {
        *self.inner.trust.lock()
    }

    /// See [`Replica::vote`](super::leadership::view::Replica::vote).
    pub(super) fn latest_vote(&self) -> Vote {
        self.inner.log.latest_vote.borrow().as_ref().map_or_else(Vote::default, wire::leader)
    }

    /// Records that this process has accepted an AppendEntries request of a leader.
    pub(super) fn follow(&self, leader: Vote) {
        let mut followed = self.inner.followed.lock();
        *followed = Some(leader).max(*followed);
    }

    pub(super) fn followed(&self) -> Option<Vote> {
        *self.inner.followed.lock()
    }

    pub(super) fn sampled(&self) -> Sampled {
        *self.inner.sampled.lock()
    }

    pub(super) fn set_sampled(&self, sampled: Sampled) {
        let before = std::mem::replace(&mut *self.inner.sampled.lock(), sampled);
        if before != sampled {
            self.control().changed.notify_one();
        }
    }

    pub(super) fn has_proposals_in_flight(&self) -> bool {
        self.inner.pending.get() > 0
    }

    pub(super) fn control(&self) -> &Control {
        &self.inner.control
    }

    /// The time for which a heartbeat keeps a follower from electing another leader.
    pub(super) fn lease(&self) -> Duration {
        self.inner.lease
    }

    pub(super) fn peers(&self) -> &Peers {
        &self.inner.peers
    }

    pub(super) fn count_read(&self) {
        self.inner.read_indexes.inc();
    }

    pub(super) fn log(&self) -> &LogStore {
        &self.inner.log.log
    }

    pub(super) fn set_trust(&self, trust: Trust) {
        *self.inner.trust.lock() = trust;
        self.control().changed.notify_one();
    }

    pub(super) fn raft(&self) -> &Raft {
        &self.inner.raft
    }

    pub(super) async fn shutdown(&self) {
        if let Err(error) = self.inner.raft.shutdown().await {
            tracing::error!(group = self.inner.id.get(), %error, "the group did not stop cleanly");
        }
    }
}

/// `None` if a row is unreadable.
fn hash_rows(view: &View, ranges: Vec<KeyRange>) -> Option<Bytes> {
    Some(Bytes::copy_from_slice(&view.hash(ranges).ok()?.to_be_bytes()))
}

/// Publishes [`Leadership`]. This node counts as the leader once it has applied the first entry of
/// its term.
async fn follow_leadership(
    id: ShardId,
    me: NodeId,
    raft: Raft,
    tables: Tables,
    mut view_override: watch::Receiver<Option<Leadership>>,
    publish: watch::Sender<Leadership>,
    changes: Counter,
) {
    let mut server = raft.server_metrics();
    let mut applied = raft.watch_apply_progress();
    // The handle would keep the group alive.
    drop(raft);

    let mut without_since = Instant::now();
    loop {
        let (leader, term, elected) = {
            let now = server.borrow_and_update();
            let elected = now.state == ServerState::Leader
                && now.vote.committed
                && wire::vote_node(&now.vote) == me
                && now.current_leader == Some(me.get());
            (now.current_leader, wire::vote_term(&now.vote), elected)
        };
        let last_applied = applied.get();
        let caught_up = last_applied.is_some_and(|log_id| wire::term(&log_id) == term);
        // A suspended group skips its entries.
        let has_rows = || {
            !tables.is_metadata_only(id.group())
                && tables.applied(id.group()) >= last_applied.map(|it| it.index)
        };
        let own = Leadership {
            leader: leader.map(NodeId::new),
            term,
            is_me: elected && caught_up && has_rows(),
        };
        let next = view_override
            .borrow_and_update()
            .filter(|view| view.overrides(term, leader, me))
            .unwrap_or(own);

        publish.send_if_modified(|before| {
            if before.leader != next.leader && next.leader.is_some() {
                changes.inc();
                let without_ms = without_since.elapsed().as_millis() as u64;
                tracing::debug!(
                    group = id.get(),
                    leader = next.leader.map(NodeId::get),
                    term = next.term,
                    without_ms,
                    "new leader"
                );
            }
            if before.leader.is_some() && next.leader.is_none() {
                without_since = Instant::now();
                tracing::debug!(
                    group = id.get(),
                    was = before.leader.map(NodeId::get),
                    term = next.term,
                    "no leader"
                );
            }
            std::mem::replace(before, next) != next
        });

        let changed = tokio::select! {
            changed = server.changed() => changed.is_ok(),
            changed = applied.changed(), if elected && !caught_up => changed.is_ok(),
            Ok(()) = view_override.changed() => true,
        };
        if !changed {
            publish.send_replace(Leadership { leader: None, term, is_me: false });
            return;
        }
    }
}
