//! The configuration of a node, with all defaults in one place.
//!
//! Values come from these defaults, the file, the environment (`EVERLOG__RAFT__SHARDS`) and the
//! command line, in increasing precedence. An unknown key is an error in every layer: a misspelt
//! limit that is silently ignored is worse than a node that does not start.

use std::{
    collections::BTreeMap,
    net::{SocketAddr, ToSocketAddrs as _},
    path::PathBuf,
    time::Duration,
};

use everlog_raft_store::Options;
use everlog_types::{id::NodeId, sizes::REPLICAS_DEFAULT};
use serde::{Deserialize, Serialize};

use crate::{encryption::Encryption, memory::MemoryBudget, message_sizes::APPEND_BYTES_MAX};

mod security;
mod unstable;

pub use security::{ANY_NAME, Auth, Jwt, MetricsAccess, Mode, PEER_NAME, PEER_PORT_CLOSED, Tls};

/// Maximum number of shards: every node pays for every idle group.
pub const SHARDS_MAX: u64 = 64;
/// Maximum number of bootstrap members, which initially vote in all shards. Further nodes join.
const BOOTSTRAP_MEMBERS_MAX: usize = 7;
/// The log is purged in whole segments: one is active, one preallocated, one spare, and followers
/// need some history.
const LOG_SEGMENTS_MIN: u64 = 4;
/// With less memory, the fixed costs of a node leave too little for its work.
pub const MEMORY_LIMIT_MIN: u64 = 256 << 20;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Read(#[from] everlog_util::text::ReadError),
    #[error("{origin}: {message}")]
    Parse { origin: String, message: String },
    #[error("the value of the variable {0} is not UTF-8")]
    NotUnicode(String),
    #[error("`{0}` is not of the form key=value")]
    NotAnAssignment(String),
    #[error("`{key}` from {origin} is invalid: `{part}` is a value, not a section")]
    NotASection { key: String, origin: &'static str, part: String },
    #[error("{key} {why}")]
    Invalid { key: &'static str, why: &'static str },
    #[error("cannot render the configuration: {0}")]
    Render(String),
}

#[derive(Clone, Debug, Deserialize, Serialize, PartialEq)]
#[serde(deny_unknown_fields, default)]
pub struct Config {
    /// This node's id: not 0, and never reused in the cluster.
    pub node_id: NodeId,
    /// The operator's name for this node. Empty means its peer address.
    pub name: String,
    /// The failure domain. The replicas of a shard are spread over zones. Empty means a zone of its
    /// own.
    pub zone: String,
    /// Peer addresses of a running cluster. A node with an empty directory joins it, and is
    /// assigned an id.
    pub join: Vec<String>,
    /// The directory for all durable state. It belongs to one node of one cluster.
    pub data_dir: PathBuf,
    /// Bootstrap the cluster as soon as all configured peers, of which there must be this many, are
    /// reachable. 0 waits for `everlog cluster init`.
    pub bootstrap_expect: usize,
    /// Allow listening on non-loopback addresses without TLS, and ports that bypass authentication.
    pub insecure: bool,
    /// The feature level is raised when all nodes have run a newer version for this long. 0 means
    /// only by command.
    pub upgrade_after_seconds: u64,
    /// Retention of the audit log. 0 keeps records forever.
    pub audit_days: u32,
    /// The memory that the node may use, in bytes. 0 means the limit of its cgroup, or else the
    /// physical memory.
    pub memory_limit: u64,
    pub api: Api,
    /// Without it, every caller has every permission.
    pub auth: Option<Auth>,
    pub peer: Peer,
    pub metrics: MetricsPort,
    pub ui: Ui,
    pub raft: Raft,
    pub store: Store,
    pub backup: Backup,
    pub encryption: Encryption,
    pub log: Log,
    /// Dynamic configuration, under Temporal's key names.
    pub dynamic: BTreeMap<String, toml::Value>,
    /// The bootstrap members, including this node. Empty means a single-node cluster.
    pub peers: Vec<Member>,
}

/// The port of the public API.
#[derive(Clone, Debug, Deserialize, Serialize, PartialEq)]
#[serde(deny_unknown_fields, default)]
pub struct Api {
    #[serde(deserialize_with = "resolved")]
    pub listen: SocketAddr,
    /// The address of the HTTP/JSON API. Empty disables it.
    #[serde(with = "optional_address")]
    pub http_listen: Option<SocketAddr>,
    /// The address that is advertised to other nodes and clients. Empty means `listen`.
    pub advertise: String,
    /// The connection limit of each of the two ports. Here and for the other ports, 0 means a share
    /// of the process's open-file limit.
    pub connections_max: usize,
    /// Clients are asked to reconnect after about this long, which rebalances them over the nodes.
    /// 0 disables it.
    pub connection_age_seconds: u32,
    /// For gRPC, HTTP and the Web UI.
    pub tls: Option<Tls>,
}

/// The port for traffic between nodes, and for administration.
#[derive(Clone, Debug, Deserialize, Serialize, PartialEq)]
#[serde(deny_unknown_fields, default)]
pub struct Peer {
    #[serde(deserialize_with = "resolved")]
    pub listen: SocketAddr,
    /// The address that is advertised to other nodes. Empty means `listen`.
    pub advertise: String,
    pub connections_max: usize,
    pub tls: Option<Tls>,
}

#[derive(Clone, Debug, Deserialize, Serialize, PartialEq)]
#[serde(deny_unknown_fields, default)]
pub struct MetricsPort {
    #[serde(deserialize_with = "resolved")]
    pub listen: SocketAddr,
    pub connections_max: usize,
    /// A file with the bearer token that a caller needs to read the metrics.
    pub token_file: PathBuf,
    pub tls: Option<Tls>,
}

/// The port of the Web UI and the cluster's status page.
#[derive(Clone, Debug, Default, Deserialize, Serialize, PartialEq)]
#[serde(deny_unknown_fields, default)]
pub struct Ui {
    /// Empty disables it.
    #[serde(with = "optional_address")]
    pub listen: Option<SocketAddr>,
    /// The directory to which `everlog ui install` has written. Empty means the default of that
    /// command.
    pub assets: PathBuf,
    pub connections_max: usize,
}

#[derive(Clone, Debug, Deserialize, Serialize, PartialEq)]
#[serde(deny_unknown_fields, default)]
pub struct Raft {
    /// The number of Raft groups, 1 to 64. Fixed at bootstrap: an existing data directory keeps its
    /// own number.
    pub shards: u64,
    /// The replication factor of a new cluster, 3 or 5. `everlog cluster replicas` changes it
    /// later.
    pub replicas: u8,
    /// The interval of the heartbeat that a node sends to each peer, for all shards that it leads.
    pub heartbeat_ms: u64,
    /// A follower campaigns after `election_max_ms` plus `election_min_ms` without a heartbeat,
    /// plus eight round trips to the leader. Further attempts follow at random times between the
    /// two.
    pub election_min_ms: u64,
    pub election_max_ms: u64,
    /// The limits of one AppendEntries request, in entries and in bytes.
    pub append_entries_max: u64,
    pub append_bytes_max: u64,
    /// The number of entries between snapshots.
    pub snapshot_entries: u64,
    /// The number of entries that stay in the log after a snapshot covers them, for followers that
    /// lag slightly.
    pub snapshot_keep_entries: u64,
    /// The rate limit of the snapshots that a node sends.
    pub snapshot_bytes_per_second: u64,
    /// A follower that lags by more entries gets a snapshot.
    pub lag_entries_max: u64,
    /// The interval of leader balancing. With 0, the leaders stay where they were elected.
    pub balance_ms: u64,
    /// A node is slow if it adds this much latency to a call, and four times as much as its peers.
    /// 0 disables that.
    pub slow_node_ms: u64,
    /// The interval of the consistency check between replicas. 0 disables it.
    pub consistency_check_ms: u64,
}

#[derive(Clone, Debug, Deserialize, Serialize, PartialEq)]
#[serde(deny_unknown_fields, default)]
pub struct Store {
    /// The preallocated size of a log segment.
    pub segment_bytes: u64,
    /// Above this size of the log, entries that are in the tables are purged. Those that a
    /// follower lacks are kept for as long as they are smaller than a snapshot.
    pub log_bytes_max: u64,
    /// The limit of one group commit.
    pub batch_bytes_max: usize,
    /// A checkpoint flushes the memtable at this size, or after this time.
    pub checkpoint_bytes: usize,
    pub checkpoint_seconds: u64,
    /// The memory for the open sled databases that hold histories.
    pub cache_bytes: u64,
    /// New work is rejected when too many nodes have less free space than this, or than a tenth of
    /// a small disk. 0 disables it.
    pub free_bytes_min: u64,
    /// The size of the file that is released when the disk is full, so that the node can still
    /// delete workflows. At most a tenth of the disk. 0 disables it.
    pub ballast_bytes: u64,
    /// The scrub verifies every stored byte at least once in this time, if its rate allows that.
    pub scrub_seconds: u64,
    /// The rate at which the scrub reads.
    pub scrub_bytes_per_second: u64,
    /// Deleted data leaves every file of the store within this time, and expired data within 30
    /// times that.
    pub erase_seconds: u64,
    /// Truncate a damaged last write of the log instead of failing. Meant for one start of a single
    /// node.
    pub truncate_damaged_tail: bool,
}

#[derive(Clone, Debug, Deserialize, Serialize, PartialEq)]
#[serde(deny_unknown_fields, default)]
pub struct Log {
    pub format: LogFormat,
    /// A level, or directives such as `info,everlog_raft::groups=debug`.
    pub level: String,
}

#[derive(Clone, Copy, Debug, Default, Deserialize, Serialize, PartialEq)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    #[default]
    Text,
    Json,
}

