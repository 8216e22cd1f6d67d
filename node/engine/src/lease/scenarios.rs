//! Tests of the rules by which leases end: one leader's holders, and the renewals of two nodes.

use std::{collections::BTreeSet, time::Duration};

use everlog_types::{
    id::{NodeId, ShardId},
    key::WorkflowKey,
    time::Time,
};

use super::{
    Holders, Lease, LeaseChange, LeaseEnd, LeasedTask, NodeRenewals, Renewal, Renewals, Report,
    Round, TaskKind, WorkerKey,
};

const SECOND: Duration = Duration::from_secs(1);
/// The number of the call that has brought the task to a worker that reports.
const CALL: u64 = 5;

#[derive(Clone, Copy, PartialEq)]
enum Node {
    Up,
    Down,
    /// It may be up, but does not respond.
    Slow,
    NotReady,
}

/// A worker that holds one task, and the cluster that watches it.
struct World {
    now: Duration,
    holders: Holders,
    task: LeasedTask,
    nodes: [(Node, Renewals); 2],
    is_suspended: bool,
    is_suspect: bool,
}

impl World {
    /// The nodes have been up for a minute when the task is started.
    fn new(kind: TaskKind, call: Option<u64>) -> World {
        let run = WorkflowKey::new(&"namespace".into(), "order").run("run");
        let started = Time(0) + 60 * SECOND;
        let mut world = World {
            now: Duration::ZERO,
            holders: Holders::default(),
            task: LeasedTask {
                started,
                lease: Lease { worker: 1, call, is_proven: call.is_some() },
                kind,
                run,
            },
            nodes: [(); 2].map(|()| (Node::Up, Renewals::default())),
            is_suspended: false,
            is_suspect: false,
        };
        assert_eq!(world.run(60), None);
        world.renew(0, Renewal::Plain);
        world.change_leader();
        world
    }

    fn reporting() -> World {
        World::new(TaskKind::Activity(5), Some(CALL))
    }

    fn official() -> World {
        World::new(TaskKind::Activity(5), None)
    }

    fn change_leader(&mut self) {
        let shard = ShardId::default();
        self.holders.apply(shard, LeaseChange::AllDropped);
        self.holders.apply(shard, LeaseChange::Began(self.task.clone()));
    }

    fn renew(&mut self, node: usize, renewal: Renewal) {
        self.nodes[node].1.renew(self.now, self.task.worker(), renewal);
    }

    fn restart(&mut self, node: usize) {
        self.nodes[node] = (Node::Up, Renewals::default());
    }

    /// Runs up to this many rounds. Returns the first that ends the lease, and how.
    fn run(&mut self, rounds: u32) -> Option<(u32, LeaseEnd)> {
        (1..=rounds).find_map(|round| Some((round, self.round(SECOND)?)))
    }

    fn round(&mut self, elapsed: Duration) -> Option<LeaseEnd> {
        self.now += elapsed;
        let (now, began) = (self.now, Time(0) + self.now);
        let inquiries = self.holders.inquiries(began);
        self.is_suspect = inquiries.iter().any(|inquiry| inquiry.is_suspect);

        let mut responses = Vec::new();
        for (number, (state, renewals)) in (1..).zip(&mut self.nodes) {
            renewals.tick(now, *state != Node::NotReady);
            let workers = inquiries.iter().filter_map(|inquiry| {
                Some((inquiry.worker.clone(), renewals.last(now, &inquiry.worker)?))
            });
            if matches!(state, Node::Up | Node::NotReady) {
                let response = renewals.response(NodeId::new(number), now);
                responses.push(NodeRenewals { workers: workers.collect(), ..response });
            }
        }

        let is_complete = self.nodes.iter().all(|(state, _)| *state != Node::Slow);
        let suspended =
            BTreeSet::from_iter(self.is_suspended.then(|| self.task.worker().namespace_id)).into();
        let round = Round { began, elapsed, responses, is_complete, suspended };
        self.holders.review(&round).pop().map(|(_, end)| end)
    }
}

fn report(next: u64, held: &[u64], unanswered: &[u64]) -> Renewal {
    Renewal::Report(Report::new(next, held.to_vec(), unanswered.to_vec()))
}

