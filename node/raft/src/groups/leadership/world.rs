//! Three real [`Machine`]s on an abstract Raft, for the [tests](super::tests) and the
//! [model](super::model).
//!
//! The only entries are the first of each term. A message waits in [`World::messages`] until it is
//! delivered, so the caller decides about delay, order and loss. Each node has its own clock.

use std::collections::{BTreeMap, BTreeSet};

use everlog_types::id::{NodeId, ShardId};

use super::view::{LogPosition, Node, Peer, Replica, Role, Uptime, Vote};
use super::{Heartbeat, Input, Machine, Output, Reply, Timeouts};

pub(super) const NODES: [NodeId; 3] = [NodeId::new(1), NodeId::new(2), NodeId::new(3)];

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct World {
    processes: BTreeMap<NodeId, Process>,
    /// Oldest first.
    pub messages: Vec<Message>,
    /// The outputs that are addressed to callers, and to the rest of the node.
    pub outcomes: Vec<(NodeId, Output)>,
    /// The latest leader that each group has elected.
    pub elected: BTreeMap<ShardId, Vote>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Process {
    machine: Machine,
    now: Uptime,
    node: Node,
    replicas: Vec<Replica>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Message {
    pub from: NodeId,
    pub to: NodeId,
    pub body: Body,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum Body {
    Heartbeat(Heartbeat),
    HeartbeatReply(Heartbeat, Reply),
    PreVote { group: ShardId, round: u64, last_log: Option<LogPosition> },
    PreVoteGranted { group: ShardId, round: u64 },
    Vote { group: ShardId, vote: Vote, last_log: Option<LogPosition> },
    Append { group: ShardId, leader: Vote },
    Transfer { group: ShardId, leader: Vote },
}

impl World {
    /// Creates a cluster that has been bootstrapped, and has no leaders yet.
    pub(super) fn new(groups: u64, timeouts: Timeouts) -> World {
        let replica = Replica {
            role: Role::Follower,
            configurations: vec![BTreeSet::from(NODES)],
            last_log: Some(LogPosition { leader: Vote::default(), index: 1 }),
            may_follow: true,
            is_trusted: true,
            ..Replica::default()
        };
        let process = |me: NodeId| {
            let connected = Peer { is_connected: true, ..Peer::default() };
            let peers = others(me).map(|peer| (peer, connected)).collect();
            Process {
                machine: Machine::new(me, groups, timeouts, me.get()),
                now: Uptime::ZERO,
                node: Node { peers, ..Node::default() },
                replicas: vec![replica.clone(); groups as usize],
            }
        };

        World {
            processes: NODES.into_iter().map(|me| (me, process(me))).collect(),
            messages: Vec::new(),
            outcomes: Vec::new(),
            elected: BTreeMap::new(),
        }
    }

    pub(super) fn now(&self, node: NodeId) -> Uptime {
        self.processes[&node].now
    }

    pub(super) fn wake_at(&self, node: NodeId) -> Uptime {
        self.processes[&node].machine.wake_at()
    }

    pub(super) fn replica(&self, node: NodeId, group: ShardId) -> &Replica {
        &self.processes[&node].replicas[group.index()]
    }

    /// The condition of a node. The machine sees a change when it next wakes up.
    pub(super) fn node(&mut self, node: NodeId) -> &mut Node {
        &mut self.process(node).node
    }

    fn process(&mut self, node: NodeId) -> &mut Process {
        self.processes.get_mut(&node).expect("one of the nodes")
    }

    pub(super) fn replica_mut(&mut self, node: NodeId, group: ShardId) -> &mut Replica {
        &mut self.process(node).replicas[group.index()]
    }

    /// Sets the clock of a node, whose machine then observes everything.
    pub(super) fn wake(&mut self, node: NodeId, now: Uptime) {
        let process = self.process(node);
        process.now = now;
        process.machine.set_time(now);
        self.observe(node);
        self.advance(node);
    }

    pub(super) fn handle(&mut self, node: NodeId, input: Input) {
        self.observe(node);
        self.process(node).machine.handle(input);
        self.advance(node);
    }

    fn observe(&mut self, node: NodeId) {
        let Process { machine, node, replicas, .. } = self.process(node);
        for (group, replica) in ShardId::all(replicas.len() as u64).zip(replicas) {
            machine.observe(group, replica.clone());
        }
        machine.observe_node(node.clone());
    }

    fn advance(&mut self, me: NodeId) {
        self.process(me).machine.advance();
        while let Some(output) = self.process(me).machine.poll() {
            match output {
                Output::Heartbeat(heartbeat) => {
                    self.send(me, heartbeat.to, Body::Heartbeat(heartbeat))
                }
                Output::Replicate { group } => self.replicate(me, group),
                Output::RequestPreVote { group, to, round, last_log } => {
                    self.send(me, to, Body::PreVote { group, round, last_log })
                }
                Output::Campaign { group, term } if self.replica(me, group).term == term => {
                    self.campaign(me, group)
                }
                Output::Transfer { group, term, to, .. } => {
                    self.send(me, to, Body::Transfer { group, leader: Vote { term, node: me } })
                }
                Output::Campaign { .. } | Output::Lagging { .. } => {}
                outcome => self.outcomes.push((me, outcome)),
            }
        }
    }

    fn send(&mut self, from: NodeId, to: NodeId, body: Body) {
        let message = Message { from, to, body };
        if !self.messages.contains(&message) {
            self.messages.push(message);
        }
    }

    /// Starts an election without a pre-vote, as a transfer or the bootstrap does.
    pub(super) fn campaign(&mut self, me: NodeId, group: ShardId) {
        let replica = self.replica_mut(me, group);
        let vote = Vote { term: replica.term + 1, node: me };
        adopt(replica, vote);
        replica.role = Role::Candidate;

        let last_log = replica.last_log;
        others(me).for_each(|to| self.send(me, to, Body::Vote { group, vote, last_log }));
    }

    fn replicate(&mut self, me: NodeId, group: ShardId) {
        let replica = self.replica(me, group);
        let leader = replica.vote;
        if replica.role == Role::Leader {
            others(me).for_each(|to| self.send(me, to, Body::Append { group, leader }));
        }
    }

    pub(super) fn deliver(&mut self, Message { from, to, body }: Message) {
        match body {
            Body::Heartbeat(heartbeat) => {
                self.observe(to);
                let reply = self.process(to).machine.answer_heartbeat(from, &heartbeat.claims);
                self.send(to, from, Body::HeartbeatReply(heartbeat, reply));
                self.advance(to);
            }
            Body::HeartbeatReply(heartbeat, reply) => {
                // As in the driver, the machine may not have seen the latest vote.
                self.process(to).machine.handle(Input::HeartbeatReplied { heartbeat, reply });
                self.advance(to);
            }
            Body::PreVote { group, round, last_log } => {
                self.observe(to);
                if self.process(to).machine.answer_pre_vote(group, last_log) {
                    self.send(to, from, Body::PreVoteGranted { group, round });
                }
                self.advance(to);
            }
            Body::PreVoteGranted { group, round } => {
                self.handle(to, Input::PreVoteGranted { group, from, round })
            }
            Body::Vote { group, vote, last_log } => self.vote(to, group, vote, last_log),
            Body::Append { group, leader } => self.append(to, group, leader),
            Body::Transfer { group, leader } if self.replica(to, group).vote == leader => {
                self.campaign(to, group)
            }
            Body::Transfer { group, leader } => {
                self.handle(from, Input::TransferFailed { group, term: leader.term, to })
            }
        }
    }

    /// One vote besides the candidate's own is a quorum.
    fn vote(&mut self, me: NodeId, group: ShardId, vote: Vote, last_log: Option<LogPosition>) {
        let voter = self.replica_mut(me, group);
        if vote <= voter.vote || last_log < voter.last_log {
            return;
        }
        adopt(voter, vote);

        let candidate = self.replica_mut(vote.node, group);
        if candidate.vote != vote || candidate.role != Role::Candidate {
            return;
        }
        candidate.role = Role::Leader;
        candidate.leader = Some(vote.node);
        candidate.acknowledged = others(vote.node).map(|node| (node, None)).collect();
        candidate.last_log = last_log.map(|it| LogPosition { leader: vote, index: it.index + 1 });

        let elected = self.elected.entry(group).or_default();
        *elected = vote.max(*elected);
        self.replicate(vote.node, group);
    }

    fn append(&mut self, me: NodeId, group: ShardId, leader: Vote) {
        let sender = self.replica(leader.node, group).clone();
        let receiver = self.replica_mut(me, group);
        if sender.vote != leader {
            return;
        }
        if receiver.vote > leader {
            let later = receiver.vote;
            return adopt(self.replica_mut(leader.node, group), later);
        }

        let index = sender.last_log.expect("a leader has an entry").index;
        adopt(receiver, leader);
        receiver.leader = Some(leader.node);
        receiver.followed = Some(leader);
        receiver.last_log = sender.last_log;
        receiver.commit_index = index;

        let sender = self.replica_mut(leader.node, group);
        sender.acknowledged.insert(me, Some(index));
        sender.commit_index = index;
        sender.is_serving = true;
    }
}

/// Makes a replica a follower that has given this vote, and knows no leader.
fn adopt(replica: &mut Replica, vote: Vote) {
    replica.vote = vote;
    replica.term = vote.term;
    replica.role = Role::Follower;
    replica.leader = None;
    replica.is_serving = false;
    replica.acknowledged.clear();
}

pub(super) fn others(me: NodeId) -> impl Iterator<Item = NodeId> {
    NODES.into_iter().filter(move |node| *node != me)
}
