//! Conventions between Everlog's Rust SDK and its server. Temporal's server ignores them.

use std::fmt;

use crate::api::common::v1::Payloads;

/// Metadata key in the heartbeat details of an attempt that awaits asynchronous completion.
pub const LEFT_OPEN: &str = "everlog-left-open";

/// The third group of a request id, in the form of a UUID, whose first two groups are its time in
/// Unix milliseconds.
pub const TIMED_ID_TAG: u16 = 0x8e10;

/// Whether these heartbeat details have the key [`LEFT_OPEN`].
pub fn is_left_open(details: &Payloads) -> bool {
    details.payloads.iter().any(|payload| payload.metadata.contains_key(LEFT_OPEN))
}

/// The gRPC header that has a [`LeaseLabel`].
///
/// With it, the tasks in the response to a poll or to the completion of a workflow task get a
/// lease, and `RecordWorkerHeartbeat` renews the worker's leases instead of recording a heartbeat.
/// A server that grants leases repeats the header in its response to that method.
pub const LEASE_HEADER: &str = "everlog-lease";

/// The value of [`LEASE_HEADER`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseLabel {
    /// A random id of the worker.
    pub worker: u64,
    /// The number of a call that may bring tasks. The worker counts these calls.
    pub call: u64,
}

impl LeaseLabel {
    pub fn parse(text: &str) -> Option<LeaseLabel> {
        let (worker, call) = text.split_once('-')?;
        Some(LeaseLabel { worker: u64::from_str_radix(worker, 16).ok()?, call: call.parse().ok()? })
    }
}

impl fmt::Display for LeaseLabel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}-{}", self.worker, self.call)
    }
}

/// Maximum length of each list in a [`LeaseReport`].
pub const REPORTED_CALLS_MAX: usize = 10_000;

/// The calls whose tasks a worker holds. A renewal has it in the unknown fields of a
/// `WorkerHeartbeat`, so its field numbers are far from Temporal's.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct LeaseReport {
    /// The report covers the calls below this number.
    #[prost(fixed64, tag = "7233")]
    pub next: u64,
    /// The calls that are in flight, or whose tasks the worker has yet to finish.
    #[prost(fixed64, repeated, tag = "7234")]
    pub held: Vec<u64>,
    /// The recent calls that have ended without a response.
    #[prost(fixed64, repeated, tag = "7235")]
    pub unanswered: Vec<u64>,
}
