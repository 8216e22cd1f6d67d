//! Many Raft groups in one process, behind the few operations that a shard needs.
//!
//! A shard proposes entries, learns what became of them, asks whether its node still leads before it
//! answers a read, and follows who leads. Everything else about openraft (an alpha, whose interface
//! moves) stays in this module: its types, its configuration, the messages between nodes.
//!
//! Three rules carry the weight. A proposal names the term it was decided in and is rejected in any
//! other, so a leader that was away for a moment cannot act on what it remembers. A leader counts as
//! one only after it has applied the first entry of its own term, so it decides nothing before it has
//! seen everything its predecessors committed. And reads are confirmed by a quorum each time, never by
//! a lease, since a lease trusts clocks and a process can be stopped for ten seconds.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use everlog_raft_store::{Machine, Member, Store};
use prometheus_client::metrics::gauge::Gauge;
use tokio::sync::watch;

use crate::transport::Peers;
use everlog_common::config;
use everlog_common::metrics::{Metrics, PeerLabel, ShardLabel};

mod balance;
mod bootstrap;
mod bounded;
mod compare;
mod failover;
mod give_way;
mod group;
mod inbox;
mod membership;
mod network;
mod observer;
mod pipeline;
mod propose;
mod purge;
mod recovery;
mod snapshot;
mod survey;
mod timeline;
mod wire;

pub use balance::{balance, hand_over, hand_over_to, willing};
pub use bootstrap::{Bootstrap, Obstacles, bootstrap, check_memory};
pub use compare::compare_rows;
pub use failover::fail_over;
pub use give_way::give_way;
pub use group::{Group, Leadership, ReadError, TransferError};
pub use membership::{Membership, Step, Wanted};
pub use observer::inform_observers;
pub use propose::{Applied, Proposal, ProposeError};
pub use recovery::{Recovery, recover};
pub use survey::Survey;
pub use timeline::follow_timeline;

/// The types that openraft is used with.
pub(crate) use everlog_raft_store::Types as C;
pub(crate) use group::Raft;

