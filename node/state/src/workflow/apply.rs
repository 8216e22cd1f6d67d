//! Applies committed records to a run's mutable state. It never fails and never rejects a record.
//!
//! It must be deterministic across releases: nothing here may depend on limits, clocks or policy,
//! because a replica that runs a later release applies the same entries and must reach the same
//! bytes. Each submodule handles the records of one feature.
//!
//! An internal record is decided against the state that it changes, so its target is asserted to
//! exist. The target of an event may be missing: an earlier, buffered event may have closed it, and
//! imported histories are foreign input.

mod activity;
mod attributes;
mod build;
mod callback;
mod child;
mod close;
mod external;
mod nexus;
mod pause;
mod request;
mod reset;
mod start;
mod time_skipping;
mod timer;
mod update;
mod workflow_task;

use everlog_proto::api::history::v1::{HistoryEvent, history_event::Attributes};
use everlog_types::time::Time;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::{
    activity::ActivityRecord,
    base::event::{event_type, finished_activity, finished_child, finished_operation, is_close},
    callback::End,
    semaphore::Holder,
    workflow::{
        execution::{Execution, begins_ahead},
        record::{Change, Event, InternalRecord, Record},
    },
};

pub use self::attributes::is_null;

/// Applies all records of one change and increments the version.
pub(super) fn apply_change(execution: &mut Execution, change: &Change) {
    if execution.key.is_none() {
        *execution = Execution::fresh(change.run.clone());
    }

    for record in &change.records {
        apply(execution, record);
    }

    execution.version += 1;
    execution.state_transitions += 1;
}

pub fn apply(execution: &mut Execution, record: &Record) {
    match record {
        Record::Event(event) => {
            apply_event(execution, &event.event);
            request::index(execution, &event.event);
            append(execution, event);
        }
        Record::Copied(events) => {
            for event in events {
                apply(execution, &Record::Event(event.decode()));
            }
        }
        Record::Flushed(event) => {
            // A flush writes the whole buffer, so its first event empties it.
            execution.tasks.buffered.clear();
            child::flushed(execution, &event.event);
            request::index(execution, &event.event);
            append(execution, event);
        }
        Record::Internal(record) => apply_internal(execution, record),
        // The caller has loaded the draft as `execution`.
        Record::Drafted { .. } => {}
    }
}

/// Appends the event to the history.
fn append(execution: &mut Execution, event: &Event) {
    assert_eq!(event.event.event_id, execution.next_event_id, "event ids are dense");
    execution.next_event_id = event.event.event_id + 1;

    let at = event.event.event_time.as_ref().map(Time::from_proto).unwrap_or_default();
    execution.latest = execution.latest.max(at);
    execution.history_bytes += event.bytes.len() as i64;
    execution.external_payloads.add(&event.event);
    execution.follow_task_id(&event.event);
    execution.history_hash = hash_event(execution.history_hash, event);
}

/// Extends the running hash of a history by one event.
pub fn hash_event(hash: u64, event: &Event) -> u64 {
    xxh3_64_with_seed(&event.bytes, hash)
}

