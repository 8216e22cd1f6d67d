//! The archive: closed runs in a directory or an object store, for longer than their retention.
//!
//! ```text
//! URI/cluster_id=ID/EPOCH
//! URI/namespace_id=ID/history/day=2027-01-02/FIRST_LAST_BATCH_NONCE.jsonl.gz
//!                     history-index/PAGE_NONCE_v2.index
//!                     history-deleted-index/PAGE_NONCE_v2.index
//!                     visibility/...
//!                     visibility-index/...
//!                     visibility-deleted-index/...
//! ```
//!
//! The [`archiver`] writes the runs of a namespace in batches. Each [`batch`] adds [`object`]s with
//! [`line`](mod@line)s of JSON, and then entries to an [`index`], and reads both back. Only then are
//! its runs allowed to expire. It writes only while the store has the cluster's
//! [marker](crate::owner), for which a [`monitor()`] on every node looks too.
//!
//! The nodes keep nothing about the contents of the archive, so a cluster that is restored from a
//! backup still has all of it. A batch that is repeated finds its earlier lines by their close
//! times. Two archivers that [overlap](turn) can still write a run twice; the [`read`]ers drop such
//! duplicates. Only a [`removal`] changes a file.

mod archiver;
mod batch;
mod deletion;
mod histories;
mod index;
mod line;
mod monitor;
mod object;
mod read;
mod removal;
#[cfg(test)]
mod scenarios;
mod stores;
mod turn;
mod waiting;

use std::sync::Arc;

use everlog_runtime::drivers::rpc::Handlers;

pub(crate) use self::{archiver::supervise, monitor::monitor, stores::Archives, turn::hand_over};

pub(crate) fn register(handlers: &mut Handlers, archives: &Arc<Archives>) {
    waiting::register(handlers, &archives.context);
    archiver::register(handlers, archives);
    deletion::register(handlers, archives);
    turn::register(handlers, archives);
}
