//! Repair of a damaged store: it is quarantined, and the other members refill the node.
//!
//! Members may share a bug or a bad batch of disks, so damage here says nothing about the others. The store stays in
//! place until a [survey](Survey::check_replaceable) has shown that they hold every shard. Until then a store with
//! latent damage goes on serving, and a node with fatal damage *stands by*: it answers status requests and nothing
//! else. The quarantined store stays in the data directory, where `everlog cluster recover` finds it.

use std::{convert::Infallible, path::Path, sync::Arc, time::Duration};

use everlog_proto::cluster::{GroupStatus, MemberStatus, StatusReply, StatusRequest};
use everlog_raft_store::{Error as StoreError, Machine, Store};
use tokio::sync::watch;
use tonic::service::Routes;

use super::{disk_space::Space, open_store};
use crate::net::{connections::Figures, grpc, port::Port};
use everlog_common::{
    config::Config,
    metrics::{Health, Metrics},
    tls::Tls,
};
use everlog_raft::{
    data_dir::{DataDir, LossKind},
    groups::{self, Groups, Survey},
    health::{Cause, Grade},
    transport::Peers,
};

/// Pause between two surveys.
const SURVEY_EVERY: Duration = Duration::from_millis(500);
/// Nodes that start together miss each other for a moment. The wait is logged after so many surveys.
const WARN_AFTER_SURVEYS: u32 = 4;
/// Time for the callers of a node that stood by to let go of their connections.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
const STATUS_PATH: &str = "/everlog.cluster.v1.Admin/Status";

/// The context of an error after which the node should be started again at once: that start repairs it.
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
    pub(super) health: &'a Health,
    pub(super) figures: &'a Figures,
    pub(super) peer_tls: Option<Arc<Tls>>,
    pub(super) peer_connections_max: usize,
}