/// Scheduled backups.
#[derive(Clone, Debug, Deserialize, Serialize, PartialEq)]
#[serde(deny_unknown_fields, default)]
pub struct Backup {
    /// A directory, or the URL of a prefix in an object store. Empty disables them.
    pub target: String,
    pub every_seconds: u64,
    /// The number of backups of this cluster to keep, besides those that they depend on.
    pub keep: usize,
    /// The limit of incremental backups after a full one.
    pub increments_max: usize,
}

/// A node's id and advertised addresses.
#[derive(Clone, Debug, Deserialize, Serialize, PartialEq)]
#[serde(deny_unknown_fields)]
pub struct Member {
    pub id: NodeId,
    pub peer: String,
    pub api: String,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            node_id: NodeId::new(1),
            name: String::new(),
            zone: String::new(),
            upgrade_after_seconds: 86_400,
            join: Vec::new(),
            data_dir: PathBuf::from("everlog-data"),
            bootstrap_expect: 0,
            insecure: false,
            api: Api::default(),
            auth: None,
            audit_days: 90,
            memory_limit: 0,
            peer: Peer::default(),
            metrics: MetricsPort::default(),
            ui: Ui::default(),
            raft: Raft::default(),
            store: Store::default(),
            backup: Backup::default(),
            encryption: Encryption::default(),
            log: Log::default(),
            dynamic: BTreeMap::new(),
            peers: Vec::new(),
        }
    }
}

