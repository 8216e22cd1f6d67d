//! A node that should not lead: it stands for nothing, and others get what it leads.
//!
//! When a disk hangs, the library may hang with it: a vote that is to be saved stops all of its group on this node, and
//! what it last said of the group stays. So nothing here waits for it. The node falls silent as a leader, which is
//! enough for the others to elect one of them, tells them to do so at once if it still can, and believes what they say
//! about who leads.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use everlog_proto::cluster::StatusReply;

use super::{Group, Groups, Leadership};
use crate::health::{Grade, NodeHealth};
use crate::transport::Peers;

/// How often an unhealthy node looks who leads, and what it still has to give away.
const LOOK_EVERY: Duration = Duration::from_millis(500);

/// An unhealthy node stands when the others have left a group without a leader for so long.
const LEADERLESS_MAX: Duration = Duration::from_secs(4);

/// Keeps the groups in step with the node's fitness, for ever.
pub async fn give_way(groups: Groups, peers: Peers, node_health: NodeHealth) {
    let (mut is_needed, mut all_led) = (false, Instant::now());
    let mut was = Grade::Healthy;
    loop {
        let grade = node_health.grade();
        // This node's log may be the only one that can win. It wins, and hands over.
        let may_stand = grade == Grade::Healthy || (grade == Grade::Unhealthy && is_needed);
        // Those that are still silent are looked at again, or they would stay so as leaders of a later term.
        let silent = groups.iter().filter(|group| !group.may_lead(may_stand)).count();
        if grade == Grade::Unable {
            let others = peers.statuses().await;
            futures::future::join_all(groups.iter().map(|group| leave(group, &others))).await;
        }
        if grade == Grade::Unhealthy {
            super::hand_over(&groups, &peers).await;
            let others = peers.statuses().await;
            if was != grade || groups.iter().all(|group| is_led(group, &others)) {
                all_led = Instant::now();
            }
            is_needed = others.len() + 1 < groups.members().len() || all_led.elapsed() > LEADERLESS_MAX;
        }
        was = grade;
        let is_settled = grade == Grade::Healthy && silent == 0;
        tokio::select! {
            () = tokio::time::sleep(LOOK_EVERY), if !is_settled => {}
            () = node_health.changed_from(grade) => {}
        }
    }
}

fn is_led(group: &Group, others: &BTreeMap<u64, StatusReply>) -> bool {
    let mut views = others.values().flat_map(|status| &status.groups);
    group.leadership().borrow().is_me || views.any(|view| view.group == group.id() && view.serving)
}

/// Believes the others about who leads the group. If that is this node, it resigns, provided that another is able to
/// lead.
async fn leave(group: &Group, others: &BTreeMap<u64, StatusReply>) {
    let known = others.values().flat_map(|status| &status.groups).filter(|known| known.group == group.id());
    // That this node leads it knows best itself.
    let elsewhere = known.filter(|known| others.contains_key(&known.leader));
    if let Some(latest) = elsewhere.max_by_key(|known| known.term) {
        group.hear(Leadership { leader: Some(latest.leader), term: latest.term, is_me: false });
    }
    if group.leadership().borrow().is_me {
        let able = |node: &u64| others.get(node).is_some_and(super::balance::takes_leaderships);
        if let Some(to) = group.successors().into_iter().find(able) {
            tracing::info!(group = group.id(), to, "resigning as the leader");
            group.resign(to).await;
        }
    }
}
