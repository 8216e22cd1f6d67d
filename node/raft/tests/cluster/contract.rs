//! The behaviour of openraft on which `groups/adapter.rs` relies. If one of these tests fails after
//! an update of openraft, the adapter must change.

use std::time::Duration;

use everlog_proto::cluster::{self as proto, raft_message::Body};
use everlog_raft::groups::{Target, TransferError};
use everlog_raft::transport::Priority;
use everlog_types::id::{NodeId, ShardId};

use crate::harness::{Cluster, TIMEOUT};

/// The number of AppendEntries requests that a node has sent.
fn appends_sent(cluster: &Cluster, node: u64) -> Vec<String> {
    let metrics = cluster.node(node).metrics.text();
    let lines = metrics.lines().filter(|line| line.contains("append\"}"));
    lines.map(str::to_owned).collect()
}

#[test]
fn the_lease_of_an_idle_leader_does_not_expire() {
    let cluster = Cluster::start(3, |config| config.raft.shards = 1);
    let (leader, term) = cluster.leader(0);
    cluster.run_for(Duration::from_secs(5));

    let before = appends_sent(&cluster, leader);
    cluster.run_for(Duration::from_secs(120));
    assert!(!before.is_empty());
    assert_eq!(appends_sent(&cluster, leader), before, "nothing has renewed the lease");

    cluster.run(cluster.group(leader, 0).read_index()).expect("it reads");
    cluster.propose(leader, 0, term, "after two minutes").expect("it writes");
}

#[test]
fn a_vote_ignores_that_lease_but_not_the_log() {
    let cluster = Cluster::start(3, |config| config.raft.shards = 1);
    let (leader, term) = cluster.leader(0);
    let voter = cluster.other(&[leader]);
    let candidate = cluster.other(&[leader, voter]);
    let written = cluster.propose(leader, 0, term, "renews the lease").expect("applied");
    cluster.converged(0);

    let link = cluster.peers(candidate).link(NodeId::new(voter)).expect("known");
    let is_granted = |index| {
        let request = Body::Vote(proto::VoteRequest {
            vote: Some(proto::Vote { term: term + 1, node: candidate, committed: false }),
            last_log_id: Some(proto::LogId { term, node: leader, index }),
        });
        let reply = cluster.run(link.request(Priority::Control, ShardId::new(0), request, TIMEOUT));
        matches!(reply, Ok(Body::VoteReply(reply)) if reply.granted)
    };

    assert!(!is_granted(written.index - 1));
    assert!(is_granted(written.index));
}

/// After its own trigger for a transfer, openraft would accept no write in that term.
#[test]
fn a_leader_continues_when_the_target_of_its_transfer_dies() {
    let mut cluster = Cluster::start(3, |config| config.raft.shards = 1);
    let (leader, term) = cluster.leader(0);
    let group = cluster.group(leader, 0);
    let target = NodeId::new(cluster.other(&[leader]));
    cluster.run_for(Duration::from_secs(1));
    let _open_port = cluster.silence(target.get());

    let outcome = cluster.run(group.transfer_leader(Target::Node(target)));
    assert_eq!(outcome, Err(TransferError::Unwilling { to: target }));
    cluster.propose(leader, 0, term, "after").expect("applied in the same term");
}
