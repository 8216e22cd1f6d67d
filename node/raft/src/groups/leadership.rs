//! Leadership of all groups on one node, as a sans-IO state machine: heartbeats, elections,
//! confirmation of reads, stepping down and transfers.
//!
//! openraft replicates the log and counts votes. This module decides when it does so. The
//! [driver](super::driver) reports what it [observes](view), passes each [`Input`], calls
//! [`Machine::advance`], and performs each [`Output`]. It comes back at [`Machine::wake_at`].
//!
//! For example, node 1 leads shard 5, and its process exits:
//!
//! 1. Node 2 observes that its connection is refused, and ends the lease of node 1.
//! 2. It is the first in the order of succession, so it soon outputs [`Output::RequestPreVote`].
//! 3. Node 3 has ended the lease too, and grants it. Node 2 outputs [`Output::Campaign`].
//! 4. openraft wins the election. Node 2 observes its new role, and outputs [`Output::Heartbeat`].
//!
//! # Invariants
//!
//! - A read is confirmed only by a quorum of replies to heartbeats that were sent after it began.
//! - A node confirms no leader after it has voted for a later one.
//! - A node neither campaigns nor grants a pre-vote while it knows of a live leader.
//! - A group has at most one transfer, and each request and each read gets exactly one outcome.
//! - A leader that has stepped down serves again only after all its proposals have an outcome.
//!
//! The first two make reads linearizable, whatever the clocks do. Timeouts only decide how soon a
//! failed leader is replaced.

mod balance;
mod election;
mod heartbeat;
#[cfg(test)]
mod model;
mod read;
#[cfg(test)]
mod tests;
mod transfer;
pub(super) mod view;
#[cfg(test)]
mod world;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use everlog_common::config;
use everlog_proto::cluster::{heartbeat as claim, heartbeat_reply};
use everlog_types::id::{NodeId, ShardId};
use xxhash_rust::xxh3::xxh3_64;

use self::view::{LogPosition, Node, Replica, Role, Uptime, Vote};

/// The settings of leadership. A distant peer gets a [grace period](view::Peer::grace) in addition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Timeouts {
    pub heartbeat: Duration,
    /// The time for which a heartbeat keeps a follower from electing another leader.
    pub lease: Duration,
    /// The least time between the end of a lease and a campaign.
    pub election_min: Duration,
    /// The interval of balancing, unless it is off.
    pub balance: Option<Duration>,
}

impl Timeouts {
    pub(super) fn new(config: &config::Raft) -> Timeouts {
        Timeouts {
            heartbeat: Duration::from_millis(config.heartbeat_ms),
            lease: Duration::from_millis(config.election_max_ms),
            election_min: Duration::from_millis(config.election_min_ms),
            balance: (config.balance_ms > 0).then(|| Duration::from_millis(config.balance_ms)),
        }
    }
}

/// The driver's id of a read, or of a request for a transfer.
pub(super) type RequestId = u64;

#[derive(Clone, Debug)]
pub(super) enum Input {
    /// This node is about to write the first entry of each group of a new cluster.
    Bootstrap,
    /// This observer has received the notice of a leader with a quorum.
    Noticed {
        group: ShardId,
        leader: Vote,
    },
    HeartbeatReplied {
        heartbeat: Heartbeat,
        reply: Reply,
    },
    PreVoteGranted {
        group: ShardId,
        from: NodeId,
        round: u64,
    },
    /// A read has taken its index from the leader of this term, and awaits [`Output::ConfirmRead`].
    Read {
        id: RequestId,
        group: ShardId,
        term: u64,
    },
    /// A request to move a leader, which awaits [`Output::Moved`].
    Move {
        id: RequestId,
        group: ShardId,
        target: Target,
    },
    /// The target of an [`Output::Transfer`] has rejected it, or has not replied.
    TransferFailed {
        group: ShardId,
        term: u64,
        to: NodeId,
    },
    /// The outcome of an [`Output::WriteBarrier`].
    BarrierFinished {
        group: ShardId,
        term: u64,
        is_applied: bool,
    },
    /// The node is shutting down, and awaits [`Output::HandedOver`].
    Stop,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum Output {
    Heartbeat(Heartbeat),
    /// Send an empty AppendEntries request: a follower lacks the leader or its commit index.
    Replicate {
        group: ShardId,
    },
    /// This voter lacks entries that were committed a heartbeat ago.
    Lagging {
        node: NodeId,
    },
    RequestPreVote {
        group: ShardId,
        to: NodeId,
        round: u64,
        last_log: Option<LogPosition>,
    },
    /// Start an election, unless the group has left this term.
    Campaign {
        group: ShardId,
        term: u64,
    },
    ConfirmRead {
        id: RequestId,
        is_confirmed: bool,
    },
    /// Ask a voter to campaign: at once, or when it has all entries of this leader.
    Transfer {
        group: ShardId,
        term: u64,
        to: NodeId,
        awaits_entries: bool,
    },
    Moved {
        id: RequestId,
        outcome: Result<(), TransferError>,
    },
    /// Stop serving in this term, whatever openraft reports.
    StepDown {
        group: ShardId,
        term: u64,
    },
    /// Commit a blank entry, after which all earlier proposals have an outcome.
    WriteBarrier {
        group: ShardId,
        term: u64,
    },
    /// Undo the [`Output::StepDown`] of this term.
    Resume {
        group: ShardId,
        term: u64,
    },
    /// Route calls to this leader, until openraft knows of its term.
    Redirect {
        group: ShardId,
        leader: Vote,
    },
    Gate {
        group: ShardId,
        gate: Gate,
    },
    /// Each group has members, and no leader of a new cluster is left to hand out. Output once.
    Placed,
    /// No other node is left that could take a leadership from this one.
    HandedOver,
}

/// One message to one peer, for all groups that it concerns.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Heartbeat {
    pub to: NodeId,
    /// Later heartbeats have higher rounds.
    round: u64,
    pub sent_at: Uptime,
    pub claims: Vec<claim::Group>,
    /// For a periodic heartbeat, by claim: the commit index that the peer should know by now.
    known_commits: Option<Vec<u64>>,
}

