//! Task tokens, which a worker returns to identify its task.
//!
//! A token identifies the run, the event, the attempt and one particular start of that attempt. It
//! is opaque to workers and carries a checksum, so a corrupt token does not decode. The API layer
//! signs tokens before it returns them.

use bytes::Bytes;
use everlog_types::{
    id::NodeId,
    key::{RunKey, WorkflowKey},
    time::Time,
};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use crate::{
    base::{codec, reject::Reject},
    lease::Lease,
};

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
        /// Empty unless a poll has started the task.
        #[serde(rename = "+request_id", default, skip_serializing_if = "codec::is_default")]
        request_id: String,
        /// The encoded [`StartedTask`](crate::workflow::execution::StartedTask), for a leader that
        /// does not know of this start.
        #[serde(rename = "+start", default, skip_serializing_if = "codec::is_default")]
        start: Bytes,
    },
    Activity {
        scheduled_event_id: i64,
        attempt: i32,
        activity_id: String,
        started: Time,
        request_id: String,
        /// Distinguishes attempts with the same number, since the attempt counter can be reset.
        generation: u32,
        /// For a leader that does not know of this start.
        #[serde(rename = "+lease", default, skip_serializing_if = "codec::is_default")]
        lease: Option<Lease>,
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
        /// For a leader that does not know of this start.
        #[serde(rename = "+lease", default, skip_serializing_if = "codec::is_default")]
        lease: Option<Lease>,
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
/// The request id of a poll, and of each activity that the attempt starts, contains it. So it can
/// be read from the replicated log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DeliveryId {
    /// The node that the worker has called.
    pub origin: NodeId,
    pub number: u64,
}

impl DeliveryId {
    /// All numbers are below this.
    pub const NUMBERS: u64 = 1 << 60;

    /// Returns `None` if the request id contains none, as a random UUID does not.
    pub fn of(request_id: &str) -> Option<DeliveryId> {
        let hex = |digits: &str| u64::from_str_radix(digits, 16).ok();
        let mut groups = request_id.split('-');
        let origin = NodeId::new(hex(groups.next()?)?);
        let digits = [
            groups.next()?,
            groups.next()?.strip_prefix('8')?,
            groups.next()?,
            groups.next()?.get(..4)?,
        ];
        Some(DeliveryId { origin, number: hex(&digits.concat())? })
    }

    /// The request id of a poll. Temporal's is a UUID, so this has the form of one with version 8,
    /// unless the node id exceeds 32 bits. Its last eight digits may be replaced.
    pub fn request_id(self) -> String {
        debug_assert!(self.number < DeliveryId::NUMBERS, "the number fits into 15 digits");
        format!(
            "{:08x}-{:04x}-8{:03x}-{:04x}-{:04x}00000000",
            self.origin.get(),
            self.number >> 44,
            (self.number >> 32) & 0xFFF,
            (self.number >> 16) & 0xFFFF,
            self.number & 0xFFFF
        )
    }
}

const TOKEN_KIND: u8 = b'T';
const TOKEN_VERSION: u8 = 1;
const CHECKSUM_BYTES: usize = 8;

impl TaskToken {
    /// The request id of the poll that started this task.
    pub fn request_id(&self) -> Option<&str> {
        match &self.task {
            TokenTask::Workflow { request_id, .. }
            | TokenTask::Activity { request_id, .. }
            | TokenTask::StandaloneActivity { request_id, .. } => Some(request_id),
            TokenTask::Query { .. } | TokenTask::Nexus { .. } | TokenTask::Replay { .. } => None,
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_id_contains_its_delivery() {
        let id = DeliveryId { origin: NodeId::new(3), number: 0x0123_4567_89AB_CDEF };
        assert_eq!(id.request_id(), "00000003-1234-8567-89ab-cdef00000000");
        assert_eq!(DeliveryId::of("00000003-1234-8567-89ab-cdef0badcafe"), Some(id));

        let largest = DeliveryId { origin: NodeId::new(u64::MAX), number: DeliveryId::NUMBERS - 1 };
        assert_eq!(DeliveryId::of(&largest.request_id()), Some(largest));
        for other in ["", "poll", "00000003-1234-4567-89ab-cdef00000000"] {
            assert_eq!(DeliveryId::of(other), None);
        }
    }
}