/// All groups of this node. Group ids are shard ids; group 0 also keeps the cluster.
#[derive(Clone)]
pub struct Groups {
    inner: Arc<Vec<Group>>,
    store: Arc<Store>,
    transfers: Arc<snapshot::Transfers>,
    /// Messages of other nodes are no longer handed to the groups.
    closed: Arc<AtomicBool>,
    /// How far this member is, while it is recovering.
    recovering: watch::Sender<Option<String>>,
}

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("the configuration does not suit the library: {0}")]
    Config(String),
    #[error("group {group} cannot start")]
    Start { group: u64, source: BoxError },
    #[error("group {0} does not exist")]
    UnknownGroup(u64),
    #[error("{0}")]
    Rejected(String),
    #[error(transparent)]
    DataDir(#[from] crate::data_dir::Error),
    #[error("the log could not be written")]
    Log(#[source] everlog_raft_store::Error),
}

/// A leader without a quorum is silent for so many of the longest election timeouts. The library asks for
/// two at least.
const QUIET_ELECTIONS: u64 = 3;

const LOG_LEADERS_EVERY: std::time::Duration = std::time::Duration::from_secs(1);

type BoxError = Box<dyn std::error::Error + Send + Sync>;

impl Groups {
    /// Opens all groups over one store. None of them stirs before it is trusted, and the cluster is formed.
    pub async fn start(
        me: u64,
        config: &config::Raft,
        store: &Arc<Store>,
        machine: Arc<dyn Machine>,
        peers: &Peers,
        metrics: &Metrics,
    ) -> Result<Self, Error> {
        let library = Arc::new(library_config(config)?);
        // All are looked at before one is started: damage is found before anything is done.
        let opened = (0..config.shards).map(|group| {
            let opened = store.group(group, machine.clone());
            Ok((group, opened.map_err(|source| Error::Start { group, source: Box::new(source) })?))
        });
        let opened = opened.collect::<Result<Vec<_>, Error>>()?;
        // Each applies what its tables lack, which is the long part of a start: on all processors.
        let mut starting = Vec::new();
        let transfers = Arc::new(snapshot::Transfers::new(config.snapshot_bytes_per_second));
        for (group, (log, state)) in opened {
            let log = bounded::Bounded { log, bytes_max: config.append_bytes_max as usize };
            let network = network::Network::new(group, peers.clone(), log.clone(), transfers.clone());
            starting.push(tokio::spawn(Raft::new(me, library.clone(), network, log, state)));
        }
        let mut groups = Vec::new();
        for (group, started) in (0..).zip(starting) {
            let failed = |source| Error::Start { group, source };
            let raft = started.await.map_err(|died| failed(died.into()))?.map_err(|it| failed(it.into()))?;
            groups.push(Group::new(group, me, raft, store.tables(), machine.clone(), metrics));
        }
        store.opened();
        let groups = Self {
            inner: Arc::new(groups),
            store: store.clone(),
            transfers: transfers.clone(),
            closed: Arc::default(),
            recovering: watch::Sender::new(None),
        };
        let (all, weak_store) = (Arc::downgrade(&groups.inner), Arc::downgrade(store));
        transfers.attach(all.clone());
        tokio::spawn(purge::purge(all, weak_store, transfers, config.snapshot_keep_entries));
        groups.report(metrics);
        Ok(groups)
    }

    pub fn get(&self, group: u64) -> Result<&Group, Error> {
        self.inner.get(group as usize).ok_or(Error::UnknownGroup(group))
    }

    pub fn iter(&self) -> impl Iterator<Item = &Group> {
        self.inner.iter()
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.closed.load(Ordering::Relaxed)
    }

    /// This node is not elected until [`mod@give_way`] knows that it is fit to lead.
    pub fn hold_back(&self) {
        for group in self.iter() {
            group.may_lead(false);
        }
    }

    /// From now on this member takes part in everything.
    pub(crate) fn trust(&self) {
        self.iter().for_each(|group| group.set_trust(recovery::Trust::Full));
    }

    /// From now on this member has no say, until [`recover`] has found out what it may have forgotten. Its
    /// directory knows already.
    pub(crate) fn distrust(&self) {
        self.iter().for_each(|group| group.set_trust(recovery::Trust::None));
        self.recovering.send_replace(Some("it has not begun yet".to_owned()));
    }

    /// How far this member is, while it is recovering.
    pub fn recovering(&self) -> &watch::Sender<Option<String>> {
        &self.recovering
    }

    /// Waits until everything is durable that was appended before.
    async fn sync_log(&self) -> Result<(), Error> {
        let store = self.store.clone();
        let synced = tokio::task::spawn_blocking(move || store.sync_log()).await;
        synced.unwrap_or(Err(everlog_raft_store::Error::Closed)).map_err(Error::Log)
    }

    pub fn store(&self) -> &Store {
        &self.store
    }

    /// The nodes of the cluster. Group 0 has them all, as voters or as learners.
    pub fn members(&self) -> BTreeMap<u64, Member> {
        self.inner[0].members()
    }

    /// Logs changes of leaders for ever: one line for all that happen together.
    pub async fn log_leaders(&self) {
        let mut before = vec![None; self.inner.len()];
        loop {
            tokio::time::sleep(LOG_LEADERS_EVERY).await;
            let mut shards_by_node = BTreeMap::<u64, Vec<u64>>::new();
            for (group, before) in self.iter().zip(&mut before) {
                let now = group.leadership().borrow().leader;
                if let Some(leader) = now.filter(|leader| before.replace(*leader) != Some(*leader)) {
                    shards_by_node.entry(leader).or_default().push(group.id());
                }
            }
            if !shards_by_node.is_empty() {
                tracing::info!(?shards_by_node, "new leaders");
            }
        }
    }

    /// The nodes that vote in any group.
    pub fn voters(&self) -> BTreeSet<u64> {
        self.iter().flat_map(Group::voters).collect()
    }

    /// Stops all groups. Proposals that are in flight end with an unknown outcome.
    pub async fn shutdown(&self) {
        self.closed.store(true, Ordering::Relaxed);
        futures::future::join_all(self.iter().map(Group::shutdown)).await;
    }

    /// Keeps the figures of the groups up to date whenever they are read.
    fn report(&self, metrics: &Metrics) {
        let groups = self.clone();
        let figures = metrics.raft.clone();
        let led = metrics.add("numshards_gauge", "Shards that this node leads", <Gauge>::default());
        metrics.on_scrape(move || {
            led.set(groups.iter().filter(|group| group.leadership().borrow().is_me).count() as i64);
            // Leaders change, and members leave.
            figures.peer_lag.clear();
            for group in groups.iter() {
                let status = group.status();
                let label = ShardLabel { shard: status.group };
                let set = |family: &prometheus_client::metrics::family::Family<ShardLabel, _>, value: u64| {
                    let gauge: Gauge = family.get_or_create_owned(&label);
                    gauge.set(value as i64);
                };
                set(&figures.is_leader, u64::from(status.role == "leader"));
                set(&figures.is_replica, u64::from(!group.is_observer()));
                set(&figures.term, status.term);
                set(&figures.commit_index, status.commit_index);
                set(&figures.applied_index, status.applied_index);
                set(&figures.apply_lag, status.commit_index.saturating_sub(status.applied_index));
                set(&figures.snapshot_index, status.snapshot_index);
                set(&figures.purged_index, status.purged_index);
                for (peer, lag) in group.peer_lag() {
                    let label = PeerLabel { shard: status.group, peer };
                    figures.peer_lag.get_or_create(&label).set(lag as i64);
                }
            }
        });
    }
}

/// Our configuration in the library's terms.
fn library_config(config: &config::Raft) -> Result<openraft::Config, Error> {
    let library = openraft::Config {
        cluster_name: "everlog".to_owned(),
        heartbeat_interval: config.heartbeat_ms,
        election_timeout_min: config.election_min_ms,
        election_timeout_max: config.election_max_ms,
        max_payload_entries: config.append_entries_max,
        replication_lag_threshold: config.lag_entries_max,
        snapshot_policy: openraft::SnapshotPolicy::LogsSinceLast(config.snapshot_entries),
        // What leaves the log is decided in `purge`.
        max_in_snapshot_log_to_keep: u64::MAX,
        // A node that was cut off asks before it raises the term, and disturbs nobody.
        enable_pre_vote: Some(true),
        // A leader that starts again must be elected again: what it had applied may not have reached
        // its tables, and a new term makes it see all that is committed before it serves.
        enable_leader_restore: Some(false),
        // A leader that has lost its quorum falls silent, or it would keep those who still hear it from
        // electing another: for as long as an election takes, twice over. Then it tries again.
        quorum_loss_probe_interval: Some(QUIET_ELECTIONS * config.election_max_ms),
        // Nobody stands before it is trusted.
        enable_elect: false,
        // A member that lost entries is sent them again. That it lost them is noticed in `network.rs`.
        allow_log_reversion: Some(true),
        backoff: "50ms 100ms 200ms ...1s".to_owned(),
        ..openraft::Config::default()
    };
    library.validate().map_err(|error| Error::Config(error.to_string()))
}
