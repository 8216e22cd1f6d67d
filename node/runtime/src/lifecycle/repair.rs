//! Repair of a damaged log, and of a store that does not open: it is moved aside, and the node is
//! resynced from the other members. Damaged [history](crate::services::history_repair) and
//! [rows](everlog_raft::groups::refill_damaged) need neither.
//!
//! Members may share a bug or a bad batch of disks, so their data cannot be assumed intact. The
//! store stays in place until a [survey](Survey::check_replaceable) has shown that they hold every
//! shard. Until then the node is in *standby*: it serves only status requests. The damaged
//! store stays in the data directory, where `everlog cluster recover` finds it.

use std::{path::Path, sync::Arc, time::Duration};

use everlog_common::clock;
use everlog_common::{
    config::Config,
    metrics::{HealthChecks, Metrics},
    tls::Tls,
};
use everlog_proto::cluster::{MemberStatus, StatusReply, StatusRequest};
use everlog_raft::{
    data_dir::{DataDir, LossKind},
    groups::{Groups, Survey},
    transport::Peers,
};
use everlog_raft_store::{Error as StoreError, Machine, Options, Store, disk, threads};
use everlog_types::{
    id::NodeId,
    mutant::{self, Mutant},
};
use tokio::sync::watch;
use tonic::service::Routes;

use crate::{
    admin::health::NotReady,
    net::{
        connections::ConnectionMetrics,
        grpc,
        port::{ListenError, Port},
    },
    storage::{self, damage, fault_error, is_damage, open_store},
};

/// Interval between two surveys.
const SURVEY_INTERVAL: Duration = Duration::from_millis(500);
/// Nodes that start together briefly miss each other, so the wait is logged only after this many
/// surveys.
const WARN_AFTER_SURVEYS: u32 = 4;
const LOG_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Grace period for connections to close when standby ends.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
const STATUS_PATH: &str = "/everlog.cluster.v1.Admin/Status";

/// Marks an error after which the node should restart immediately: the repair runs at startup.
#[derive(Debug, thiserror::Error)]
#[error("the node restarts to replace its damaged data")]
pub struct NeedsRepair;

/// The parts of a node that exist before its store is open.
pub(super) struct Opening<'a> {
    pub(super) config: &'a Config,
    pub(super) dir: &'a DataDir,
    pub(super) machine: Arc<dyn Machine>,
    pub(super) peers: &'a Peers,
    pub(super) metrics: &'a Metrics,
    pub(super) health: &'a HealthChecks,
    pub(super) connection_metrics: &'a ConnectionMetrics,
    pub(super) peer_tls: Option<Arc<dyn Tls>>,
    pub(super) peer_connections_max: usize,
}

