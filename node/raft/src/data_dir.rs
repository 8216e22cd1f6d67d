//! The data directory: one process at a time, one node of one cluster for ever.
//!
//! What makes a directory dangerous is not what is in it but what is missing: a node that lost its log and
//! votes under its old number can undo what a quorum had promised. So the directory remembers whose it is,
//! where it lies and whether the cluster was formed with it, apart from the log. When something of that
//! does not fit, the node is recovering, and that is on disk before anything else happens: see
//! [`crate::groups::recover`].

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, TryLockError};
use std::io::Write as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};
use std::time::UNIX_EPOCH;

use everlog_engine::cluster::FEATURE_LEVEL;
use serde::{Deserialize, Serialize};

use crate::transport::Start;
use everlog_common::config::Config;

mod loss;

pub use loss::{Loss, LossKind, Timeline, Waiver, position};

/// Who the directory belongs to.
const IDENTITY_FILE: &str = "identity.json";
/// Held by the process that uses the directory.
const LOCK_FILE: &str = "node.lock";
/// The form of all that is in the directory. It changes with that of any entry, row or file, since a node would otherwise
/// take what an earlier build wrote for damage.
pub const FORMAT_VERSION: u32 = 8;
/// Everything that the store keeps: what is set aside when it is damaged.
const STORE_DIRS: [&str; 3] = ["log", "sorted", "tables"];
/// The subdirectory in which they are gathered, before it gets its final name.
const QUARANTINE_NEW: &str = "damaged-new";

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("the data directory {path} cannot be used")]
    Io { path: PathBuf, source: std::io::Error },
    #[error("the data directory {0} is in use by another process")]
    InUse(PathBuf),
    #[error("{path} cannot be read: {message}")]
    Unreadable { path: PathBuf, message: String },
    #[error(
        "the data directory {path} has form {found}, and this version of Everlog knows form {FORMAT_VERSION}. Nothing was changed: the \
         version that wrote it can go on with it"
    )]
    OtherFormatVersion { path: PathBuf, found: u32 },
    #[error(
        "{path} is missing or empty, and there is a log beside it. Put the file back. On a member of a cluster you \
         can instead move the whole data directory away: the node then begins with an empty one, and the others fill \
         it. On a single node, write it anew: {anew}"
    )]
    Lost { path: PathBuf, anew: String },
    #[error("the data directory {path} belongs to node {owner}, and this is node {me}")]
    OtherNode { path: PathBuf, owner: u64, me: u64 },
    #[error("the data directory {path} belongs to cluster {owner}, and not to cluster {other}")]
    OtherCluster { path: PathBuf, owner: String, other: String },
    #[error(
        "node {node} was removed from its cluster. To come back, empty {path} and start with `--join ADDRESS`"
    )]
    Removed { path: PathBuf, node: u64 },
    #[error(
        "a command was interrupted in the data directory {0}. Repeat `cluster recover`, or empty the directory and repeat \
         `restore`"
    )]
    Unfinished(PathBuf),
    #[error(
        "the cluster writes feature level {0}, and this version of Everlog reads up to {FEATURE_LEVEL}. There is no way \
         back: start the node with the newer version"
    )]
    TooOld(u32),
}

#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(deny_unknown_fields)]
struct Identity {
    version: u32,
    node_id: u64,
    cluster_id: Option<String>,
    /// The cluster was formed: from now on an empty log is a lost log.
    initialized: bool,
    shards: u64,
    /// Where the directory lies: another place means that it is a copy, perhaps an old one.
    place: Option<String>,
    /// Why the node may have forgotten what it promised, until it has caught up with the others.
    recovering: Option<Loss>,
    #[serde(default)]
    timeline: Timeline,
    /// The latest start of this node, and of each other one.
    #[serde(default)]
    start: Start,
    #[serde(default)]
    other_starts: BTreeMap<u64, Start>,
    /// The number and the shards come from the cluster, and not from the configuration.
    joined: bool,
    /// The peer addresses of the other voters, for the day on which the log cannot be read.
    others: BTreeMap<u64, String>,
    /// Nodes that have left for ever, whatever the configuration says.
    removed: BTreeSet<u64>,
    /// The directory is being made the first one of a new cluster. No node may run on it meanwhile.
    refounding: bool,
    /// The feature level that the cluster writes, as far as this node has heard.
    feature_level: u32,
    /// Of the data key, if the directory is encrypted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    key_hash: Option<u64>,
}

