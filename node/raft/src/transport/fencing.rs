//! Fencing by incarnation: at most one process acts under a node id.
//!
//! A data directory can be copied and started while the original still runs, and a replaced machine
//! can come back. Two processes with one id could vote twice. So each start of a node is an
//! [`Incarnation`]. Every call names the caller's incarnation, and the one that it knows of the
//! target. Each node persists the latest incarnation of each other node:
//!
//! - while one incarnation is connected, any other of the same node is rejected;
//! - otherwise, an incarnation that follows the latest replaces it, and the earlier one is rejected
//!   permanently;
//! - one that does not follow it runs on a rolled-back directory. The rejection names the latest
//!   incarnation; the caller renumbers itself after it, and [recovers](crate::groups::recover)
//!   before it calls again.
//!
//! A process also recovers if it learns of a later incarnation, or is rejected for long because
//! another is connected: it neither votes nor becomes leader until all other nodes admit it. A node
//! that was merely restarted is admitted at once.
//!
//! A recovering process presents its incarnation only after it has *claimed* its id, which it does
//! when it knows that it can recover. So a process that waits on the wrong directory leaves no
//! trace, and the original directory is admitted when it comes back.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use everlog_types::id::NodeId;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;
use tonic::metadata::MetadataMap;
use tonic::{Code, Status};

use crate::data_dir::{DataDir, Incarnation, LossKind};
use everlog_common::status::not_applied;

/// The metadata key for the incarnation of the caller, or of the node that rejects a call.
const INCARNATION: &str = "everlog-incarnation";
/// The metadata key for the target's incarnation, as the caller knows it.
const TARGET_INCARNATION: &str = "everlog-target-incarnation";
/// The metadata key of a rejection for the latest incarnation of the caller's own node.
const LATEST_INCARNATION: &str = "everlog-latest-incarnation";
/// The metadata key for the caller's timeline.
const TIMELINE: &str = "everlog-timeline";
/// A killed process stays connected briefly, and for some seconds if its machine died. A connection
/// that outlasts this time belongs to a running process.
const RIVAL_TIMEOUT: Duration = Duration::from_secs(12);

/// The reason for a loss, if the data directory lists the caller that revealed it.
const REPLACED: &str = "another process with its node id has replaced it";
/// The reason for a loss, if the data directory does not list the caller that revealed it. This
/// node never calls an unlisted node, so that node's next call undoes a vouch.
const OLDER_THAN_A_MEMBER: &str = "its data directory is a copy from before another node joined; \
    start it with `--join ADDRESS`. If the other directories are such copies too, neither that \
    nor a vouch helps; see `everlog cluster recover --help`";

/// The incarnation of this process, and the latest of each other node.
pub(super) struct Fencing {
    me: NodeId,
    dir: Arc<DataDir>,
    nodes: Mutex<BTreeMap<NodeId, Node>>,
    /// Held while an incarnation is persisted. `nodes` is not, because heartbeats read it.
    admitting: Mutex<()>,
    /// By node: the time since which it rejects this process because another one is connected.
    rival_since: Mutex<BTreeMap<NodeId, Instant>>,
    /// Notified when a loss was recorded in the data directory.
    recovery_required: Notify,
    /// The id of the loss under which this process has claimed its node id.
    claimed: Mutex<Option<String>>,
}

#[derive(Clone, Default)]
struct Node {
    latest: Option<Incarnation>,
    /// Number of open streams from this incarnation.
    streams: usize,
}

/// A guard that counts an open stream from the latest incarnation of a node.
pub(super) struct Connected {
    fencing: Arc<Fencing>,
    node: NodeId,
}

impl Drop for Connected {
    fn drop(&mut self) {
        let mut nodes = self.fencing.nodes.lock();
        let node = nodes.get_mut(&self.node).expect("a node that has connected stays known");
        node.streams = node.streams.checked_sub(1).expect("each guard has counted its stream");
    }
}

impl Fencing {
    pub(super) fn new(me: NodeId, dir: Arc<DataDir>) -> Self {
        let nodes = dir.other_incarnations().into_iter();
        let nodes =
            nodes.map(|(node, latest)| (node, Node { latest: Some(latest), streams: 0 })).collect();
        Self {
            me,
            dir,
            nodes: Mutex::new(nodes),
            admitting: Mutex::default(),
            rival_since: Mutex::default(),
            recovery_required: Notify::new(),
            claimed: Mutex::default(),
        }
    }