impl Opening<'_> {
    /// Opens the store and starts the groups. The peer port is used for standby, if necessary, and
    /// then returned.
    ///
    /// # Errors
    ///
    /// If the data of a single-node cluster is damaged, or if the store cannot be opened for
    /// another reason.
    pub(super) async fn open(&self, mut port: Port) -> anyhow::Result<(Arc<Store>, Groups, Port)> {
        let config = self.config;
        let dir = self.dir;
        let others: Vec<NodeId> = dir.others(config).into_keys().collect();
        let may_truncate = !others.is_empty() || config.store.truncate_damaged_tail;
        let mut is_moved_aside = dir.finish_move_aside()?.is_some();

        loop {
            let allow_tail_loss = may_truncate && dir.loss().is_some();
            let error = match self.try_open(&others, allow_tail_loss).await {
                Ok((store, groups)) => return Ok((store, groups, port)),
                Err(error) if is_damage(&error) && !is_moved_aside => error,
                Err(error) => return Err(error),
            };
            let why = format!("{error:#}");

            // The loss is recorded before the next attempt truncates the log, so that a crash
            // cannot hide it.
            if may_truncate
                && !allow_tail_loss
                && matches!(damage(&error), Some(StoreError::DamagedEnd { .. }))
            {
                dir.begin_recovery(LossKind::Cut, &why)?;
                continue;
            }

            if others.is_empty() {
                let advice = advice(&error, dir.path());
                return Err(error.context(advice));
            }

            if self.survey(&others).await.check_replaceable().is_err()
                && !mutant::is(Mutant::DamagedStoreDiscarded)
            {
                port = self.stand_by(port, &others, &why).await?;
            }

            let damaged_store = dir.move_store_aside(&why)?;
            is_moved_aside = true;
            tracing::error!(
                why,
                damaged_store = %damaged_store.display(),
                "the data of this node is damaged, and the other nodes resync it. Delete the \
                 damaged store when the node is ready"
            );
        }
    }

    async fn try_open(
        &self,
        others: &[NodeId],
        allow_tail_loss: bool,
    ) -> anyhow::Result<(Arc<Store>, Groups)> {
        let config = self.config;
        if mutant::is(Mutant::DamageForgotten) {
            let _ = disk::at(&config.data_dir).remove("sstables/damage");
        }
        let options = Options {
            allow_tail_loss,
            has_replicas: !others.is_empty(),
            ..storage::prepare(config, self.dir).await?
        };
        let store = Arc::new(open_store(&config.data_dir, options).await?);

        let started = Groups::start(
            config.node_id,
            &config.raft,
            &store,
            self.machine.clone(),
            self.peers,
            self.metrics,
        )
        .await;
        let groups = started.map_err(|error| match store.fault() {
            Some(_) => root_cause(error.into(), &store, self.dir, config),
            None => error.into(),
        })?;
        Ok((store, groups))
    }

    async fn survey(&self, others: &[NodeId]) -> Survey {
        Survey::take(self.dir, self.peers, others, Vec::new()).await
    }

    /// Serves the damage as this node's status until the store can be replaced.
    async fn stand_by(
        &self,
        port: Port,
        others: &[NodeId],
        why: &str,
    ) -> Result<Port, ListenError> {
        let (state, reported) = watch::channel(Some(why.to_owned()));
        self.health.check("data", move || {
            reported
                .borrow()
                .clone()
                .map_or(Ok(()), |progress| Err(NotReady::Recovering { progress }))
        });

        let network = port.network();
        let address = port.address();
        let (close, closed) = watch::channel(false);
        let connections = port
            .listen(self.peer_connections_max, self.connection_metrics)?
            .with_tls(self.peer_tls.clone());
        let routes = self.standby_routes(why);
        let runtimes = self.peers.runtimes().clone();
        let mut server = tokio::spawn(grpc::serve_peers(connections, routes, runtimes, closed));

        for surveys in 1.. {
            let Err(obstacle) = self.survey(others).await.check_replaceable() else { break };
            let waiting = format!("{why}; the data stays in place: {obstacle}");
            if surveys == WARN_AFTER_SURVEYS {
                tracing::error!(
                    why = waiting,
                    "the data of this node is damaged, and cannot be replaced yet"
                );
            }
            state.send_replace(Some(waiting));
            tokio::time::sleep(SURVEY_INTERVAL).await;
        }

        state.send_replace(None);
        close.send_replace(true);
        if tokio::time::timeout(CLOSE_TIMEOUT, &mut server).await.is_err() {
            server.abort();
        }
        Port::bind(&network, "peer", address)
    }

    /// The routes of the peer port in standby.
    fn standby_routes(&self, why: &str) -> Routes {
        let me = self.config.me();
        let members = self.peers.known().into_iter().chain([(me.id, me.peer.clone())]);
        let members = members.map(|(node_id, peer_address)| MemberStatus {
            node_id: node_id.get(),
            peer_address,
            ..Default::default()
        });
        let status = StatusReply {
            node_id: me.id.get(),
            cluster_id: self.dir.cluster_id().unwrap_or_default(),
            initialized: self.dir.initialized(),
            encrypted: self.dir.is_encrypted(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            format_version: everlog_raft::data_dir::FORMAT_VERSION,
            process_id: u64::from(threads::process_id()),
            members: members.collect(),
            removed: self.dir.removed().into_iter().map(NodeId::get).collect(),
            api_address: me.api,
            peer_address: me.peer,
            recovering: true,
            unhealthy: true,
            loss: Some(Default::default()),
            timeline: Some(self.dir.loss_and_timeline().1.report()),
            damage: why.to_owned(),
            ..StatusReply::default()
        };

        let health = self.health.clone();
        let handler = tower::service_fn(move |_: tonic::Request<StatusRequest>| {
            let reply = StatusReply {
                not_ready: crate::admin::service::failing(&health.ready().1),
                ..status.clone()
            };
            std::future::ready(Ok::<_, tonic::Status>(tonic::Response::new(reply)))
        });
        let serve = tower::service_fn(move |request: http::Request<axum::body::Body>| {
            let handler = handler.clone();
            async move {
                Ok::<_, !>(match request.uri().path() {
                    STATUS_PATH => {
                        tonic::server::Grpc::new(tonic_prost::ProstCodec::default())
                            .unary(handler, request)
                            .await
                    }
                    _ => everlog_common::status::not_applied(
                        "the node's data is damaged; see `everlog cluster status`",
                    )
                    .into_http(),
                })
            }
        });
        Routes::from(axum::Router::new().fallback_service(serve))
    }
}

/// Replaces the segments of the log whenever the scrub has found a bad record, which the next start
/// would reject. Never returns.
pub(super) async fn watch_log(store: &Store) {
    let mut ticks = clock::ticks(LOG_CHECK_INTERVAL);
    loop {
        ticks.tick().await;
        if store.is_log_damaged() {
            match store.replace_log().await {
                Ok(()) => tracing::info!("replaced the damaged log"),
                Err(error) => tracing::warn!(%error, "cannot replace the damaged log"),
            }
        }
    }
}

/// Returns the root cause to report for a failed node. If the store has a fault, it replaces
/// `error`, which it caused.
pub(super) fn root_cause(
    error: anyhow::Error,
    store: &Store,
    dir: &DataDir,
    config: &Config,
) -> anyhow::Error {
    let error = store.fault().map_or(error, |fault| fault_error(&fault, dir.path()).into());
    match store.damage() {
        None => error,
        Some(_) if dir.others(config).is_empty() => {
            let advice = advice(&error, dir.path());
            error.context(advice)
        }
        Some(_) => error.context(NeedsRepair),
    }
}

/// The recovery options for a damaged single-node cluster.
fn advice(error: &anyhow::Error, directory: &Path) -> String {
    let last_resort = match damage(error) {
        Some(StoreError::DamagedEnd { .. }) => {
            "To discard the last write, which may have been acknowledged, keep a copy and start once with `--set \
             store.truncate_damaged_tail=true`"
        }
        _ => {
            "To discard the unreadable data, keep a copy and run `everlog cluster recover --accept-damaged`"
        }
    };
    format!(
        "the data in {} is damaged, and no other node has a replica. Nothing was changed. Restore a backup, or restore \
         the damaged file from a copy of the same state. {last_resort}",
        directory.display()
    )
}
