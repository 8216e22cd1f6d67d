//! The layout of a batch in format 20, in which its request still had the targets.
//!
//! Both layouts have the same version byte, so this one is tried when the current one fails. That
//! always happens: where the current one has the length of the targets, this one has `request_bytes`
//! and `state`, which read as more than 4 GiB.

use everlog_proto::api::workflowservice::v1::StartBatchOperationRequest;
use everlog_types::{id::NamespaceId, time::Time};
use serde::Deserialize;

use super::batches::{self, Page, Targets};
use crate::base::codec::{self, Proto};

/// The position of `Batch` among the variants of a record, and of a row.
pub(super) const IN_RECORD: u32 = 7;
pub(super) const IN_ROW: u32 = 6;

#[derive(Deserialize)]
struct Batch {
    namespace_id: NamespaceId,
    job_id: String,
    run_id: String,
    start_request_id: String,
    request: Proto<StartBatchOperationRequest>,
    request_bytes: u32,
    state: i32,
    start_time: Time,
    close_time: Option<Time>,
    total: Option<i64>,
    completed: i64,
    failed: i64,
    cursor: Vec<u8>,
    page: Option<Page>,
    keep_until: Option<Time>,
}

/// Decodes an enum whose variant at this position is a batch.
pub(super) fn batch(variant: u32, body: &[u8]) -> Option<batches::Batch> {
    let mut old: Batch = codec::decode_variant(variant, body)?;
    let targets = Targets::take(&mut old.request.0);
    Some(batches::Batch {
        namespace_id: old.namespace_id,
        job_id: old.job_id,
        run_id: old.run_id,
        start_request_id: old.start_request_id,
        request: old.request,
        is_cursor_a_count: !targets.is_empty(),
        targets,
        request_bytes: old.request_bytes,
        state: old.state,
        start_time: old.start_time,
        close_time: old.close_time,
        total: old.total,
        completed: old.completed,
        failed: old.failed,
        cursor: old.cursor,
        page: old.page,
        keep_until: old.keep_until,
    })
}
