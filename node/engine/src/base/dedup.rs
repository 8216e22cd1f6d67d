//! The reach of request deduplication, for workflows and standalone executions alike.

use std::time::Duration;

use everlog_proto::conventions::TIMED_ID_TAG;
use everlog_types::time::Time;

pub use everlog_state::base::dedup::{CommandId, RecentCommands};

/// The longest time for which clients are assumed to retry a request. The official SDKs give up
/// sooner.
pub const CLIENT_RETRY_MAX: Duration = Duration::from_secs(5 * 60);
/// Maximum earlier runs that are checked for a client request, not counting those since its
/// [`creation_time`]. A request that only older runs know counts as new.
pub const RUNS_CHECKED_MAX: usize = 16;
/// The clock skew between nodes that deduplication tolerates.
pub const CLOCK_SKEW_MAX: Duration = Duration::from_secs(60);

/// Whether an id has the shape of a UUID, and so was made to be used once.
pub fn is_uuid(id: &str) -> bool {
    id.split('-').map(str::len).eq([8, 4, 4, 4, 12])
        && id.bytes().all(|byte| byte == b'-' || byte.is_ascii_hexdigit())
}

/// The time in a request id of Everlog's Rust SDK; see [`TIMED_ID_TAG`].
pub fn creation_time(request_id: &str) -> Option<Time> {
    let mut groups = request_id.split('-');
    let mut group =
        |digits| u64::from_str_radix(groups.next().filter(|group| group.len() == digits)?, 16).ok();

    let millis = group(8)? << 16 | group(4)?;
    if group(4)? != u64::from(TIMED_ID_TAG) {
        return None;
    }
    Some(Time::default() + Duration::from_millis(millis))
}
