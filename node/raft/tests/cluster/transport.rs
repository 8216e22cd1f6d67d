//! Calls between nodes: addressing, forwarding and relaying.

use std::time::Duration;

use bytes::Bytes;
use everlog_common::{metrics::KindLabel, status::NOT_APPLIED};
use everlog_proto::cluster as proto;
use everlog_types::id::NodeId;
use futures::future::{BoxFuture, Either, select};
use tonic::{Code, Status, metadata::MetadataMap};

use crate::harness::{Cluster, TIMEOUT};

/// Sends an internal request from node 1. Every node echoes it.
fn echo(cluster: &Cluster, to: u64) -> Result<Bytes, Status> {
    cluster.run(cluster.peers(1).internal(NodeId::new(to), "hello".into()))
}

fn is_not_applied(status: &Status) -> bool {
    status.metadata().contains_key(NOT_APPLIED)
}

#[test]
fn calls_for_another_cluster_node_or_format_are_rejected() {
    let cluster = Cluster::start(1, |_| {});
    let (address, peers) = (cluster.configs[&1].peer.listen.to_string(), cluster.peers(1));
    let ours = peers.identity().cluster_id().expect("bootstrapped");
    let call = |cluster_id: &str, target: &str| {
        let mut request = tonic::Request::new(proto::TimeRequest {});
        for (key, value) in [
            ("everlog-cluster-id", cluster_id),
            ("everlog-target", target),
            ("everlog-from", "2"),
            ("everlog-feature-level", "1"),
            ("everlog-incarnation", "1/this/"),
        ] {
            request.metadata_mut().insert(key, value.parse().expect("ASCII"));
        }
        cluster.run(async {
            let channel = peers.dialer().channel(&address).expect("an address");
            proto::peer_client::PeerClient::new(channel).time(request).await
        })
    };
    let addressed = everlog_raft::transport::cluster_address(ours);
    call(&addressed, "1").expect("the right cluster and node");

    let later = format!("{ours} in format 1000");
    for (name, format) in [(ours, "version 21 or older"), (&later, "version 1000")] {
        let mixed = call(name, "1").expect_err("another format");
        assert!(mixed.message().contains(format) && is_not_applied(&mixed), "{mixed}");
    }

    let rejected = call("another", "1").expect_err("another cluster");
    assert_eq!(rejected.code(), Code::FailedPrecondition);
    assert!(rejected.message().contains(ours) && is_not_applied(&rejected), "{rejected}");
    assert_eq!(call(&addressed, "7").expect_err("another node").code(), Code::FailedPrecondition);
}

/// Forwards a call from node 1.
fn forward(
    cluster: &Cluster,
    to: u64,
    path: &'static str,
    request: impl Into<Bytes>,
) -> BoxFuture<'static, Result<Bytes, Status>> {
    let peers = cluster.peers(1).clone();
    let request = request.into();
    let mut metadata = MetadataMap::new();
    metadata.insert("client-name", "test".parse().expect("ASCII"));
    Box::pin(async move { peers.forward(NodeId::new(to), path, request, &metadata, TIMEOUT).await })
}

/// Returns when all streams between the nodes are open.
fn connected_cluster() -> Cluster {
    let cluster = Cluster::start(3, |_| {});
    cluster.run_for(Duration::from_secs(2));
    cluster
}

fn calls_on_links(cluster: &Cluster) -> u64 {
    cluster.node(1).metrics.raft.link_messages.get_or_create(&KindLabel { kind: "call" }).get()
}

#[test]
fn public_calls_are_forwarded_unchanged() {
    let cluster = connected_cluster();

    // Only the small request travels on the link.
    for request in [vec![7; 100], vec![8; 100_000]] {
        let response = cluster.run(forward(&cluster, 2, "/Echo", request.clone()));
        assert_eq!(response.expect("answered"), request);

        let status = cluster.run(forward(&cluster, 2, "/Fail", request.clone())).unwrap_err();
        assert_eq!(status.code(), Code::NotFound);
        assert_eq!(status.message(), format!("/Fail within {TIMEOUT:?}"));
        assert_eq!(status.details(), request);
        assert_eq!(status.metadata().get("client-name").expect("a header"), "test");
        assert_eq!(calls_on_links(&cluster), 2);
    }
}

