//! The bounds of bytes on the way of a request: from its client into the logs of all members.
//!
//! Whatever a layer lets through, the next one takes. That is checked here when the code is compiled, since
//! an entry that was accepted and cannot travel stops its shard.

pub use everlog_engine::shard::ENTRY_BYTES_MAX;
use everlog_engine::shard::{ENTRY_BYTES_FULL, REQUEST_RECORDS_BYTES_MAX};
use everlog_raft_store::RECORD_BYTES_MAX;

/// Of a request to health, which anybody may send, or to reflection.
pub const OPEN_REQUEST_BYTES_MAX: usize = 4_096;
/// A message of a client, before and after decompression.
pub const REQUEST_BYTES_MAX: usize = 4 << 20;
/// The same when another node forwards it with what it has added, or when HTTP had it in a shorter form.
pub const FORWARDED_BYTES_MAX: usize = 8 << 20;
/// The most that operators may let a message to a follower gather. Its last entry can go beyond.
pub const APPEND_BYTES_MAX: usize = 16 << 20;
/// When a frame of messages to another node is closed. Its last message can go beyond.
pub const FRAME_BYTES_FULL: usize = 1 << 20;
/// A message between two nodes: such a frame, or a forwarded call.
pub const PEER_MESSAGE_BYTES_MAX: usize = 96 << 20;

/// What is around a payload in a message or a record: ids, terms, lengths.
const AROUND_BYTES_MAX: usize = 1 << 20;
/// How often the records of a request may repeat what it says: a new run gets what the old one ended with.
const REPEATED_MAX: usize = 4;

const _: () = assert!(REQUEST_BYTES_MAX <= FORWARDED_BYTES_MAX);
const _: () = assert!(FORWARDED_BYTES_MAX + AROUND_BYTES_MAX <= PEER_MESSAGE_BYTES_MAX);
const _: () = assert!(REPEATED_MAX * FORWARDED_BYTES_MAX <= REQUEST_RECORDS_BYTES_MAX);
const _: () = assert!(2 * ENTRY_BYTES_FULL + REQUEST_RECORDS_BYTES_MAX <= ENTRY_BYTES_MAX);
const _: () = assert!(
    FRAME_BYTES_FULL + APPEND_BYTES_MAX + ENTRY_BYTES_MAX + AROUND_BYTES_MAX <= PEER_MESSAGE_BYTES_MAX
);
const _: () = assert!(ENTRY_BYTES_MAX + AROUND_BYTES_MAX <= RECORD_BYTES_MAX);
