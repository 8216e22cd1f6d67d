//! Elections, fast failover, leadership transfer and balancing.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use everlog_common::{config, net::Network as _};
use everlog_proto::cluster::{self as proto, raft_message::Body};
use everlog_raft::groups::{Step, Target, TransferError};
use everlog_raft::transport::{LeaderZones, Priority, Source};
use everlog_types::id::{NodeId, ShardId};

use crate::harness::{Cluster, TIMEOUT};

/// Restarts a follower with an election timeout that is longer than any test.
fn restart_without_election_timeout(cluster: &mut Cluster, follower: u64, leader: u64) {
    cluster.kill(follower);
    let raft = &mut cluster.config(follower).raft;
    (raft.election_min_ms, raft.election_max_ms) = (500_000, 600_000);
    cluster.start_node(follower);
    cluster.wait_ready();
    cluster.wait_until("it is connected to the leader", || {
        cluster.peers(follower).up_for(NodeId::new(leader), Duration::from_secs(2))
    });
}

#[test]
fn a_dead_leader_is_replaced_and_rejoins_as_a_follower() {
    let mut cluster = Cluster::start(3, |_| {});
    let (first, term) = cluster.leader(1);
    let before = cluster.propose(first, 1, term, "before").expect("applied");

    cluster.kill(first);
    let killed = cluster.now();
    let after = cluster.propose_anywhere(1, "after");
    assert!(cluster.now() - killed < Duration::from_secs(3));
    assert!(after.index > before.index && after.term > before.term);

    cluster.start_node(first);
    let group = cluster.group(first, 1);
    cluster.wait_until("the node has caught up", || group.status().applied_index >= after.index);
    cluster.wait_until("it knows the leader", || {
        group.leadership().borrow().leader.is_some_and(|id| id != NodeId::new(first))
    });
}

#[test]
fn a_leader_that_has_exited_is_replaced_without_an_election_timeout() {
    let mut cluster = Cluster::start(3, |config| config.raft.shards = 1);
    let (leader, term) = cluster.leader(0);
    for follower in cluster.ids().into_iter().filter(|id| *id != leader) {
        restart_without_election_timeout(&mut cluster, follower, leader);
    }
    cluster.kill(leader);
    assert!(cluster.propose_anywhere(0, "after").term > term);
}

#[test]
fn the_others_divide_the_idle_groups_of_a_silent_leader() {
    const SHARDS: u64 = 16;
    let mut cluster = Cluster::start(3, |config| config.raft.shards = SHARDS);
    cluster.run_for(Duration::from_secs(20));
    let (silent, _) = cluster.leader(0);

    let began = cluster.now();
    let _open_port = cluster.silence(silent);
    let leaders: BTreeSet<u64> = (0..SHARDS).map(|shard| cluster.leader(shard).0).collect();

    assert!(cluster.now() - began < Duration::from_millis(1_700));
    assert!(
        cluster.now() - began > Duration::from_secs(1),
        "the followers have waited for the timeout"
    );
    assert_eq!(leaders.len(), 2);
}

/// openraft transfers the leadership of a removed leader once, to a voter of its choice.
#[test]
fn a_leader_that_has_removed_itself_is_replaced_although_its_successor_dies() {
    for successor in [2, 3, 4] {
        let mut cluster = Cluster::start(4, |config| config.raft.replicas = 5);
        let (leader, term) = cluster.leader(1);
        assert_eq!(leader, 1);

        let others = Step::SetVoters([2, 3, 4].map(NodeId::new).into());
        cluster.run(cluster.group(leader, 1).change_members(others)).expect("changed");
        // The choice follows after 150 ms, and falls on a voter that has acknowledged the change.
        cluster.run_for(Duration::from_millis(50));
        cluster.kill(successor);

        cluster.wait_until("another node is the leader", || cluster.leader(1).1 > term);
    }
}