impl Default for Api {
    fn default() -> Self {
        let listen = SocketAddr::from(([127, 0, 0, 1], 7233));
        Self {
            listen,
            http_listen: None,
            advertise: String::new(),
            connections_max: 0,
            connection_age_seconds: 300,
            tls: None,
        }
    }
}

impl Default for Peer {
    fn default() -> Self {
        let listen = SocketAddr::from(([127, 0, 0, 1], 7333));
        Self { listen, advertise: String::new(), connections_max: 0, tls: None }
    }
}

impl Default for MetricsPort {
    fn default() -> Self {
        let listen = SocketAddr::from(([127, 0, 0, 1], 7433));
        Self { listen, connections_max: 0, token_file: PathBuf::new(), tls: None }
    }
}

impl Default for Raft {
    /// A heartbeat grants the leader a lease of `election_max_ms`, and the election timeout starts
    /// after it. So these values replace a silent leader in 1.3 to 1.6 seconds, and tolerate six
    /// missed heartbeats.
    fn default() -> Self {
        Self {
            shards: 16,
            replicas: REPLICAS_DEFAULT,
            heartbeat_ms: 200,
            election_min_ms: 500,
            election_max_ms: 800,
            append_entries_max: 512,
            append_bytes_max: 4 << 20,
            snapshot_entries: 20_000,
            snapshot_keep_entries: 5_000,
            snapshot_bytes_per_second: 100 << 20,
            lag_entries_max: 40_000,
            balance_ms: 2_000,
            slow_node_ms: 100,
            consistency_check_ms: 60_000,
        }
    }
}

