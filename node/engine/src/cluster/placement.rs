//! Placement of shard replicas on nodes.
//!
//! The replicas of a shard are spread over as many zones as possible. Subject to that, all nodes
//! get equally many shards, which is equal load because keys are hashed. A replica moves only to
//! satisfy one of these two rules.

use std::collections::{BTreeMap, BTreeSet};

use everlog_state::base::reject::Reject;
use everlog_types::id::NodeId;

use super::{Cluster, Record, Reply};

pub use everlog_state::cluster::placement::ShardPlacement;
pub use everlog_types::sizes::REPLICAS_DEFAULT;

pub(super) fn set_replicas(
    cluster: &Cluster,
    replicas: u8,
) -> Result<(Vec<Record>, Reply), Reject> {
    let is_single = cluster.members.values().filter(|member| member.stays()).count() == 1;
    if !(matches!(replicas, 3 | 5) || (replicas == 1 && is_single)) {
        return Err(Reject::InvalidArgument(
            "the replication factor must be 3 or 5, or 1 on a single node".into(),
        ));
    }
    Ok((rebalance(cluster, replicas).into_iter().collect(), Reply::Done))
}

/// Recomputes the placement for the current members. Returns `None` if it is unchanged.
pub(super) fn rebalance(cluster: &Cluster, replicas: u8) -> Option<Record> {
    let staying = cluster.members.values().filter(|member| member.stays());
    let zones: Zones<'_> = staying.map(|member| (member.info.id, &*member.info.zone)).collect();
    // A replication factor of 1 is only for a single node.
    let replicas = if zones.len() > 1 { replicas.max(REPLICAS_DEFAULT) } else { replicas };

    let mut voters = cluster.placement.voters.clone();
    if !zones.is_empty() {
        voters.resize(cluster.slots.shards().len(), BTreeSet::new());
        place(&mut voters, &zones, replicas.into());
    }

    let placement = ShardPlacement { replicas, voters };
    (placement != cluster.placement).then_some(Record::Placed(placement))
}

type Zones<'a> = BTreeMap<NodeId, &'a str>;

fn place(shards: &mut [BTreeSet<NodeId>], zones: &Zones<'_>, replicas: usize) {
    for shard in shards.iter_mut() {
        shard.retain(|node| zones.contains_key(node));
    }
    let count = |node: &NodeId| (*node, shards.iter().filter(|shard| shard.contains(node)).count());
    let mut nodes = Nodes { zones, loads: zones.keys().map(count).collect() };

    for shard in shards.iter_mut() {
        while shard.len() > replicas
            && let Some(worst) = shard.iter().copied().max_by_key(|node| nodes.cost(shard, *node))
        {
            nodes.take(shard, worst);
        }
        while shard.len() < replicas
            && let Some(best) = nodes.best_for(shard)
        {
            nodes.give(shard, best);
        }
    }

    // Terminates: each move reduces the number of same-zone replica pairs, or else the sum of the
    // squared loads.
    while let Some((shard, from, to)) = nodes.best_move(shards) {
        nodes.take(&mut shards[shard], from);
        nodes.give(&mut shards[shard], to);
    }
}

struct Nodes<'a> {
    zones: &'a Zones<'a>,
    /// The number of shards on each node.
    loads: BTreeMap<NodeId, usize>,
}

impl Nodes<'_> {
    /// The cost of a replica on `node`: the shard's other replicas in its zone, then the node's
    /// other shards.
    fn cost(&self, shard: &BTreeSet<NodeId>, node: NodeId) -> (usize, usize) {
        let zone = self.zones[&node];
        let beside = shard
            .iter()
            .filter(|other| **other != node && !zone.is_empty() && self.zones[other] == zone);
        (beside.count(), self.loads[&node] - usize::from(shard.contains(&node)))
    }

    fn best_for(&self, shard: &BTreeSet<NodeId>) -> Option<NodeId> {
        self.zones
            .keys()
            .copied()
            .filter(|node| !shard.contains(node))
            .min_by_key(|node| self.cost(shard, *node))
    }

    /// The most costly replica that has a cheaper node, as (shard, from, to).
    fn best_move(&self, shards: &[BTreeSet<NodeId>]) -> Option<(usize, NodeId, NodeId)> {
        let mut replicas = Vec::new();
        for (at, shard) in shards.iter().enumerate() {
            replicas.extend(shard.iter().map(|node| (self.cost(shard, *node), at, *node)));
        }
        replicas.sort_unstable();

        replicas.into_iter().rev().find_map(|(cost, at, from)| {
            let rest = &shards[at] - &[from].into();
            self.best_for(&rest).filter(|to| self.cost(&rest, *to) < cost).map(|to| (at, from, to))
        })
    }

    fn give(&mut self, shard: &mut BTreeSet<NodeId>, node: NodeId) {
        shard.insert(node);
        *self.loads.get_mut(&node).expect("replicas are only on known nodes") += 1;
    }

    fn take(&mut self, shard: &mut BTreeSet<NodeId>, node: NodeId) {
        shard.remove(&node);
        *self.loads.get_mut(&node).expect("replicas are only on known nodes") -= 1;
    }
}

