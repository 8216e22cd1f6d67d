//! Catching up by snapshot, at the least possible cost to the other members.

use std::time::Duration;

use everlog_common::random;
use everlog_raft::groups::Target;
use everlog_raft_store::{Scope, disk::DataDisk as _};
use everlog_types::id::NodeId;

use crate::harness::Cluster;

/// Takes a snapshot of group 0 on a node, and purges its log up to `index`.
fn purge(cluster: &Cluster, id: u64, index: u64) {
    let group = cluster.group(id, 0);
    cluster.wait_until("the log is purged", || {
        cluster
            .run(async { group.snapshot().await.and(group.purge(index).await) })
            .expect("the group runs");
        group.status().purged_index >= index
    });
}

/// Starts a cluster whose group 0 has purged its log past a member that is down. Returns the leader
/// and that member.
fn with_absent_member(entry_bytes: usize) -> (Cluster, u64, u64) {
    let mut cluster = Cluster::start(3, |config| {
        config.raft.shards = 1;
        config.raft.snapshot_keep_entries = 0;
        config.raft.snapshot_bytes_per_second = 1 << 20;
    });
    let (leader, _) = cluster.leader(0);
    let absent = cluster.other(&[leader]);
    cluster.kill(absent);
    // Random, so that it does not compress.
    let text: String = (0..entry_bytes).map(|_| char::from(random::seed() as u8 % 128)).collect();
    let last = (0..20).map(|_| cluster.propose_anywhere(0, &text).index).max().expect("entries");
    for id in cluster.ids() {
        purge(&cluster, id, last);
    }
    (cluster, leader, absent)
}

fn snapshots_sent(cluster: &Cluster) -> u64 {
    cluster.ids().into_iter().map(|id| cluster.store(id).metrics().snapshots_written).sum()
}

/// Starts the member, and waits until a part of a snapshot has arrived there.
fn start_transfer(cluster: &mut Cluster, member: u64) {
    cluster.start_node(member);
    cluster.wait_until("a snapshot arrives", || {
        cluster.disks[&member].dir_bytes("sstables") >= 1 << 20
    });
    assert_eq!(cluster.store(member).metrics().snapshots_installed, 0, "the transfer is in flight");
}

fn wait_caught_up(cluster: &Cluster, member: u64) {
    let last = cluster.propose_anywhere(0, "last").index;
    cluster.wait_until("the member has caught up", || {
        cluster.group(member, 0).status().applied_index >= last
    });
}

#[test]
fn a_follower_catches_up_by_snapshot() {
    const COUNT: u64 = 300;
    let mut cluster = Cluster::start(3, |config| {
        config.raft.snapshot_entries = 50;
        config.raft.snapshot_keep_entries = 10;
        config.raft.lag_entries_max = 100;
    });
    let (leader, term) = cluster.leader(0);
    let absent = cluster.other(&[leader]);
    cluster.kill(absent);
    for at in 0..COUNT {
        cluster.propose(leader, 0, term, &at.to_string()).expect("applied");
    }
    purge(&cluster, leader, COUNT - 20);

    cluster.start_node(absent);
    assert_eq!(cluster.converged(0), COUNT);
    assert_eq!(cluster.store(absent).metrics().snapshots_installed, 1);
}

