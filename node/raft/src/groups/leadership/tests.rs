//! Scenarios on a [`World`] whose clocks agree, and whose network has no delay.

use std::collections::BTreeSet;
use std::time::Duration;

use everlog_common::config;
use everlog_types::id::{NodeId, ShardId};
use xxhash_rust::xxh3::xxh3_64;

use super::view::Vote;
use super::world::{Message, NODES, World, others};
use super::{Gate, Input, Output, Target, Timeouts, TransferError};
use crate::health::Grade;
use crate::transport::LeaderZones;

const GROUPS: u64 = 12;
const SECOND: Duration = Duration::from_secs(1);
const FIRST: ShardId = ShardId::METADATA;
const ONE: NodeId = NODES[0];
const TWO: NodeId = NODES[1];
const THREE: NodeId = NODES[2];

struct Cluster {
    world: World,
    now: Duration,
    /// No message reaches or leaves these nodes.
    isolated: BTreeSet<NodeId>,
}

impl Cluster {
    /// Bootstraps a cluster on node 1, and runs it until its leaders are no longer new.
    fn start() -> Cluster {
        let mut cluster = Cluster::bootstrap();
        cluster.run(10 * SECOND);
        cluster.world.outcomes.clear();
        cluster
    }

    fn bootstrap() -> Cluster {
        let mut world = World::new(GROUPS, Timeouts::new(&config::Raft::default()));
        world.handle(ONE, Input::Bootstrap);
        ShardId::all(GROUPS).for_each(|group| world.campaign(ONE, group));
        Cluster { world, now: Duration::ZERO, isolated: BTreeSet::new() }
    }

    fn run(&mut self, duration: Duration) {
        let until = self.now + duration;
        while self.now < until {
            NODES.into_iter().for_each(|node| self.world.wake(node, self.now));
            while !self.world.messages.is_empty() {
                let message = self.world.messages.remove(0);
                if !self.is_lost(&message) {
                    self.world.deliver(message);
                }
            }

            // A change of a role wakes the driver.
            NODES.into_iter().for_each(|node| self.world.wake(node, self.now));
            let next = NODES.map(|node| self.world.wake_at(node)).into_iter().min();
            self.now = next.expect("there are nodes").min(until);
        }
    }

    fn is_lost(&self, message: &Message) -> bool {
        self.isolated.contains(&message.from) || self.isolated.contains(&message.to)
    }

    /// The number of groups that each node was the last to be elected in.
    fn led(&self) -> [usize; 3] {
        NODES.map(|node| self.world.elected.values().filter(|vote| vote.node == node).count())
    }

    fn has_output(&self, node: NodeId, output: Output) -> bool {
        self.world.outcomes.contains(&(node, output))
    }
}

#[test]
fn a_new_cluster_is_spread_when_it_is_placed() {
    let mut cluster = Cluster::bootstrap();
    while !cluster.has_output(ONE, Output::Placed) {
        cluster.run(Duration::from_millis(1));
    }

    assert_eq!(cluster.led(), [4, 4, 4]);
    assert!(cluster.now < SECOND);
}

#[test]
fn a_healthy_cluster_holds_no_election() {
    let mut cluster = Cluster::start();
    let before = cluster.world.elected.clone();
    cluster.run(60 * SECOND);
    assert_eq!(cluster.world.elected, before);
}

#[test]
fn the_others_divide_the_groups_of_a_silent_node_and_return_them() {
    let mut cluster = Cluster::start();
    cluster.isolated.insert(TWO);
    cluster.run(2 * SECOND);
    assert_eq!(cluster.led(), [6, 0, 6]);

    cluster.isolated.clear();
    cluster.run(20 * SECOND);
    assert_eq!(cluster.led(), [4, 4, 4]);
}

#[test]
fn a_leader_without_a_quorum_closes_its_gate_and_confirms_no_read() {
    let mut cluster = Cluster::start();
    cluster.isolated.insert(ONE);
    cluster.world.handle(ONE, Input::Read { id: 7, group: FIRST, term: 1 });
    cluster.run(2 * SECOND);

    assert!(cluster.has_output(ONE, Output::ConfirmRead { id: 7, is_confirmed: false }));
    assert!(cluster.has_output(ONE, Output::Gate { group: FIRST, gate: Gate::NoQuorum }));
}

#[test]
fn leaders_spread_within_the_preferred_zone() {
    let mut cluster = Cluster::start();
    for node in NODES {
        cluster.world.node(node).zones = LeaderZones(vec![[TWO, THREE].into()]);
    }
    cluster.run(20 * SECOND);
    assert_eq!(cluster.led(), [0, 6, 6]);
}