    pub(super) fn claim(&self) {
        *self.claimed.lock() = self.dir.loss().map(|loss| loss.id);
    }

    pub(super) fn has_claimed(&self) -> bool {
        let Some(loss) = self.dir.loss() else { return true };
        *self.claimed.lock() == Some(loss.id)
    }

    pub(super) fn admitted(&self) -> Vec<String> {
        self.nodes
            .lock()
            .values()
            .filter_map(|node| Some(node.latest.as_ref()?.token.clone()))
            .collect()
    }

    /// Returns the number of a node's latest incarnation.
    pub(super) fn latest(&self, node: NodeId) -> Option<u64> {
        self.nodes.lock().get(&node)?.latest.as_ref().map(|latest| latest.number)
    }

    /// Adds the timeline and both incarnations to the metadata of a call.
    pub(super) fn annotate(&self, metadata: &mut MetadataMap, node: NodeId) {
        put(metadata, INCARNATION, &self.dir.incarnation());
        metadata.insert(TIMELINE, self.dir.timeline_term().into());
        if let Some(latest) = self.nodes.lock().get(&node).and_then(|node| node.latest.as_ref()) {
            put(metadata, TARGET_INCARNATION, latest);
        }
    }

    /// Rejects a call that does not come from the caller's latest incarnation, or is meant for
    /// another one of this node.
    pub(super) fn check(&self, from: NodeId, metadata: &MetadataMap) -> Result<(), Status> {
        // First, since incarnations of different timelines are not comparable.
        let timeline = metadata.get(TIMELINE).and_then(|term| term.to_str().ok()?.parse().ok());
        let theirs: u64 = timeline.unwrap_or(0);
        let own = self.dir.timeline_term();
        if theirs != own {
            if theirs < own && !self.dir.knows(from) {
                self.require_recovery(OLDER_THAN_A_MEMBER);
            }
            return Err(not_applied(format!(
                "node {} is in timeline {own}, and node {from} in {theirs}",
                self.me
            )));
        }

        if !self.has_claimed() {
            // The caller may be recovering too, and waiting for all nodes to admit it.
            if let Some(theirs) = get(metadata, INCARNATION) {
                self.admit(from, &theirs)?;
            }
            return Err(not_applied(format!(
                "node {} is recovering, and takes no part in the cluster yet",
                self.me
            )));
        }

        let mine = self.dir.incarnation();
        if let Some(meant) =
            get(metadata, TARGET_INCARNATION).filter(|meant| meant.token != mine.token)
        {
            if meant.number >= mine.number {
                // Not `knows`: a recovering node also admits the incarnations of unlisted nodes.
                let is_listed = self.dir.lists(from);
                self.require_recovery(if is_listed { REPLACED } else { OLDER_THAN_A_MEMBER });
            }
            let why = format!(
                "the call is meant for incarnation {} of node {}, and this is {}",
                meant.number, self.me, mine.number
            );
            return Err(self.rejection(why, None));
        }

        let theirs = get(metadata, INCARNATION)
            .ok_or_else(|| self.rejection("the call names no incarnation".to_owned(), None))?;
        self.admit(from, &theirs)
    }

    /// Persists a node's incarnation as the latest, or rejects it.
    fn admit(&self, from: NodeId, theirs: &Incarnation) -> Result<(), Status> {
        let _one_at_a_time = self.admitting.lock();
        let node = self.nodes.lock().entry(from).or_default().clone();
        if node.latest.as_ref() == Some(theirs) {
            return Ok(());
        }

        if let Some(latest) = node.latest.as_ref().filter(|latest| latest.token != theirs.token) {
            if node.streams > 0 {
                let why = format!("another process is connected as node {from}");
                return Err(self.rejection(why, Some(&Incarnation::default())));
            }
            if !theirs.follows(latest) {
                let why = format!(
                    "node {from} has a later incarnation than this copy of its data directory knows"
                );
                return Err(self.rejection(why, Some(latest)));
            }
        }

        self.dir.record_incarnation(from, theirs).map_err(|error| {
            not_applied(format!("cannot persist the incarnation of node {from}: {error}"))
        })?;
        self.nodes.lock().entry(from).or_default().latest = Some(theirs.clone());
        Ok(())
    }

    /// Counts a stream that a node has opened.
    pub(super) fn connect(self: &Arc<Self>, node: NodeId) -> Connected {
        self.nodes.lock().entry(node).or_default().streams += 1;
        Connected { fencing: self.clone(), node }
    }

