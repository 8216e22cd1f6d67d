//! Completion callbacks of a standalone activity. They are delivered as those of a workflow are.

use everlog_proto::api::{
    activity::v1::{CallbackInfo, callback_info},
    callback::v1::CallbackInfo as CommonInfo,
    common::v1::{Callback as ApiCallback, link},
};

use super::{
    record::StandaloneRecord,
    state::{Standalone, Status},
    turn::Turn,
};
use crate::{
    base::{codec::Proto, reject::Reject, time::Time},
    workflow::{
        message::{self, Entity, Message},
        nexus::{
            Outcome,
            callback::{self, Callback, Delivery, End},
        },
    },
};

pub(super) fn attach(turn: &mut Turn<'_>, request_id: &str, callbacks: &[ApiCallback]) -> Result<(), Reject> {
    if callbacks.is_empty() {
        return Ok(());
    }
    let (there, most) = (turn.state.callbacks.len(), turn.stamp.limits.callbacks_max);
    if there + callbacks.len() > most {
        return Err(Reject::FailedPrecondition(format!(
            "cannot attach more than {most} callbacks to an activity ({there} callbacks already attached)"
        )));
    }
    let (request_id, callbacks) = (request_id.to_owned(), callbacks.iter().cloned().map(Proto).collect());
    turn.record(StandaloneRecord::CallbacksAttached { request_id, at: turn.stamp.now, callbacks });
    Ok(())
}

/// The callbacks that it has yet to deliver.
pub(super) fn owed(state: &Standalone) -> impl Iterator<Item = (Delivery, &Callback)> {
    let triggered = state.callbacks.iter().enumerate().filter(|_| !state.is_running() && !state.deleted);
    triggered.filter_map(|(index, callback)| Some((callback.delivery(index)?, callback)))
}

/// Those of them that may be tried now.
pub fn due(state: &Standalone, now: Time) -> Vec<Entity> {
    callback::due(owed(state), now).into_iter().map(Entity::ActivityCallback).collect()
}

pub fn compose(state: &Standalone, entity: Entity) -> Option<Message> {
    let Entity::ActivityCallback(delivery) = entity else { return None };
    let (callback, outcome) = (state.callbacks.get(delivery.index as usize)?, state.outcome.as_ref()?);
    let end = match state.status {
        Status::Completed => End::with_result(outcome.result.as_deref()),
        status => End::Failed {
            failure: Box::new(outcome.failure.clone().unwrap_or_default()),
            canceled: status == Status::Canceled,
        },
    };
    let link = link::Variant::Activity(link::Activity {
        namespace: String::new(),
        activity_id: state.id().to_owned(),
        run_id: state.run_id().to_owned(),
    });
    let completion = callback.completion(state.start_time, state.close_time?, link, end);
    Some(message::completion(state.run.run.clone(), entity, callback, completion))
}

pub fn record_attempt(turn: &mut Turn<'_>, delivery: Delivery, outcome: &Outcome) {
    let (state, stamp) = (&turn.state, turn.stamp);
    if let Some(tried) = delivery.tried(&state.callbacks, outcome, stamp, stamp.now, state.retain_until) {
        turn.record(StandaloneRecord::CallbackTried(Box::new(tried)));
    }
}

/// As descriptions show them.
pub fn infos(state: &Standalone, now: Time) -> Vec<CallbackInfo> {
    let closed = callback_info::trigger::Variant::ActivityClosed(callback_info::ActivityClosed {});
    let infos = state.callbacks.iter().map(|callback| callback.info(!state.is_running(), now));
    let shown = infos.map(|info| CallbackInfo {
        trigger: Some(callback_info::Trigger { variant: Some(closed) }),
        info: Some(CommonInfo {
            callback: info.callback,
            registration_time: info.registration_time,
            state: info.state,
            attempt: info.attempt,
            last_attempt_complete_time: info.last_attempt_complete_time,
            last_attempt_failure: info.last_attempt_failure,
            next_attempt_schedule_time: info.next_attempt_schedule_time,
            ..CommonInfo::default()
        }),
    });
    shown.collect()
}