/// Applies an event's effect on the state. This happens when the event is created, even if it is
/// buffered.
fn apply_event(execution: &mut Execution, event: &HistoryEvent) {
    use Attributes as A;
    let Some(attributes) = &event.attributes else { return };
    let at = event.event_time.as_ref().map(Time::from_proto).unwrap_or_default();
    let id = event.event_id;

    match attributes {
        A::WorkflowExecutionStartedEventAttributes(a) => {
            time_skipping::started(execution, a, at);
            let at = if begins_ahead(a) { at } else { execution.run_time(at) };
            start::started(execution, a, &event.links, at);
        }
        A::WorkflowTaskScheduledEventAttributes(a) => {
            workflow_task::scheduled(execution, a, id, at)
        }
        A::WorkflowTaskCompletedEventAttributes(a) => {
            workflow_task::completed(execution, a, id, at)
        }
        A::WorkflowTaskFailedEventAttributes(_) | A::WorkflowTaskTimedOutEventAttributes(_) => {
            execution.tasks.pending = None;
        }

        A::ActivityTaskScheduledEventAttributes(a) => activity::scheduled(execution, a, id, at),
        A::ActivityTaskCancelRequestedEventAttributes(a) => {
            activity::cancel_requested(execution, a, id)
        }
        A::TimerStartedEventAttributes(a) => timer::started(execution, a, id, at),
        A::TimerFiredEventAttributes(a) => {
            execution.timers.remove(&a.timer_id);
        }
        A::TimerCanceledEventAttributes(a) => {
            execution.timers.remove(&a.timer_id);
        }

        A::StartChildWorkflowExecutionInitiatedEventAttributes(a) => {
            child::initiated(execution, a, event)
        }
        A::ChildWorkflowExecutionStartedEventAttributes(a) => child::started(execution, a, id),
        A::SignalExternalWorkflowExecutionInitiatedEventAttributes(a) => {
            external::signal_initiated(execution, a, id, at);
        }
        A::ExternalWorkflowExecutionSignaledEventAttributes(a) => {
            execution.externals.signals.remove(&a.initiated_event_id);
        }
        A::SignalExternalWorkflowExecutionFailedEventAttributes(a) => {
            execution.externals.signals.remove(&a.initiated_event_id);
        }
        A::RequestCancelExternalWorkflowExecutionInitiatedEventAttributes(a) => {
            external::cancel_initiated(execution, a, id, at);
        }
        A::ExternalWorkflowExecutionCancelRequestedEventAttributes(a) => {
            execution.externals.cancels.remove(&a.initiated_event_id);
        }
        A::RequestCancelExternalWorkflowExecutionFailedEventAttributes(a) => {
            execution.externals.cancels.remove(&a.initiated_event_id);
        }

        A::WorkflowExecutionSignaledEventAttributes(a) => {
            request::signaled(execution, &a.signal_name, at)
        }
        A::WorkflowExecutionCancelRequestedEventAttributes(a) => {
            request::cancel_requested(execution, a, at)
        }
        A::WorkflowExecutionPausedEventAttributes(a) => pause::paused(execution, a, at),
        A::WorkflowExecutionUnpausedEventAttributes(_) => pause::unpaused(execution),
        A::UpsertWorkflowSearchAttributesEventAttributes(a) => attributes::upserted(execution, a),
        A::WorkflowPropertiesModifiedEventAttributes(a) => attributes::modified(execution, a),
        A::WorkflowExecutionOptionsUpdatedEventAttributes(a) => {
            start::options_updated(execution, a, at);
            time_skipping::options_updated(execution, a, at);
            update::options_updated(execution, a, at);
        }
        A::WorkflowExecutionTimeSkippingTransitionedEventAttributes(a) => {
            time_skipping::transitioned(execution, a, at)
        }

        A::WorkflowExecutionUpdateAdmittedEventAttributes(a) => update::admitted(execution, a, at),
        A::WorkflowExecutionUpdateAcceptedEventAttributes(a) => {
            update::accepted(execution, a, id, at)
        }
        A::WorkflowExecutionUpdateCompletedEventAttributes(a) => {
            update::completed(execution, a, id, at)
        }

        A::NexusOperationScheduledEventAttributes(a) => nexus::scheduled(execution, a, id, at),
        A::NexusOperationStartedEventAttributes(a) => nexus::started(execution, a, at),
        A::NexusOperationCancelRequestedEventAttributes(a) => {
            nexus::cancel_requested(execution, a, id, at)
        }
        A::NexusOperationCancelRequestCompletedEventAttributes(a) => {
            nexus::cancel_delivered(execution, a, at)
        }
        A::NexusOperationCancelRequestFailedEventAttributes(a) => {
            nexus::cancel_rejected(execution, a, at)
        }
        _ => {}
    }

    remove_closed(execution, event, at);
}

/// Removes the pending activity, operation or child that the event closes, or closes the run.
fn remove_closed(execution: &mut Execution, event: &HistoryEvent, at: Time) {
    if let Some(scheduled_event_id) = finished_activity(event) {
        activity::finished(execution, scheduled_event_id);
    }
    if let Some(scheduled_event_id) = finished_operation(event) {
        nexus::finished(execution, scheduled_event_id, event);
    }
    if let Some(initiated_event_id) = finished_child(event) {
        execution.children.remove(&initiated_event_id);
    }
    if is_close(event_type(event)) {
        close::closed(execution, event, at);
    }
}

