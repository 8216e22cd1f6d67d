//! The sizes on which the engine, the log and the transport must agree.

/// Soft limit on the bytes in an entry. The request that crosses it is the entry's last, so that
/// many waiting requests of several megabytes never add up to an entry too large for the log or the
/// network.
pub const ENTRY_BYTES_FULL: usize = 4 << 20;
/// Maximum size of the records of one request. The largest is a reset, which copies a history. A
/// larger request gets `INVALID_ARGUMENT`.
pub const REQUEST_RECORDS_BYTES_MAX: usize = 104 << 20;
/// Hard maximum of an entry: an entity's last request can cross the soft limit, and so can the
/// entry's last entity.
pub const ENTRY_BYTES_MAX: usize = 2 * ENTRY_BYTES_FULL + REQUEST_RECORDS_BYTES_MAX;

/// The replication factor of a new cluster.
pub const REPLICAS_DEFAULT: u8 = 3;
/// Maximum size of a payload, whatever `limit.blobSize.error` is.
pub const PAYLOAD_BYTES_MAX: usize = 32 << 20;
/// The space for the other fields of a request or an event with the largest payload.
pub const BESIDE_PAYLOAD_BYTES: usize = 1 << 20;
