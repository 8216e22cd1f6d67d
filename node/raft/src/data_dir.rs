//! The data directory: locked by one process at a time, and bound to one node of one cluster
//! permanently.
//!
//! A node that has lost its log and votes under its old id can undo what a quorum has committed. So
//! an identity file, separate from the log, records the node id, the cluster id, a fingerprint of
//! the directory, and whether the cluster was bootstrapped. If any of that suggests a loss of
//! state, the loss is persisted before anything else happens, and the node
//! [recovers](crate::groups::recover).
//!
//! Every change replaces the identity file atomically, and is durable when the method returns.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use everlog_common::config::Config;
use everlog_proto::cluster::StatusReply;
use everlog_raft_store::{
    disk::{self, DataDisk, Disk, Lock},
    threads,
};
use everlog_types::{feature_level::FEATURE_LEVEL, id::NodeId};
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

mod format_version;
mod incarnation;
mod loss;

pub use format_version::{FORMAT_VERSION, MixedFormats, UnreadableFormat};
pub use incarnation::Incarnation;
pub use loss::{Loss, LossKind, Timeline, Waiver, position};

/// The file that holds the [`Identity`].
pub const IDENTITY_FILE: &str = "identity.json";
/// The samples from which `everlog usage` computes growth.
const USAGE_FILE: &str = "usage.bin";
/// The time of the last erasure, as a decimal number.
const ERASED_FILE: &str = "erased";
/// A lower bound of the time, as JSON.
pub const CLOCK_FILE: &str = "clock";
/// Locked by the process that uses the directory.
const LOCK_FILE: &str = "node.lock";
/// The subdirectories of the store, which are moved aside when it is damaged.
const STORE_DIRS: [&str; 3] = ["log", "sstables", "history"];
/// The directory of a damaged store while it is being moved aside.
const DAMAGED_NEW: &str = "damaged-new";

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("cannot use the data directory {path}")]
    Io { path: PathBuf, source: io::Error },
    #[error("the data directory {0} is in use by another process")]
    InUse(PathBuf),
    #[error("{path} cannot be read: {error}")]
    Unreadable { path: PathBuf, error: serde_json::Error },
    #[error("the data directory {path} {format}")]
    OtherFormatVersion { path: PathBuf, format: UnreadableFormat },
    #[error(
        "{path} is missing or empty, but the directory has a log. Restore the file. On a member of a cluster you \
         can instead move the whole data directory away: the node then starts empty, and the others resync it. On \
        a single node, create the file with this content: {replacement}"
    )]
    IdentityMissing { path: PathBuf, replacement: String },
    #[error("the data directory {path} belongs to node {owner}, and this is node {me}")]
    OtherNode { path: PathBuf, owner: NodeId, me: NodeId },
    #[error("the data directory {path} belongs to cluster {owner}, and not to cluster {other}")]
    OtherCluster { path: PathBuf, owner: String, other: String },
    #[error(
        "node {node} was removed from its cluster. To rejoin, empty {path} and start with `--join ADDRESS`"
    )]
    Removed { path: PathBuf, node: NodeId },
    #[error(
        "a command was interrupted in the data directory {0}. Repeat `cluster recover`, or empty the directory \
         and repeat \
         `restore`"
    )]
    Unfinished(PathBuf),
    #[error(
        "the cluster writes feature level {0}, and this version of Everlog reads up to {FEATURE_LEVEL}. A \
         downgrade is not possible: start the node with the newer version"
    )]
    TooOld(u32),
    #[error(
        "the cluster is encrypted (see node {node}), and this node has no key, so it would store \
         plain text. Empty {path}, and start with the cluster's `encryption.key_file` or \
         `encryption.key_command`"
    )]
    NoKey { path: PathBuf, node: NodeId },
}

