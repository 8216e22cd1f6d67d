//! The archive: closed runs in a directory or an object store, for longer than their retention.
//!
//! ```text
//! URI/namespace_id=ID/history/day=2027-01-02/FIRST_LAST_BATCH_NONCE.jsonl.gz
//!                     history-index/PAGE_NONCE.index
//!                     visibility/...
//!                     visibility-index/...
//! ```
//!
//! The [`archiver`] writes the runs of a namespace in batches. Each [`batch`] adds [`object`]s with
//! [`line`](mod@line)s of JSON, and then entries to an [`index`]. Only then are its runs allowed to expire.
//!
//! No file is ever changed, and the nodes keep nothing about the archive. So two archivers that
//! overlap do no harm, and a cluster that is restored from a backup still has all of it. The price
//! is that a batch which is interrupted is written again; the [`read`]ers drop such duplicates.

mod archiver;
mod batch;
mod index;
mod line;
mod object;
mod read;
#[cfg(test)]
mod scenarios;
mod store;
mod stores;

pub(crate) use self::{
    archiver::{register, supervise},
    stores::Archives,
};
