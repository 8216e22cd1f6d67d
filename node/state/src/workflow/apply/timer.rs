//! Timers.

use everlog_proto::api::history::v1::TimerStartedEventAttributes;
use everlog_types::time::{Time, duration};

use crate::workflow::execution::{Execution, Timer};

pub(super) fn started(
    execution: &mut Execution,
    attributes: &TimerStartedEventAttributes,
    event_id: i64,
    at: Time,
) {
    let fire_at = at + duration(attributes.start_to_fire_timeout.as_ref());
    let timer = Timer { started_event_id: event_id, started_time: at, fire_at };
    execution.timers.insert(attributes.timer_id.clone(), timer);
}
