//! The type configuration for openraft, and the interface to the application's state machine.

use std::{any::Any, fmt, sync::Arc};

use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::lsm::{Batch, KeyRange};

openraft::declare_raft_types!(
    /// The openraft type configuration of all groups.
    #[derive(Serialize, Deserialize)]
    pub Types:
        D = Payload,
        R = Bytes,
        NodeId = u64,
        Node = Member,
        LeaderId = openraft::impls::leader_id_adv::LeaderId<u64, u64>,
);

/// The application data of a log entry.
#[derive(Clone, Default)]
pub struct Payload {
    pub bytes: Bytes,
    /// A value that the proposer has already computed, to save work in the apply. It is never stored, and may be absent
    /// at any time.
    pub prepared: Option<Arc<dyn Any + Send + Sync>>,
}

impl Payload {
    pub fn new(bytes: impl Into<Bytes>) -> Payload {
        Payload { bytes: bytes.into(), prepared: None }
    }
}

impl fmt::Debug for Payload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Payload({} bytes)", self.bytes.len())
    }
}

impl fmt::Display for Payload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes", self.bytes.len())
    }
}

impl PartialEq for Payload {
    fn eq(&self, other: &Payload) -> bool {
        self.bytes == other.bytes
    }
}

impl Eq for Payload {}

impl Serialize for Payload {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(&self.bytes)
    }
}

impl<'de> Deserialize<'de> for Payload {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Payload, D::Error> {
        let bytes = serde_bytes::ByteBuf::deserialize(deserializer)?;
        Ok(Payload::new(bytes.into_vec()))
    }
}

/// The addresses of a group member.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    pub peer_address: String,
    pub api_address: String,
}

impl fmt::Display for Member {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.peer_address)
    }
}

/// The application's state machine. Within a group, calls are sequential and in log order.
pub trait Machine: Send + Sync + 'static {
    /// Applies one committed entry and returns the reply. The writes to `batch` and the new applied index become
    /// visible together, and later durable together.
    ///
    /// An entry that cannot be applied is a bug: panic, and the group applies nothing more. Raft notices that when the
    /// next entry is to be applied.
    fn apply(&self, group: u64, index: u64, term: u64, payload: &Payload, batch: &mut Batch) -> Bytes;

    /// The key ranges of a group, which define the content of its snapshots.
    fn ranges(&self, group: u64) -> Vec<KeyRange>;

    /// Called after the rows of an entry have become visible.
    fn applied(&self, _group: u64, _index: u64) {}

    /// Called after a snapshot has replaced the rows of a group.
    fn restored(&self, _group: u64) {}
}
