//! The other nodes' view of this one: whether it still belongs to them, and whether they reach it.

use std::{collections::BTreeMap, time::Duration};

use crate::{
    base::fitness::{Cause, Fitness, Grade},
    consensus::{
        folder::{self, Folder, Timeline},
        peer::Peers,
    },
};

const ASK_EVERY: Duration = Duration::from_secs(2);
/// A fault that is seen so many times in a row is more than a restart.
const TIMES_MIN: u64 = 5;

/// Returns when this node was removed from the cluster, and its folder knows. No group tells a former member.
pub(super) async fn watch(folder: &Folder, peers: &Peers, fitness: &Fitness) -> Result<(), folder::Error> {
    let me = peers.identity().node_id;
    let (mut silent, mut unreached) = (BTreeMap::<u64, u64>::new(), 0);
    loop {
        tokio::time::sleep(ASK_EVERY).await;
        let statuses = peers.statuses().await;
        if statuses.values().any(|status| status.removed.contains(&me)) {
            tracing::warn!(
                "this node was removed from the cluster, and stops; its data folder can be deleted"
            );
            return folder.remember_members(BTreeMap::new(), [me].into());
        }
        // A member that lost nothing belongs to the timeline of those that take it for one of theirs.
        let admitting = statuses.values().filter(|status| peers.identity().is_admitted_by(status));
        if let (Some(latest), (None, own)) =
            (admitting.map(Timeline::of).max_by_key(|it| it.term), folder.standing())
            && latest.term > own.term
        {
            folder.enter_timeline(latest, None)?;
        }
        for (node, address) in peers.known().into_iter().filter(|_| folder.initialized()) {
            let times = silent.entry(node).or_default();
            *times = if statuses.contains_key(&node) { 0 } else { *times + 1 };
            if *times == TIMES_MIN {
                tracing::warn!(
                    node,
                    address,
                    "a node does not answer, or belongs to another cluster; start it again, replace it or remove it"
                );
            }
        }
        // It could win elections all the same, and no call would get to its shards.
        let is_unreached = peers.identity().has_claimed()
            && statuses.values().any(|status| !status.recovering)
            && !statuses.values().any(|status| status.reaches.contains(&me));
        unreached = if is_unreached { unreached + 1 } else { 0 };
        let why = "no other node reaches this one; check `peer.advertise`, their `peers`, and the firewall";
        if unreached == TIMES_MIN {
            tracing::warn!("{why}");
        }
        fitness.set(Cause::Network, (unreached >= TIMES_MIN).then(|| (Grade::Unfit, why.to_owned())));
    }
}
