//! An in-memory index of quarantined entities, so that applying an entry or admitting a request
//! needs no table lookup.
//!
//! Invariant: for each shard, the index equals the shard's quarantine rows at its applied index.

use std::{collections::BTreeMap, sync::Arc};

use everlog_common::metrics::Metrics;
use everlog_engine::entity::{Entity, quarantine::Quarantine};
use everlog_raft_store::Tables;
use everlog_state::base::rows::{self, Kind};
use everlog_types::id::{ShardId, SlotId};
use parking_lot::RwLock;
use prometheus_client::metrics::gauge::Gauge;
use tokio::sync::watch;

type Entities = BTreeMap<Entity, Arc<Quarantine>>;

/// Cheap to clone.
#[derive(Clone)]
pub struct QuarantineIndex(Arc<[ShardIndex]>);

#[derive(Default)]
struct ShardIndex {
    /// `None` until loaded from the tables.
    entities: RwLock<Option<Entities>>,
    changes: watch::Sender<()>,
}

impl ShardIndex {
    fn len(&self) -> usize {
        self.entities.read().as_ref().map_or(0, BTreeMap::len)
    }
}

impl QuarantineIndex {
    pub(super) fn new(shards: u16) -> QuarantineIndex {
        QuarantineIndex((0..shards).map(|_| ShardIndex::default()).collect())
    }

    fn shard(&self, shard: ShardId) -> Option<&ShardIndex> {
        self.0.get(shard.index())
    }

    /// Loads a shard from its rows, unless it is loaded already. The log is replayed before the
    /// node has started.
    pub(super) fn load(&self, shard: ShardId, slots: &[SlotId], tables: &Tables) {
        let Some(index) = self.shard(shard).filter(|index| index.entities.read().is_none()) else {
            return;
        };

        let rows = slots.iter().flat_map(|slot| {
            tables.scan(
                rows::kind_start(*slot, Kind::Quarantine),
                rows::kind_end(*slot, Kind::Quarantine),
            )
        });
        let found = rows.filter_map(|(key, value)| {
            let decoded = Quarantine::decode(&value.to_bytes());
            decoded
                .inspect_err(
                    |error| tracing::error!(?key, %error, "cannot decode a quarantine row"),
                )
                .ok()
        });
        let found = found.map(|it| (it.entity.clone(), Arc::new(it))).collect();
        index.entities.write().get_or_insert(found);
    }

    /// Drops a shard's index after a snapshot has replaced its rows.
    pub(super) fn invalidate(&self, shard: ShardId) {
        if let Some(index) = self.shard(shard) {
            *index.entities.write() = None;
        }
    }

    /// Applies the quarantines and releases of one entry.
    pub(super) fn update(&self, shard: ShardId, quarantined: Vec<Quarantine>, released: &[Entity]) {
        if quarantined.is_empty() && released.is_empty() {
            return;
        }
        let Some(shard_index) = self.shard(shard) else { return };

        for Quarantine { entity, index, term, reason, .. } in &quarantined {
            let (kind, namespace_id, id) = entity.named();
            tracing::error!(
                shard = shard.get(),
                index,
                term,
                kind,
                namespace_id = namespace_id.as_str(),
                id,
                reason,
                "entity quarantined"
            );
        }

        {
            let mut entities = shard_index.entities.write();
            let entities = entities.get_or_insert_default();
            for entity in released {
                entities.remove(entity);
            }
            entities.extend(quarantined.into_iter().map(|it| (it.entity.clone(), Arc::new(it))));
        }
        shard_index.changes.send_replace(());
    }

    pub fn get(&self, shard: ShardId, entity: &Entity) -> Option<Arc<Quarantine>> {
        self.shard(shard)?.entities.read().as_ref()?.get(entity).cloned()
    }

    pub fn is_empty(&self, shard: ShardId) -> bool {
        self.shard(shard).is_none_or(|index| index.len() == 0)
    }

    pub fn list(&self, shard: ShardId) -> Vec<Quarantine> {
        let Some(index) = self.shard(shard) else { return Vec::new() };
        index.entities.read().iter().flat_map(BTreeMap::values).map(|it| (**it).clone()).collect()
    }

    /// Signals each quarantine and release in a shard. Either makes the cached state of its driver
    /// stale.
    pub fn changes(&self, shard: ShardId) -> Option<watch::Receiver<()>> {
        self.shard(shard).map(|index| index.changes.subscribe())
    }

    pub(super) fn report(&self, metrics: &Metrics) {
        let index = self.clone();
        let gauge = Gauge::<i64>::default();
        metrics.register(|registry| {
            let help = "Workflows, schedules and other entities in quarantine";
            registry.register("everlog_quarantined_entities", help, gauge.clone());
        });
        metrics.on_scrape(move || {
            gauge.set(index.0.iter().map(ShardIndex::len).sum::<usize>() as i64);
        });
    }
}
