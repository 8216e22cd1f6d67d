//! Maximum sizes along the path of a request, from the client to the logs of all replicas.
//!
//! Each layer must accept whatever the previous one accepts, since an entry that cannot be
//! replicated blocks its shard. Compile-time assertions check this.

use everlog_raft_store::RECORD_BYTES_MAX;
pub use everlog_types::sizes::{BESIDE_PAYLOAD_BYTES, ENTRY_BYTES_MAX};
use everlog_types::sizes::{ENTRY_BYTES_FULL, PAYLOAD_BYTES_MAX, REQUEST_RECORDS_BYTES_MAX};

/// Maximum size of an unauthenticated request, and of any to the health service or to reflection. A
/// larger one is rejected.
pub const OPEN_REQUEST_BYTES_MAX: usize = 4_096;
/// Maximum size of a client's message, before and after decompression. A larger one is rejected.
pub const REQUEST_BYTES_MAX: usize = 4 << 20;
/// The same in a namespace with the largest blob size limit.
pub const LARGE_REQUEST_BYTES_MAX: usize = PAYLOAD_BYTES_MAX + BESIDE_PAYLOAD_BYTES;
/// Maximum growth of that message when a forwarding node adds to it, or it is transcoded from HTTP.
pub const REQUEST_GROWTH_BYTES_MAX: usize = 4 << 20;
/// Maximum of `raft.append_bytes_max`. The last entry of a request can exceed it.
pub const APPEND_BYTES_MAX: usize = 16 << 20;
/// The size at which a frame to another node is sent. Its last message can exceed it.
pub const FRAME_BYTES_FULL: usize = 1 << 20;
/// Maximum size of a message between nodes: a frame, or a forwarded call.
pub const PEER_MESSAGE_BYTES_MAX: usize = 136 << 20;

/// Maximum overhead of a message or log record: ids, terms, lengths.
const OVERHEAD_BYTES_MAX: usize = 1 << 20;
/// Maximum number of the largest payloads in the records of a decision: a cron run's result, which
/// the next run gets beside its input.
const REPEATED_MAX: usize = 3;

const _: () = assert!(
    LARGE_REQUEST_BYTES_MAX + REQUEST_GROWTH_BYTES_MAX + OVERHEAD_BYTES_MAX
        <= PEER_MESSAGE_BYTES_MAX
);
const _: () = assert!(
    REPEATED_MAX * LARGE_REQUEST_BYTES_MAX + REQUEST_GROWTH_BYTES_MAX <= REQUEST_RECORDS_BYTES_MAX
);
const _: () = assert!(2 * ENTRY_BYTES_FULL + REQUEST_RECORDS_BYTES_MAX <= ENTRY_BYTES_MAX);
const _: () = assert!(
    FRAME_BYTES_FULL + APPEND_BYTES_MAX + ENTRY_BYTES_MAX + OVERHEAD_BYTES_MAX
        <= PEER_MESSAGE_BYTES_MAX
);
const _: () = assert!(ENTRY_BYTES_MAX + OVERHEAD_BYTES_MAX <= RECORD_BYTES_MAX);