#[test]
fn lease_of_a_silent_worker_lapses_after_its_polls_are_ended() {
    for mut world in [World::reporting(), World::official()] {
        assert_eq!(world.run(4), None);
        assert!(!world.is_suspect);
        assert_eq!(world.run(5), None);
        assert!(world.is_suspect);
        assert_eq!(world.run(1), Some((1, LeaseEnd::Lapsed)));
    }
}

#[test]
fn short_task_causes_no_inquiry() {
    let mut world = World::reporting();
    assert!(world.holders.inquiries(world.task.started + SECOND).is_empty());

    world.holders.apply(ShardId::default(), LeaseChange::Ended(world.task.clone()));
    assert!(world.holders.inquiries(Time::NEVER).is_empty());
}

#[test]
fn worker_that_pauses_and_changes_nodes_keeps_its_task() {
    let mut world = World::reporting();
    for turn in 0..50 {
        assert_eq!(world.run(9), None);
        world.renew(turn % 2, report(CALL + 1, &[CALL], &[]));
    }
}

#[test]
fn new_leader_gives_an_unwatched_worker_time_to_renew() {
    let mut world = World::official();
    world.holders.apply(ShardId::default(), LeaseChange::AllDropped);
    assert_eq!(world.run(50), None);

    world.change_leader();
    assert_eq!(world.run(20), Some((7, LeaseEnd::Lapsed)));
}

#[test]
fn silence_does_not_grow_while_a_node_could_hide_a_renewal() {
    let mut world = World::reporting();
    assert_eq!(world.run(3), None);
    world.nodes[1].0 = Node::Slow;
    assert_eq!(world.run(100), None);

    world.nodes[1].0 = Node::Down;
    assert_eq!(world.run(20), Some((7, LeaseEnd::Lapsed)));
}

#[test]
fn stalled_cluster_ends_no_lease() {
    let mut world = World::reporting();
    assert_eq!(world.run(3), None);
    assert_eq!(world.round(60 * SECOND), None);
    assert_eq!(world.run(20), Some((10, LeaseEnd::Lapsed)));
}

#[test]
fn worker_gets_time_to_leave_a_dead_node() {
    let mut world = World::reporting();
    assert_eq!(world.run(3), None);
    world.nodes[0].0 = Node::Down;
    assert_eq!(world.run(20), Some((10, LeaseEnd::Lapsed)));
}

#[test]
fn worker_gets_time_to_return_to_a_restarted_node() {
    for (mut world, rounds) in [(World::reporting(), 11), (World::official(), 31)] {
        assert_eq!(world.run(8), None);
        world.restart(0);
        assert_eq!(world.run(60), Some((rounds, LeaseEnd::Lapsed)));
    }

    let mut world = World::official();
    assert_eq!(world.run(8), None);
    world.restart(1);
    assert_eq!(world.run(60), Some((2, LeaseEnd::Lapsed)), "it has not used that node");
}

#[test]
fn official_worker_that_is_not_known_to_renew_keeps_its_task() {
    for (mut world, expected) in [(World::official(), None), (World::reporting(), Some(13))] {
        world.restart(0);
        assert_eq!(world.run(100).map(|(round, _)| round), expected);
        assert_eq!(world.is_suspect, expected.is_some());
    }
}

#[test]
fn official_worker_that_dies_with_its_node_loses_a_proven_lease() {
    let mut world = World::official();
    world.task.lease.is_proven = true;
    world.change_leader();
    world.nodes[0].0 = Node::Down;
    assert_eq!(world.run(60), Some((13, LeaseEnd::Lapsed)));
}

#[test]
fn node_that_has_restarted_before_the_task_began_excuses_no_worker() {
    let mut world = World::official();
    world.holders.apply(ShardId::default(), LeaseChange::AllDropped);
    world.restart(1);
    assert_eq!(world.run(3), None);

    world.task.lease.is_proven = true;
    world.task.started = Time(0) + world.now;
    world.change_leader();
    world.nodes[0].0 = Node::Down;
    assert_eq!(world.run(60), Some((13, LeaseEnd::Lapsed)));
}