#[test]
fn an_unhealthy_node_hands_its_groups_to_both_others() {
    let mut cluster = Cluster::start();
    cluster.world.node(THREE).health = Grade::Unhealthy;
    cluster.run(SECOND);
    assert_eq!(cluster.led(), [6, 6, 0]);
}

#[test]
fn a_failed_transfer_costs_no_election() {
    let mut cluster = Cluster::start();
    let before = cluster.world.elected[&FIRST];
    cluster.world.handle(ONE, Input::Move { id: 7, group: FIRST, target: Target::Node(TWO) });
    cluster.isolated.insert(TWO);
    cluster.run(5 * SECOND);

    let outcome = Err(TransferError::Timeout { group: FIRST, to: TWO });
    assert!(cluster.has_output(ONE, Output::Moved { id: 7, outcome }));
    assert!(cluster.has_output(ONE, Output::Gate { group: FIRST, gate: Gate::Open }));
    assert_eq!(cluster.world.elected[&FIRST], before);
}

#[test]
fn a_transfer_waits_for_the_soft_state_but_not_forever() {
    for is_committed in [true, false] {
        let mut cluster = Cluster::start();
        let moved = Output::Moved { id: 7, outcome: Ok(()) };
        cluster.world.replica_mut(ONE, FIRST).has_soft_state = true;
        cluster.world.handle(ONE, Input::Move { id: 7, group: FIRST, target: Target::Node(TWO) });
        cluster.run(SECOND);
        assert!(cluster.has_output(ONE, Output::Gate { group: FIRST, gate: Gate::Draining }));
        assert!(!cluster.has_output(ONE, moved.clone()));

        cluster.world.replica_mut(ONE, FIRST).has_soft_state = !is_committed;
        cluster.run(if is_committed { SECOND / 2 } else { 2 * SECOND });
        assert!(cluster.has_output(ONE, moved));
    }
}

#[test]
fn a_leader_that_has_stepped_down_resumes_only_after_a_barrier() {
    let mut cluster = Cluster::start();
    let group = FIRST;
    let term = cluster.world.elected[&group].term;
    cluster.isolated.insert(ONE);
    for health in [Grade::Unable, Grade::Healthy] {
        cluster.world.node(ONE).health = health;
        cluster.run(SECOND / 10);
    }
    assert!(cluster.has_output(ONE, Output::StepDown { group, term }));
    assert!(cluster.has_output(ONE, Output::WriteBarrier { group, term }));
    assert!(!cluster.has_output(ONE, Output::Resume { group, term }));

    cluster.world.handle(ONE, Input::BarrierFinished { group, term, is_applied: true });
    assert!(cluster.has_output(ONE, Output::Resume { group, term }));
}

#[test]
fn a_leader_steps_down_with_its_vote_however_late_its_role_changes() {
    let mut cluster = Cluster::start();
    let term = cluster.world.elected[&FIRST].term;
    cluster.world.replica_mut(ONE, FIRST).vote = Vote { term: term + 1, node: TWO };
    cluster.world.wake(ONE, cluster.now);

    assert!(cluster.has_output(ONE, Output::StepDown { group: FIRST, term }));
}

#[test]
fn the_leaders_come_to_rest_after_any_faults() {
    for seed in 0..20_u64 {
        let mut cluster = Cluster::start();
        let mut state = seed;
        let mut below = |bound: u64| {
            state = xxh3_64(&state.to_le_bytes());
            state % bound
        };

        for id in 0..30 {
            let node = NODES[below(3) as usize];
            let group = ShardId::from_group(below(GROUPS)).expect("a group");
            match below(6) {
                0 => drop(cluster.isolated.insert(node)),
                1 => cluster.isolated.clear(),
                2 => cluster.world.node(node).health = Grade::Unhealthy,
                3 => cluster.world.node(node).health = Grade::Healthy,
                4 => cluster.world.handle(node, Input::Move { id, group, target: Target::Any }),
                _ => {
                    let is_connected = below(2) == 0;
                    let peer = others(node).nth(below(2) as usize).expect("two peers");
                    cluster.world.node(node).peers.entry(peer).or_default().is_connected =
                        is_connected;
                }
            }
            cluster.run(Duration::from_millis(below(2_000)));
        }

        cluster.isolated.clear();
        for node in NODES {
            let node = cluster.world.node(node);
            node.health = Grade::Healthy;
            node.peers.values_mut().for_each(|peer| peer.is_connected = true);
        }
        cluster.run(30 * SECOND);
        let at_rest = cluster.world.elected.clone();
        cluster.run(10 * SECOND);

        assert_eq!(cluster.led(), [4, 4, 4], "seed {seed}");
        assert_eq!(cluster.world.elected, at_rest, "seed {seed}");
    }
}
