//! Detection of runs that were written while the clock was ahead.

use std::time::Duration;

use everlog_types::time::Time;

/// Normal clock skew between nodes is below this, and does not trigger a repair.
const AHEAD_MIN: Duration = Duration::from_secs(5);

/// Whether `written` is so far in the future that the clock must have been rolled back.
pub(crate) fn is_ahead(written: Time, now: Time) -> bool {
    written > now + AHEAD_MIN
}