#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(deny_unknown_fields)]
struct Identity {
    version: u32,
    node_id: NodeId,
    cluster_id: Option<String>,
    /// The cluster was bootstrapped, so an empty log is a lost log.
    initialized: bool,
    shards: u64,
    /// See [`DataDisk::fingerprint`]. A different value means that the directory is a copy,
    /// possibly an old one.
    fingerprint: Option<String>,
    /// Set from a possible loss of state until the node has recovered.
    recovering: Option<Loss>,
    #[serde(default)]
    timeline: Timeline,
    /// If the last loss was a copy for which an operator vouched: the first term of the timeline
    /// that this began.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    vouched_copy: Option<u64>,
    /// The latest incarnation of this node, and of each other node.
    #[serde(default)]
    incarnation: Incarnation,
    #[serde(default)]
    other_incarnations: BTreeMap<NodeId, Incarnation>,
    /// The node id and the shard count come from the cluster, not from the configuration.
    joined: bool,
    /// The peer addresses of the other voters, for use when the log is unreadable.
    others: BTreeMap<NodeId, String>,
    /// Nodes that were removed permanently. This overrides the configuration.
    removed: BTreeSet<NodeId>,
    /// A new cluster is being forced from this directory. No node may run on it meanwhile.
    is_forcing_new_cluster: bool,
    /// The highest feature level of the cluster that this node knows of.
    feature_level: u32,
    /// The hash of the data key, if the directory is encrypted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    key_hash: Option<u64>,
    /// A node has served this directory with authentication.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    restricted: bool,
}

impl Identity {
    fn has_cluster(&self) -> bool {
        self.cluster_id.is_some() || self.initialized || self.is_forcing_new_cluster
    }

    /// Records a loss. Combined with an earlier one it has the worse kind, and a new id, so no
    /// earlier waiver applies.
    fn record_loss(&mut self, kind: LossKind, why: &str) {
        let id = format!(
            "{}/{}/{kind:?}",
            self.fingerprint.as_deref().unwrap_or_default(),
            self.incarnation.token
        );

        let (kind, why, damaged_store) = match self.recovering.take() {
            Some(earlier) if earlier.kind >= kind => {
                (earlier.kind, earlier.why, earlier.damaged_store)
            }
            _ => (kind, why.to_owned(), None),
        };
        self.vouched_copy = None;
        self.recovering = Some(Loss { kind, why, id, waiver: None, damaged_store });
    }
}

/// The only field that is read before the format version is known.
#[derive(Deserialize)]
struct Header {
    version: u32,
}

/// How a directory became part of its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin {
    /// It belongs to no cluster.
    None,
    Configured,
    Joined {
        node_id: NodeId,
        shards: u64,
    },
}

/// A data directory that this process has locked.
pub struct DataDir {
    path: PathBuf,
    disk: Arc<dyn DataDisk>,
    identity: Mutex<Identity>,
    /// Released by the kernel when the process exits or crashes.
    _lock: Lock,
}

impl DataDir {
    /// Creates the directory if necessary, locks it, and checks that it belongs to node `me`.
    /// Records a loss if it is a copy. `shards` applies until it belongs to a cluster.
    pub fn open(path: &Path, me: NodeId, shards: u64) -> Result<Self, Error> {
        let disk = disk::at(path);
        disk.create_private().map_err(|source| Error::Io { path: path.to_owned(), source })?;
        Self::over(disk, path, me, shards)
    }

