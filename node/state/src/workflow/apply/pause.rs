//! Workflow pauses, and the `TemporalPauseInfo` search attribute.

use everlog_proto::api::{
    enums::v1::WorkflowExecutionStatus, history::v1::WorkflowExecutionPausedEventAttributes,
};
use everlog_types::time::Time;

use crate::workflow::execution::{Activity, Execution, Pause};

pub(super) fn paused(
    execution: &mut Execution,
    attributes: &WorkflowExecutionPausedEventAttributes,
    at: Time,
) {
    let pause = Pause {
        time: at,
        identity: attributes.identity.clone(),
        reason: attributes.reason.clone(),
        request_id: attributes.request_id.clone(),
    };
    execution.status = WorkflowExecutionStatus::Paused as i32;
    execution.pauses.workflow = Some(pause);
    update_info(execution);
}

pub(super) fn unpaused(execution: &mut Execution) {
    execution.status = WorkflowExecutionStatus::Running as i32;
    execution.pauses.workflow = None;
    update_info(execution);
}

/// Recomputes `TemporalPauseInfo`: the workflow and its pause reason, then each type of paused activity once.
pub(super) fn update_info(execution: &mut Execution) {
    let mut entries: Vec<String> = Vec::new();
    if let Some(pause) = &execution.pauses.workflow {
        entries.push(format!("Workflow:{}", execution.workflow_id()));
        if !pause.reason.is_empty() {
            entries.push(format!("Reason:{}", pause.reason));
        }
        if pause.request_id == Pause::HISTORY_LIMIT {
            entries.push(pause.request_id.clone());
        }
    }

    for (_, activity) in execution.activities.flagged(Activity::PAUSED) {
        let entry = format!("property:activityType={}", activity.kind());
        if !entries.contains(&entry) {
            entries.push(entry);
        }
    }
    execution.pauses.info = entries;
}