#[test]
fn a_follower_that_has_voted_again_confirms_no_read() {
    let mut cluster = Cluster::start(3, |config| config.raft.shards = 1);
    let (leader, term) = cluster.leader(0);
    let follower = cluster.other(&[leader]);
    let candidate = cluster.other(&[leader, follower]);
    cluster.run_for(Duration::from_secs(1));

    let send = |cluster: &Cluster, from, body| {
        let link = cluster.peers(from).link(NodeId::new(follower)).expect("known");
        cluster
            .run(link.request(Priority::Control, ShardId::new(0), body, TIMEOUT))
            .expect("a reply")
    };
    let confirms = |cluster: &Cluster| {
        let groups = vec![proto::heartbeat::Group { group: 0, term, has_quorum: false }];
        let reply = send(cluster, leader, Body::Heartbeat(proto::Heartbeat { groups }));
        matches!(reply, Body::HeartbeatReply(reply) if reply.groups[0].is_confirmed)
    };
    assert!(confirms(&cluster));

    let vote = Body::Vote(proto::VoteRequest {
        vote: Some(proto::Vote { term: term + 1, node: candidate, committed: false }),
        last_log_id: Some(proto::LogId { term, node: leader, index: 100 }),
    });
    assert!(matches!(
        send(&cluster, candidate, vote),
        Body::VoteReply(proto::VoteReply { granted: true, .. })
    ));
    cluster.kill(candidate);

    assert!(!confirms(&cluster));
}

/// The follower dials its leader through a proxy, which exits.
#[test]
fn a_follower_that_wrongly_suspects_its_leader_renews_the_lease() {
    let mut cluster = Cluster::start(3, |config| config.raft.shards = 1);
    let (leader, term) = cluster.leader(0);
    let (mistaken, other) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    let (address, target) =
        (SocketAddr::from(([10, 0, 1, 1], 7333)), cluster.configs[&leader].peer.listen);
    cluster.config(mistaken).peers[leader as usize - 1].peer = address.to_string();
    let proxy = cluster.network.host(address.ip());
    let (mut port, host) =
        (proxy.bind(address).and_then(|port| port.listen()).expect("a port"), proxy.clone());
    let forward = async move {
        while let Ok((mut from, _)) = port.accept().await {
            let mut to = host
                .connect(&target.ip().to_string(), target.port())
                .await
                .expect("the leader listens");
            tokio::spawn(async move { tokio::io::copy_bidirectional(&mut from, &mut to).await });
        }
    };
    cluster.run(async { drop(tokio::spawn(forward)) });
    restart_without_election_timeout(&mut cluster, other, leader);
    restart_without_election_timeout(&mut cluster, mistaken, leader);

    proxy.crash();
    cluster.wait_until("it suspects the leader", || {
        cluster.peers(mistaken).down_for(NodeId::new(leader), Duration::from_secs(2))
    });
    let written = cluster.propose(leader, 0, term, "alive").expect("it is still the leader");
    let group = cluster.group(mistaken, 0);
    cluster
        .wait_until("it has received the entry", || group.status().applied_index >= written.index);

    let pre_vote = Body::PreVote(proto::PreVote {
        last_log_id: Some(proto::LogId { term, node: leader, index: written.index + 100 }),
    });
    let peers = cluster.peers(other);
    cluster.wait_until("the followers are connected", || {
        peers.up_for(NodeId::new(mistaken), Duration::ZERO)
    });
    let reply = cluster.run(peers.link(NodeId::new(mistaken)).expect("known").request(
        Priority::Control,
        ShardId::new(0),
        pre_vote,
        TIMEOUT,
    ));
    assert!(matches!(reply, Ok(Body::PreVoteGranted(false))), "{reply:?}");
}