impl Default for Store {
    fn default() -> Self {
        let Options { wal, checkpoint, cache_bytes, scrub_period, scrub_bytes_per_second, .. } =
            Options::default();
        Self {
            segment_bytes: wal.segment_bytes,
            log_bytes_max: wal.log_bytes_max,
            batch_bytes_max: wal.batch_bytes_max,
            checkpoint_bytes: checkpoint.memtable_bytes_max,
            checkpoint_seconds: checkpoint.every.as_secs(),
            cache_bytes,
            free_bytes_min: 1 << 30,
            ballast_bytes: 256 << 20,
            scrub_seconds: scrub_period.as_secs(),
            scrub_bytes_per_second,
            erase_seconds: 86_400,
            truncate_damaged_tail: false,
        }
    }
}

impl Default for Backup {
    fn default() -> Self {
        Self { target: String::new(), increments_max: 1_000, every_seconds: 3_600, keep: 24 }
    }
}

impl Default for Log {
    fn default() -> Self {
        Self { format: LogFormat::Text, level: "info".to_owned() }
    }
}

impl Config {
    /// Checks ranges and combinations of values. The error names the key.
    pub fn validate(&self) -> Result<(), Error> {
        let raft = &self.raft;
        require(self.node_id.get() > 0, "node_id", "must not be 0")?;
        require((1..=SHARDS_MAX).contains(&raft.shards), "raft.shards", "must be 1 to 64")?;
        require(matches!(raft.replicas, 3 | 5), "raft.replicas", "must be 3 or 5")?;
        require(self.zone.len() <= 253, "zone", "must not have more than 253 bytes")?;
        require(
            self.memory_limit == 0 || self.memory_limit >= MEMORY_LIMIT_MIN,
            "memory_limit",
            "must be 0, or at least 268435456 bytes (256 MiB)",
        )?;

        require(raft.heartbeat_ms >= 20, "raft.heartbeat_ms", "must be at least 20")?;
        require(
            raft.election_min_ms >= 2 * raft.heartbeat_ms,
            "raft.election_min_ms",
            "must be at least two heartbeats",
        )?;
        require(
            raft.election_max_ms > raft.election_min_ms,
            "raft.election_max_ms",
            "must exceed election_min_ms",
        )?;
        require(raft.append_entries_max > 0, "raft.append_entries_max", "must not be 0")?;
        require(
            (1..=APPEND_BYTES_MAX as u64).contains(&raft.append_bytes_max),
            "raft.append_bytes_max",
            "must be between 1 byte and 16 MiB",
        )?;
        require(
            raft.lag_entries_max > raft.snapshot_entries,
            "raft.lag_entries_max",
            "must exceed snapshot_entries, or a snapshot cannot bring a follower close enough",
        )?;
        require(
            raft.snapshot_bytes_per_second >= 1 << 20,
            "raft.snapshot_bytes_per_second",
            "must be at least 1 MiB",
        )?;

        require(
            self.store.segment_bytes >= 1 << 20,
            "store.segment_bytes",
            "must be at least 1 MiB",
        )?;
        require(
            self.store.log_bytes_max / LOG_SEGMENTS_MIN >= self.store.segment_bytes,
            "store.log_bytes_max",
            "must be at least four times segment_bytes",
        )?;
        require(self.store.cache_bytes >= 1 << 20, "store.cache_bytes", "must be at least 1 MiB")?;
        require(self.store.checkpoint_seconds > 0, "store.checkpoint_seconds", "must not be 0")?;
        require(
            (1..=365 * 86_400).contains(&self.store.scrub_seconds),
            "store.scrub_seconds",
            "must be between 1 second and a year",
        )?;
        require(
            self.store.scrub_bytes_per_second >= 1 << 20,
            "store.scrub_bytes_per_second",
            "must be at least 1 MiB",
        )?;
        require(
            (10..=365 * 86_400).contains(&self.store.erase_seconds),
            "store.erase_seconds",
            "must be between 10 seconds and a year",
        )?;

        require(self.backup.every_seconds > 0, "backup.every_seconds", "must not be 0")?;
        require(self.backup.keep > 0, "backup.keep", "must not be 0")?;

        require(
            self.peers.len() <= BOOTSTRAP_MEMBERS_MAX,
            "peers",
            "must not be more than 7; further nodes join",
        )?;
        let mut ids: Vec<NodeId> = self.peers.iter().map(|peer| peer.id).collect();
        ids.sort_unstable();
        ids.dedup();
        require(ids.len() == self.peers.len(), "peers", "must have different ids")?;
        require(!ids.contains(&NodeId::new(0)), "peers", "must not have the id 0")?;
        require(
            self.peers.is_empty() || ids.contains(&self.node_id),
            "peers",
            "must contain this node",
        )?;
        require(
            self.bootstrap_expect == 0 || self.bootstrap_expect == self.members().len(),
            "bootstrap_expect",
            "must be 0, or the number of peers (1 without peers)",
        )?;

        require(self.name.len() <= 253, "name", "must not have more than 253 bytes")?;
        require(
            self.join.is_empty()
                || !self.me().peer.parse().is_ok_and(|at: SocketAddr| at.ip().is_unspecified()),
            "peer.advertise",
            "must be an address at which the other nodes reach this one",
        )?;
        self.validate_security()
    }