#[cfg(test)]
mod tests {
    use std::fmt::Write as _;

    use expect_test::expect;

    use super::*;

    /// Recomputes the placement and checks the rules. Returns the number of copied replicas and the
    /// distinct node loads.
    fn change(
        shards: &mut [BTreeSet<NodeId>],
        zones: &Zones<'_>,
        replicas: usize,
    ) -> (usize, BTreeSet<usize>) {
        let before = shards.to_vec();
        place(shards, zones, replicas);
        let all: BTreeSet<&str> = zones.values().copied().collect();
        for shard in &*shards {
            assert_eq!(shard.len(), replicas.min(zones.len()));
            assert_eq!(
                shard.iter().map(|node| zones[node]).collect::<BTreeSet<_>>().len(),
                replicas.min(all.len())
            );
        }
        let load = |node: &NodeId| shards.iter().filter(|shard| shard.contains(node)).count();
        for zone in all {
            let loads = || zones.keys().filter(|node| zones[node] == zone).map(load);
            assert!(loads().max().unwrap() <= loads().min().unwrap() + 1, "{shards:?}");
        }
        let copied = shards.iter().zip(&before).map(|(now, before)| now.difference(before).count());
        (copied.sum(), zones.keys().map(load).collect())
    }

    #[test]
    fn a_cluster_in_three_zones_grows_to_a_hundred_nodes() {
        let (mut shards, mut zones, mut output) =
            (vec![BTreeSet::new(); 64], Zones::new(), String::new());
        for node in 1..=100 {
            zones.insert(NodeId::new(node), ["a", "b", "c"][node as usize % 3]);
            let (copied, loads) = change(&mut shards, &zones, 3);
            assert_eq!(
                copied,
                shards.iter().filter(|shard| shard.contains(&NodeId::new(node))).count(),
                "only the new node receives replicas"
            );
            if [3, 6, 12, 24, 48, 100].contains(&node) {
                writeln!(
                    output,
                    "{node} nodes have {loads:?} shards each; the last one got {copied}"
                )
                .unwrap();
            }
        }
        expect![[r#"
            3 nodes have {64} shards each; the last one got 64
            6 nodes have {32} shards each; the last one got 32
            12 nodes have {16} shards each; the last one got 16
            24 nodes have {8} shards each; the last one got 8
            48 nodes have {4} shards each; the last one got 4
            100 nodes have {1, 2} shards each; the last one got 1
        "#]]
        .assert_eq(&output);
    }

    #[test]
    fn the_rules_hold_however_nodes_come_and_go() {
        for labels in
            [&[""][..], &["a", "b"], &["a", "a", "b", "c"], &["a", "b", "c", "d", "e", "f"]]
        {
            let (mut shards, mut zones) =
                (vec![BTreeSet::new(); 16], Zones::from([(NodeId::new(99), labels[0])]));
            for step in 0..500_u64 {
                let rng = xxhash_rust::xxh3::xxh3_64(&step.to_le_bytes());
                if zones.remove(&NodeId::new(rng % 13)).is_none() {
                    zones.insert(NodeId::new(rng % 13), labels[(rng >> 8) as usize % labels.len()]);
                }
                let replicas = [3, 5][step as usize / 50 % 2];
                change(&mut shards, &zones, replicas);
                assert_eq!(change(&mut shards, &zones, replicas).0, 0, "the placement is stable");
            }
        }
    }
}
