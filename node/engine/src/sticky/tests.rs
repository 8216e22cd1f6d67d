//! The states of one queue on one node, and the routes of its polls.

use super::*;
use crate::queue::QueueKind;

const ME: NodeId = NodeId::new(1);
const OTHER: NodeId = NodeId::new(2);
const TERM: u64 = 1;
const BEGAN: Time = Time(0);

fn key() -> QueueKey {
    QueueKey::unversioned(&"namespace".into(), "worker", QueueKind::Sticky)
}

fn decision(serial: u64, host: NodeId) -> Decision {
    Decision { term: TERM, serial, host: Some(host) }
}

fn claim(failed_host: Option<NodeId>) -> Route {
    Route::Ask(Some(Claim { node: ME, failed_host }))
}

#[test]
fn a_queue_arrives_is_hosted_and_leaves() {
    let mut hosts = Hosts::new(ME);
    let later = BEGAN + FIRST_POLL_WITHIN;
    let placement =
        |hosts: &Hosts, now, node, term| hosts.placement(now, &key(), Leader { node, term });
    assert_eq!(placement(&hosts, BEGAN, ME, TERM), Placement::Unclaimed);
    assert_eq!(placement(&hosts, BEGAN, OTHER, TERM), Placement::Elsewhere);

    assert!(!hosts.learn(BEGAN, &key(), decision(1, ME), true));
    assert_eq!(placement(&hosts, BEGAN, OTHER, TERM), Placement::Arriving);
    assert!(!hosts.learn(later, &key(), decision(2, ME), true));
    assert_eq!(placement(&hosts, later, OTHER, TERM), Placement::Hosted);
    assert_eq!(placement(&hosts, later, OTHER, TERM + 1), Placement::Elsewhere);

    hosts.drain();
    assert_eq!(placement(&hosts, later, OTHER, TERM), Placement::Leaving);
    assert!(hosts.learn(later, &key(), decision(3, OTHER), false));
    assert_eq!(placement(&hosts, later, ME, TERM), Placement::Elsewhere);
}

#[test]
fn a_poll_claims_its_queue_unless_it_is_forwarded_or_the_node_stops() {
    use PollAttempt::{First, Forwarded, Retry};
    let mut hosts = Hosts::new(ME);
    let routes = |hosts: &Hosts, now, is_connected: bool| {
        [First, Retry, Forwarded]
            .map(|it| hosts.route_poll(now, &key(), TERM, it, |_| is_connected))
    };
    let find = Route::Ask(None);
    assert_eq!(routes(&hosts, BEGAN, true), [claim(None), claim(None), find]);

    assert!(!hosts.learn(BEGAN, &key(), decision(1, OTHER), true));
    let retry = claim(Some(OTHER));
    assert_eq!(routes(&hosts, BEGAN, true), [Route::Host(OTHER), retry, find]);
    assert_eq!(routes(&hosts, BEGAN, false), [claim(None), retry, find]);
    assert_eq!(routes(&hosts, BEGAN + REFRESH_AFTER, true), [claim(None), retry, find]);

    hosts.drain();
    assert_eq!(routes(&hosts, BEGAN, false), [find, find, Route::Rejected]);
}

#[test]
fn an_earlier_decision_counts_only_if_the_leader_has_restarted() {
    let mut hosts = Hosts::new(ME);
    assert!(!hosts.learn(BEGAN, &key(), decision(9, ME), true));
    assert!(!hosts.learn(BEGAN, &key(), decision(1, OTHER), false));
    assert_eq!(hosts.last_host(&key(), TERM), Some(ME));

    assert!(hosts.learn(BEGAN + REFRESH_AFTER, &key(), decision(1, OTHER), false));
    assert_eq!(hosts.last_host(&key(), TERM), Some(OTHER));
}