/// Applies a record that is not a history event.
fn apply_internal(execution: &mut Execution, record: &InternalRecord) {
    use InternalRecord as R;
    match record {
        R::Created { request_id, user_metadata } => {
            start::created(execution, request_id, user_metadata.as_ref())
        }
        R::Follows(run_id) => execution.origin.previous_run_id = run_id.clone(),
        R::Copied(revision) => execution.origin.source_revision = Some(*revision),
        R::Imported => {
            execution.origin.is_imported = true;
            execution.children.update_all(|child| child.may_have_closed = true);
        }
        R::Recovered => execution.origin.has_recovered = true,
        R::RetainUntil(time) => execution.retain_until = Some(*time),
        R::ClockRolledBack(now) => execution.roll_back_clock(*now),
        R::Superseded => {}
        R::Deleted => execution.deleted = true,
        R::DeletionRequested => execution.is_deletion_requested = true,
        R::Archival(archival) => execution.archival = *archival,
        R::RecentFailure(failure) => execution.recent_failure = failure.clone(),
        R::TargetNotified(target) => {
            let versioning = &mut *execution.versioning;
            versioning.notified = target.clone();
            versioning.declined = None;
        }
        R::RoutedBy(revision) => execution.versioning.revision = *revision,

        R::Buffered(event) => {
            apply_event(execution, event);
            request::index(execution, event);
            execution.tasks.buffered.push(event.clone());
        }
        R::Unbuffered { index } => workflow_task::unbuffered(execution, *index as usize),
        R::NextAttempt(attempt) => execution.tasks.next_attempt = *attempt,
        R::TransientTask { attempt, scheduled_time } => {
            workflow_task::transient(execution, *attempt, *scheduled_time)
        }
        R::OriginalSchedule(time) => workflow_task::keep_original_schedule(execution, *time),
        R::Sticky(sticky) => execution.tasks.sticky = sticky.clone(),
        R::TaskMoved { queue } => workflow_task::moved(execution, queue),
        R::CloseAttempted(attempted) => execution.tasks.close_attempted = *attempted,
        R::TaskProblems(problems) => execution.tasks.problems = problems.clone(),
        R::LocalActivityFailing(failing) => {
            execution.tasks.failing_local_activity = failing.clone()
        }
        R::AwaitsTransition => execution.tasks.awaits_transition = true,
        R::TaskStarted(start) => execution.tasks.started = start.clone(),
        R::TaskEnded => execution.tasks.pending = None,

        R::SignalRequest { id, digest } => request::inherit_signal(execution, id, *digest),
        R::Command(id) => execution.requests.commands.push(*id),
        R::CancelRequest(id) => execution.requests.cancel_id = id.clone(),
        R::RequestAttached { request_id, event_type, event_id } => {
            request::attach(execution, request_id, *event_type, *event_id)
        }

        R::AwaitsRelease(awaits) => execution.parent.awaits_release = *awaits,
        R::ParentNotified => execution.parent.report = None,
        R::ChildNotified { initiated_event_id } => {
            child::pending(execution, *initiated_event_id).close_policy_applied = true;
        }
        R::ChildStarted { initiated_event_id, run_id } => {
            child::runs(child::pending(execution, *initiated_event_id), run_id);
        }
        R::ExternalDelivered { initiated_event_id } => {
            let signal = execution.externals.signals.remove(initiated_event_id);
            let cancel = execution.externals.cancels.remove(initiated_event_id);
            assert!(signal.is_some() || cancel.is_some(), "only a pending request is delivered");
        }
        R::ChildChecked { initiated_event_id } => {
            child::pending(execution, *initiated_event_id).may_have_closed = false;
        }
        R::ChildOutsideVersion { initiated_event_id } => {
            child::pending(execution, *initiated_event_id).is_outside_version = true;
        }

        R::UpdateAdmitted { request, time } => update::persisted(execution, request, *time),
        R::UpdateLongRunning { update_id } => update::long_running(execution, update_id),
        R::UpdateRemoved { update_id } => update::removed(execution, update_id),

        R::MadeByReset { copied, request_id, time } => {
            reset::made(execution, copied, request_id, *time)
        }
        R::Reset(made) => reset::remember_made(execution, made),
        R::EndsByReset => execution.resets.has_ended_it = true,

        R::NexusStartFailed { scheduled_event_id, at, failure, next_time } => {
            nexus::start_failed(execution, *scheduled_event_id, *at, failure.as_ref(), *next_time)
        }
        R::NexusCancelFailed { scheduled_event_id, at, failure, next_time } => {
            nexus::cancel_failed(execution, *scheduled_event_id, *at, failure.as_ref(), *next_time)
        }
        R::CallbackAttempted(result) => callback::attempted(execution, result),
        R::UpdateRejected { update_id, at, failure } => {
            callback::update_ended(execution, update_id, *at, || {
                End::with_failure(failure.0.clone())
            })
        }

        R::Activity(scheduled_event_id, record) => {
            activity::apply(execution, *scheduled_event_id, record)
        }
        R::Claim { holder: Holder::Activity(scheduled_event_id), claim } => {
            activity::apply(execution, *scheduled_event_id, &ActivityRecord::Claim(claim.clone()))
        }
        R::Claim { claim, .. } => execution.claim = claim.clone(),
    }
}
