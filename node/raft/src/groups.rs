//! Multi-[Raft]: one openraft group per shard, all over one store and one transport.
//!
//! A shard proposes entries, awaits their outcome, confirms leadership before a read, and watches
//! for leader changes. Everything else about openraft stays in this module: its types, its
//! configuration and its messages.
//!
//! # Invariants
//!
//! - A proposal names the term in which it was computed and is rejected in any other, so a leader
//!   that was deposed and re-elected cannot act on stale state.
//! - A node counts as leader only after it has applied the first entry of its own term, and so
//!   everything that its predecessors committed.
//! - Every read is confirmed by a quorum (read index), never by a lease: a lease relies on clocks,
//!   and a process can be paused for ten seconds.
//!
//! [Raft]: https://raft.github.io/raft.pdf

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use everlog_common::clock;
use everlog_raft_store::{Machine, Member, StateMachine, Store, threads::spawn_blocking};
use everlog_types::id::{NodeId, ShardId};
use prometheus_client::metrics::gauge::Gauge;
use tokio::{sync::watch, task::JoinHandle};

use self::control::{Command, Control};
use crate::health::NodeHealth;
use crate::transport::Peers;
use everlog_common::config;
use everlog_common::metrics::{Metrics, PeerLabel, ShardLabel};

mod adapter;
mod bootstrap;
mod bounded;
mod compare;
mod connection;
mod control;
mod divergence;
mod driver;
mod group;
mod inbox;
mod leadership;
mod membership;
mod network;
mod observer;
mod pipeline;
mod propose;
mod purge;
mod read;
mod recovery;
mod refill;
mod rejection;
mod snapshot;
mod survey;
mod timeline;
mod trust;
mod wire;

pub use bootstrap::{
    BOOTSTRAP_DELAY, Bootstrap, BootstrapObstacle, Obstacles, activate_groups, bootstrap,
    is_superseded,
};
pub use compare::check_consistency;
pub use group::{Group, GroupStopped, Leadership};
pub use leadership::{Gate, Target, TransferError};
pub use membership::{ChangeError, Membership, Step, Wanted};
pub use observer::inform_observers;
pub use propose::{Applied, NotProposed, Proposal, ProposeError};
pub use read::ReadError;
pub use recovery::{Recovery, recover};
pub use refill::refill_damaged;
pub use rejection::Divergence;
pub use survey::Survey;
pub use timeline::follow_timeline;

/// The type configuration for openraft.
pub(crate) use everlog_raft_store::Types as C;
pub(crate) use group::Raft;

