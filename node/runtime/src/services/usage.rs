//! Stored bytes and their growth, for `everlog usage` and the metrics. They come from the engine's
//! counters.
//!
//! The counters estimate the rows around a history. A tenant could exploit that, so [`quota`]
//! measures the rows.

mod growth;
mod histories;
mod quota;

use std::{cmp::Reverse, sync::Arc, time::Duration};

use everlog_common::metrics::Metrics;
use everlog_engine::{
    cluster::{Cluster, Member, Namespace},
    usage::Usage,
};
use everlog_proto::inspect::v1::{GetUsageResponse, NamespaceUsage, NodeUsage, WorkflowTypeUsage};
use everlog_raft::data_dir::DataDir;
use everlog_raft_store::{Store, threads::spawn_blocking};
use everlog_state::base::{reject::Reject, usage::Account};
use everlog_types::{
    id::{NamespaceId, ShardId},
    time::proto_duration,
};
use futures::future::join_all;
use parking_lot::Mutex;
use prometheus_client::metrics::{family::Family, gauge::Gauge};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use self::growth::{Disk, Growth, Samples, Series};
use super::gather;
use crate::{
    drivers::{
        context::NodeContext,
        metrics::namespace_label,
        rpc::{Handlers, rpcs},
        scan::CountingReader,
    },
    storage::disk_space::{self, DiskSpace},
};

pub use self::{histories::largest_histories, quota::stored_bytes};

const NODE_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval at which a node checks whether a sample is due.
const SAMPLE_CHECK_EVERY: Duration = Duration::from_secs(3);
const METRICS_EVERY: Duration = Duration::from_secs(15);

/// Requests the counters of some owners, or of all.
#[derive(Debug, Serialize, Deserialize)]
struct ReadUsage {
    shard: ShardId,
    owners: Option<Vec<String>>,
}

#[derive(Debug, Serialize, Deserialize)]
struct ReadDisk;

rpcs! {
    ReadUsage => Usage;
    ReadDisk => Disk;
}

/// The storage of this node.
#[derive(Clone)]
pub struct Storage {
    pub dir: Arc<DataDir>,
    pub store: Arc<Store>,
    pub space: DiskSpace,
    /// The setting `store.free_bytes_min`.
    pub reserve_bytes: u64,
}

/// Cheap to clone.
#[derive(Clone)]
pub struct UsageMeter {
    context: NodeContext,
    storage: Storage,
    samples: Arc<Mutex<Samples>>,
}

pub fn register(handlers: &mut Handlers, context: &NodeContext, storage: Storage) -> UsageMeter {
    quota::register(handlers, context);
    histories::register(handlers, context);
    handlers.add(context, async |context, ReadUsage { shard, owners }| {
        let charged = owners
            .iter()
            .flatten()
            .next()
            .map(|id| NamespaceId::from(id.as_str()))
            .unwrap_or_default();
        gather::read_shard(&context, shard, &charged, move |stored, blocks| {
            Usage::read(stored, blocks, owners.as_deref())
        })
        .await
    });

    let samples = Samples::load(&storage.dir).unwrap_or_else(|error| {
        tracing::warn!(%error, "cannot read the usage samples; growth is measured from now on");
        Samples::default()
    });
    let samples = Arc::new(Mutex::new(samples));
    let meter = UsageMeter { context: context.clone(), storage, samples };
    handlers.add(&meter, async |meter, ReadDisk| {
        spawn_blocking(move || meter.disk())
            .await
            .map_err(|error| Reject::Internal(error.to_string()))
    });
    meter
}

impl UsageMeter {
    pub async fn usage(
        &self,
        namespaces: &[Arc<Namespace>],
        with_cluster: bool,
    ) -> GetUsageResponse {
        let owners = (!with_cluster).then(|| {
            namespaces.iter().flat_map(|it| [it.id.to_string(), it.name.clone()]).collect()
        });
        let (usage, unavailable_shards) = self.read(owners).await;
        let cluster = self.context.cluster.borrow().clone();

        // A missing shard would look like a decrease.
        let growth = if unavailable_shards.is_empty() {
            self.samples.lock().growth(self.context.clock.time())
        } else {
            None
        };
        let mut response = GetUsageResponse {
            namespaces: namespaces
                .iter()
                .map(|it| self.of_namespace(&cluster, it, &usage, growth.as_ref()))
                .collect(),
            growth_window: growth.as_ref().map(|it| proto_duration(it.window)),
            unavailable_shards,
            ..GetUsageResponse::default()
        };
        response.namespaces.sort_by_key(|it| Reverse(it.total_bytes));

        if with_cluster {
            let others = usage.0.keys().filter(|owner| cluster.namespace(owner).is_err());
            response.other_audit_bytes =
                others.map(|owner| usage.amount(owner, Account::Audit).bytes).sum();
            let bytes = usage.total_bytes();
            let per_day = growth.map(|it| it.per_day(Series::Cluster, bytes));
            response.nodes =
                join_all(cluster.active_members().map(|it| self.of_node(it, bytes, per_day))).await;
        }
        response
    }

