//! Room for completion callbacks, and what came of telling somebody how a workflow or an update ended.

use everlog_proto::api::common::v1::Callback;
use prost::Message as _;

use crate::{
    base::reject::Reject,
    workflow::{
        nexus::{Outcome, callback::Delivery},
        record::InternalRecord,
        turn::Turn,
    },
};

/// The callbacks of a run and of all its updates count together, also those that wait for an acceptance.
pub(super) fn check_room(turn: &Turn<'_>, more: &[Callback]) -> Result<(), Reject> {
    if more.is_empty() {
        return Ok(());
    }
    let mut waiting: Vec<&Callback> = Vec::new();
    for update in &turn.volatile.updates {
        waiting.extend(update.request.iter().flat_map(|first| &first.completion_callbacks));
        waiting.extend(update.attached.iter().flat_map(|it| &it.attached_completion_callbacks));
    }
    let (there, most) =
        (turn.execution.nexus.callbacks.len() + waiting.len(), turn.stamp.limits.callbacks_max);
    if there + more.len() > most {
        return Err(Reject::FailedPrecondition(format!(
            "cannot attach more than {most} callbacks to a workflow ({there} callbacks already attached)"
        )));
    }
    let bytes: usize = waiting.into_iter().chain(more).map(|it| it.encoded_len()).sum();
    let most = turn.stamp.limits.state_bytes_max;
    if turn.execution.state_bytes() + turn.execution.nexus.callback_bytes() + bytes > most {
        return Err(Reject::FailedPrecondition(format!(
            "cannot attach callbacks to a workflow whose state would exceed {most} bytes"
        )));
    }
    Ok(())
}

pub fn record_attempt(turn: &mut Turn<'_>, delivery: Delivery, outcome: &Outcome) {
    let (callbacks, retain_until) = (&turn.execution.nexus.callbacks, turn.execution.retain_until);
    if let Some(tried) = delivery.tried(callbacks, outcome, turn.stamp, turn.now(), retain_until) {
        turn.record(InternalRecord::CallbackTried(tried));
    }
}
