//! Which process may use a node's number.
//!
//! A data directory can be copied, and its copy started while the first still runs; a machine that was replaced can
//! come back. Two processes with one number are two votes that count as one. So each start of a node has a
//! number, counted in its directory, and a token of its own; it names both in every call to another node, and the
//! start of the other node that it knows of. Each node remembers the latest start of each other one, on disk:
//!
//! - while a start is connected, another one of the same node is rejected;
//! - when it is not, one that follows it takes its place, and the earlier one is rejected for ever;
//! - one that does not follow it comes from a directory that went back: it is told, counts on from the start that it
//!   is told of, and is [recovering](crate::groups::recover) before it calls again.
//!
//! A process that hears that there is a later start, or is rejected for long because of another one, is recovering
//! as well: it has no vote and no leadership before all other nodes accept it. A node that was only restarted is
//! accepted at once.
//!
//! A recovering process names its start only after it has *claimed* its id, which it does when it knows that it can
//! recover. So one that runs on the wrong directory and waits leaves no trace, and the original directory is accepted
//! when it comes back.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use tokio::sync::Notify;
use tonic::metadata::MetadataMap;
use tonic::{Code, Status};

use crate::data_dir::{DataDir, LossKind};
use everlog_common::status::not_applied;

/// The metadata key with the start of the node that calls, or that rejects a call.
const START: &str = "everlog-start";
/// The metadata key with the start that the caller knows of the node that it calls.
const TARGET_START: &str = "everlog-target-start";
/// The metadata key of a rejection, with the latest start of the caller's own node.
const LATEST_START: &str = "everlog-latest-start";
/// The metadata key with the timeline of the node that calls.
const TIMELINE: &str = "everlog-timeline";
/// A process that was killed is connected for a moment longer, and for some seconds if its machine died. Only then
/// can it be told from one that runs.
const RIVAL_TIMEOUT: Duration = Duration::from_secs(12);

/// One start of a node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Start {
    pub number: u64,
    pub token: String,
    /// The token of the start before this one.
    pub before: String,
}

impl Start {
    /// The next start of the same directory, or of one that has heard of this start.
    pub fn next(&self, token: String) -> Self {
        Self { number: self.number + 1, token, before: self.token.clone() }
    }

    /// Whether this start knew of the other one. Of those in between nobody may have told.
    fn follows(&self, other: &Self) -> bool {
        let is_next = self.number == other.number + 1;
        self.number > other.number && (!is_next || self.before == other.token)
    }
}

impl fmt::Display for Start {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}/{}", self.number, self.token, self.before)
    }
}

impl FromStr for Start {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        let mut parts = text.split('/');
        let mut part = || parts.next().ok_or(());
        Ok(Self { number: part()?.parse().map_err(|_| ())?, token: part()?.into(), before: part()?.into() })
    }
}

/// The start of this process, and the latest of each other node.
pub(super) struct Starts {
    me: u64,
    dir: Arc<DataDir>,
    nodes: Mutex<BTreeMap<u64, Node>>,
    /// Since when this process is rejected because of another one.
    rival_since: Mutex<BTreeMap<u64, Instant>>,
    /// The directory was told that this node must recover.
    doubted: Notify,
    /// The loss under which this process has claimed its id.
    claimed: Mutex<Option<String>>,
}

#[derive(Default)]
struct Node {
    latest: Option<Start>,
    /// Streams from this start that are open.
    streams: usize,
}

/// A stream from the latest start of a node, for as long as it is open.
pub(super) struct Connected {
    starts: Arc<Starts>,
    node: u64,
}

impl Drop for Connected {
    fn drop(&mut self) {
        self.starts.nodes().entry(self.node).or_default().streams -= 1;
    }
}

impl Starts {
    pub(super) fn new(me: u64, dir: Arc<DataDir>) -> Self {
        let nodes = dir.other_starts().into_iter();
        let nodes = nodes.map(|(node, start)| (node, Node { latest: Some(start), streams: 0 })).collect();
        Self {
            me,
            dir,
            nodes: Mutex::new(nodes),
            rival_since: Mutex::default(),
            doubted: Notify::new(),
            claimed: Mutex::default(),
        }
    }

    fn nodes(&self) -> MutexGuard<'_, BTreeMap<u64, Node>> {
        self.nodes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn claim(&self) {
        *self.claimed.lock().unwrap_or_else(PoisonError::into_inner) = self.dir.loss().map(|loss| loss.id);
    }

    pub(super) fn has_claimed(&self) -> bool {
        let Some(loss) = self.dir.loss() else { return true };
        *self.claimed.lock().unwrap_or_else(PoisonError::into_inner) == Some(loss.id)
    }

    pub(super) fn token(&self) -> String {
        self.dir.start().token
    }

    pub(super) fn admitted(&self) -> Vec<String> {
        self.nodes().values().filter_map(|node| Some(node.latest.as_ref()?.token.clone())).collect()
    }

    /// The number of the latest start of a node. It changes when another one takes its place.
    pub(super) fn latest(&self, node: u64) -> Option<u64> {
        self.nodes().get(&node)?.latest.as_ref().map(|start| start.number)
    }

    /// Writes on a call who calls whom.
    pub(super) fn name(&self, metadata: &mut MetadataMap, node: u64) {
        put(metadata, START, &self.dir.start());
        metadata.insert(TIMELINE, self.dir.timeline_term().into());
        if let Some(latest) = self.nodes().get(&node).and_then(|node| node.latest.as_ref()) {
            put(metadata, TARGET_START, latest);
        }
    }