    /// Like [`DataDir::open`], on any disk. `path` names its root in messages.
    pub fn over(
        disk: Arc<dyn DataDisk>,
        path: &Path,
        me: NodeId,
        shards: u64,
    ) -> Result<Self, Error> {
        let io = |source| Error::Io { path: path.to_owned(), source };
        let lock = disk.lock(LOCK_FILE).map_err(|source| match source.kind() {
            io::ErrorKind::WouldBlock => Error::InUse(path.to_owned()),
            _ => io(source),
        })?;
        let fingerprint = Some(disk.fingerprint(LOCK_FILE).map_err(io)?);

        let fresh =
            Identity { version: FORMAT_VERSION, node_id: me, shards, ..Identity::default() };
        let mut identity = match read(&*disk, path)? {
            Some(identity) => identity,
            None if disk.exists(STORE_DIRS[0]) => {
                let replacement = Identity { initialized: true, ..fresh };
                let replacement =
                    serde_json::to_string(&replacement).map_err(|error| io(error.into()))?;
                return Err(Error::IdentityMissing { path: path.join(IDENTITY_FILE), replacement });
            }
            None => fresh,
        };

        if identity.feature_level > FEATURE_LEVEL {
            return Err(Error::TooOld(identity.feature_level));
        }
        if identity.node_id != me {
            return Err(Error::OtherNode { path: path.to_owned(), owner: identity.node_id, me });
        }

        if !identity.has_cluster() {
            identity.shards = shards;
        }

        if identity.fingerprint != fingerprint {
            let is_copy = identity.fingerprint.is_some() && identity.initialized;
            identity.fingerprint = fingerprint;
            if is_copy {
                identity.record_loss(
                    LossKind::Copied,
                    "its data directory was copied, or restored from a copy",
                );
            }
            write(&*disk, path, &identity)?;
        }

        Ok(Self { path: path.to_owned(), disk, identity: Mutex::new(identity), _lock: lock })
    }

    /// Opens a directory for whichever node owns it. Returns `None` if it has no identity.
    pub fn open_any(path: &Path) -> Result<Option<Self>, Error> {
        read(&*disk::at(path), path)?
            .map(|identity| DataDir::open(path, identity.node_id, identity.shards))
            .transpose()
    }

    /// Inspects a directory without locking it.
    pub fn origin(path: &Path) -> Result<Origin, Error> {
        Ok(match read(&*disk::at(path), path)? {
            Some(Identity { joined: true, node_id, shards, .. }) => {
                Origin::Joined { node_id, shards }
            }
            Some(it) if it.has_cluster() => Origin::Configured,
            _ => Origin::None,
        })
    }

    /// The shard count of a directory that belongs to a cluster, without locking it.
    pub fn shards_of(path: &Path) -> Result<Option<u64>, Error> {
        Ok(read(&*disk::at(path), path)?.filter(Identity::has_cluster).map(|it| it.shards))
    }

    /// Keeps earlier builds out of the directory. It must precede any write to the store.
    ///
    /// This is the only step of a migration. Older layouts stay, and are converted when they are
    /// read, so a power cut has nothing to interrupt.
    pub fn raise_format_version(&self) -> Result<(), Error> {
        self.change(|it| it.version = FORMAT_VERSION)
    }

    /// Records the identity that a cluster has assigned to this node on admitting it.
    pub fn join(
        &self,
        cluster_id: &str,
        node_id: NodeId,
        shards: u64,
        others: BTreeMap<NodeId, String>,
    ) -> Result<(), Error> {
        let cluster_id = Some(cluster_id.to_owned());
        self.change(|it| {
            *it = Identity { cluster_id, node_id, shards, others, joined: true, ..it.clone() }
        })
    }

    /// Returns the other voters and their peer addresses, both remembered and configured. The
    /// configuration wins.
    pub fn others(&self, config: &Config) -> BTreeMap<NodeId, String> {
        let identity = self.identity();
        let mut others = identity.others.clone();
        others.extend(config.peers.iter().map(|member| (member.id, member.peer.clone())));
        others.retain(|node, _| *node != identity.node_id && !identity.removed.contains(node));
        others
    }

    /// Returns the nodes that were removed permanently.
    pub fn removed(&self) -> BTreeSet<NodeId> {
        self.identity().removed.clone()
    }

