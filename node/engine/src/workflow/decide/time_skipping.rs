//! Per-run time skipping, for tests.
//!
//! When a transaction leaves the run idle, the run's clock jumps to its next deadline: a timer, the
//! end of a backoff, a timeout, or the target of a fast-forward. Each jump is a history event.

use std::time::Duration;

use everlog_proto::api::{
    common::v1::{TimeSkippingConfig, TimeSkippingStatePropagation},
    history::v1::{
        WorkflowExecutionStartedEventAttributes,
        WorkflowExecutionTimeSkippingTransitionedEventAttributes, history_event::Attributes,
    },
};
use everlog_state::workflow::execution::Execution;
use everlog_types::time::{Time, proto_duration};

use crate::workflow::transaction::Transaction;

/// Skips to the next deadline if the transaction left the run idle.
pub fn finish_transaction(tx: &mut Transaction<'_>) {
    if tx.records.is_empty() || !tx.execution.skipping.is_on() || !is_idle(tx) {
        return;
    }

    let now = tx.now();
    let execution = &tx.execution;
    let backoffs = execution.activities.values().map(|activity| activity.scheduled_time);
    let start = execution.is_backing_off().then_some(execution.execution_time);
    let timers = execution.timers.values().map(|timer| timer.fire_at);
    // A run that has not completed a task yet does not skip to its timeout.
    let ends = if execution.has_completed_task() {
        [execution.run_expiration, execution.expiration()]
    } else {
        [None, None]
    };
    let ends = ends.into_iter().flatten();
    let next = timers.chain(backoffs).chain(start).chain(ends).min();
    if next.is_some_and(|next| next <= now) {
        // The deadline is already due.
        return;
    }

    let moment = execution.skipping.pending_target();
    let is_reached = moment.is_some_and(|moment| next.is_none_or(|next| moment <= next));
    let to = if is_reached { moment.filter(|moment| *moment > now) } else { next };
    if to.is_some() || is_reached {
        jump(tx, to, is_reached);
    }
}

/// Completes a fast-forward whose target time was reached without skipping.
pub fn wake(tx: &mut Transaction<'_>) {
    if tx.execution.skipping.pending_target().is_some_and(|target| target <= tx.now()) {
        jump(tx, None, true);
    }
}

fn jump(tx: &mut Transaction<'_>, to: Option<Time>, is_reached: bool) {
    let attributes = WorkflowExecutionTimeSkippingTransitionedEventAttributes {
        target_time: to.map(Time::proto),
        disabled_after_fast_forward: is_reached,
        wall_clock_time: Some(tx.ctx.now.proto()),
    };
    tx.ignorable_event(
        Attributes::WorkflowExecutionTimeSkippingTransitionedEventAttributes(attributes),
        Vec::new(),
    );
}

/// Whether the run waits only for time: it has no task, update, child, message or operation in
/// flight.
fn is_idle(tx: &Transaction<'_>) -> bool {
    let execution = &tx.execution;
    let leader_state = &tx.leader_state;
    let now = tx.now();

    execution.is_running()
        && !execution.is_paused()
        && !execution.parent.awaits_release
        && execution.tasks.pending.is_none()
        && leader_state.started.is_none()
        && leader_state.speculative.is_none()
        && leader_state.updates.is_empty()
        && execution.children.is_empty()
        && execution.externals.is_empty()
        && execution.nexus.operations.is_empty()
        && execution.activities.values().all(|a| a.started.is_none() && a.scheduled_time > now)
}

/// The outcome of a fast-forward, or `None` while this run or its successor may still reach the
/// target.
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
    (!skipping.is_on())
        .then_some(Err("time skipping was disabled before the fast-forward completed"))
}

/// Propagates the configuration and the clock to the successor run.
pub fn propagate(execution: &Execution, next: &mut WorkflowExecutionStartedEventAttributes) {
    let skipping = &execution.skipping;
    next.time_skipping_config =
        skipping.config.as_ref().filter(|config| config.enabled).map(|c| c.0.clone());
    let state = TimeSkippingStatePropagation {
        fast_forward_target_time: skipping.pending_target().map(Time::proto),
        initial_skip_count: skipping.skips,
        ..clock_ahead_by(skipping.skipped).unwrap_or_default()
    };
    next.time_skipping_state_propagation =
        (state != TimeSkippingStatePropagation::default()).then_some(state);
}

/// The configuration and clock that a child inherits from its parent.
pub fn for_child(
    execution: &Execution,
) -> (Option<TimeSkippingConfig>, Option<TimeSkippingStatePropagation>) {
    let skipping = &execution.skipping;
    let mut state = clock_ahead_by(skipping.skipped);
    let inherited = skipping.config.as_ref().filter(|c| c.enabled && !c.disable_propagation);
    let Some(inherited) = inherited else { return (None, state) };

    let mut config = inherited.0.clone();
    let target = skipping.pending_target();
    config
        .fast_forward_config
        .take_if(|it| !it.enable_fast_forward_propagation || target.is_none());
    if config.fast_forward_config.is_some() {
        state.get_or_insert_default().fast_forward_target_time = target.map(Time::proto);
    }
    (Some(config), state)
}

/// The propagated state of a clock that is ahead by `skipped`, or `None` if that is zero.
pub fn clock_ahead_by(skipped: Duration) -> Option<TimeSkippingStatePropagation> {
    (!skipped.is_zero()).then(|| TimeSkippingStatePropagation {
        initial_skipped_duration: Some(proto_duration(skipped)),
        ..Default::default()
    })
}