    /// Returns the bootstrap members: only this node if no peers are configured.
    pub fn members(&self) -> Vec<Member> {
        if self.peers.is_empty() { vec![self.me()] } else { self.peers.clone() }
    }

    /// Returns this node's id and advertised addresses.
    pub fn me(&self) -> Member {
        let advertised = |advertise: &str, listen: SocketAddr| match advertise {
            "" => listen.to_string(),
            given => given.to_owned(),
        };
        self.peers.iter().find(|peer| peer.id == self.node_id).cloned().unwrap_or_else(|| Member {
            id: self.node_id,
            peer: advertised(&self.peer.advertise, self.peer.listen),
            api: advertised(&self.api.advertise, self.api.listen),
        })
    }

    /// Returns the configuration of a node that got its id and shard count from the cluster that it
    /// joined.
    pub fn joined(mut self, node_id: NodeId, shards: u64) -> Config {
        let me = self.me();
        self.peer.advertise = me.peer;
        self.api.advertise = me.api;
        self.raft.shards = shards;
        Config { node_id, bootstrap_expect: 0, peers: Vec::new(), ..self }
    }

    /// Returns the store's options, with the memtable and the cache clamped to their shares of
    /// `memory_limit`.
    pub fn store_options(&self) -> Options {
        let budget = MemoryBudget::new(self.memory_limit);
        let mut store = self.store.clone();
        store.checkpoint_bytes = store.checkpoint_bytes.min(budget.memtable_bytes());
        store.cache_bytes = store.cache_bytes.min(budget.cache_bytes());
        Options { meta_bytes_max: budget.sstable_meta_bytes(), ..store.options() }
    }

    /// Renders the configuration as an equivalent file, in which unstable keys are marked.
    pub fn to_toml(&self) -> Result<String, Error> {
        toml::to_string_pretty(self)
            .and_then(|file| unstable::mark(&file, "raft", &self.raft))
            .and_then(|file| unstable::mark(&file, "store", &self.store))
            .map_err(|error| Error::Render(error.to_string()))
    }
}

impl Store {
    /// Translates this section to the store's options.
    pub fn options(&self) -> Options {
        let mut options = Options { cache_bytes: self.cache_bytes, ..Options::default() };
        options.scrub_period = Duration::from_secs(self.scrub_seconds);
        options.scrub_bytes_per_second = self.scrub_bytes_per_second;
        options.wal.segment_bytes = self.segment_bytes;
        options.wal.log_bytes_max = self.log_bytes_max;
        options.wal.batch_bytes_max = self.batch_bytes_max;
        options.checkpoint.memtable_bytes_max = self.checkpoint_bytes;
        options.checkpoint.every = Duration::from_secs(self.checkpoint_seconds);
        options
    }
}

/// Deserializes `ip:port` or `host:port`.
fn resolved<'de, D: serde::Deserializer<'de>>(from: D) -> Result<SocketAddr, D::Error> {
    resolve(&String::deserialize(from)?).map_err(serde::de::Error::custom)
}

fn resolve(text: &str) -> Result<SocketAddr, String> {
    let found =
        text.to_socket_addrs().map_err(|error| format!("`{text}` is not an address: {error}"))?;
    // Prefer IPv4, as clients do for `localhost`.
    found.min_by_key(SocketAddr::is_ipv6).ok_or_else(|| format!("`{text}` has no address"))
}

/// Serde adapter for an address, with the empty string for `None`.
mod optional_address {
    use std::net::SocketAddr;

    use serde::{Deserialize, Deserializer, Serializer, de::Error};