    /// Merges voters and removed nodes into those that are known. Outdated input never drops a
    /// voter.
    pub fn remember_members(
        &self,
        voters: BTreeMap<NodeId, String>,
        removed: BTreeSet<NodeId>,
    ) -> Result<(), Error> {
        self.change(|it| {
            it.others.extend(voters);
            it.removed.extend(removed);
            it.others.retain(|node, _| *node != it.node_id && !it.removed.contains(node));
            it.other_incarnations.retain(|node, _| !it.removed.contains(node));
        })
    }

    pub fn feature_level(&self) -> u32 {
        self.identity().feature_level
    }

    pub fn node_id(&self) -> NodeId {
        self.identity().node_id
    }

    /// Whether a node has ever served this directory with authentication.
    pub fn is_restricted(&self) -> bool {
        self.identity().restricted
    }

    /// Records that callers are authenticated, for an embedded node, which has no configuration to
    /// learn it from.
    pub fn mark_restricted(&self) -> Result<(), Error> {
        self.change(|it| it.restricted = true)
    }

    pub fn is_encrypted(&self) -> bool {
        self.identity().key_hash.is_some()
    }

    /// Fails if this directory would weaken the encryption of the cluster that `member` is in. Every
    /// way into a cluster checks that. Plain members may stay, so that they can be replaced one at a
    /// time.
    pub fn check_may_enter(&self, member: &StatusReply) -> Result<(), Error> {
        if member.encrypted && !self.is_encrypted() {
            return Err(Error::NoKey {
                path: self.path.clone(),
                node: NodeId::new(member.node_id),
            });
        }
        Ok(())
    }

    /// Whether `hash` is the hash of the directory's data key. The first hash is recorded, and
    /// never changes.
    pub fn bind_key_hash(&self, hash: Option<u64>) -> Result<bool, Error> {
        if hash.is_some() && !self.is_encrypted() {
            self.change(|it| it.key_hash = hash)?;
        }
        Ok(self.identity().key_hash == hash)
    }

    /// Records the cluster's feature level. Fails with [`Error::TooOld`] if this build cannot read
    /// it.
    pub fn raise_feature_level(&self, level: u32) -> Result<(), Error> {
        self.change(|it| it.feature_level = it.feature_level.max(level))?;
        if level > FEATURE_LEVEL { Err(Error::TooOld(level)) } else { Ok(()) }
    }

    /// Blocks nodes from running on this directory until [`Self::finish_force_new_cluster`] is
    /// called.
    pub fn begin_force_new_cluster(&self) -> Result<(), Error> {
        self.change(|identity| identity.is_forcing_new_cluster = true)
    }

    /// Makes this node the only member of a new cluster, and marks the `former` members as removed.
    pub fn finish_force_new_cluster(
        &self,
        cluster_id: String,
        former: BTreeSet<NodeId>,
    ) -> Result<(), Error> {
        self.change(|it| {
            it.cluster_id = Some(cluster_id);
            it.initialized = true;
            it.recovering = None;
            it.is_forcing_new_cluster = false;
            it.timeline = Timeline::default();
            it.vouched_copy = None;

            it.others.clear();
            it.other_incarnations.clear();
            it.removed.extend(former);
            it.removed.remove(&it.node_id);
        })
    }