    /// Returns a rejection that is marked as not applied. It carries this node's incarnation and
    /// `latest`: the latest one of the caller's node, or an empty one if another process is
    /// connected.
    fn rejection(&self, why: String, latest: Option<&Incarnation>) -> Status {
        let mut status = not_applied("");
        let mut metadata = std::mem::take(status.metadata_mut());
        if self.has_claimed() {
            put(&mut metadata, INCARNATION, &self.dir.incarnation());
        }
        if let Some(latest) = latest {
            put(&mut metadata, LATEST_INCARNATION, latest);
        }
        Status::with_metadata(Code::FailedPrecondition, why, metadata)
    }

    /// Learns from the outcome of a call to a node.
    pub(super) fn observe(&self, node: NodeId, answer: Result<(), &Status>) {
        let metadata = answer.err().map(Status::metadata);
        if let Some(theirs) = metadata.and_then(|metadata| get(metadata, INCARNATION)) {
            // The node may have a new incarnation.
            let _ = self.admit(node, &theirs);
        }

        let mut rival_since = self.rival_since.lock();
        match metadata.and_then(|metadata| get(metadata, LATEST_INCARNATION)) {
            Some(latest) if latest == Incarnation::default() => {
                let since = *rival_since.entry(node).or_insert_with(Instant::now);
                if since.elapsed() > RIVAL_TIMEOUT {
                    self.require_recovery(
                        "another process with its node id is connected to the other nodes",
                    );
                }
            }
            Some(latest) => {
                self.require_recovery(
                    "its data directory was rolled back: the other nodes know a later incarnation",
                );
                if self.has_claimed()
                    && let Err(error) = self.dir.renumber_after(&latest)
                {
                    tracing::error!(%error, "cannot persist the incarnation of this node");
                }
            }
            None if answer.is_ok() => {
                rival_since.remove(&node);
            }
            None => {}
        }
    }

    /// Records that this node may have lost state, unless it is recovering already.
    pub(super) fn require_recovery(&self, why: &str) {
        if self.dir.recovering().is_some() {
            return;
        }

        match self.dir.begin_recovery(LossKind::Stale, why) {
            Ok(()) => self.recovery_required.notify_one(),
            Err(error) => {
                tracing::error!(%error, why, "this node must recover, but cannot record that in its data directory")
            }
        }
    }

    /// Returns when a loss was recorded.
    pub(super) async fn recovery_required(&self) {
        self.recovery_required.notified().await;
    }
}

/// Whether a call was rejected because of the incarnation of either node.
pub(super) fn is_fenced(status: &Status) -> bool {
    status.metadata().contains_key(INCARNATION)
}

fn put(metadata: &mut MetadataMap, key: &'static str, incarnation: &Incarnation) {
    if let Ok(value) = incarnation.to_string().parse() {
        metadata.insert(key, value);
    }
}

fn get(metadata: &MetadataMap, key: &str) -> Option<Incarnation> {
    metadata.get(key)?.to_str().ok()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    const ME: NodeId = NodeId::new(1);
    const FOUNDER: NodeId = NodeId::new(2);
    const NEWCOMER: NodeId = NodeId::new(4);

    /// Returns the reason for the loss that a call for a later incarnation of this node causes.
    fn loss_after_a_call_from(caller: NodeId) -> Option<String> {
        let temporary = tempfile::tempdir().unwrap();
        let dir = Arc::new(DataDir::open(temporary.path(), ME, 1).unwrap());
        dir.remember_members([(FOUNDER, "founder:7333".to_owned())].into(), BTreeSet::new())
            .unwrap();
        dir.begin_incarnation("on the copy".to_owned()).unwrap();

        let theirs = Incarnation::default().next("of the caller".to_owned());
        dir.record_incarnation(caller, &theirs).unwrap();
        let mut metadata = MetadataMap::new();
        put(&mut metadata, INCARNATION, &theirs);
        put(&mut metadata, TARGET_INCARNATION, &dir.incarnation().next("later".to_owned()));

        assert!(Fencing::new(ME, dir.clone()).check(caller, &metadata).is_err());
        dir.recovering()
    }

    #[test]
    fn a_copy_that_a_newer_member_stops_is_told_that_a_vouch_does_not_help() {
        assert_eq!(loss_after_a_call_from(NEWCOMER).as_deref(), Some(OLDER_THAN_A_MEMBER));
        assert_eq!(loss_after_a_call_from(FOUNDER).as_deref(), Some(REPLACED));
    }
}