impl Identity {
    /// Records a loss. One that adds to another is of the worse kind, and no decision about the first applies to it.
    fn lose(&mut self, kind: LossKind, why: &str) {
        let id = format!("{}/{}/{kind:?}", self.place.as_deref().unwrap_or_default(), self.start.token);
        let (kind, why, quarantine) = match self.recovering.take() {
            Some(earlier) if earlier.kind >= kind => (earlier.kind, earlier.why, earlier.quarantine),
            _ => (kind, why.to_owned(), None),
        };
        self.recovering = Some(Loss { kind, why, id, waiver: None, quarantine });
    }
}

/// What is asked of an identity file before anything else.
#[derive(Deserialize)]
struct Form {
    version: u32,
}

/// How a directory came to its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin {
    /// It belongs to none.
    None,
    Configured,
    Joined {
        node_id: u64,
        shards: u64,
    },
}

/// A directory that this process has to itself.
pub struct DataDir {
    path: PathBuf,
    identity: Mutex<Identity>,
    /// Unlocked by the kernel when the process ends, however it ends.
    _lock: File,
}

impl DataDir {
    /// Creates the directory if need be, takes it, and checks that it belongs to this node.
    pub fn open(path: &Path, me: u64, shards: u64) -> Result<Self, Error> {
        let io = |source| Error::Io { path: path.to_owned(), source };
        fs::create_dir_all(path).map_err(io)?;
        let lock = File::options()
            .create(true)
            .truncate(false)
            .read(true)
            .write(true)
            .open(path.join(LOCK_FILE))
            .map_err(io)?;
        match lock.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => return Err(Error::InUse(path.to_owned())),
            Err(TryLockError::Error(source)) => return Err(io(source)),
        }
        let place = Some(place(&lock).map_err(io)?);
        let fresh = Identity { version: FORMAT_VERSION, node_id: me, shards, ..Identity::default() };
        let mut identity = match read(path)? {
            Some(identity) => identity,
            None if path.join(STORE_DIRS[0]).exists() => {
                let anew = Identity { initialized: true, ..fresh };
                let anew = serde_json::to_string(&anew).map_err(|error| io(error.into()))?;
                return Err(Error::Lost { path: path.join(IDENTITY_FILE), anew });
            }
            None => fresh,
        };
        if identity.feature_level > FEATURE_LEVEL {
            return Err(Error::TooOld(identity.feature_level));
        }
        if identity.node_id != me {
            return Err(Error::OtherNode { path: path.to_owned(), owner: identity.node_id, me });
        }
        if identity.place != place {
            if std::mem::replace(&mut identity.place, place).is_some() && identity.initialized {
                identity.lose(LossKind::Copied, "its data directory was copied, or restored from a copy");
            }
            write(path, &identity)?;
        }
        Ok(Self { path: path.to_owned(), identity: Mutex::new(identity), _lock: lock })
    }

    /// Takes the directory of any node. None if it has no owner.
    pub fn open_any(path: &Path) -> Result<Option<Self>, Error> {
        read(path)?.map(|identity| DataDir::open(path, identity.node_id, identity.shards)).transpose()
    }

    /// Looks at a directory without taking it.
    pub fn origin(path: &Path) -> Result<Origin, Error> {
        Ok(match read(path)? {
            Some(Identity { joined: true, node_id, shards, .. }) => Origin::Joined { node_id, shards },
            Some(it) if it.cluster_id.is_some() || it.initialized || it.refounding => Origin::Configured,
            _ => Origin::None,
        })
    }

    /// Makes the directory that of a node which a cluster has just admitted.
    pub fn join(
        &self,
        cluster_id: &str,
        node_id: u64,
        shards: u64,
        others: BTreeMap<u64, String>,
    ) -> Result<(), Error> {
        let cluster_id = Some(cluster_id.to_owned());
        self.change(|it| *it = Identity { cluster_id, node_id, shards, others, joined: true, ..it.clone() })
    }

    /// The other voters and their peer addresses: those that the directory remembers, and the configured ones.
    pub fn others(&self, config: &Config) -> BTreeMap<u64, String> {
        let identity = self.identity();
        let mut others = identity.others.clone();
        others.extend(config.peers.iter().map(|member| (member.id, member.peer.clone())));
        others.retain(|node, _| *node != identity.node_id && !identity.removed.contains(node));
        others
    }

    /// The nodes that have left for ever.
    pub fn removed(&self) -> BTreeSet<u64> {
        self.identity().removed.clone()
    }

    /// Adds to the knowledge of the members. News that is out of date takes nothing away.
    pub fn remember_members(
        &self,
        voters: BTreeMap<u64, String>,
        removed: BTreeSet<u64>,
    ) -> Result<(), Error> {
        self.change(|it| {
            it.others.extend(voters);
            it.removed.extend(removed);
            it.others.retain(|node, _| *node != it.node_id && !it.removed.contains(node));
            it.other_starts.retain(|node, _| !it.removed.contains(node));
        })
    }

    pub fn feature_level(&self) -> u32 {
        self.identity().feature_level
    }

    pub fn is_encrypted(&self) -> bool {
        self.identity().key_hash.is_some()
    }

    /// Whether this is the hash of the directory's data key. The first key stays.
    pub fn takes_key(&self, hash: Option<u64>) -> Result<bool, Error> {
        if hash.is_some() && !self.is_encrypted() {
            self.change(|it| it.key_hash = hash)?;
        }
        Ok(self.identity().key_hash == hash)
    }

    /// Remembers the level that the cluster writes. An error if this build cannot read it.
    pub fn raise_feature_level(&self, level: u32) -> Result<(), Error> {
        self.change(|it| it.feature_level = it.feature_level.max(level))?;
        if level > FEATURE_LEVEL { Err(Error::TooOld(level)) } else { Ok(()) }
    }

    /// From now on no node runs on this directory, until it is [refounded](Self::refounded).
    pub fn begin_refounding(&self) -> Result<(), Error> {
        self.change(|identity| identity.refounding = true)
    }

    /// The directory is the only one of a new cluster.
    pub fn refounded(&self, cluster_id: String, former: BTreeSet<u64>) -> Result<(), Error> {
        self.change(|it| {
            (it.cluster_id, it.initialized, it.recovering, it.refounding) =
                (Some(cluster_id), true, None, false);
            (it.others, it.other_starts, it.timeline) = Default::default();
            it.removed.extend(former);
            it.removed.remove(&it.node_id);
        })
    }

    /// Whether a node may run on this directory.
    pub fn check_usable(&self) -> Result<(), Error> {
        match &*self.identity() {
            it if it.feature_level > FEATURE_LEVEL => Err(Error::TooOld(it.feature_level)),
            it if it.refounding => Err(Error::Unfinished(self.path.clone())),
            it if it.removed.contains(&it.node_id) => {
                Err(Error::Removed { path: self.path.clone(), node: it.node_id })
            }
            _ => Ok(()),
        }
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    pub fn cluster_id(&self) -> Option<String> {
        self.identity().cluster_id.clone()
    }

    /// Whether the cluster was formed with this directory.
    pub fn initialized(&self) -> bool {
        self.identity().initialized
    }

    /// How many shards the cluster has: settled when the directory was made.
    pub fn shards(&self) -> u64 {
        self.identity().shards
    }

    /// Settles the cluster. It is on disk when the call returns.
    pub fn settle_cluster(&self, cluster_id: &str) -> Result<(), Error> {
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
        write(&self.path, &next)?;
        *identity = next;
        Ok(())
    }

    /// Remembers that the cluster was formed.
    pub fn settle_initialized(&self) -> Result<(), Error> {
        self.change(|identity| identity.initialized = true)
    }

    /// Why the node may have forgotten what it promised.
    pub fn recovering(&self) -> Option<String> {
        self.loss().map(|loss| loss.why)
    }

    pub fn loss(&self) -> Option<Loss> {
        self.identity().recovering.clone()
    }

    /// The loss and the timeline, at one moment.
    pub fn standing(&self) -> (Option<Loss>, Timeline) {
        let identity = self.identity();
        (identity.recovering.clone(), identity.timeline.clone())
    }

    /// The term that identifies the node's timeline.
    pub fn timeline_term(&self) -> u64 {
        self.identity().timeline.term
    }

    /// Whether this directory has ever heard of a node.
    pub fn knows(&self, node: u64) -> bool {
        let it = self.identity();
        it.others.contains_key(&node) || it.other_starts.contains_key(&node) || it.removed.contains(&node)
    }

    /// Remembers that the node may have forgotten something.
    pub fn begin_recovery(&self, kind: LossKind, why: &str) -> Result<(), Error> {
        self.change(|identity| identity.lose(kind, why))
    }

    /// Records an operator's word for the data. False unless the node has this loss, and has data.
    pub fn vouch(&self, id: &str) -> Result<bool, Error> {
        let mut is_vouched = false;
        self.change(|identity| {
            let loss =
                identity.recovering.as_mut().filter(|loss| loss.id == id && loss.kind != LossKind::Total);
            is_vouched = loss.map(|loss| loss.waiver = Some(Waiver::Operator)).is_some();
        })?;
        Ok(is_vouched)
    }

    /// Enters a timeline, and takes the waiver under which it began, if there is none yet.
    pub fn enter_timeline(&self, timeline: Timeline, waiver: Option<Waiver>) -> Result<(), Error> {
        self.change(|identity| {
            identity.timeline = timeline;
            if let Some(loss) = &mut identity.recovering {
                loss.waiver = loss.waiver.or(waiver);
            }
        })
    }

    /// Remembers that the node has caught up with the others.
    pub fn end_recovery(&self) -> Result<(), Error> {
        self.change(|identity| identity.recovering = None)
    }

    /// Makes the node a member again that was one before, and has lost all it knew.
    pub fn rejoin(&self, cluster_id: &str, why: &str) -> Result<(), Error> {
        self.change(|identity| {
            identity.cluster_id = Some(cluster_id.to_owned());
            identity.initialized = true;
            identity.lose(LossKind::Total, why);
        })
    }

    /// Moves the store into a subdirectory `damaged-N`, whose path is returned, so that the node begins with nothing.
    pub fn quarantine(&self, why: &str) -> Result<PathBuf, Error> {
        let name = self.next_quarantine();
        self.change(|identity| {
            identity.lose(LossKind::Total, why);
            if let Some(loss) = &mut identity.recovering {
                // A half-filled replacement is no better a last resort than what it was to replace.
                loss.quarantine.get_or_insert(name);
            }
        })?;
        let new = self.path.join(QUARANTINE_NEW);
        fs::create_dir_all(&new).map_err(|source| Error::Io { path: new, source })?;
        Ok(self.finish_quarantine()?.unwrap_or_default())
    }

    /// Finishes a move into quarantine, if one has begun: a crash may have interrupted it.
    pub fn finish_quarantine(&self) -> Result<Option<PathBuf>, Error> {
        let (new, done) = (self.path.join(QUARANTINE_NEW), self.path.join(self.next_quarantine()));
        if !new.exists() {
            return Ok(None);
        }
        let moved = || {
            for dir in STORE_DIRS.into_iter().filter(|dir| self.path.join(dir).exists()) {
                fs::rename(self.path.join(dir), new.join(dir))?;
            }
            File::open(&new)?.sync_all()?;
            fs::rename(&new, &done)?;
            File::open(&self.path)?.sync_all()
        };
        moved().map_err(|source| Error::Io { path: new.clone(), source })?;
        Ok(Some(done))
    }

    fn next_quarantine(&self) -> String {
        (1..)
            .map(|number| format!("damaged-{number}"))
            .find(|name| !self.path.join(name).exists())
            .unwrap_or_default()
    }

    /// The size of the store's files.
    pub fn store_bytes(&self) -> u64 {
        let files = STORE_DIRS.into_iter().flat_map(|dir| fs::read_dir(self.path.join(dir))).flatten();
        files.filter_map(|file| Some(file.ok()?.metadata().ok()?.len())).sum()
    }

    /// The quarantined store, as long as its replacement is incomplete.
    pub fn last_resort(&self) -> Option<PathBuf> {
        Some(self.path.join(self.loss()?.quarantine?)).filter(|path| path.exists())
    }

    /// The start of this process.
    pub fn start(&self) -> Start {
        self.identity().start.clone()
    }

    /// Counts a start, to be done once by each process.
    pub fn count_start(&self, token: String) -> Result<(), Error> {
        self.change(|identity| identity.start = identity.start.next(token))
    }

    /// Goes on from a start of which this directory knew nothing.
    pub fn start_after(&self, latest: &Start) -> Result<(), Error> {
        self.change(|identity| identity.start = latest.next(identity.start.token.clone()))
    }

    /// The latest start of each other node that this one has heard of.
    pub fn other_starts(&self) -> BTreeMap<u64, Start> {
        self.identity().other_starts.clone()
    }

    /// Forgets starts that belong to another timeline. They would make the other nodes look like old copies.
    pub fn forget_other_starts(&self) -> Result<(), Error> {
        self.change(|identity| identity.other_starts.clear())
    }

    pub fn remember_start(&self, node: u64, start: &Start) -> Result<(), Error> {
        self.change(|identity| {
            identity.other_starts.insert(node, start.clone());
        })
    }

    fn change(&self, change: impl FnOnce(&mut Identity)) -> Result<(), Error> {
        let mut identity = self.identity();
        let mut next = identity.clone();
        change(&mut next);
        if next != *identity {
            write(&self.path, &next)?;
            *identity = next;
        }
        Ok(())
    }

    fn identity(&self) -> std::sync::MutexGuard<'_, Identity> {
        self.identity.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// What no copy of a file has in common with it. A directory that was only renamed stays where it is.
fn place(lock: &File) -> std::io::Result<String> {
    let file = lock.metadata()?;
    // Not every file system knows when a file was made.
    let born = file.created().ok().and_then(|born| born.duration_since(UNIX_EPOCH).ok()).unwrap_or_default();
    Ok(format!("{}-{}", file.ino(), born.as_nanos()))
}

fn read(path: &Path) -> Result<Option<Identity>, Error> {
    let file = path.join(IDENTITY_FILE);
    let text = match fs::read_to_string(&file) {
        Ok(text) if text.trim().is_empty() => return Ok(None),
        Ok(text) => text,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        Err(source) => return Err(Error::Io { path: file, source }),
    };
    let unreadable = |message: String| Error::Unreadable { path: file.clone(), message };
    let Form { version } = serde_json::from_str(&text).map_err(|error| unreadable(error.to_string()))?;
    if version != FORMAT_VERSION {
        return Err(Error::OtherFormatVersion { path: path.to_owned(), found: version });
    }
    let identity = serde_json::from_str(&text).map_err(|error| unreadable(error.to_string()))?;
    Ok(Some(identity))
}

/// Replaces the file as a whole: a reader finds the old one or the new one, also after a power cut.
fn write(path: &Path, identity: &Identity) -> Result<(), Error> {
    let target = path.join(IDENTITY_FILE);
    let io = |source| Error::Io { path: target.clone(), source };
    let text = serde_json::to_string_pretty(identity).map_err(|error| io(error.into()))?;
    replace_file(path, IDENTITY_FILE, text.as_bytes()).map_err(io)
}

/// Writes a file durably. A power cut leaves the old content or the new one.
pub fn replace_file(dir: &Path, name: &str, content: &[u8]) -> std::io::Result<()> {
    let new = dir.join(format!("{name}.new"));
    let mut file = File::create(&new)?;
    file.write_all(content)?;
    file.sync_all()?;
    fs::rename(&new, dir.join(name))?;
    File::open(dir)?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_dir_has_one_process_one_node_and_one_cluster() {
        let temporary = tempfile::tempdir().expect("a directory");
        let dir = DataDir::open(temporary.path(), 1, 16).expect("opens");
        assert!(matches!(DataDir::open(temporary.path(), 1, 16), Err(Error::InUse(_))));
        dir.settle_cluster("a").expect("settled");
        dir.settle_cluster("a").expect("settled before");
        assert!(matches!(dir.settle_cluster("b"), Err(Error::OtherCluster { .. })));
        dir.settle_initialized().expect("settled");
        drop(dir);
        assert!(matches!(
            DataDir::open(temporary.path(), 2, 16),
            Err(Error::OtherNode { owner: 1, me: 2, .. })
        ));
        let dir = DataDir::open(temporary.path(), 1, 4).expect("opens again");
        assert_eq!(dir.cluster_id().as_deref(), Some("a"));
        assert!(dir.initialized());
        assert_eq!(dir.shards(), 16, "the number of shards is settled for ever");
    }

    #[test]
    fn a_copy_is_known_and_a_renamed_dir_is_not_one() {
        let temporary = tempfile::tempdir().expect("a directory");
        let at = |name: &str| temporary.path().join(name);
        DataDir::open(&at("first"), 1, 16).expect("opens").settle_initialized().expect("settled");
        fs::rename(at("first"), at("moved")).expect("renamed");
        assert_eq!(DataDir::open(&at("moved"), 1, 16).expect("opens").recovering(), None);
        fs::create_dir(at("copy")).expect("made");
        for file in [LOCK_FILE, IDENTITY_FILE] {
            fs::copy(at("moved").join(file), at("copy").join(file)).expect("copied");
        }
        for _ in 0..2 {
            assert!(DataDir::open(&at("copy"), 1, 16).expect("opens").recovering().is_some(), "until it has");
        }
        DataDir::open(&at("copy"), 1, 16).expect("opens").end_recovery().expect("settled");
        assert_eq!(DataDir::open(&at("copy"), 1, 16).expect("opens").recovering(), None);
    }

    #[test]
    fn a_log_without_an_identity_is_not_taken_for_a_new_dir() {
        let temporary = tempfile::tempdir().expect("a directory");
        fs::create_dir(temporary.path().join("log")).expect("made");
        let rejected = || match DataDir::open(temporary.path(), 1, 16).err() {
            Some(Error::Lost { anew, .. }) => anew,
            other => panic!("{other:?}"),
        };
        let anew = rejected();
        let file = temporary.path().join(IDENTITY_FILE);
        fs::write(&file, "").expect("written");
        assert_eq!(rejected(), anew, "an empty file is no better");
        fs::write(&file, anew).expect("written");
        assert!(DataDir::open(temporary.path(), 1, 16).expect("the advice is good").initialized());
    }

    #[test]
    fn a_dir_of_another_form_is_rejected_and_stays_as_it_is() {
        let temporary = tempfile::tempdir().expect("a directory");
        let old = r#"{"version": 1, "node_id": 1, "gone_since": true}"#;
        fs::write(temporary.path().join(IDENTITY_FILE), old).expect("written");
        assert!(matches!(
            DataDir::open(temporary.path(), 1, 16),
            Err(Error::OtherFormatVersion { found: 1, .. })
        ));
        assert_eq!(fs::read_to_string(temporary.path().join(IDENTITY_FILE)).expect("read"), old);
    }

    #[test]
    fn an_unreadable_identity_is_not_overwritten() {
        let temporary = tempfile::tempdir().expect("a directory");
        fs::write(temporary.path().join(IDENTITY_FILE), "{ torn").expect("written");
        assert!(matches!(DataDir::open(temporary.path(), 1, 16), Err(Error::Unreadable { .. })));
        assert_eq!(fs::read_to_string(temporary.path().join(IDENTITY_FILE)).expect("read"), "{ torn");
    }

    /// A change of it, or of anything else that is stored, is a new form of the directory.
    #[test]
    fn an_identity_is_what_it_was() {
        const GOLDEN: &str = include_str!("../golden/identity-8.json");
        let start = |number, token: &str, before: &str| Start {
            number,
            token: token.to_owned(),
            before: before.to_owned(),
        };
        let identity = Identity {
            feature_level: 1,
            key_hash: None,
            version: FORMAT_VERSION,
            node_id: 2,
            cluster_id: Some("cluster".to_owned()),
            initialized: true,
            shards: 16,
            place: Some("place".to_owned()),
            recovering: Some(Loss {
                kind: LossKind::Copied,
                why: "reason".to_owned(),
                id: "loss".to_owned(),
                waiver: Some(Waiver::AllCopies),
                quarantine: Some("damaged-1".to_owned()),
            }),
            timeline: Timeline {
                term: 1_500,
                members: ["loss".to_owned()].into(),
                is_of_copies: true,
                parent: 7,
                base: vec![(8, 1, 9)],
            },
            start: start(5, "this", "last"),
            other_starts: [(1, start(7, "other", "before"))].into(),
            joined: true,
            others: [(1, "host:7333".to_owned())].into(),
            removed: [3].into(),
            refounding: false,
        };
        assert_eq!(serde_json::to_string_pretty(&identity).expect("it encodes"), GOLDEN.trim_end());
        assert_eq!(serde_json::from_str::<Identity>(GOLDEN).expect("it decodes"), identity);
    }
}