    /// Fails if this build is too old, an offline command was interrupted, or the node was removed.
    pub fn check_usable(&self) -> Result<(), Error> {
        let identity = self.identity();
        if identity.feature_level > FEATURE_LEVEL {
            return Err(Error::TooOld(identity.feature_level));
        }
        if identity.is_forcing_new_cluster {
            return Err(Error::Unfinished(self.path.clone()));
        }
        if identity.removed.contains(&identity.node_id) {
            return Err(Error::Removed { path: self.path.clone(), node: identity.node_id });
        }
        Ok(())
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    pub fn cluster_id(&self) -> Option<String> {
        self.identity().cluster_id.clone()
    }

    /// Whether the cluster was bootstrapped with this directory.
    pub fn initialized(&self) -> bool {
        self.identity().initialized
    }

    /// Returns the cluster's shard count, which is fixed once the directory belongs to one.
    pub fn shards(&self) -> u64 {
        self.identity().shards
    }

    /// Records the cluster id. Idempotent; fails if the directory belongs to another cluster.
    pub fn set_cluster_id(&self, cluster_id: &str) -> Result<(), Error> {
        let mut identity = self.identity();
        match &identity.cluster_id {
            Some(owner) if owner == cluster_id => return Ok(()),
            Some(owner) => {
                return Err(Error::OtherCluster {
                    path: self.path.clone(),
                    owner: owner.clone(),
                    other: cluster_id.to_owned(),
                });
            }
            None => {}
        }

        let next = Identity { cluster_id: Some(cluster_id.to_owned()), ..identity.clone() };
        write(&*self.disk, &self.path, &next)?;
        *identity = next;
        Ok(())
    }

    /// Records that the cluster was bootstrapped.
    pub fn mark_initialized(&self) -> Result<(), Error> {
        self.change(|identity| identity.initialized = true)
    }

    /// Returns the reason why the node may have lost state, while it is recovering.
    pub fn recovering(&self) -> Option<String> {
        self.loss().map(|loss| loss.why)
    }

    pub fn loss(&self) -> Option<Loss> {
        self.identity().recovering.clone()
    }

    /// Reads the loss and the timeline atomically.
    pub fn loss_and_timeline(&self) -> (Option<Loss>, Timeline) {
        let identity = self.identity();
        (identity.recovering.clone(), identity.timeline.clone())
    }

    /// Returns the first term of the node's timeline, which identifies it.
    pub fn timeline_term(&self) -> u64 {
        self.identity().timeline.term
    }

    /// Whether this directory has recorded the node as a voter, or as removed.
    pub fn lists(&self, node: NodeId) -> bool {
        let it = self.identity();
        it.others.contains_key(&node) || it.removed.contains(&node)
    }

    /// Whether this directory [lists](Self::lists) the node, or has admitted an incarnation of it.
    pub fn knows(&self, node: NodeId) -> bool {
        self.lists(node) || self.identity().other_incarnations.contains_key(&node)
    }

    /// Records that the node may have lost state.
    pub fn begin_recovery(&self, kind: LossKind, why: &str) -> Result<(), Error> {
        self.change(|identity| identity.record_loss(kind, why))
    }

    /// Records an operator's waiver for the loss with this id. Returns false if the node has
    /// another loss, or no data.
    pub fn vouch(&self, id: &str) -> Result<bool, Error> {
        let mut is_vouched = false;
        self.change(|identity| {
            if let Some(loss) = &mut identity.recovering
                && loss.id == id
                && loss.kind != LossKind::Total
            {
                loss.waiver = Some(Waiver::Operator);
                is_vouched = true;
            }
        })?;
        Ok(is_vouched)
    }

    /// Enters a timeline, and records the waiver under which it started unless the loss has one.
    pub fn enter_timeline(&self, timeline: Timeline, waiver: Option<Waiver>) -> Result<(), Error> {
        self.change(|identity| {
            identity.timeline = timeline;
            if let Some(loss) = &mut identity.recovering {
                loss.waiver = loss.waiver.or(waiver);
            }
        })
    }

    /// Clears the loss: the node has caught up.
    pub fn end_recovery(&self) -> Result<(), Error> {
        self.change(|identity| {
            let is_vouched_copy =
                identity.recovering.take().is_some_and(|loss| loss.is_vouched_copy());
            identity.vouched_copy = is_vouched_copy.then_some(identity.timeline.term);
        })
    }

    /// If the node has recovered because an operator vouched for its copy: the first term of the
    /// timeline then.
    pub fn vouched_copy(&self) -> Option<u64> {
        self.identity().vouched_copy
    }

    /// Records that this empty directory belongs to an existing member, which has lost all its
    /// state.
    pub fn rejoin(&self, cluster_id: &str, why: &str) -> Result<(), Error> {
        self.change(|identity| {
            identity.cluster_id = Some(cluster_id.to_owned());
            identity.initialized = true;
            identity.record_loss(LossKind::Total, why);
        })
    }

    /// Moves the store into a subdirectory `damaged-N`, so that the node starts empty. Returns its
    /// path.
    pub fn move_store_aside(&self, why: &str) -> Result<PathBuf, Error> {
        let name = self.next_damaged_name();
        self.change(|identity| {
            identity.record_loss(LossKind::Total, why);
            let loss = identity.recovering.as_mut().expect("the loss was just recorded");
            // Keep the first: a partly resynced store is no better a last resort than the one it
            // replaces.
            loss.damaged_store.get_or_insert(name);
        })?;

        let new = self.path.join(DAMAGED_NEW);
        self.disk.create_dir(DAMAGED_NEW).map_err(|source| Error::Io { path: new, source })?;
        self.move_store_dirs()
    }

    /// Completes a move of the store that a crash may have interrupted. Returns its path if
    /// there was one.
    pub fn finish_move_aside(&self) -> Result<Option<PathBuf>, Error> {
        if !self.disk.exists(DAMAGED_NEW) {
            return Ok(None);
        }
        self.move_store_dirs().map(Some)
    }

    fn move_store_dirs(&self) -> Result<PathBuf, Error> {
        let io = |source| Error::Io { path: self.path.join(DAMAGED_NEW), source };
        for dir in STORE_DIRS.into_iter().filter(|dir| self.disk.exists(dir)) {
            self.disk.move_dir(dir, &format!("{DAMAGED_NEW}/{dir}")).map_err(io)?;
        }

        let name = self.next_damaged_name();
        self.disk.move_dir(DAMAGED_NEW, &name).map_err(io)?;
        Ok(self.path.join(name))
    }

    fn next_damaged_name(&self) -> String {
        (1..)
            .map(|number| format!("damaged-{number}"))
            .find(|name| !self.disk.exists(name))
            .expect("the numbers do not end")
    }

    /// Returns the saved samples of stored bytes, if there are any.
    pub fn usage_samples(&self) -> io::Result<Option<Vec<u8>>> {
        self.read_if_exists(USAGE_FILE)
    }

    pub fn save_usage_samples(&self, samples: &[u8]) -> io::Result<()> {
        replace_file(&*self.disk, USAGE_FILE, samples)
    }

    /// The time at which the last complete erasure began, in seconds since the Unix epoch.
    /// `None` in a new directory.
    pub fn erased_seconds(&self) -> io::Result<Option<i64>> {
        self.read_json(ERASED_FILE)
    }

    pub fn save_erased_seconds(&self, seconds: i64) -> io::Result<()> {
        replace_file(&*self.disk, ERASED_FILE, seconds.to_string().as_bytes())
    }

    /// The node's record of the time that has passed. `None` in a new directory.
    pub fn clock<T: DeserializeOwned>(&self) -> io::Result<Option<T>> {
        self.read_json(CLOCK_FILE)
    }

    pub fn save_clock(&self, record: &impl Serialize) -> io::Result<()> {
        replace_file(&*self.disk, CLOCK_FILE, &serde_json::to_vec(record)?)
    }

    /// Returns the total size of the store's files in bytes.
    pub fn store_bytes(&self) -> u64 {
        STORE_DIRS.into_iter().map(|dir| self.disk.dir_bytes(dir)).sum()
    }

    /// Returns the path of the damaged store while its replacement is incomplete.
    pub fn last_resort(&self) -> Option<PathBuf> {
        self.loss()?
            .damaged_store
            .filter(|name| self.disk.exists(name))
            .map(|name| self.path.join(name))
    }

    /// Returns the incarnation of this process.
    pub fn incarnation(&self) -> Incarnation {
        self.identity().incarnation.clone()
    }

    /// Starts a new incarnation. Each process calls this once.
    pub fn begin_incarnation(&self, token: String) -> Result<(), Error> {
        self.change(|identity| identity.incarnation = identity.incarnation.next(token))
    }

    /// Renumbers this incarnation to follow `latest`, which this directory did not know.
    pub fn renumber_after(&self, latest: &Incarnation) -> Result<(), Error> {
        self.change(|identity| {
            identity.incarnation = latest.next(identity.incarnation.token.clone())
        })
    }

    /// Returns the latest known incarnation of each other node.
    pub fn other_incarnations(&self) -> BTreeMap<NodeId, Incarnation> {
        self.identity().other_incarnations.clone()
    }

    /// Discards the incarnations of other nodes. Those of another timeline would make the nodes
    /// look like old copies.
    pub fn clear_other_incarnations(&self) -> Result<(), Error> {
        self.change(|identity| identity.other_incarnations.clear())
    }

    pub fn record_incarnation(&self, node: NodeId, incarnation: &Incarnation) -> Result<(), Error> {
        self.change(|identity| {
            identity.other_incarnations.insert(node, incarnation.clone());
        })
    }

    fn read_json<T: DeserializeOwned>(&self, name: &str) -> io::Result<Option<T>> {
        let Some(text) = self.read_if_exists(name)? else { return Ok(None) };
        serde_json::from_slice(&text)
            .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
    }

    fn read_if_exists(&self, name: &str) -> io::Result<Option<Vec<u8>>> {
        match self.disk.read(name) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            read => read.map(Some),
        }
    }

