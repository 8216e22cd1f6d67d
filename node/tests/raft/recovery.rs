//! Members that lost something: the others find out and fill them, and nothing acknowledged is lost meanwhile.

use std::fs;
use std::path::Path;
use std::time::Duration;

use everlog_common::config::Config;

use crate::harness::{Cluster, wait_until};

/// Long enough for several elections.
const ELECTIONS: Duration = Duration::from_secs(2);
const GROUP: u64 = 1;

fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).expect("a directory");
    for entry in fs::read_dir(from).expect("readable") {
        let (entry, to) = (entry.expect("an entry"), to);
        let to = to.join(entry.file_name());
        if entry.path().is_dir() {
            copy(&entry.path(), &to)
        } else {
            fs::copy(entry.path(), to).map(drop).expect("copied")
        }
    }
}

/// Puts the directory of a node that does not run aside, or back from there: as a copy, as backups do.
fn back_up(cluster: &Cluster, id: u64) {
    let dir = &cluster.configs[id as usize - 1].data_dir;
    copy(dir, &dir.with_extension("copy"));
}

fn restore(cluster: &Cluster, id: u64) {
    let dir = &cluster.configs[id as usize - 1].data_dir;
    fs::remove_dir_all(dir).expect("removed");
    copy(&dir.with_extension("copy"), dir);
}

/// Why a node says that it is not ready.
fn complaint(cluster: &Cluster, id: u64) -> String {
    cluster.running(id).node.health.ready().1
}

/// How many entries were applied to the rows, which are the same on all nodes that run.
fn level(cluster: &Cluster) -> u64 {
    let hash = |id: u64| {
        let group = cluster.group(id, GROUP);
        cluster.on(id, async move { group.state_hash().await }).expect("hashed")
    };
    let ids = cluster.ids();
    wait_until("all have the same rows", || ids.iter().all(|id| hash(*id) == hash(ids[0])));
    let count = |id: u64| {
        let rows = cluster.running(id).node.store.tables();
        everlog_node::server::bare::number(rows.get(&everlog_node::server::bare::count_key(GROUP)))
    };
    let entries = count(ids[0]);
    assert!(ids.iter().all(|id| count(*id) == entries));
    entries
}

fn is_level(cluster: &Cluster, entries: u64) {
    assert_eq!(level(cluster), entries);
}

#[test]
fn a_member_that_lost_its_dir_is_filled_again() {
    let mut cluster = Cluster::start(3, |_| {});
    for at in 0..20 {
        cluster.propose_anywhere(GROUP, &at.to_string());
    }
    let (leader, _) = cluster.leader(GROUP);
    for victim in [leader, leader % 3 + 1] {
        cluster.kill(victim);
        fs::remove_dir_all(&cluster.configs[victim as usize - 1].data_dir).expect("removed");
        cluster.start_node(victim).expect("it starts");
        cluster.wait_ready();
        is_level(&cluster, 20);
    }
    let everyone = cluster.ids();
    for id in everyone {
        cluster.kill(id);
        cluster.propose_anywhere(GROUP, "each pair is a majority again");
        cluster.start_node(id).expect("it starts");
        cluster.wait_ready();
    }
}

/// Nodes 1 and 3 acknowledge, 3 forgets it, and 1 is away: the others are a majority that knows nothing of it.
#[test]
fn an_older_dir_has_no_vote_before_all_were_heard() {
    let mut cluster = Cluster::start(3, |_| {});
    cluster.propose_anywhere(GROUP, "seen by all");
    cluster.kill(3);
    back_up(&cluster, 3);
    cluster.kill(2);
    cluster.start_node(3).expect("it starts");
    for at in 0..20 {
        cluster.propose_anywhere(GROUP, &at.to_string());
    }
    cluster.kill(1);
    cluster.kill(3);
    restore(&cluster, 3);
    cluster.start_node(3).expect("it starts");
    cluster.start_node(2).expect("it starts");
    wait_until("it says whom it waits for", || complaint(&cluster, 3).contains("{1}"));
    std::thread::sleep(ELECTIONS);
    assert!(!cluster.running(2).node.health.ready().0, "{}", complaint(&cluster, 2));
    cluster.start_node(1).expect("it starts");
    cluster.wait_ready();
    is_level(&cluster, 21);
}