#[test]
fn official_worker_whose_control_poll_hangs_on_a_dead_node_lives_by_its_other_calls() {
    let mut world = World::official();
    assert_eq!(world.run(3), None);
    world.nodes[0].0 = Node::Down;
    for _ in 0..20 {
        assert_eq!(world.run(6), None);
        world.renew(1, Renewal::Incidental);
    }
    assert_eq!(world.run(60), Some((10, LeaseEnd::Lapsed)));
}

#[test]
fn other_calls_neither_prove_a_lease_nor_undo_a_waiver() {
    let mut world = World::official();
    world.restart(0);
    world.renew(1, Renewal::Incidental);
    assert_eq!(world.run(100), None);

    world.renew(1, Renewal::Waiver);
    world.renew(1, Renewal::Incidental);
    assert_eq!(world.run(5), Some((1, LeaseEnd::Waived)));
}

#[test]
fn node_that_is_not_ready_delays_a_lapse_only_if_no_node_is() {
    let mut world = World::reporting();
    world.nodes[0].0 = Node::NotReady;
    assert_eq!(world.run(60), Some((10, LeaseEnd::Lapsed)));

    let mut world = World::reporting();
    world.nodes.iter_mut().for_each(|(state, _)| *state = Node::NotReady);
    assert_eq!(world.run(200), None);

    let mut world = World::reporting();
    world.restart(0);
    world.nodes[0].0 = Node::NotReady;
    assert_eq!(world.run(200), Some((90, LeaseEnd::Lapsed)), "it has never been ready");
}

#[test]
fn official_worker_may_back_off_after_an_error() {
    // The pauses before its failed polls, and the time after the last one.
    for (pauses, rounds) in [(&[0][..], 10), (&[0, 1, 2, 4, 8, 16], 41), (&[0, 8], 10)] {
        let mut world = World::official();
        for pause in pauses {
            assert_eq!(world.run(*pause), None);
            world.renew(0, Renewal::Plain);
            world.nodes[0].1.fail_poll(world.now, &world.task.worker());
        }
        assert_eq!(world.run(60), Some((rounds, LeaseEnd::Lapsed)), "{pauses:?}");
    }

    let mut world = World::official();
    world.is_suspended = true;
    assert_eq!(world.run(60), None);
    world.is_suspended = false;
    assert_eq!(world.run(60), Some((30, LeaseEnd::Lapsed)));
}

#[test]
fn renewal_ends_the_leases_that_it_gives_up() {
    let activity = TaskKind::Activity(5);
    for (kind, renewal, expected) in [
        (activity, report(CALL + 1, &[], &[CALL]), Some(LeaseEnd::Unreceived)),
        (TaskKind::Workflow, report(CALL + 1, &[], &[CALL]), Some(LeaseEnd::Unreceived)),
        (activity, report(CALL + 1, &[], &[]), None),
        (activity, report(CALL + 9, &[CALL + 2, CALL, 1], &[]), None),
        // It was sent before the call was made.
        (activity, report(CALL, &[], &[]), None),
        (activity, Renewal::Waiver, Some(LeaseEnd::Waived)),
    ] {
        let mut world = World::new(kind, Some(CALL));
        world.renew(0, renewal.clone());
        assert_eq!(world.run(5).map(|(_, end)| end), expected, "{kind:?} {renewal:?}");
    }
}

#[test]
fn task_that_a_live_worker_does_not_hold_lapses_after_its_time_to_return() {
    for kind in [TaskKind::Activity(5), TaskKind::Workflow] {
        let mut world = World::new(kind, Some(CALL));
        assert_eq!(world.run(8), None);
        world.renew(0, report(CALL + 1, &[], &[]));
        assert_eq!(world.run(5), Some((2, LeaseEnd::Lapsed)));
    }
}

#[test]
fn renewal_that_does_not_fit_still_counts() {
    let worker = |id| WorkerKey { namespace_id: "namespace".into(), id };
    let mut renewals = Renewals::with_capacity(4096);
    for id in 0..1000 {
        renewals.renew(SECOND, worker(id), Renewal::Plain);
    }
    assert!((0..1000).all(|id| renewals.last(SECOND, &worker(id)).is_some()));

    let later = 1000 * SECOND;
    renewals.tick(later, true);
    assert!((0..1000).all(|id| renewals.last(later, &worker(id)).is_none()));
}
