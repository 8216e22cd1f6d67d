//! Which nodes keep which shard.
//!
//! The replicas of a shard lie in as many zones as possible. Within that, all nodes keep equally many shards: keys are
//! hashed, so that is equal load. A replica moves only if it must for one of these reasons.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{Cluster, NodeId, Record, Reply};
use crate::base::reject::Reject;

pub const REPLICAS_DEFAULT: u8 = 3;

/// The goal that the leaders move their groups towards.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardPlacement {
    /// Of each shard, as far as there are so many nodes.
    pub replicas: u8,
    /// By shard. Empty until the cluster knows its members.
    pub voters: Vec<BTreeSet<NodeId>>,
}

impl Default for ShardPlacement {
    fn default() -> ShardPlacement {
        ShardPlacement { replicas: REPLICAS_DEFAULT, voters: Vec::new() }
    }
}

pub(super) fn set_replicas(cluster: &Cluster, replicas: u8) -> Result<(Vec<Record>, Reply), Reject> {
    let is_single = cluster.members.values().filter(|member| member.stays()).count() == 1;
    if !(matches!(replicas, 3 | 5) || (replicas == 1 && is_single)) {
        return Err(Reject::InvalidArgument("a shard has 3 or 5 replicas, or 1 on a single node".into()));
    }
    Ok((follow(cluster, replicas).into_iter().collect(), Reply::Done))
}

/// The placement that suits the members, if it is another than the present one.
pub(super) fn follow(cluster: &Cluster, replicas: u8) -> Option<Record> {
    let staying = cluster.members.values().filter(|member| member.stays());
    let zones: Zones<'_> = staying.map(|member| (member.info.id, &*member.info.zone)).collect();
    // One replica is for a single node only.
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
    shards.iter_mut().for_each(|shard| shard.retain(|node| zones.contains_key(node)));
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
    // Each move lowers the pairs of replicas in one zone, or else the sum of the squares of the loads. So this ends.
    while let Some((shard, from, to)) = nodes.best_move(shards) {
        nodes.take(&mut shards[shard], from);
        nodes.give(&mut shards[shard], to);
    }
}

struct Nodes<'a> {
    zones: &'a Zones<'a>,
    /// How many shards each one keeps.
    loads: BTreeMap<NodeId, usize>,
}

impl Nodes<'_> {
    /// The shard's other replicas in the node's zone, then the node's other shards.
    fn cost(&self, shard: &BTreeSet<NodeId>, node: NodeId) -> (usize, usize) {
        let zone = self.zones[&node];
        let beside =
            shard.iter().filter(|other| **other != node && !zone.is_empty() && self.zones[other] == zone);
        (beside.count(), self.loads[&node] - usize::from(shard.contains(&node)))
    }

    fn best_for(&self, shard: &BTreeSet<NodeId>) -> Option<NodeId> {
        self.zones
            .keys()
            .copied()
            .filter(|node| !shard.contains(node))
            .min_by_key(|node| self.cost(shard, *node))
    }

    /// The worst placed replica that has a better place: its shard, its node and the better one.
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
        self.loads.entry(node).and_modify(|load| *load += 1);
    }

    fn take(&mut self, shard: &mut BTreeSet<NodeId>, node: NodeId) {
        shard.remove(&node);
        self.loads.entry(node).and_modify(|load| *load -= 1);
    }
}

#[cfg(test)]
mod tests {
    use std::fmt::Write as _;

    use expect_test::expect;

    use super::*;

    /// Places anew, and checks the rules. Returns the replicas that are copied, and the shards of each node.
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

    /// `docs/scaling.md` quotes these figures.
    #[test]
    fn a_cluster_in_three_zones_grows_to_a_hundred_nodes() {
        let (mut shards, mut zones, mut told) = (vec![BTreeSet::new(); 64], Zones::new(), String::new());
        for node in 1..=100 {
            zones.insert(node, ["a", "b", "c"][node as usize % 3]);
            let (copied, loads) = change(&mut shards, &zones, 3);
            assert_eq!(
                copied,
                shards.iter().filter(|shard| shard.contains(&node)).count(),
                "only it is filled"
            );
            if [3, 6, 12, 24, 48, 100].contains(&node) {
                writeln!(told, "{node} nodes keep {loads:?} shards each; the last one got {copied}").unwrap();
            }
        }
        expect![[r#"
            3 nodes keep {64} shards each; the last one got 64
            6 nodes keep {32} shards each; the last one got 32
            12 nodes keep {16} shards each; the last one got 16
            24 nodes keep {8} shards each; the last one got 8
            48 nodes keep {4} shards each; the last one got 4
            100 nodes keep {1, 2} shards each; the last one got 1
        "#]]
        .assert_eq(&told);
    }

    #[test]
    fn the_rules_hold_however_nodes_come_and_go() {
        for labels in [&[""][..], &["a", "b"], &["a", "a", "b", "c"], &["a", "b", "c", "d", "e", "f"]] {
            let (mut shards, mut zones) = (vec![BTreeSet::new(); 16], Zones::from([(99, labels[0])]));
            for step in 0..500_u64 {
                let rng = xxhash_rust::xxh3::xxh3_64(&step.to_le_bytes());
                if zones.remove(&(rng % 13)).is_none() {
                    zones.insert(rng % 13, labels[(rng >> 8) as usize % labels.len()]);
                }
                let replicas = [3, 5][step as usize / 50 % 2];
                change(&mut shards, &zones, replicas);
                assert_eq!(change(&mut shards, &zones, replicas).0, 0, "it comes to rest");
            }
        }
    }
}