#[test]
fn a_call_shares_no_buffer_with_the_others_on_its_link() {
    let cluster = connected_cluster();
    let calls = (0..10).map(|_| forward(&cluster, 2, "/IsUnique", "small"));

    for response in cluster.run(futures::future::try_join_all(calls)).expect("answered") {
        assert_eq!(response, "true", "the request");
        assert!(response.is_unique(), "the response");
    }
}

#[test]
fn a_small_response_passes_a_large_one() {
    const PATTERN: &str = "a pattern that no chunk is a multiple of, and that makes 10 MB of a \
                           response when it is repeated.";
    let cluster = connected_cluster();
    let large = forward(&cluster, 2, "/Repeat", PATTERN);
    let small = forward(&cluster, 2, "/Echo", "small");

    let (small, large) = cluster.run(async {
        match select(large, small).await {
            Either::Left(_) => panic!("the small response has waited"),
            Either::Right((small, large)) => (small, large.await),
        }
    });
    assert_eq!(small.expect("answered"), "small");
    assert!(large.expect("answered") == PATTERN.repeat(100_000));
}

#[test]
fn a_forwarded_call_ends_with_its_caller() {
    let mut cluster = connected_cluster();
    let hanging =
        |cluster: &Cluster| cluster.run(forward(cluster, 2, "/CountHanging", "")).unwrap();
    let begin = |cluster: &Cluster| {
        let mut call = forward(cluster, 2, "/Hang", "");
        assert!(cluster.run(async { futures::poll!(&mut call) }).is_pending());
        call
    };

    let dropped = begin(&cluster);
    let kept = begin(&cluster);
    cluster.wait_until("both calls have arrived", || hanging(&cluster) == "2");
    drop(dropped);
    cluster.wait_until("one is cancelled", || hanging(&cluster) == "1");

    cluster.kill(2);
    let status = cluster.run(kept).expect_err("the node is dead");
    assert!(status.code() == Code::Unavailable && !is_not_applied(&status), "{status}");
}

#[test]
fn internal_requests_reach_their_node() {
    let mut cluster = Cluster::start(3, |_| {});
    for node in cluster.ids() {
        assert_eq!(echo(&cluster, node).expect("answered"), "hello");
    }
    cluster.kill(3);
    // The first call may use the old connection before it is known to be broken.
    cluster.wait_until("a call to the dead node is known not to be applied", || {
        let rejected = echo(&cluster, 3).expect_err("it is dead");
        assert_eq!(rejected.code(), Code::Unavailable, "{rejected}");
        is_not_applied(&rejected)
    });
    let rejected = echo(&cluster, 9).expect_err("there is no such node");
    assert!(rejected.code() == Code::Unavailable && is_not_applied(&rejected), "{rejected}");
}

/// Node 1 has a wrong address for node 3, as if the network between the two were broken.
#[test]
fn a_third_node_relays_calls() {
    let mut cluster = Cluster::start(3, |_| {});
    cluster.kill(1);
    cluster.config(1).peers[2].peer = "10.0.9.9:1".to_owned();
    cluster.start_node(1);
    cluster.wait_until("node 2 relays the call", || {
        echo(&cluster, 3).is_ok_and(|reply| reply == "hello")
    });
    assert_eq!(cluster.run(forward(&cluster, 3, "/Echo", "hello")).expect("relayed"), "hello");

    cluster.kill(2);
    cluster.wait_until("no relay is left", || {
        echo(&cluster, 3).is_err_and(|rejected| is_not_applied(&rejected))
    });
}