/// The reply to a [`Heartbeat`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Reply {
    /// In the order of the claims.
    pub groups: Vec<heartbeat_reply::Group>,
    pub report: Report,
}

/// The fitness of a node for leadership, as it reports it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Report {
    /// It is healthy, has the cluster metadata, and is neither recovering nor stopping.
    pub is_eligible: bool,
    pub has_metadata: bool,
    pub reachable_peers: Vec<NodeId>,
}

/// The work that a leader accepts. It spares callers an unknown outcome; Raft's safety does not
/// depend on it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Gate {
    #[default]
    Open,
    /// No proposal could be committed.
    NoQuorum,
    /// A transfer begins. No task is dispatched, and workers finish the short ones.
    WindingDown,
    /// Callers wait for the next leader, too, and the application commits its soft state.
    Draining,
    /// Proposals are rejected, too, so that the target's log can catch up.
    Transferring,
    /// The leader has stepped down, although openraft may not know that.
    SteppedDown,
}

/// The voters that may receive a leadership.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Target {
    /// The best of all voters.
    Any,
    Node(NodeId),
    /// The best of these.
    Among(BTreeSet<NodeId>),
}

/// The reason why a leadership was not transferred.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, thiserror::Error)]
pub enum TransferError {
    #[error("this node is not the leader of group {group}; the leader is {leader:?}")]
    NotLeader { group: ShardId, leader: Option<NodeId> },
    #[error("node {to} is not a voter of group {group}")]
    NotAVoter { group: ShardId, to: NodeId },
    #[error("no voter of group {group} is ready to become the leader")]
    NoVoterReady { group: ShardId },
    #[error("node {to} is {lag} entries behind in group {group}")]
    Behind { group: ShardId, to: NodeId, lag: u64 },
    #[error("node {to} has not responded recently")]
    Silent { to: NodeId },
    #[error("node {to} is unhealthy, does not answer, or is about to stop")]
    Unwilling { to: NodeId },
    #[error("node {to} did not take over in time")]
    Timeout { group: ShardId, to: NodeId },
    #[error("group {group} has stopped on this node")]
    Fatal { group: ShardId },
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Machine {
    cx: Context,
    /// By id.
    groups: Vec<GroupState>,
    heartbeat_at: Uptime,
    balance_at: Uptime,
    is_placed: bool,
    awaits_hand_over: bool,
}

/// The state that all groups share.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Context {
    me: NodeId,
    timeouts: Timeouts,
    now: Uptime,
    wake_at: Uptime,
    node: Node,
    is_stopping: bool,
    /// The latest report of each peer.
    reports: BTreeMap<NodeId, Report>,
    /// The number of the next round of heartbeats or of pre-votes.
    round: u64,
    random: u64,
    outputs: VecDeque<Output>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct GroupState {
    id: ShardId,
    replica: Replica,
    /// The end of the leader's lease on this follower.
    lease_until: Uptime,
    election: election::Election,
    leader: Option<Leader>,
    /// It outlives `leader`, until the successor is known.
    transfer: Option<transfer::Transfer>,
    /// The requests that wait for their transfer to begin, oldest first.
    requests: VecDeque<transfer::Request>,
    /// In a new cluster: the time until which this node tries to hand the group to its home.
    place_until: Option<Uptime>,
    gate: Gate,
}

/// The state of a group for one term in which this node is its leader.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Leader {
    term: u64,
    since: Uptime,
    standing: Standing,
    /// The members that have confirmed this leader.
    followers: BTreeMap<NodeId, Follower>,
    /// The commit index at the last periodic heartbeat.
    announced_commit: Option<u64>,
    /// All members get a heartbeat now.
    has_news: bool,
    /// Oldest first.
    reads: VecDeque<read::Read>,
    /// The targets of failed transfers, and the time until which each is passed over.
    avoided: BTreeMap<NodeId, Uptime>,
    /// Since when another voter has been better only by its connectivity.
    detour_since: Option<Uptime>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum Standing {
    #[default]
    Active,
    /// Its disk hangs. It sends no heartbeats, so that the others elect a leader.
    SteppedDown,
    /// No other node has taken over, and the disk responds again. It waits for its barrier.
    Resuming,
}

/// The latest confirmation of a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Follower {
    round: u64,
    sent_at: Uptime,
    reply: heartbeat_reply::Group,
}