impl Opening<'_> {
    /// Opens the store and starts the groups. The peer port is needed if the node has to stand by, and is returned.
    ///
    /// # Errors
    ///
    /// If the data of a single node is damaged, or cannot be opened for another reason than damage.
    pub(super) async fn open(&self, mut port: Port) -> anyhow::Result<(Arc<Store>, Groups, Port)> {
        let (config, dir) = (self.config, self.dir);
        let others: Vec<u64> = dir.others(config).into_keys().collect();
        let may_cut = !others.is_empty() || config.store.cut_damaged_end;
        let mut is_quarantined = dir.finish_quarantine()?.is_some();
        loop {
            let may_lack_end = may_cut && dir.loss().is_some();
            let error = match self.try_open(&others, may_lack_end).await {
                Ok((store, groups)) => return Ok((store, groups, port)),
                Err(error) if is_damage(&error) && !is_quarantined => error,
                Err(error) => return Err(error),
            };
            let why = format!("{error:#}");
            if may_cut && !may_lack_end && matches!(damage(&error), Some(StoreError::DamagedEnd { .. })) {
                dir.begin_recovery(LossKind::Cut, &why)?;
                continue;
            }
            if others.is_empty() {
                let advice = advice(&error, dir.path());
                return Err(error.context(advice));
            }
            if self.survey(&others).await.check_replaceable().is_err() {
                port = self.stand_by(port, &others, &why).await?;
            }
            let quarantine = dir.quarantine(&why)?;
            is_quarantined = true;
            tracing::error!(
                why,
                quarantine = %quarantine.display(),
                "the data of this node is damaged, and the other nodes refill it. Delete the quarantined directory when \
                 the node is ready"
            );
        }
    }

    async fn try_open(&self, others: &[u64], may_lack_end: bool) -> anyhow::Result<(Arc<Store>, Groups)> {
        let config = self.config;
        let store = Arc::new(open_store(config, self.dir, &config.data_dir, may_lack_end).await?);
        let applied = |shard| store.position(shard).last_log_id.map_or(0, |last| last.index);
        let own = (0..self.dir.shards())
            .map(|shard| GroupStatus { commit_index: applied(shard), ..Default::default() });
        // This node is silent while it asks, so of two that do so at once neither counts on the other.
        if let Some(why) = store.damage()
            && !others.is_empty()
            && has_space_for_a_copy(self.dir)
            && Survey::take(self.dir, self.peers, others, own.collect()).await.is_redundant()
        {
            return Err(StoreError::Recorded(why).into());
        }
        let started = Groups::start(
            config.node_id,
            &config.raft,
            &store,
            self.machine.clone(),
            self.peers,
            self.metrics,
        )
        .await;
        let groups = started.map_err(|error| match store.trouble() {
            Some(_) => explained(error.into(), &store, self.dir, config),
            None => error.into(),
        })?;
        Ok((store, groups))
    }

    async fn survey(&self, others: &[u64]) -> Survey {
        Survey::take(self.dir, self.peers, others, Vec::new()).await
    }

    /// Waits until the store can be replaced, and tells whoever asks why.
    async fn stand_by(&self, port: Port, others: &[u64], why: &str) -> anyhow::Result<Port> {
        let (state, reported) = watch::channel(Some(why.to_owned()));
        self.health.check("data", move || reported.borrow().clone().map_or(Ok(()), Err));
        let (address, (close, closed)) = (port.address(), watch::channel(false));
        let connections =
            port.listen(self.peer_connections_max, self.figures)?.with_tls(self.peer_tls.clone());
        let mut server = tokio::spawn(grpc::serve_peers(connections, self.standby_routes(why), closed));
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
            tokio::time::sleep(SURVEY_EVERY).await;
        }
        state.send_replace(None);
        close.send_replace(true);
        if tokio::time::timeout(CLOSE_TIMEOUT, &mut server).await.is_err() {
            server.abort();
        }
        Port::take("peer", address)
    }

    /// The peer port of a node without a store.
    fn standby_routes(&self, why: &str) -> Routes {
        let me = self.config.me();
        let members = self.peers.known().into_iter().chain([(me.id, me.peer.clone())]);
        let members = members.map(|(node_id, peer_address)| MemberStatus {
            node_id,
            peer_address,
            ..Default::default()
        });
        let status = StatusReply {
            node_id: me.id,
            cluster_id: self.dir.cluster_id().unwrap_or_default(),
            initialized: self.dir.initialized(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            process_id: u64::from(std::process::id()),
            members: members.collect(),
            removed: self.dir.removed().into_iter().collect(),
            api_address: me.api,
            peer_address: me.peer,
            recovering: true,
            unhealthy: true,
            loss: Some(Default::default()),
            timeline: Some(self.dir.standing().1.report()),
            damage: why.to_owned(),
            ..StatusReply::default()
        };
        let health = self.health.clone();
        let answer = tower::service_fn(move |_: tonic::Request<StatusRequest>| {
            let reply = StatusReply {
                not_ready: crate::admin::service::failing(&health.ready().1),
                ..status.clone()
            };
            std::future::ready(Ok::<_, tonic::Status>(tonic::Response::new(reply)))
        });
        let serve = tower::service_fn(move |request: http::Request<axum::body::Body>| {
            let answer = answer.clone();
            async move {
                Ok::<_, Infallible>(match request.uri().path() {
                    STATUS_PATH => {
                        tonic::server::Grpc::new(tonic_prost::ProstCodec::default())
                            .unary(answer, request)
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

/// Returns when the store has latent damage and can be replaced. Meanwhile the node leads nothing, if others can.
pub(super) async fn watch(node: &super::Node) -> anyhow::Error {
    let super::Node { config, dir, store, groups, peers, .. } = node;
    loop {
        tokio::time::sleep(SURVEY_EVERY).await;
        let (damage, others) = (store.damage(), dir.others(config).into_keys().collect::<Vec<_>>());
        let damage = damage.filter(|_| !others.is_empty());
        node.node_health.set(Cause::Damage, damage.clone().map(|why| (Grade::Unhealthy, why)));
        let Some(why) = damage else { continue };
        let survey = Survey::take(dir, peers, &others, groups.statuses()).await;
        // One node is repaired at a time, the lowest id first.
        let is_ahead =
            |it: &StatusReply| it.recovering || (!it.damage.is_empty() && it.node_id < config.node_id);
        if survey.is_redundant() && !survey.answers().values().any(is_ahead) && has_space_for_a_copy(dir) {
            groups::hand_over(groups, peers).await;
            return anyhow::anyhow!(why);
        }
    }
}

/// Whether the replacement fits beside the quarantined store. A node that still serves is of more use than one that
/// cannot be refilled.
fn has_space_for_a_copy(dir: &DataDir) -> bool {
    Space::of(dir.path()).is_ok_and(|space| space.free > dir.store_bytes())
}

/// The reason to report for a node that stops with an error. Whatever needed the store has failed because of the
/// store's own trouble, if it has any.
pub(super) fn explained(
    error: anyhow::Error,
    store: &Store,
    dir: &DataDir,
    config: &Config,
) -> anyhow::Error {
    let error = store.trouble().map_or(error, |trouble| super::stopped_by(&trouble, dir.path()));
    match store.damage() {
        None => error,
        Some(_) if dir.others(config).is_empty() => {
            let advice = advice(&error, dir.path());
            error.context(advice)
        }
        Some(_) => error.context(NeedsRepair),
    }
}

fn damage(error: &anyhow::Error) -> Option<&StoreError> {
    error.chain().find_map(|cause| cause.downcast_ref::<StoreError>()).filter(|error| error.is_damage())
}

/// Whether something is wrong with what the directory holds. sled panics over some damaged files.
pub(crate) fn is_damage(error: &anyhow::Error) -> bool {
    let panicked = |cause: &(dyn std::error::Error + 'static)| {
        cause.downcast_ref::<tokio::task::JoinError>().is_some_and(tokio::task::JoinError::is_panic)
    };
    damage(error).is_some() || error.chain().any(panicked)
}

/// The choices of the operator of a single node.
fn advice(error: &anyhow::Error, directory: &Path) -> String {
    let last_resort = match damage(error) {
        Some(StoreError::DamagedEnd { .. }) => {
            "To do without the last write, which may have been acknowledged, keep a copy and start once with `--set \
             store.cut_damaged_end=true`"
        }
        _ => {
            "To do without what is unreadable, keep a copy and run `everlog cluster recover --accept-damaged`"
        }
    };
    format!(
        "the data in {} is damaged, and there is no other node that has it. Nothing was changed. Restore a backup, or put \
         back the damaged file from a copy of this same state. {last_resort}",
        directory.display()
    )
}