    /// Rejects a call that comes from another start of a node than the latest, or is meant for another one of
    /// this node.
    pub(super) fn check(&self, from: u64, metadata: &MetadataMap) -> Result<(), Status> {
        // First, since starts of different timelines say nothing about each other.
        let timeline = metadata.get(TIMELINE).and_then(|term| term.to_str().ok()?.parse().ok());
        let (theirs, own) = (timeline.unwrap_or(0_u64), self.dir.timeline_term());
        if theirs != own {
            if theirs < own && !self.dir.knows(from) {
                self.doubt("its data directory is a copy from before the cluster grew; start it with `--join ADDRESS`");
            }
            return Err(not_applied(format!(
                "node {} is in timeline {own}, and node {from} in {theirs}",
                self.me
            )));
        }
        if !self.has_claimed() {
            // The caller may be recovering too, and wait until it is admitted everywhere.
            start(metadata, START).map_or(Ok(()), |theirs| self.admit(from, &theirs))?;
            return Err(not_applied(format!(
                "node {} is recovering, and takes no part in the cluster yet",
                self.me
            )));
        }
        let mine = self.dir.start();
        if let Some(meant) = start(metadata, TARGET_START).filter(|meant| meant.token != mine.token) {
            if meant.number >= mine.number {
                self.doubt("another process with its number took its place");
            }
            let why = format!(
                "the call is meant for start {} of node {}, and this is {}",
                meant.number, self.me, mine.number
            );
            return Err(self.rejection(why, None));
        }
        let theirs = start(metadata, START)
            .ok_or_else(|| self.rejection("the call names no start".to_owned(), None))?;
        self.admit(from, &theirs)
    }

    /// Takes note of the start of a node, if it may be the latest.
    fn admit(&self, from: u64, theirs: &Start) -> Result<(), Status> {
        let mut nodes = self.nodes();
        let node = nodes.entry(from).or_default();
        if node.latest.as_ref() == Some(theirs) {
            return Ok(());
        }
        if let Some(latest) = node.latest.as_ref().filter(|latest| latest.token != theirs.token) {
            if node.streams > 0 {
                let why = format!("another process is connected as node {from}");
                return Err(self.rejection(why, Some(&Start::default())));
            }
            if !theirs.follows(latest) {
                let why = format!("node {from} was started later with another state of its data directory");
                return Err(self.rejection(why, Some(latest)));
            }
        }
        self.dir
            .remember_start(from, theirs)
            .map_err(|error| not_applied(format!("the start of node {from} cannot be kept: {error}")))?;
        node.latest = Some(theirs.clone());
        Ok(())
    }

    /// Counts a stream that a node has opened.
    pub(super) fn connect(self: &Arc<Self>, node: u64) -> Connected {
        self.nodes().entry(node).or_default().streams += 1;
        Connected { starts: self.clone(), node }
    }

    /// The rejection of a call that was not carried out. It says who rejects, and what the caller should know of
    /// its own node: its latest start, or an empty one if another process is connected.
    fn rejection(&self, why: String, latest: Option<&Start>) -> Status {
        let mut status = not_applied("");
        let mut metadata = std::mem::take(status.metadata_mut());
        if self.has_claimed() {
            put(&mut metadata, START, &self.dir.start());
        }
        if let Some(latest) = latest {
            put(&mut metadata, LATEST_START, latest);
        }
        Status::with_metadata(Code::FailedPrecondition, why, metadata)
    }

    /// Learns from what became of a call to a node.
    pub(super) fn hear(&self, node: u64, answer: Result<(), &Status>) {
        let metadata = answer.err().map(Status::metadata);
        if let Some(theirs) = metadata.and_then(|metadata| start(metadata, START)) {
            // Whoever uses the number now may be another than the one that was known.
            let _ = self.admit(node, &theirs);
        }
        let mut rival_since = self.rival_since.lock().unwrap_or_else(PoisonError::into_inner);
        match metadata.and_then(|metadata| start(metadata, LATEST_START)) {
            Some(latest) if latest == Start::default() => {
                let since = *rival_since.entry(node).or_insert_with(Instant::now);
                if since.elapsed() > RIVAL_TIMEOUT {
                    self.doubt("another process with its number is connected to the other nodes");
                }
            }
            Some(latest) => {
                self.doubt("its data directory went back: the other nodes know a later start");
                if self.has_claimed()
                    && let Err(error) = self.dir.start_after(&latest)
                {
                    tracing::error!(%error, "the start of this node cannot be kept");
                }
            }
            None if answer.is_ok() => {
                rival_since.remove(&node);
            }
            None => {}
        }
    }

    /// Lets this node recover before it has a say again.
    pub(super) fn doubt(&self, why: &str) {
        if self.dir.recovering().is_some() {
            return;
        }
        match self.dir.begin_recovery(LossKind::Stale, why) {
            Ok(()) => self.doubted.notify_one(),
            Err(error) => tracing::error!(%error, why, "this node should recover, and cannot remember it"),
        }
    }

    /// Returns when the directory was told that this node must recover.
    pub(super) async fn doubted(&self) {
        self.doubted.notified().await;
    }
}

/// Whether a call was rejected because of the start of either node.
pub(super) fn is_about_starts(status: &Status) -> bool {
    status.metadata().contains_key(START)
}

fn put(metadata: &mut MetadataMap, key: &'static str, start: &Start) {
    if let Ok(value) = start.to_string().parse() {
        metadata.insert(key, value);
    }
}

fn start(metadata: &MetadataMap, key: &str) -> Option<Start> {
    metadata.get(key)?.to_str().ok()?.parse().ok()
}
