//! Invariant (I13, I14): the commands of a workflow task take effect atomically, once, and only for
//! the task's holder. An accepted completion was computed from a prefix of the final history.
//! Replaying the history yields the same commands at every task. No leader forgets a task whose
//! start is committed.

use std::collections::{BTreeMap, BTreeSet};

use everlog_proto::api::{
    command::v1::{Command, command::Attributes as Attrs},
    enums::v1::{CommandType, EventType},
    history::v1::{HistoryEvent, history_event::Attributes},
};
use everlog_state::{
    base::event::event_type,
    workflow::record::{Change, InternalRecord, Record},
};

use super::{Checked, Evidence, Run, violated};
use crate::{
    machine,
    record::{self, CallStatus},
    sim::Sim,
};

const ONCE: &str =
    "an accepted answer to a workflow task is there once, a rejected one never (I1, I13)";
const OBSERVED: &str = "a worker sees a prefix of the final history (I3)";
const ALL: &str = "the commands of a workflow task take effect all together (I13, I14)";
const KEPT: &str = "a workflow task whose start is committed stays with its worker (I13)";

/// Checks that a committed start is only replaced when its task has ended, or has been returned.
pub(super) fn online(sim: &mut Sim, change: &Change) {
    let mut has_ended = false;
    for record in &change.records {
        let start = match record {
            Record::Internal(InternalRecord::TaskStarted(start)) => start.as_deref(),
            _ => {
                has_ended |= matches!(record, Record::Internal(InternalRecord::TaskEnded))
                    || record.events().any(|it| it.event_type() == EventType::WorkflowTaskStarted);
                continue;
            }
        };

        let nonce = start.map(|start| start.task.nonce);
        if let Some(before) = sim.records.recorded_starts.remove(&change.run)
            && nonce != Some(before)
            && !has_ended
            && !sim.records.returned_starts.contains(&before)
        {
            let text = format!("the task with the nonce {before} of {:?} is gone", change.run);
            sim.fail(KEPT, Some(&change.run.workflow.workflow_id), text);
        }
        if let Some(start) = start.filter(|start| start.speculative.is_none()) {
            sim.coverage.hit("the start of a workflow task was recorded");
            sim.records.recorded_starts.insert(change.run.clone(), start.task.nonce);
        }
        has_ended = false;
    }
}

pub(super) fn check(evidence: &Evidence<'_>) -> Checked {
    let records = &evidence.sim.records;
    let mut seen: BTreeMap<usize, u32> = BTreeMap::new();
    let mut completed_tasks = BTreeSet::new();
    for run in &evidence.runs {
        for event in run.events_of(EventType::WorkflowTaskCompleted) {
            let Some(Attributes::WorkflowTaskCompletedEventAttributes(a)) = &event.attributes
            else {
                continue;
            };
            if event.event_id <= run.last_copied() {
                continue;
            }
            #[allow(deprecated, reason = "names the worker's answer")]
            let name = &a.binary_checksum;
            let number: Option<usize> =
                name.strip_prefix("completion-").and_then(|n| n.parse().ok());
            let sent = number.and_then(|number| records.completions.get(number));
            let (Some(number), Some(sent)) = (number, sent) else {
                return violated(ONCE, run.workflow(), format!("no caller sent {name}"));
            };
            let is_first = completed_tasks.insert((&sent.run, sent.nonce));
            if sent.run != *run.execution.key() || sent.spent || !is_first {
                return violated(
                    ONCE,
                    run.workflow(),
                    format!("{name} had no right to event {}", event.event_id),
                );
            }
            *seen.entry(number).or_default() += 1;
        }
        check_commands(evidence, run)?;
    }
    for (number, completion) in records.completions.iter().enumerate() {
        let workflow = &*completion.run.workflow.workflow_id;
        let times = seen.get(&number).copied().unwrap_or_default();
        let wrong = match completion.ended {
            Some(CallStatus::Acknowledged) if completion.discarded => times != 0,
            // A new leader also acknowledges a repeated completion, to send the next task again.
            Some(CallStatus::Acknowledged) => {
                !completed_tasks.contains(&(&completion.run, completion.nonce))
                    && !evidence.may_be_deleted(workflow)
            }
            Some(CallStatus::Rejected) => times != 0,
            _ => times > 1,
        };
        if wrong {
            let text = format!("completion-{number} {:?} is there {times} times", completion.ended);
            return violated(ONCE, workflow, text);
        }
    }
    for observed in &records.observed {
        let Some(run) = evidence.run(&observed.run) else { continue };
        if run.events.get(..observed.events).map(record::digest) != Some(observed.digest) {
            let text = format!(
                "the first {} events of {:?} differ from those that the worker saw",
                observed.events, observed.run
            );
            return violated(OBSERVED, run.workflow(), text);
        }
    }
    Ok(())
}

fn check_commands(evidence: &Evidence<'_>, run: &Run) -> Checked {
    let (_, completed, _) = machine::replay(&evidence.sim.programs, &run.events);
    for (id, advance) in completed {
        let written: Vec<String> = run.events[id as usize..]
            .iter()
            .take_while(|event| is_of_command(event, id))
            .filter_map(effect)
            .collect();
        let expected: Vec<String> = advance.commands.iter().map(intent).collect();
        if written != expected {
            let text = format!(
                "after event {id}: the worker wants {expected:?}, the history has {written:?}"
            );
            return violated(ALL, run.workflow(), text);
        }
    }
    Ok(())
}

