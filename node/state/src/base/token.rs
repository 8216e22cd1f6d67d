//! Task tokens, which a worker returns to identify its task.
//!
//! A token identifies the run, the event, the attempt and one particular start of that attempt. It
//! is opaque to workers and carries a checksum, so a corrupt token does not decode. The API layer
//! signs tokens before it returns them.

use everlog_types::{
    key::{RunKey, WorkflowKey},
    time::Time,
};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use crate::base::{codec, reject::Reject};

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct TaskToken {
    pub run: RunKey,
    pub task: TokenTask,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum TokenTask {
    Workflow {
        scheduled_event_id: i64,
        started_event_id: i64,
        attempt: i32,
        nonce: u64,
    },
    Activity {
        scheduled_event_id: i64,
        attempt: i32,
        activity_id: String,
        started: Time,
        request_id: String,
        /// Distinguishes attempts with the same number, since the attempt counter can be reset.
        generation: u32,
    },
    Query {
        id: u64,
    },
    /// An attempt of a standalone activity, which `run` identifies.
    StandaloneActivity {
        attempt: i32,
        started: Time,
        request_id: String,
        /// Distinguishes attempts with the same number, since the attempt counter can be reset.
        generation: u32,
    },
    /// A Nexus request. The token has no run id, and its workflow id is the name of the task queue.
    Nexus {
        id: u64,
    },
    /// A query that is a replay on candidate workers. They may respond to it as to a workflow task.
    Replay {
        id: u64,
    },
}

/// Identifies one attempt to bring tasks to a worker: a poll, or a call whose response may carry
/// tasks.
///
/// It is the beginning of a random UUID. The request id of each activity that the attempt starts
/// begins with it, so the id can be read from the replicated log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct DeliveryId([u8; DELIVERY_ID_BYTES]);

/// The text of a UUID without its last eight digits.
const DELIVERY_ID_BYTES: usize = 28;

impl DeliveryId {
    /// Returns `None` if the request id is too short to contain one.
    pub fn of(request_id: &str) -> Option<DeliveryId> {
        request_id.as_bytes().first_chunk().copied().map(DeliveryId)
    }

    /// Returns the request id that begins with this id, and ends with the digits of `suffix`.
    pub fn request_id(&self, suffix: u32) -> String {
        format!("{}{suffix:08x}", String::from_utf8_lossy(&self.0))
    }
}

const TOKEN_KIND: u8 = b'T';
const TOKEN_VERSION: u8 = 1;
const CHECKSUM_BYTES: usize = 8;

impl TaskToken {
    /// The request id of the poll that started this activity attempt.
    pub fn request_id(&self) -> Option<&str> {
        match &self.task {
            TokenTask::Activity { request_id, .. }
            | TokenTask::StandaloneActivity { request_id, .. } => Some(request_id),
            TokenTask::Workflow { .. }
            | TokenTask::Query { .. }
            | TokenTask::Nexus { .. }
            | TokenTask::Replay { .. } => None,
        }
    }

    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = codec::encode(TOKEN_KIND, TOKEN_VERSION, self);
        let checksum = xxh3_64(&bytes);
        bytes.extend(checksum.to_le_bytes());
        bytes
    }

    pub fn decode(bytes: &[u8]) -> Result<TaskToken, Reject> {
        let forged = || Reject::InvalidArgument("Error deserializing task token.".into());
        let at = bytes.len().checked_sub(CHECKSUM_BYTES).ok_or_else(forged)?;
        let (body, checksum) = bytes.split_at(at);
        if xxh3_64(body).to_le_bytes() != checksum {
            return Err(forged());
        }

        codec::decode(TOKEN_KIND, TOKEN_VERSION, body).map_err(|_| forged())
    }

    pub fn workflow(&self) -> &WorkflowKey {
        &self.run.workflow
    }
}
