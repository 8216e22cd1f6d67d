//! Proposals, linearizable reads and the size of the log.

use std::time::Duration;

use everlog_common::message_sizes::ENTRY_BYTES_MAX;
use everlog_raft::groups::{ChangeError, NotProposed, ProposeError, ReadError, Step};
use everlog_raft_store::{Payload, disk::DataDisk as _};
use everlog_types::id::NodeId;

use crate::harness::Cluster;
use everlog_raft_store::counting_machine::{applied_entries, payload};

#[test]
fn a_single_node_serves_without_an_election_timeout() {
    let cluster = Cluster::start(1, |config| {
        (config.raft.election_min_ms, config.raft.election_max_ms) = (500_000, 600_000)
    });
    let (id, term) = cluster.leader(2);
    assert_eq!(cluster.propose(id, 2, term, "hello").expect("applied").reply, "hello");
    assert_eq!(applied_entries(cluster.store(id), 2), 1);
}

#[test]
fn proposals_are_fenced_by_their_term() {
    let cluster = Cluster::start(3, |_| {});
    let (leader, term) = cluster.leader(0);
    let last = cluster.group(leader, 0).status().last_log_index;
    for wrong in [0, term - 1, term + 1] {
        let rejected = cluster.propose(leader, 0, wrong, "no").expect_err("another term");
        assert!(matches!(rejected, ProposeError::NotLeader { .. }), "term {wrong}: {rejected}");
    }
    let rejected = cluster.propose(cluster.other(&[leader]), 0, term, "no");
    assert_eq!(rejected, Err(ProposeError::NotLeader { leader: Some(NodeId::new(leader)) }));
    assert_eq!(cluster.group(leader, 0).status().last_log_index, last, "nothing was appended");
}

#[test]
fn proposals_keep_their_order() {
    const COUNT: u64 = 500;
    let cluster = Cluster::start(3, |_| {});
    let (leader, term) = cluster.leader(0);
    let group = cluster.group(leader, 0);
    let first = group.status().last_log_index + 1;
    // All are queued before the first is awaited.
    let proposals = (0..COUNT).map(|at| group.propose(term, payload(&at.to_string())));
    for (at, outcome) in
        (0..).zip(cluster.run(async { futures::future::join_all(proposals).await }))
    {
        let applied = outcome.expect("applied");
        assert_eq!((applied.index, applied.reply), (first + at, at.to_string().into()));
    }
    assert_eq!(cluster.converged(0), COUNT);
}

/// The size limits of all layers agree: every entry that is accepted can be replicated.
#[test]
#[ignore = "slow: run by `cargo x slow`"]
fn the_largest_entry_is_replicated_and_a_larger_one_is_rejected() {
    let cluster = Cluster::start(3, |_| {});
    let (leader, term) = cluster.leader(1);
    let group = cluster.group(leader, 1);
    let propose =
        |bytes| cluster.run(async { group.propose(term, Payload::new(vec![b'x'; bytes])).await });
    assert!(matches!(
        propose(ENTRY_BYTES_MAX + 1),
        Err(ProposeError::NotProposed(NotProposed::TooLarge))
    ));
    propose(ENTRY_BYTES_MAX).expect("applied");
    for id in cluster.ids() {
        cluster.wait_until("the replica has applied it", || {
            applied_entries(cluster.store(id), 1) == 1
        });
    }
}

#[test]
fn reads_are_confirmed_by_a_quorum() {
    let mut cluster = Cluster::start(3, |_| {});
    let (leader, term) = cluster.leader(0);
    let written = cluster.propose(leader, 0, term, "x").expect("applied");
    let group = cluster.group(leader, 0);
    assert!(cluster.run(group.read_index()).expect("confirmed") >= written.index);

    let follower = cluster.group(cluster.other(&[leader]), 0);
    assert_eq!(
        cluster.run(follower.read_index()),
        Err(ReadError::NotLeader { leader: Some(NodeId::new(leader)) })
    );

    // The isolated node still considers itself the leader, and must not serve reads.
    for id in cluster.ids().into_iter().filter(|id| *id != leader) {
        cluster.kill(id);
    }
    let started = cluster.now();
    assert_eq!(cluster.run(group.read_index()), Err(ReadError::NoQuorum));
    assert!(cluster.now() - started < Duration::from_secs(3));

    // Once its lease has expired, it rejects writes too.
    cluster.wait_until("writes are rejected", || {
        let proposal =
            tokio::time::timeout(Duration::from_millis(100), group.propose(term, payload("lost")));
        matches!(cluster.run(proposal), Ok(Err(ProposeError::NotProposed(_))))
    });
}

#[test]
#[expect(clippy::disallowed_methods, reason = "the store deletes segments on a thread of its own")]
fn the_log_is_purged_by_size_too() {
    const LOG_BYTES_MAX: u64 = 4 << 20;
    let cluster = Cluster::start(1, |config| config.store.log_bytes_max = LOG_BYTES_MAX);
    let large = "x".repeat(400_000);
    for _ in 0..30 {
        cluster.propose_anywhere(1, &large);
    }
    // The few old entries of the other shards must not pin the oldest segment.
    cluster.wait_until("the log is within its limit", || {
        std::thread::sleep(Duration::from_millis(5));
        cluster.disks[&1].dir_bytes("log") <= LOG_BYTES_MAX
    });
    cluster.propose_anywhere(1, "one more");
}

/// Recovery relies on it: if the two that agree then lose their disks, the other two know nothing
/// of later writes.
#[test]
fn half_of_the_voters_cannot_remove_a_voter() {
    let mut cluster = Cluster::start(4, |config| config.raft.replicas = 5);
    let (leader, term) = cluster.leader(0);
    let group = cluster.group(leader, 0);
    let mut voters = group.membership().voters;
    assert_eq!(voters.len(), 4);

    let removed = cluster.other(&[leader]);
    let lagging = cluster.other(&[leader, removed]);
    cluster.propose(leader, 0, term, "before").expect("applied");
    cluster.kill(removed);
    cluster.kill(lagging);
    voters.remove(&NodeId::new(removed));
    let changed = cluster.run(group.change_members(Step::SetVoters(voters)));

    assert!(matches!(changed, Err(ChangeError::Timeout)), "{changed:?}");
    assert_eq!(group.status().configurations.len(), 2, "the joint configuration is appended");
}