    /// Takes the samples from which growth is computed. Runs forever.
    pub async fn sample(self) {
        loop {
            sleep(SAMPLE_CHECK_EVERY).await;
            if !self.samples.lock().is_due(self.context.clock.time()) {
                continue;
            }

            let (usage, unavailable) = self.read(None).await;
            if unavailable.is_empty() {
                let bytes = self.samples.lock().add(self.context.clock.time(), &usage).encode();
                let dir = self.storage.dir.clone();
                if let Ok(Err(error)) = spawn_blocking(move || dir.save_usage_samples(&bytes)).await
                {
                    tracing::warn!(%error, "cannot save the samples of stored bytes");
                }
            }
        }
    }

    async fn read(&self, owners: Option<Vec<String>>) -> (Usage, Vec<u32>) {
        let (parts, unavailable) =
            gather::from_all(&self.context, |shard| ReadUsage { shard, owners: owners.clone() })
                .await;
        (Usage::merge(parts), unavailable)
    }

    fn of_namespace(
        &self,
        cluster: &Cluster,
        namespace: &Namespace,
        usage: &Usage,
        growth: Option<&Growth>,
    ) -> NamespaceUsage {
        let Namespace { id, name, .. } = namespace;
        let accounts = accounts(namespace).map(|(_, owner, account)| {
            (Series::Account(owner, account), usage.amount(owner, account))
        });
        let [workflows, event_log, audit, other] = accounts.map(|(_, amount)| amount);
        let other_bytes = other.bytes + cluster.namespace_bytes(id) as u64;

        let owned = usage.0.get(id.as_str()).cloned().unwrap_or_default();
        let types = owned.types.into_iter().map(|(workflow_type, amount)| WorkflowTypeUsage {
            growth_bytes_per_day: growth
                .map(|it| it.per_day(Series::Type(id, &workflow_type), amount.bytes)),
            workflow_type,
            bytes: amount.bytes,
            open_workflows: amount.open,
            closed_workflows: amount.closed,
        });
        let mut workflow_types: Vec<_> = types.collect();
        workflow_types.sort_by_key(|it| Reverse(it.bytes));

        NamespaceUsage {
            namespace: name.clone(),
            total_bytes: workflows.bytes + event_log.bytes + audit.bytes + other_bytes,
            workflow_bytes: workflows.bytes,
            event_log_bytes: event_log.bytes,
            audit_bytes: audit.bytes,
            other_bytes,
            open_workflows: workflows.open,
            closed_workflows: workflows.closed,
            growth_bytes_per_day: growth.map(|it| {
                accounts.iter().map(|(series, amount)| it.per_day(*series, amount.bytes)).sum()
            }),
            workflow_types,
            workflow_types_truncated: owned.has_more_types,
            quota_bytes: self.context.dynamic.api(name).stored_bytes_max as u64,
            retention: Some(proto_duration(namespace.retention)),
        }
    }

    async fn of_node(
        &self,
        Member { info, .. }: &Member,
        bytes: u64,
        per_day: Option<i64>,
    ) -> NodeUsage {
        let usage = match self.context.rpc.call_within(info.id, ReadDisk, NODE_TIMEOUT).await {
            Ok(disk) => disk.forecast(bytes, per_day),
            Err(_) => NodeUsage { unavailable: true, ..NodeUsage::default() },
        };
        NodeUsage { node: info.id.get(), name: info.name.clone(), ..usage }
    }

    fn disk(&self) -> Disk {
        let space = self.storage.space.local();
        let store = self.storage.store.metrics();
        let groups = &self.context.groups;
        Disk {
            data_bytes: self.storage.dir.store_bytes(),
            table_bytes: store.sstable_bytes + store.history_bytes,
            free_bytes: space.free,
            capacity_bytes: space.all,
            reserve_bytes: disk_space::reserve(space, self.storage.reserve_bytes),
            replicas: groups.iter().filter(|group| !group.is_observer()).count(),
            shards: groups.iter().count(),
        }
    }
}

/// The accounts of a namespace, each with its metric label and its owner.
fn accounts(Namespace { id, name, .. }: &Namespace) -> [(&'static str, &str, Account); 4] {
    [
        ("workflows", id, Account::Workflows),
        ("event_log", id, Account::EventLog),
        ("audit", name, Account::Audit),
        ("other", id, Account::Other),
    ]
}

/// Periodically updates `everlog_stored_bytes` for the shards of which this node is the leader.
pub async fn report(context: NodeContext, metrics: Metrics) {
    let gauges = Family::<[(&str, String); 2], Gauge>::default();
    let gauges =
        metrics.add("everlog_stored_bytes", "Bytes of one replica, before compression", gauges);
    loop {
        sleep(METRICS_EVERY).await;
        let cluster = context.cluster.borrow().clone();
        let context = context.clone();
        let usage = spawn_blocking(move || {
            Usage::read(&CountingReader::new(&context.tables), &context.led_blocks(), None)
        });
        let usage = match usage.await {
            Ok(usage) => usage,
            Err(error) => {
                tracing::warn!(%error, "cannot measure the stored bytes");
                continue;
            }
        };

        gauges.clear();
        for namespace in cluster.namespaces.values() {
            for (kind, owner, account) in accounts(namespace) {
                let labels = [namespace_label(&cluster, &namespace.id), ("kind", kind.to_owned())];
                gauges.get_or_create(&labels).inc_by(usage.amount(owner, account).bytes as i64);
            }
        }
    }
}
