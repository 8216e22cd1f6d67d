//! Single runs that skip the time in which nobody works for them, for tests.
//!
//! Whenever a turn ends and nobody has anything to do for the run, its clock jumps to the next thing that will happen
//! by itself: a timer, the end of a pause, a timeout, or the moment of a fast-forward. Each jump is an event.

use std::time::Duration;

use everlog_proto::api::{
    common::v1::{TimeSkippingConfig, TimeSkippingStatePropagation},
    history::v1::{
        WorkflowExecutionStartedEventAttributes, WorkflowExecutionTimeSkippingTransitionedEventAttributes,
        history_event::Attributes,
    },
};

use crate::{
    base::time::{Time, proto_duration},
    workflow::{execution::Execution, turn::Turn},
};

/// Jumps, if the turn has left nothing to do.
pub fn settle(turn: &mut Turn<'_>) {
    if turn.records.is_empty() || !turn.execution.skipping.is_on() || !rests(turn) {
        return;
    }
    let now = turn.now();
    let execution = &turn.execution;
    let pauses = execution.activities.values().map(|activity| activity.scheduled_time);
    let start = execution.is_backing_off().then_some(execution.execution_time);
    let timers = execution.timers.values().map(|timer| timer.fire_at);
    // A run that has not begun yet is not skipped to its end.
    let ends = [execution.run_expiration, execution.expiration()].into_iter().flatten();
    let ends = ends.filter(|_| execution.has_completed_task());
    let next = timers.chain(pauses).chain(start).chain(ends).min();
    if next.is_some_and(|next| next <= now) {
        // It happens at once.
        return;
    }
    let moment = execution.skipping.pending_target();
    let is_reached = moment.is_some_and(|moment| next.is_none_or(|next| moment <= next));
    let to = if is_reached { moment.filter(|moment| *moment > now) } else { next };
    if to.is_some() || is_reached {
        jump(turn, to, is_reached);
    }
}

/// The moment of a fast-forward has come by itself.
pub fn wake(turn: &mut Turn<'_>) {
    if turn.execution.skipping.pending_target().is_some_and(|target| target <= turn.now()) {
        jump(turn, None, true);
    }
}

fn jump(turn: &mut Turn<'_>, to: Option<Time>, is_reached: bool) {
    let attributes = WorkflowExecutionTimeSkippingTransitionedEventAttributes {
        target_time: to.map(Time::proto),
        disabled_after_fast_forward: is_reached,
        wall_clock_time: Some(turn.stamp.now.proto()),
    };
    turn.ignorable_event(
        Attributes::WorkflowExecutionTimeSkippingTransitionedEventAttributes(attributes),
        Vec::new(),
    );
}

/// Whether nobody has anything to do for the run, nor somebody else for it.
fn rests(turn: &Turn<'_>) -> bool {
    let (execution, volatile, now) = (&turn.execution, &turn.volatile, turn.now());
    execution.is_running()
        && !execution.is_paused()
        && !execution.parent.holds
        && execution.tasks.owed.is_none()
        && volatile.started.is_none()
        && volatile.speculative.is_none()
        && volatile.updates.is_empty()
        && execution.children.is_empty()
        && execution.externals.signals.is_empty()
        && execution.externals.cancels.is_empty()
        && execution.nexus.operations.is_empty()
        && execution.activities.values().all(|a| a.started.is_none() && a.scheduled_time > now)
}

/// What became of a fast-forward; nothing while it may still be reached, by this run or the one that follows it.
pub fn forwarded(execution: &Execution, id: &str) -> Option<Result<(), &'static str>> {
    let skipping = &execution.skipping;
    if skipping.fast_forward().is_none_or(|current| current.fast_forward_id != id) {
        return Some(Err(
            "the requested fast_forward_id does not match the execution's current fast-forward",
        ));
    }
    if skipping.is_reached {
        return Some(Ok(()));
    }
    if !execution.is_running() {
        let is_last = execution.new_run_id.is_empty();
        return is_last.then_some(Err("the execution ended before the fast-forward completed"));
    }
    (!skipping.is_on()).then_some(Err("time skipping was disabled before the fast-forward completed"))
}

/// What the run after this one goes on with.
pub fn hand_on(execution: &Execution, next: &mut WorkflowExecutionStartedEventAttributes) {
    let skipping = &execution.skipping;
    next.time_skipping_config = skipping.config.as_ref().filter(|config| config.enabled).map(|c| c.0.clone());
    let state = TimeSkippingStatePropagation {
        fast_forward_target_time: skipping.pending_target().map(Time::proto),
        initial_skip_count: skipping.skips,
        ..clock_ahead_by(skipping.skipped).unwrap_or_default()
    };
    next.time_skipping_state_propagation =
        (state != TimeSkippingStatePropagation::default()).then_some(state);
}

/// What a child begins with: the clock of its parent, which skips time for the child as well.
pub fn for_child(
    execution: &Execution,
) -> (Option<TimeSkippingConfig>, Option<TimeSkippingStatePropagation>) {
    let config = execution.skipping.config.as_ref().filter(|c| c.enabled && !c.disable_propagation);
    let config = config.map(|config| TimeSkippingConfig { fast_forward_config: None, ..config.0.clone() });
    (config, clock_ahead_by(execution.skipping.skipped))
}

/// What a run is told of a clock that is ahead; nothing if it is not.
pub fn clock_ahead_by(skipped: Duration) -> Option<TimeSkippingStatePropagation> {
    (!skipped.is_zero()).then(|| TimeSkippingStatePropagation {
        initial_skipped_duration: Some(proto_duration(skipped)),
        ..Default::default()
    })
}
