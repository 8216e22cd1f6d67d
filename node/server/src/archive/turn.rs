//! The overlap of two archivers.
//!
//! A store fences nobody, so a request of a former leader can arrive after its successor has
//! deleted a run. The late batch, or the late rewrite of an object, then brings the run back. A node
//! that may have written late has its successor [repeat](super::removal::repeat) the deletions.
//!
//! It cannot remove the runs that their shards no longer have: those may have expired instead, with
//! the late lines as their only copy.

use std::{io, sync::Arc, time::Duration};

use everlog_raft_store::threads::block_on;
use everlog_runtime::drivers::{
    barrier,
    rpc::{Handlers, rpcs},
};
use everlog_types::{id::NamespaceId, time::Time};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use super::stores::Archives;

const HAND_OVER_EVERY: Duration = Duration::from_secs(1);

/// Lets the archiver of a namespace repeat the deletions since a time. Idempotent.
#[derive(Debug, Serialize, Deserialize)]
struct RepeatDeletions {
    namespace_id: NamespaceId,
    since: Time,
}

rpcs! { RepeatDeletions => (); }

pub(super) fn register(handlers: &mut Handlers, archives: &Arc<Archives>) {
    handlers.add(archives, async |archives, RepeatDeletions { namespace_id, since }| {
        archives.repeat_deletions(&namespace_id, since);
        archives.hurried.lock().insert(namespace_id);
        Ok(())
    });
}

/// Passes the repeats that this node has noted to the nodes that run the archivers. Runs forever.
pub(crate) async fn hand_over(archives: Arc<Archives>) {
    loop {
        sleep(HAND_OVER_EVERY).await;
        let mut namespaces = Vec::from_iter(archives.repeats.lock().keys().cloned());
        namespaces.retain(|id| leading_term(&archives, id).is_none());

        for id in namespaces {
            let Some(since) = archives.repeats.lock().remove(&id) else { continue };
            let request = RepeatDeletions { namespace_id: id.clone(), since };
            let sent = archives.context.rpc.call_leader(archives.archiver_shard(&id), request);
            if sent.await.is_err() {
                archives.repeat_deletions(&id, since);
            }
        }
    }
}

/// The term in which this node believes that it runs the archiver of a namespace.
fn leading_term(archives: &Archives, namespace_id: &NamespaceId) -> Option<u64> {
    let group = archives.context.group(archives.archiver_shard(namespace_id)).ok()?;
    let leadership = group.current_leadership();
    leadership.is_me.then_some(leadership.term)
}

/// Work on the archive of a namespace, in one term. It begins before anything is read for it.
#[derive(Clone)]
pub(super) struct Turn {
    archives: Arc<Archives>,
    namespace_id: NamespaceId,
    began: Time,
    term: Option<u64>,
}

impl Turn {
    pub(super) fn begin(archives: &Arc<Archives>, namespace_id: &NamespaceId) -> Turn {
        Turn {
            archives: archives.clone(),
            namespace_id: namespace_id.clone(),
            began: archives.context.clock.time(),
            term: leading_term(archives, namespace_id),
        }
    }

    /// Changes the archive, and fails unless the term has lasted throughout. `work` gets a time at
    /// which no successor had deleted anything. It blocks.
    pub(super) fn change<T>(&self, work: impl FnOnce(Time) -> io::Result<T>) -> io::Result<T> {
        let now = self.archives.context.clock.time();
        self.confirm()?;

        // Work that fails may have written something too.
        let done = work(now);
        let confirmed = self.confirm();
        if confirmed.is_err() {
            self.archives.repeat_deletions(&self.namespace_id, self.began);
        }
        confirmed.and(done)
    }

    /// Asks a quorum, since a node that was frozen or cut off still takes itself for the leader.
    fn confirm(&self) -> io::Result<()> {
        let Turn { archives, namespace_id, term, .. } = self;
        let read = barrier::read_index(&archives.context, archives.archiver_shard(namespace_id));
        if term.is_some() && block_on(read).is_ok() && leading_term(archives, namespace_id) == *term
        {
            return Ok(());
        }
        Err(io::Error::other("the archiver may have moved to another node"))
    }
}