impl Machine {
    /// Creates the machine at uptime zero. `seed` randomizes its timeouts.
    pub(super) fn new(me: NodeId, groups: u64, timeouts: Timeouts, seed: u64) -> Machine {
        let group = |id| GroupState {
            id,
            replica: Replica::default(),
            // The leader that this node followed before it started may still be alive.
            lease_until: timeouts.lease,
            election: election::Election::default(),
            leader: None,
            transfer: None,
            requests: VecDeque::new(),
            place_until: None,
            gate: Gate::Open,
        };
        let cx = Context {
            me,
            timeouts,
            now: Uptime::ZERO,
            wake_at: Uptime::ZERO,
            node: Node::default(),
            is_stopping: false,
            reports: BTreeMap::new(),
            round: 0,
            random: seed,
            outputs: VecDeque::new(),
        };

        Machine {
            cx,
            groups: ShardId::all(groups).map(group).collect(),
            heartbeat_at: Uptime::ZERO,
            balance_at: Uptime::ZERO,
            is_placed: false,
            awaits_hand_over: false,
        }
    }

    /// Sets the time of the calls that follow.
    pub(super) fn set_time(&mut self, now: Uptime) {
        assert!(now >= self.cx.now, "the clock is monotonic");
        self.cx.now = now;
    }

    /// Takes the current condition of this node and of its connections.
    pub(super) fn observe_node(&mut self, node: Node) {
        for (id, peer) in &node.peers {
            if peer.has_exited && !self.cx.node.peer(*id).has_exited {
                self.groups.iter_mut().for_each(|group| group.leader_exited(&self.cx, *id));
            }
        }

        self.cx.reports.retain(|id, _| node.peers.contains_key(id));
        self.cx.node = node;
    }

    /// Takes the current state of a replica.
    pub(super) fn observe(&mut self, group: ShardId, replica: Replica) {
        self.groups[group.index()].observe(&mut self.cx, replica);
    }

    pub(super) fn handle(&mut self, input: Input) {
        let Machine { cx, groups, .. } = self;
        match input {
            Input::Bootstrap => self.begin_placement(),
            Input::Noticed { group, leader } => groups[group.index()].redirect_if_hung(cx, leader),
            Input::HeartbeatReplied { heartbeat, reply } => self.take_reply(&heartbeat, reply),
            Input::PreVoteGranted { group, from, round } => {
                groups[group.index()].count_pre_vote(cx, from, round)
            }
            Input::Read { id, group, term } => groups[group.index()].begin_read(cx, id, term),
            Input::Move { id, group, target } => groups[group.index()].request(cx, id, target),
            Input::TransferFailed { group, term, to } => {
                groups[group.index()].transfer_failed(cx, term, to)
            }
            Input::BarrierFinished { group, term, is_applied } => {
                groups[group.index()].barrier_finished(cx, term, is_applied)
            }
            Input::Stop => {
                cx.is_stopping = true;
                self.awaits_hand_over = true;
            }
        }
    }

    /// Acts on the observations and inputs so far, and on the timeouts that have expired.
    pub(super) fn advance(&mut self) {
        self.cx.wake_at = Uptime::MAX;
        let has_metadata = self.has_metadata();
        for group in &mut self.groups {
            group.campaign_if_due(&mut self.cx, has_metadata);
            group.finish_reads(&mut self.cx);
            group.advance_transfer(&mut self.cx);
        }

        self.begin_urgent_transfers();
        self.place();
        self.balance_if_due();
        self.send_heartbeats();

        for group in &mut self.groups {
            group.update_gate(&mut self.cx);
            group.check_invariants(&self.cx);
        }
        if self.awaits_hand_over && self.groups.iter().all(|group| group.transfer.is_none()) {
            self.awaits_hand_over = false;
            self.cx.emit(Output::HandedOver);
        }
        assert!(self.cx.wake_at > self.cx.now, "nothing that is due is left undone");
    }

