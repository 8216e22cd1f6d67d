//! Speculative workflow tasks (Temporal's [speculative-workflow-task.md]).
//!
//! A rejected update must leave no trace, so the task that delivers updates to an idle workflow is
//! not in the history. It has the event ids of a normal task, and becomes one as soon as any event
//! is written, including its own results. If the worker only rejects updates, the task is
//! discarded, and the response has the event id to which the worker must roll back.
//!
//! [speculative-workflow-task.md]: https://github.com/temporalio/temporal/blob/v1.32.0/docs/architecture/speculative-workflow-task.md

use everlog_state::workflow::execution::WorkflowTask;
use everlog_types::time::duration;

use crate::workflow::{pending, transaction::Transaction};

/// Schedules a task for the admitted updates, unless a pending task will deliver them.
pub fn schedule_for_updates(tx: &mut Transaction<'_>) {
    if !pending::lacks_task_for_updates(&tx.execution, &tx.leader_state) {
        return;
    }
    if tx.execution.tasks.next_attempt > 1 {
        return super::schedule(tx);
    }

    let execution = &tx.execution;
    let sticky = execution.tasks.sticky.as_ref();
    tx.leader_state.speculative = Some(WorkflowTask {
        scheduled_event_id: execution.next_event_id,
        attempt: 1,
        scheduled_time: tx.now(),
        original_scheduled_time: tx.now(),
        queue: sticky
            .map_or_else(|| execution.task_queue().to_owned(), |sticky| sticky.queue.clone()),
        sticky_timeout: sticky.map(|sticky| sticky.schedule_to_start_timeout),
        start_to_close_timeout: duration(execution.start.workflow_task_timeout.as_ref()),
        written: false,
    });
    tx.leader_state.moved_to_normal = false;
}