    pub(super) fn serialize<S: Serializer>(
        address: &Option<SocketAddr>,
        to: S,
    ) -> Result<S::Ok, S::Error> {
        match address {
            Some(address) => to.collect_str(address),
            None => to.serialize_str(""),
        }
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(
        from: D,
    ) -> Result<Option<SocketAddr>, D::Error> {
        let text = String::deserialize(from)?;
        if text.is_empty() {
            Ok(None)
        } else {
            super::resolve(&text).map(Some).map_err(D::Error::custom)
        }
    }
}

fn require(holds: bool, key: &'static str, why: &'static str) -> Result<(), Error> {
    if holds { Ok(()) } else { Err(Error::Invalid { key, why }) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn defaults_are_valid_and_round_trip() {
        let config = Config::default();
        config.validate().expect("the defaults are valid");
        let text = config.to_toml().expect("renders");
        assert_eq!(toml::from_str::<Config>(&text).expect("parses"), config);
    }

    #[test]
    fn a_port_may_be_given_with_the_name_of_its_host() {
        let config: Config = toml::from_str("[api]\nlisten = \"localhost:7233\"").expect("parses");
        assert_eq!(config.api.listen, Config::default().api.listen);
        assert!(toml::from_str::<Config>("[api]\nlisten = \"localhost\"").is_err());
    }

    #[test]
    fn an_open_port_without_tls_is_rejected() {
        let mut config = Config::default();
        config.peer.listen = SocketAddr::from(([0, 0, 0, 0], 7333));
        assert!(matches!(config.validate(), Err(Error::Invalid { key: "peer.listen", .. })));
        config.insecure = true;
        config.validate().expect("the operator insisted");
    }

    #[test]
    fn no_port_bypasses_authentication() {
        const PEER_TLS: &str = "peer.tls = { certificate = 'a', key = 'b', authority = 'c' }";
        let parse = |text: &str| toml::from_str::<Config>(text).expect("parses");
        for api in [
            "auth = {}",
            "api.tls = { certificate = 'a', key = 'b', authority = 'c', names = ['*'] }",
        ] {
            assert!(parse(api).is_peer_port_closed(), "{api}");
            assert_eq!(parse(api).validate().is_ok(), api.starts_with("api.tls"), "{api}");
            let rejected = parse(&format!("{api}\njoin = ['a:1']")).validate();
            assert!(matches!(rejected, Err(Error::Invalid { key: "peer.tls", .. })), "{api}");

            let secure = parse(&format!("{api}\n{PEER_TLS}"));
            secure.validate().expect("the peer port is protected");
            assert!(!secure.is_peer_port_closed(), "{api}");
            assert!(matches!(secure.metrics_access(), Ok(MetricsAccess::Nobody)), "{api}");

            let insecure = parse(&format!("{api}\ninsecure = true"));
            insecure.validate().expect("the operator insisted");
            assert!(matches!(insecure.metrics_access(), Ok(MetricsAccess::Everybody)), "{api}");
        }
        parse("auth.mode = 'permissive'").validate().expect("it denies no call");
    }

    #[test]
    fn a_key_set_needs_an_issuer() {
        let validate = |issuer: &str| {
            let text =
                format!("insecure = true\nauth.jwt = {{ keys = 'k', audience = 'a'{issuer} }}");
            toml::from_str::<Config>(&text).expect("parses").validate()
        };
        assert!(matches!(validate(""), Err(Error::Invalid { key: "auth.jwt", .. })));
        validate(", issuer = 'i'").expect("it is complete");
    }

    #[test]
    fn a_small_memory_limit_clamps_the_store() {
        let sizes = |memory_limit| {
            let store =
                Store { checkpoint_bytes: 32 << 20, cache_bytes: 20 << 20, ..Store::default() };
            let options = Config { memory_limit, store, ..Config::default() }.store_options();
            (options.checkpoint.memtable_bytes_max, options.cache_bytes)
        };
        assert_eq!(sizes(512 << 20), (16 << 20, 16 << 20));
        assert_eq!(sizes(8 << 30), (32 << 20, 20 << 20));
        let tiny = Config { memory_limit: 512, ..Config::default() };
        assert!(matches!(tiny.validate(), Err(Error::Invalid { key: "memory_limit", .. })));
    }

    #[test]
    fn this_node_must_be_among_the_peers() {
        let config = Config {
            node_id: NodeId::new(3),
            peers: vec![Member { id: NodeId::new(1), peer: "a:1".into(), api: "a:2".into() }],
            ..Config::default()
        };
        assert!(matches!(config.validate(), Err(Error::Invalid { key: "peers", .. })));
    }
}
