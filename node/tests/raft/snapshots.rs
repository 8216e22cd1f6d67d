//! Filling a member by snapshots costs the others no more than it must.

use rand::distr::{Alphanumeric, SampleString as _};

use crate::harness::{Cluster, wait_until};

/// A cluster whose group 0 has purged its log past a member that is down. Returns the leader and that member.
fn with_absent_member(entry_bytes: usize) -> (Cluster, u64, u64) {
    let mut cluster = Cluster::start(3, |config| {
        config.raft.shards = 1;
        config.raft.snapshot_keep_entries = 0;
        config.raft.snapshot_bytes_per_second = 1 << 20;
    });
    let (leader, _) = cluster.leader(0);
    let absent = cluster.ids().into_iter().find(|id| *id != leader).expect("there are three");
    cluster.kill(absent);
    let text = Alphanumeric.sample_string(&mut rand::rng(), entry_bytes);
    let last = (0..20).map(|_| cluster.propose_anywhere(0, &text).0.index).max().expect("entries");
    for id in cluster.ids() {
        let group = cluster.group(id, 0);
        wait_until("the log is purged", || {
            let group = group.clone();
            cluster.on(id, async move {
                group.snapshot().await.and(group.purge(last).await).expect("asked for");
                group.status().purged_index >= last
            })
        });
    }
    let (leader, _) = cluster.leader(0);
    (cluster, leader, absent)
}

fn sent(cluster: &Cluster) -> u64 {
    cluster.ids().into_iter().map(|id| cluster.running(id).node.store.metrics().snapshots_written).sum()
}

fn wait_filled(cluster: &Cluster, member: u64) {
    let last = cluster.propose_anywhere(0, "last").0.index;
    wait_until("the member is filled", || cluster.group(member, 0).status().applied_index >= last);
}

#[test]
fn no_snapshot_is_read_for_a_dead_member() {
    let (mut cluster, _, absent) = with_absent_member(10);
    for _ in 0..10 {
        cluster.propose_anywhere(0, "meanwhile");
        std::thread::sleep(std::time::Duration::from_millis(100));
    }
    assert_eq!(sent(&cluster), 0);
    cluster.start_node(absent).expect("starts again");
    wait_filled(&cluster, absent);
    assert_eq!(sent(&cluster), 1);
}

/// Starts the member, and waits until a snapshot is arriving there, or has arrived.
fn begin_filling(cluster: &mut Cluster, member: u64) {
    cluster.start_node(member).expect("starts again");
    let sorted = cluster.configs[member as usize - 1].data_dir.join("sorted");
    wait_until("a snapshot arrives", || {
        let mut files = std::fs::read_dir(&sorted).expect("a directory").flatten();
        files.any(|file| file.metadata().is_ok_and(|file| file.len() >= 1 << 20))
    });
}

#[test]
fn a_snapshot_survives_a_change_of_leader() {
    let (mut cluster, leader, absent) = with_absent_member(150_000);
    begin_filling(&mut cluster, absent);
    let successor = cluster.ids().into_iter().find(|id| ![leader, absent].contains(id)).expect("a third");
    let group = cluster.group(leader, 0);
    cluster.on(leader, async move { group.transfer_leader(successor).await }).expect("handed over");
    wait_filled(&cluster, absent);
    let written = |id| cluster.running(id).node.store.metrics().snapshots_written;
    assert_eq!((written(leader), written(successor)), (1, 0));
}

#[test]
fn the_entries_after_a_snapshot_in_flight_are_not_purged() {
    let (mut cluster, leader, absent) = with_absent_member(200_000);
    begin_filling(&mut cluster, absent);
    wait_until("the snapshot is installed", || {
        cluster.propose_anywhere(0, "meanwhile");
        let group = cluster.group(leader, 0);
        cluster.on(leader, async move { group.snapshot().await }).expect("asked for");
        cluster.running(absent).node.store.metrics().snapshots_installed > 0
    });
    wait_filled(&cluster, absent);
    assert_eq!(sent(&cluster), 1);
}