/// Whether an event comes from the commands of the task that was completed at `completed`.
fn is_of_command(event: &HistoryEvent, completed: i64) -> bool {
    match &event.attributes {
        Some(Attributes::ActivityTaskScheduledEventAttributes(a)) => {
            a.workflow_task_completed_event_id == completed
        }
        Some(Attributes::ActivityTaskCancelRequestedEventAttributes(a)) => {
            a.workflow_task_completed_event_id == completed
        }
        Some(Attributes::TimerStartedEventAttributes(a)) => {
            a.workflow_task_completed_event_id == completed
        }
        Some(Attributes::TimerCanceledEventAttributes(a)) => {
            a.workflow_task_completed_event_id == completed
        }
        Some(Attributes::MarkerRecordedEventAttributes(a)) => {
            a.workflow_task_completed_event_id == completed
        }
        Some(Attributes::StartChildWorkflowExecutionInitiatedEventAttributes(a)) => {
            a.workflow_task_completed_event_id == completed
        }
        Some(Attributes::NexusOperationScheduledEventAttributes(a)) => {
            a.workflow_task_completed_event_id == completed
        }
        Some(Attributes::SignalExternalWorkflowExecutionInitiatedEventAttributes(a)) => {
            a.workflow_task_completed_event_id == completed
        }
        Some(Attributes::WorkflowExecutionCompletedEventAttributes(a)) => {
            a.workflow_task_completed_event_id == completed
        }
        Some(Attributes::WorkflowExecutionFailedEventAttributes(a)) => {
            a.workflow_task_completed_event_id == completed
        }
        Some(Attributes::WorkflowExecutionCanceledEventAttributes(a)) => {
            a.workflow_task_completed_event_id == completed
        }
        Some(Attributes::WorkflowExecutionContinuedAsNewEventAttributes(a)) => {
            a.workflow_task_completed_event_id == completed
        }
        // Update events are interleaved with the commands' events, in the worker's order.
        Some(
            Attributes::WorkflowExecutionUpdateAcceptedEventAttributes(_)
            | Attributes::WorkflowExecutionUpdateCompletedEventAttributes(_),
        ) => true,
        _ => false,
    }
}

fn effect(event: &HistoryEvent) -> Option<String> {
    Some(match &event.attributes {
        Some(Attributes::ActivityTaskScheduledEventAttributes(a)) => {
            format!("activity {}", a.activity_id)
        }
        Some(Attributes::ActivityTaskCancelRequestedEventAttributes(a)) => {
            format!("cancel activity {}", a.scheduled_event_id)
        }
        Some(Attributes::TimerStartedEventAttributes(a)) => format!("timer {}", a.timer_id),
        Some(Attributes::TimerCanceledEventAttributes(a)) => format!("cancel timer {}", a.timer_id),
        Some(Attributes::MarkerRecordedEventAttributes(a)) => format!("marker {}", a.marker_name),
        Some(Attributes::StartChildWorkflowExecutionInitiatedEventAttributes(a)) => {
            format!("child {}", a.workflow_id)
        }
        Some(Attributes::NexusOperationScheduledEventAttributes(a)) => {
            format!("operation {}", a.operation)
        }
        Some(Attributes::SignalExternalWorkflowExecutionInitiatedEventAttributes(a)) => {
            format!("signal {}", a.input.as_ref().map(machine::text_of).unwrap_or_default())
        }
        _ => match event_type(event) {
            EventType::WorkflowExecutionCompleted => "complete".into(),
            EventType::WorkflowExecutionFailed => "fail".into(),
            EventType::WorkflowExecutionCanceled => "canceled".into(),
            EventType::WorkflowExecutionContinuedAsNew => "again".into(),
            _ => return None,
        },
    })
}

fn intent(command: &Command) -> String {
    match &command.attributes {
        Some(Attrs::ScheduleActivityTaskCommandAttributes(a)) => {
            format!("activity {}", a.activity_id)
        }
        Some(Attrs::RequestCancelActivityTaskCommandAttributes(a)) => {
            format!("cancel activity {}", a.scheduled_event_id)
        }
        Some(Attrs::StartTimerCommandAttributes(a)) => format!("timer {}", a.timer_id),
        Some(Attrs::CancelTimerCommandAttributes(a)) => format!("cancel timer {}", a.timer_id),
        Some(Attrs::RecordMarkerCommandAttributes(a)) => format!("marker {}", a.marker_name),
        Some(Attrs::StartChildWorkflowExecutionCommandAttributes(a)) => {
            format!("child {}", a.workflow_id)
        }
        Some(Attrs::ScheduleNexusOperationCommandAttributes(a)) => {
            format!("operation {}", a.operation)
        }
        Some(Attrs::SignalExternalWorkflowExecutionCommandAttributes(a)) => {
            format!("signal {}", a.input.as_ref().map(machine::text_of).unwrap_or_default())
        }
        _ => match command.command_type() {
            CommandType::CompleteWorkflowExecution => "complete",
            CommandType::FailWorkflowExecution => "fail",
            CommandType::CancelWorkflowExecution => "canceled",
            CommandType::ContinueAsNewWorkflowExecution => "again",
            _ => "unknown",
        }
        .into(),
    }
}