/// The absence takes more than the log's limit. Meanwhile the others erase the entries that the
/// member has, and the leader changes.
#[test]
#[ignore = "slow: run by `cargo x slow`"]
fn a_returning_member_gets_the_log_if_that_is_smaller_than_a_snapshot() {
    const ENTRY_BYTES: usize = 256 << 10;
    let text: String = (0..ENTRY_BYTES).map(|_| char::from(random::seed() as u8 % 128)).collect();
    for (stored_entries, snapshots) in [(60, 0), (0, 1)] {
        let mut cluster = Cluster::start(3, |config| {
            config.raft.shards = 1;
            config.raft.snapshot_entries = 4;
            config.raft.snapshot_keep_entries = 4;
            config.store.log_bytes_max = 4 << 20;
        });
        let write = |cluster: &Cluster, entries| {
            for _ in 0..entries {
                cluster.propose_anywhere(0, &text);
                cluster.run_for(Duration::from_millis(250));
            }
        };
        write(&cluster, stored_entries);

        let (leader, _) = cluster.leader(0);
        let absent = cluster.other(&[leader]);
        let present = [leader, cluster.other(&[leader, absent])];
        let erase = |id| cluster.run_unlimited(cluster.store(id).erase_tables(Scope::Marked));
        let erased = present.map(|id| erase(id).expect("the tables are erased"));
        cluster.converged(0);
        cluster.kill(absent);
        cluster.run_for(Duration::from_secs(3));
        for (id, erased) in present.into_iter().zip(erased) {
            cluster.run_unlimited(cluster.store(id).erase_log(erased)).expect("the log is erased");
        }

        write(&cluster, 24);
        cluster.run(cluster.group(leader, 0).transfer_leader(Target::Any)).expect("a transfer");
        cluster.run_for(Duration::from_secs(3));

        cluster.start_node(absent);
        assert_eq!(cluster.converged(0), stored_entries + 24);
        assert_eq!(cluster.store(absent).metrics().snapshots_installed, snapshots);
        cluster.wait_until("the log is within its limit again", || {
            cluster.ids().into_iter().all(|id| cluster.store(id).metrics().log_segments <= 4)
        });
    }
}

#[test]
fn replayed_entries_are_purged_only_after_a_checkpoint() {
    const COUNT: u64 = 200;
    let crash = |cluster: &mut Cluster| {
        // `kill` alone would close the store, which takes a checkpoint.
        let disk = cluster.disks[&1].copy(0);
        cluster.kill(1);
        cluster.disks.insert(1, disk);
        cluster.start_node(1);
    };

    let mut cluster = Cluster::start(1, |config| config.raft.snapshot_keep_entries = 0);
    for at in 0..COUNT {
        cluster.propose_anywhere(0, &at.to_string());
    }

    crash(&mut cluster);
    cluster.wait_until("the log is purged", || cluster.group(1, 0).status().purged_index > 1);
    // This makes the record of the purge durable.
    cluster.propose_anywhere(0, "after the purge");

    crash(&mut cluster);
    cluster.propose_anywhere(0, "after all others");
    assert_eq!(cluster.converged(0), COUNT + 2);
}

#[test]
fn no_snapshot_is_read_for_a_dead_member() {
    let (mut cluster, _, absent) = with_absent_member(10);
    for _ in 0..10 {
        cluster.propose_anywhere(0, "meanwhile");
        cluster.run_for(Duration::from_secs(1));
    }
    assert_eq!(snapshots_sent(&cluster), 0);
    cluster.start_node(absent);
    wait_caught_up(&cluster, absent);
    assert_eq!(snapshots_sent(&cluster), 1);
}

#[test]
fn a_snapshot_survives_a_change_of_leader() {
    let (mut cluster, leader, absent) = with_absent_member(200_000);
    start_transfer(&mut cluster, absent);
    let successor = cluster.other(&[leader, absent]);
    cluster
        .run(cluster.group(leader, 0).transfer_leader(Target::Node(NodeId::new(successor))))
        .expect("transferred");
    wait_caught_up(&cluster, absent);
    let written = |id| cluster.store(id).metrics().snapshots_written;
    assert_eq!((written(leader), written(successor)), (1, 0));
}

#[test]
fn the_entries_after_a_snapshot_in_flight_are_not_purged() {
    let (mut cluster, leader, absent) = with_absent_member(200_000);
    start_transfer(&mut cluster, absent);
    cluster.wait_until("the snapshot is installed", || {
        cluster.propose_anywhere(0, "meanwhile");
        cluster.run(cluster.group(leader, 0).snapshot()).expect("the group runs");
        cluster.run_for(Duration::from_millis(100));
        cluster.store(absent).metrics().snapshots_installed > 0
    });
    wait_caught_up(&cluster, absent);
    assert_eq!(snapshots_sent(&cluster), 1);
}

#[test]
fn the_only_follower_that_acknowledges_entries_is_not_batched() {
    let (mut cluster, leader, member) = with_absent_member(400 << 10);
    let follower = cluster.other(&[leader]);
    start_transfer(&mut cluster, member);
    cluster.run_for(Duration::from_secs(1));

    let is_batched = |node| cluster.peers(leader).is_batched(NodeId::new(node));
    assert_eq!(cluster.store(member).metrics().snapshots_installed, 0, "the transfer is in flight");
    assert!(is_batched(member) && !is_batched(follower));
}