    pub(super) fn poll(&mut self) -> Option<Output> {
        self.cx.outputs.pop_front()
    }

    /// The time of the next timeout. It is at most one heartbeat away.
    pub(super) fn wake_at(&self) -> Uptime {
        self.cx.wake_at
    }

    fn has_metadata(&self) -> bool {
        self.groups[ShardId::METADATA.index()].replica.has_rows()
    }
}

impl Context {
    fn emit(&mut self, output: Output) {
        self.outputs.push_back(output);
    }

    /// Returns whether a time has come. If not, the machine wakes up then.
    fn has_reached(&mut self, at: Uptime) -> bool {
        if at > self.now {
            self.wake_at = self.wake_at.min(at);
        }
        at <= self.now
    }

    /// Returns the end of a timeout that starts now, at which the machine wakes up.
    fn after(&mut self, timeout: Duration) -> Uptime {
        let at = self.now + timeout;
        self.wake_at = self.wake_at.min(at);
        at
    }

    fn next_round(&mut self) -> u64 {
        self.round += 1;
        self.round - 1
    }

    /// Draws a duration from `min` to `max`.
    fn between(&mut self, min: Duration, max: Duration) -> Duration {
        const STEPS: u32 = 1_000;
        self.random = xxh3_64(&self.random.to_le_bytes());
        min + (max - min) / STEPS * (self.random % u64::from(STEPS)) as u32
    }
}

impl GroupState {
    fn observe(&mut self, cx: &mut Context, replica: Replica) {
        let before = std::mem::replace(&mut self.replica, replica);
        let term = self.replica.term;
        // The term that a node finds on its disk has not just begun.
        let has_witnessed = before.term > 0 || self.replica.role == Role::Candidate;
        if term > before.term && self.replica.leader.is_none() && has_witnessed {
            self.term_began(cx);
        }
        // From then on only heartbeats renew the lease, since they tell whether it has a quorum.
        if let Some(leader) =
            self.replica.followed.filter(|_| self.replica.followed != before.followed)
        {
            self.renew_lease(cx, leader.node);
        }

        // The vote changes before the role does.
        let own = Vote { term, node: cx.me };
        let leads = self.replica.role == Role::Leader && self.replica.vote == own;
        if let Some(mut former) = self.leader.take_if(|leader| !leads || leader.term != term) {
            former.reject_reads(cx);
            self.lease_until = self.lease_until.max(cx.now);
            // On a slow disk, openraft reports its new role many seconds after its vote.
            if self.replica.role == Role::Leader && former.term == term {
                cx.emit(Output::StepDown { group: self.id, term });
            }
        }

        if leads && self.leader.is_none() {
            self.leader = Some(Leader { term, since: cx.now, has_news: true, ..Leader::default() });
            self.election = election::Election::default();
        }
        // By now a quorum has accepted the first entry, and can confirm a heartbeat.
        if let Some(leader) = &mut self.leader {
            leader.has_news |= self.replica.is_serving && !before.is_serving;
        }
    }

    /// The state of this node as the leader, unless it has stepped down.
    fn active_leader(&self) -> Option<&Leader> {
        self.leader.as_ref().filter(|leader| leader.standing == Standing::Active)
    }

    fn update_gate(&mut self, cx: &mut Context) {
        let gate = match (&self.transfer, &self.leader) {
            (Some(transfer), _) => transfer.gate(),
            (None, Some(leader)) if leader.standing != Standing::Active => Gate::SteppedDown,
            (None, Some(leader)) if !leader.has_quorum(cx, &self.replica) => Gate::NoQuorum,
            (None, _) => Gate::Open,
        };
        if std::mem::replace(&mut self.gate, gate) != gate {
            cx.emit(Output::Gate { group: self.id, gate });
        }
    }

    fn check_invariants(&self, cx: &Context) {
        let Some(leader) = &self.leader else {
            assert!(self.transfer.is_some() || self.requests.is_empty(), "only a leader moves");
            return;
        };

        let own = Vote { term: leader.term, node: cx.me };
        assert_eq!(self.replica.vote, own, "a leader has voted for no later one");
        assert!(!self.election.is_running(), "a leader does not campaign");
        assert!(!leader.followers.contains_key(&cx.me), "a leader is not its own follower");
        if leader.standing != Standing::Active {
            assert!(leader.reads.is_empty(), "a leader that has stepped down serves no read");
            assert!(self.transfer.is_none(), "a leader that has stepped down has no transfer");
        }
    }
}
