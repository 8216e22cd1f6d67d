//! Timer processing: handles all expired deadlines of a run in one transaction.

use everlog_proto::api::{
    enums::v1::{RetryState, WorkflowTaskFailedCause},
    history::v1::{WorkflowExecutionTimedOutEventAttributes, history_event::Attributes},
};
use everlog_state::workflow::record::InternalRecord;
use everlog_types::time::Time;

use crate::workflow::{
    SERVER_IDENTITY,
    decide::{
        Decided, activity, continue_as_new, nexus, pause, query, retention,
        retry::{self, Next},
        terminate, time_skipping, timer, update, workflow_task,
    },
    reply::Reply,
    transaction::Transaction,
};

pub fn wake(tx: &mut Transaction<'_>) -> Decided {
    query::wake(tx);
    if tx.execution.deleted {
        // The run's rows are deleted. It stays in memory only until the workflow's next
        // transaction.
        return Ok(Some(Reply::Done));
    }

    if !tx.execution.is_running() {
        if tx.execution.failure_reported_until().is_some_and(|until| until <= tx.now()) {
            tx.record(InternalRecord::RecentFailure(None));
        }
        retention::expire_if_due(tx);
        return Ok(Some(Reply::Done));
    }

    if time_out_run(tx) {
        return Ok(Some(Reply::Done));
    }

    if tx.execution.is_backing_off() && tx.execution.execution_time <= tx.now() {
        workflow_task::schedule_even_backing_off(tx);
    }
    if tx.execution.recovers_at().is_some_and(|at| at <= tx.now()) {
        tx.record(InternalRecord::Recovered);
    }
    pause::wake(tx);
    time_skipping::wake(tx);
    update::wake(tx);

    let task_ended = workflow_task::wake(tx);
    let fired = timer::wake(tx);
    let closed = activity::wake(tx);
    let timed_out = nexus::wake(tx);
    if task_ended || fired || closed || timed_out {
        workflow_task::schedule_if_needed(tx);
    }
    Ok(Some(Reply::Done))
}

/// Fires the run timeout or the execution timeout. Returns whether one fired.
fn time_out_run(tx: &mut Transaction<'_>) -> bool {
    let now = tx.now();
    let due = |time: Option<Time>| time.is_some_and(|time| time <= now);
    let chain_ends = due(tx.execution.expiration());
    if !chain_ends && !due(tx.execution.run_expiration) {
        return false;
    }

    let failure = retry::run_timeout_failure();
    let next = if chain_ends {
        Next::Stop(RetryState::Timeout)
    } else {
        let execution = &tx.execution;
        let policy = execution.start.retry_policy.as_ref();
        retry::next(policy, execution.start.attempt, execution.expiration(), &failure, now)
    };

    workflow_task::fail_started(
        tx,
        WorkflowTaskFailedCause::ForceCloseCommand,
        None,
        SERVER_IDENTITY,
    );
    tx.flush_buffer();
    let (retry_state, new_run_id) = match next {
        Next::Retry { after } => {
            let run_id = continue_as_new::retry(tx, after, failure.clone());
            (RetryState::InProgress, run_id)
        }
        // After the execution timeout there is no further run.
        Next::Stop(state) if chain_ends => (state, String::new()),
        Next::Stop(state) => (state, continue_as_new::cron(tx, None, Some(failure.clone()))),
    };

    tx.event(Attributes::WorkflowExecutionTimedOutEventAttributes(
        WorkflowExecutionTimedOutEventAttributes {
            retry_state: retry_state as i32,
            new_execution_run_id: new_run_id,
        },
    ));
    terminate::closed(tx);
    terminate::report_failure(tx, &failure, retry_state);
    true
}