/// All groups of this node. Group ids are shard ids; group 0 also stores the cluster's metadata.
#[derive(Clone)]
pub struct Groups {
    inner: Arc<Vec<Group>>,
    store: Arc<Store>,
    transfers: Arc<snapshot::Transfers>,
    control: Arc<Control>,
    /// Set at shutdown: messages from other nodes are rejected.
    closed: Arc<AtomicBool>,
    /// The progress of recovery, while this node is recovering.
    recovering: watch::Sender<Option<String>>,
}

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("invalid Raft configuration: {0}")]
    Config(BoxError),
    #[error("group {group} cannot start")]
    Start { group: ShardId, source: BoxError },
    #[error("group {0} does not exist")]
    UnknownGroup(ShardId),
    #[error(
        "the log of group {group} in {path} is gone, and there is no other node that has it. \
         Restore the directory as it was just before: an older copy lacks later acknowledged \
         writes"
    )]
    LogLost { group: ShardId, path: PathBuf },
    #[error(
        "the cluster has {theirs} shards, and this empty node would start with {ours}; set \
         `raft.shards = {theirs}`"
    )]
    OtherShardCount { theirs: u64, ours: u64 },
    /// Most of the other nodes belong to another cluster.
    #[error(
        "the data directory {path} belongs to cluster {ours}, and node {node} at {address} to \
         cluster {theirs}: the directory or the addresses are not those of this node"
    )]
    ForeignDirectory { path: PathBuf, ours: String, node: NodeId, address: String, theirs: String },
    #[error(
        "this node belongs to cluster {ours}, and node {node} at {address} to cluster {theirs}"
    )]
    ForeignPeer { ours: String, node: NodeId, address: String, theirs: String },
    #[error(
        "this node is the only member of cluster {ours}, but node {node} of another cluster, \
         {theirs}, runs at an address in `peers`; empty the data directories of the cluster that \
         you do not want to keep"
    )]
    TwoClusters { ours: String, node: NodeId, theirs: String },
    #[error(
        "{call}, so the cluster that this node has just bootstrapped is a second one, and it \
         stops for good. Empty {path}, and start with `--join ADDRESS`. To keep the new cluster \
         instead, stop the other one, and see `everlog cluster recover --help`"
    )]
    SecondCluster { call: crate::transport::ForeignCall, path: PathBuf },
    #[error(
        "cluster {cluster} is already bootstrapped, and node {node} is not a member of it; start \
         it with `--join ADDRESS`"
    )]
    NotAMember { cluster: String, node: NodeId },
    #[error("node {node} rejects the cluster id: {}", status.message())]
    ClusterIdRejected { node: NodeId, status: tonic::Status },
    #[error(transparent)]
    Diverged(Divergence),
    /// See [`is_superseded`].
    #[error(
        "the cluster no longer has the configured `peers`; this node restarts, and joins it under a new id"
    )]
    Superseded,
    #[error(transparent)]
    DataDir(#[from] crate::data_dir::Error),
    #[error("the log could not be written")]
    Log(#[source] everlog_raft_store::Error),
}

const LOG_LEADERS_EVERY: std::time::Duration = std::time::Duration::from_secs(1);

type BoxError = Box<dyn std::error::Error + Send + Sync>;

impl Groups {
    /// Opens all groups over one store. They stay passive until [`activate_groups`] has run and the
    /// cluster is bootstrapped.
    pub async fn start(
        me: NodeId,
        config: &config::Raft,
        store: &Arc<Store>,
        machine: Arc<dyn Machine>,
        peers: &Peers,
        metrics: &Metrics,
    ) -> Result<Self, Error> {
        let library = adapter::config(config).map_err(|error| Error::Config(error.into()))?;
        let library = Arc::new(library);

        let discarded = spawn_blocking({
            let store = store.clone();
            let machine = machine.clone();
            move || store.discard_diverged(&machine)
        });
        let discarded = discarded.await;
        discarded.unwrap_or(Err(everlog_raft_store::Error::Closed)).map_err(Error::Log)?;

        // Open all before starting any, so that damage is found before anything is changed.
        let opened = ShardId::all(config.shards).map(|group| {
            let opened = store.group(group.group(), machine.clone());
            Ok((group, opened.map_err(|source| Error::Start { group, source: Box::new(source) })?))
        });
        let opened = opened.collect::<Result<Vec<_>, Error>>()?;

        // Replaying the log is the slow part of a start, so the groups do it in parallel.
        let mut starting = Vec::new();
        let transfers =
            Arc::new(snapshot::Transfers::new(config.snapshot_bytes_per_second, &metrics.raft));
        for (group, (log, state)) in opened {
            let latest_vote = watch::Sender::new(log.vote());
            let bytes_max = config.append_bytes_max as usize;
            let bounded = bounded::Bounded { log, bytes_max, latest_vote };
            let network =
                network::Network::new(group, peers.clone(), bounded.clone(), transfers.clone());
            let started = spawn_raft(me, library.clone(), network, bounded.clone(), state);
            starting.push((bounded, started));
        }

        let timeouts = leadership::Timeouts::new(config);
        let (control, mailbox) = Control::new();
        let control = Arc::new(control);
        let mut groups = Vec::new();
        for (group, (log, started)) in ShardId::all(config.shards).zip(starting) {
            let failed = |source| Error::Start { group, source };
            let raft = started.await.map_err(|died| failed(died.into()))?.map_err(failed)?;
            groups.push(Group::new(
                group,
                me,
                raft,
                log,
                store.tables(),
                machine.clone(),
                peers.clone(),
                control.clone(),
                timeouts.lease,
                metrics,
            ));
        }
        store.opened();

        let groups = Self {
            inner: Arc::new(groups),
            store: store.clone(),
            transfers: transfers.clone(),
            control: control.clone(),
            closed: Arc::default(),
            recovering: watch::Sender::new(None),
        };

        let all = Arc::downgrade(&groups.inner);
        transfers.attach(all.clone());
        refill::sample_rows(store, &groups.inner);
        tokio::spawn(refill::keep_sampling_rows(Arc::downgrade(store), all.clone()));
        let driver = driver::Driver::new(&groups.inner, peers.clone(), control, timeouts);
        peers.runtimes().heartbeat.spawn(driver.run(mailbox));
        tokio::spawn(purge::purge(
            all,
            Arc::downgrade(store),
            transfers,
            config.snapshot_keep_entries,
        ));
        groups.report(metrics);
        Ok(groups)
    }

    pub fn get(&self, group: ShardId) -> Result<&Group, Error> {
        self.inner.get(group.index()).ok_or(Error::UnknownGroup(group))
    }

    pub fn iter(&self) -> impl Iterator<Item = &Group> {
        self.inner.iter()
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.closed.load(Ordering::Relaxed)
    }

    fn control(&self) -> &Control {
        &self.control
    }

    /// The health of this node, which decides whether it may be a leader.
    pub fn health(&self) -> &NodeHealth {
        &self.control.health
    }

    /// Sets whether work waits in the admission queue of some node. Balancing then moves only few
    /// leaders.
    pub fn set_overloaded(&self, is_overloaded: bool) {
        self.control.is_overloaded.store(is_overloaded, Ordering::Relaxed);
    }

    /// Returns when this node has no leaders of a new cluster to hand out. If it then leads group
    /// 0, no other node has any either.
    pub async fn placed(&self) {
        everlog_common::wait_until_set(&mut self.control.is_placed.subscribe()).await;
    }

    /// Transfers each leadership of this node for which a voter is fit, and accepts none from now
    /// on. Returns when those transfers have succeeded or failed.
    pub async fn hand_over(&self) {
        self.control.is_stopping.store(true, Ordering::Relaxed);
        self.control.call(|reply| Command::Stop { reply }).await;
    }

    /// Whether the task that sends the heartbeats has exited. Only a panic causes that.
    pub fn has_lost_driver(&self) -> bool {
        self.control.has_exited()
    }

    /// Lets this node vote and campaign in all groups.
    pub(crate) fn trust(&self) {
        for group in self.iter() {
            group.set_trust(trust::Trust::Full);
        }
    }

    /// Stops this node from voting and accepting entries until [`recover`] has run. The loss must
    /// already be recorded in the data directory.
    pub(crate) fn distrust(&self) {
        for group in self.iter() {
            group.set_trust(trust::Trust::None);
        }
        self.recovering.send_replace(Some("recovery has not started yet".to_owned()));
    }

    /// Returns the progress of recovery as text for operators; `None` unless this node is
    /// recovering.
    pub fn recovering(&self) -> &watch::Sender<Option<String>> {
        &self.recovering
    }

    /// Waits until all earlier appends are durable.
    async fn sync_log(&self) -> Result<(), Error> {
        let store = self.store.clone();
        let synced = spawn_blocking(move || store.sync_log()).await;
        synced.unwrap_or(Err(everlog_raft_store::Error::Closed)).map_err(Error::Log)
    }

    pub fn store(&self) -> &Store {
        &self.store
    }

    /// Returns the bytes that have arrived of a group's snapshot in flight; 0 if there is none.
    pub fn snapshot_received_bytes(&self, group: ShardId) -> u64 {
        self.transfers.received_bytes(group)
    }

    /// Returns the nodes of the cluster. Group 0 has them all, as voters or learners.
    pub fn members(&self) -> BTreeMap<NodeId, Member> {
        self.inner[0].members()
    }

    /// Logs leader changes, one line per interval. Never returns.
    pub async fn log_leaders(&self) {
        let mut before = vec![None; self.inner.len()];
        let mut ticks = clock::ticks(LOG_LEADERS_EVERY);
        loop {
            ticks.tick().await;

            let mut shards_by_node = BTreeMap::<NodeId, Vec<ShardId>>::new();
            for (group, before) in self.iter().zip(&mut before) {
                let now = group.leadership().borrow().leader;
                if let Some(leader) = now
                    && *before != now
                {
                    *before = now;
                    shards_by_node.entry(leader).or_default().push(group.id());
                }
            }

            if !shards_by_node.is_empty() {
                tracing::info!(?shards_by_node, "new leaders");
            }
        }
    }

    /// Returns the nodes that vote in any group.
    pub fn voters(&self) -> BTreeSet<NodeId> {
        self.iter().flat_map(Group::voters).collect()
    }

    /// Stops all groups. The outcome of proposals in flight is unknown.
    pub async fn shutdown(&self) {
        self.closed.store(true, Ordering::Relaxed);
        futures::future::join_all(self.iter().map(Group::shutdown)).await;
    }

    /// Updates the metrics of the groups at every scrape.
    fn report(&self, metrics: &Metrics) {
        let groups = self.clone();
        let gauges = metrics.raft.clone();
        let led = metrics.add_labeled(
            "numshards_gauge",
            "Shards of which this node is the leader",
            &[("service_name", "history"), ("operation", "ShardController")],
            <Gauge>::default(),
        );

        metrics.on_scrape(move || {
            led.set(groups.iter().filter(|group| group.leadership().borrow().is_me).count() as i64);

            // Drop the series of former followers.
            gauges.peer_lag.clear();
            for group in groups.iter() {
                let status = group.status();
                let label = ShardLabel { shard: status.group };
                let set = |family: &prometheus_client::metrics::family::Family<ShardLabel, _>,
                           value: u64| {
                    let gauge: Gauge = family.get_or_create_owned(&label);
                    gauge.set(value as i64);
                };

                set(&gauges.is_leader, u64::from(status.role == "leader"));
                set(&gauges.is_replica, u64::from(!group.is_observer()));
                set(&gauges.term, status.term);
                set(&gauges.commit_index, status.commit_index);
                set(&gauges.applied_index, status.applied_index);
                set(&gauges.apply_lag, status.commit_index.saturating_sub(status.applied_index));
                set(&gauges.snapshot_index, status.snapshot_index);
                set(&gauges.purged_index, status.purged_index);

                for (peer, lag) in group.peer_lag() {
                    let label = PeerLabel { shard: status.group, peer: peer.get() };
                    gauges.peer_lag.get_or_create(&label).set(lag as i64);
                }
            }
        });
    }
}

/// Starts one group. Not an `async fn`, so that openraft is compiled here and not in each crate
/// that awaits [`Groups::start`].
fn spawn_raft(
    me: NodeId,
    config: Arc<openraft::Config>,
    network: network::Network,
    log: bounded::Bounded,
    state: StateMachine,
) -> JoinHandle<Result<Raft, BoxError>> {
    tokio::spawn(async move { Ok(Raft::new(me.get(), config, network, log, state).await?) })
}