#[test]
fn leadership_is_transferred_without_an_election_timeout() {
    let cluster = Cluster::start(3, |_| {});
    let (old, old_term) = cluster.leader(1);
    let group = cluster.group(old, 1);
    let to = NodeId::new(cluster.other(&[old]));
    let started = cluster.now();
    cluster.run(group.transfer_leader(Target::Node(to))).expect("transferred");
    let (new, new_term) = cluster.leader(1);
    assert!(
        cluster.now() - started
            < Duration::from_millis(cluster.configs[&to.get()].raft.election_min_ms)
    );
    assert_eq!(new, to.get());
    assert!(new_term > old_term);
    assert!(cluster.propose(old, 1, old_term, "no").is_err());
    cluster.propose(new, 1, new_term, "yes").expect("applied");
}

#[test]
fn leadership_is_not_transferred_to_a_node_that_cannot_accept_it() {
    let mut cluster = Cluster::start(3, |_| {});
    let (leader, term) = cluster.leader(1);
    let (group, dead) = (cluster.group(leader, 1), cluster.other(&[leader]));
    assert_eq!(
        cluster.run(group.transfer_leader(Target::Node(NodeId::new(9)))),
        Err(TransferError::NotAVoter { group: ShardId::new(1), to: NodeId::new(9) })
    );
    cluster.kill(dead);
    cluster.run_for(Duration::from_secs(2));
    assert_eq!(
        cluster.run(group.transfer_leader(Target::Node(NodeId::new(dead)))),
        Err(TransferError::Silent { to: NodeId::new(dead) })
    );
    assert_eq!(cluster.leader(1), (leader, term));
}

#[test]
fn the_leaders_of_a_new_cluster_are_spread() {
    let cluster = Cluster::start(3, |config| config.raft = config::Raft::default());
    cluster.run(cluster.node(1).groups.placed());

    for shard in 0..cluster.configs[&1].raft.shards {
        assert_eq!(cluster.leader(shard).0, shard % 3 + 1);
    }
}

/// Balancing is off here. It would correct another choice only after seconds, and with a second
/// pause.
#[test]
fn the_preferred_zone_takes_over_from_a_leader_that_stops_or_dies() {
    for (preferred, is_killed) in [(2, false), (3, false), (2, true), (3, true)] {
        let mut cluster = Cluster::start(3, |config| config.raft.shards = 1);
        assert_eq!(cluster.leader(0).0, 1);
        for id in cluster.ids() {
            cluster.peers(id).set_leader_zones(LeaderZones(vec![[NodeId::new(preferred)].into()]));
        }
        cluster.run_for(Duration::from_secs(2));

        if is_killed {
            cluster.kill(1);
        } else {
            cluster.run(cluster.node(1).groups.hand_over());
        }
        assert_eq!(cluster.leader(0).0, preferred);
    }
}

#[test]
fn a_leader_leaves_its_zone_only_for_a_link_that_stays_broken() {
    let mut cluster =
        Cluster::start(3, |config| (config.raft.shards, config.raft.balance_ms) = (1, 200));
    for id in cluster.ids() {
        cluster.peers(id).set_leader_zones(LeaderZones(vec![[NodeId::new(1)].into()]));
    }
    let returning = NodeId::new(3);
    let route = |cluster: &Cluster, address| {
        cluster
            .run(async { cluster.peers(1).learn(returning, address, Source::Configuration) })
            .expect("valid");
    };

    cluster.kill(3);
    route(&cluster, "10.0.1.3:7333");
    cluster.run_for(Duration::from_secs(10));
    let before = cluster.leader(0);
    assert_eq!(before.0, 1);

    cluster.start_node(3);
    cluster.wait_until("the follower reaches it", || {
        cluster.peers(2).up_for(returning, Duration::from_secs(1))
    });
    route(&cluster, "10.0.0.3:7333");
    cluster.run_for(Duration::from_secs(10));
    assert_eq!(cluster.leader(0), before);

    route(&cluster, "10.0.1.3:7333");
    cluster.wait_until("the node that reaches all is the leader", || cluster.leader(0).0 == 2);
}