    fn change(&self, change: impl FnOnce(&mut Identity)) -> Result<(), Error> {
        let mut identity = self.identity();
        let mut next = identity.clone();
        change(&mut next);
        if next != *identity {
            write(&*self.disk, &self.path, &next)?;
            *identity = next;
        }
        Ok(())
    }

    fn identity(&self) -> MutexGuard<'_, Identity> {
        threads::lock(&self.identity)
    }
}

fn read(disk: &dyn DataDisk, path: &Path) -> Result<Option<Identity>, Error> {
    let file = path.join(IDENTITY_FILE);
    let text = match disk.read(IDENTITY_FILE) {
        Ok(text) if text.trim_ascii().is_empty() => return Ok(None),
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(source) => return Err(Error::Io { path: file, source }),
    };

    let unreadable = |error| Error::Unreadable { path: file.clone(), error };
    let Header { version } = serde_json::from_slice(&text).map_err(unreadable)?;
    UnreadableFormat::check(version)
        .map_err(|format| Error::OtherFormatVersion { path: path.to_owned(), format })?;

    let identity = serde_json::from_slice(&text).map_err(unreadable)?;
    Ok(Some(identity))
}

/// Replaces the identity file atomically.
fn write(disk: &dyn Disk, path: &Path, identity: &Identity) -> Result<(), Error> {
    let target = path.join(IDENTITY_FILE);
    let io = |source| Error::Io { path: target.clone(), source };
    let text = serde_json::to_string_pretty(identity).map_err(|error| io(error.into()))?;
    replace_file(disk, IDENTITY_FILE, text.as_bytes()).map_err(io)
}

/// Replaces a file in the disk's root durably. A power cut leaves either the old content or the
/// new.
pub fn replace_file(disk: &dyn Disk, name: &str, content: &[u8]) -> io::Result<()> {
    let new = format!("{name}.new");
    let file = disk.open(&new)?;
    file.set_bytes(0)?;
    file.write_at(0, content)?;
    file.sync_data()?;

    disk.rename(&new, name)?;
    disk.sync_dir("")
}

#[cfg(test)]
#[expect(
    clippy::disallowed_methods,
    reason = "these tests handle real directories, as an operator would"
)]
mod tests;