/// A processor that errs, or a bug: the others are the majority, whoever leads.
#[test]
fn a_member_that_writes_other_rows_is_found_out_and_filled_again() {
    let mut cluster = Cluster::start(3, |config| config.raft.compare_ms = 200);
    let (victim, _) = cluster.leader(GROUP);
    cluster.running(victim).machine.err();
    for at in 0..150 {
        cluster.propose_anywhere(GROUP, &at.to_string());
    }
    let why = format!("{:#}", cluster.ended(victim).expect_err("it can't go on"));
    assert!(why.contains("most members have written other rows"), "{why}");
    cluster.start_node(victim).expect("it starts");
    cluster.wait_ready();
    // An entry that the victim had not answered when it ended was proposed again.
    assert!(level(&cluster) >= 150);
}

#[test]
fn copies_of_all_dirs_are_a_cluster() {
    let mut cluster = Cluster::start(3, |_| {});
    for at in 0..20 {
        cluster.propose_anywhere(GROUP, &at.to_string());
    }
    let everyone = cluster.ids();
    for id in &everyone {
        cluster.kill(*id);
        back_up(&cluster, *id);
    }
    for id in everyone {
        restore(&cluster, id);
        cluster.start_node(id).expect("it starts");
    }
    cluster.wait_ready();
    is_level(&cluster, 20);
}

#[test]
fn a_single_node_rejects_damage_and_says_what_can_be_done() {
    let mut cluster = Cluster::start(1, |_| {});
    for text in ["first", "last"] {
        cluster.propose_anywhere(GROUP, text);
    }
    cluster.kill(1);
    let log = cluster.configs[0].data_dir.join("log/segment-0000000000000001");
    let mut content = fs::read(&log).expect("readable");
    let last = content.iter().rposition(|byte| *byte != 0).expect("it was written");
    content[last] ^= 1;
    fs::write(&log, &content).expect("written");
    let why = format!("{:#}", cluster.start_node(1).expect_err("it is damaged"));
    assert!(why.contains("store.cut_damaged_end=true"), "{why}");
    assert_eq!(fs::read(&log).expect("readable"), content, "nothing was cut");
    cluster.configs[0].store.cut_damaged_end = true;
    cluster.start_node(1).expect("it starts");
    cluster.wait_ready();
}

/// A copy of node 1, number 4 here, is rejected while node 1 runs. It may take its place, and then node 1 is rejected.
#[test]
fn one_process_at_a_time_has_a_number() {
    let mut cluster = Cluster::start(3, |_| {});
    cluster.propose_anywhere(GROUP, "known to the copy");
    cluster.kill(1);
    back_up(&cluster, 1);
    cluster.start_node(1).expect("it starts");
    cluster.wait_ready();
    let place = cluster.configs[0].clone();
    let mut elsewhere = place.clone();
    for listen in [&mut elsewhere.api.listen, &mut elsewhere.peer.listen, &mut elsewhere.metrics.listen] {
        listen.set_port(0);
    }
    let copied = place.data_dir.with_extension("copy");
    cluster.configs.push(Config { data_dir: copied.clone(), ..elsewhere.clone() });
    cluster.nodes.push(None);
    cluster.start_node(4).expect("it starts, and finds out");
    wait_until("nobody listens to the copy", || complaint(&cluster, 4).contains("{2, 3}"));
    for at in 0..20 {
        cluster.propose_anywhere(GROUP, &at.to_string());
    }
    assert!((1..=3).all(|id| cluster.running(id).node.health.ready().0));
    cluster.kill(4);
    is_level(&cluster, 21);

    cluster.kill(1);
    cluster.configs[3] = Config { data_dir: copied, ..place.clone() };
    cluster.start_node(4).expect("it starts");
    cluster.wait_ready();
    cluster.configs[0] = Config { data_dir: place.data_dir, ..elsewhere };
    cluster.start_node(1).expect("it starts, and finds out");
    wait_until("nobody listens to the first", || complaint(&cluster, 1).contains("{2, 3}"));
    cluster.kill(1);
    is_level(&cluster, 21);
}
