//! The commands of a completed workflow task, executed in order.

use std::collections::BTreeSet;

use everlog_proto::api::{
    command::v1::{
        Command, CompleteWorkflowExecutionCommandAttributes,
        FailWorkflowExecutionCommandAttributes, ModifyWorkflowPropertiesCommandAttributes,
        RecordMarkerCommandAttributes, UpsertWorkflowSearchAttributesCommandAttributes,
        command::Attributes as Attrs,
    },
    enums::v1::{CommandType, RetryState, WorkflowTaskFailedCause as Cause},
    history::v1::{
        MarkerRecordedEventAttributes, UpsertWorkflowSearchAttributesEventAttributes,
        WorkflowExecutionCanceledEventAttributes, WorkflowExecutionCompletedEventAttributes,
        WorkflowExecutionFailedEventAttributes, WorkflowPropertiesModifiedEventAttributes,
        history_event::Attributes,
    },
};
use everlog_state::{base::reject::Reject, workflow::apply::is_null};
use everlog_types::mutant::{self, Mutant};
use prost::Message;

use crate::workflow::{
    decide::{
        BadCommand, CompletedTask, activity, attributes, child, continue_as_new, external, nexus,
        retry::{self, Next},
        terminate, timer,
        update::Messages,
        validate::{check_size, field_bytes, too_long},
    },
    transaction::Transaction,
};

/// Checks that every command has a known type, and that none follows a close command.
pub fn check_sequence(commands: &[Command]) -> Result<(), Reject> {
    let mut closed_by: Option<CommandType> = None;
    for command in commands {
        let kind = CommandType::try_from(command.command_type).unwrap_or(CommandType::Unspecified);
        if let Some(closing) = closed_by {
            let all: Vec<String> =
                commands.iter().map(|command| printed(command.command_type)).collect();
            return Err(Reject::InvalidArgument(format!(
                "invalid command sequence: [{}], command {} must be the last command.",
                all.join(", "),
                go_name(closing)
            )));
        }
        if kind == CommandType::Unspecified {
            return Err(Reject::InvalidArgument(format!(
                "unknown command type: {}",
                printed(command.command_type)
            )));
        }
        if is_close(kind) {
            closed_by = Some(kind);
        }
    }
    Ok(())
}

fn is_close(kind: CommandType) -> bool {
    matches!(
        kind,
        CommandType::CompleteWorkflowExecution
            | CommandType::FailWorkflowExecution
            | CommandType::CancelWorkflowExecution
            | CommandType::ContinueAsNewWorkflowExecution
    )
}

/// A command type as Temporal prints it; an unknown one prints as its number.
fn printed(kind: i32) -> String {
    CommandType::try_from(kind).map_or_else(|_| kind.to_string(), go_name)
}

/// Whether the attributes match the command type.
fn fits(kind: CommandType, attributes: &Attrs) -> bool {
    use CommandType as T;
    match attributes {
        Attrs::ScheduleActivityTaskCommandAttributes(_) => kind == T::ScheduleActivityTask,
        Attrs::RequestCancelActivityTaskCommandAttributes(_) => {
            kind == T::RequestCancelActivityTask
        }
        Attrs::StartTimerCommandAttributes(_) => kind == T::StartTimer,
        Attrs::CancelTimerCommandAttributes(_) => kind == T::CancelTimer,
        Attrs::RecordMarkerCommandAttributes(_) => kind == T::RecordMarker,
        Attrs::UpsertWorkflowSearchAttributesCommandAttributes(_) => {
            kind == T::UpsertWorkflowSearchAttributes
        }
        Attrs::ModifyWorkflowPropertiesCommandAttributes(_) => kind == T::ModifyWorkflowProperties,
        Attrs::StartChildWorkflowExecutionCommandAttributes(_) => {
            kind == T::StartChildWorkflowExecution
        }
        Attrs::SignalExternalWorkflowExecutionCommandAttributes(_) => {
            kind == T::SignalExternalWorkflowExecution
        }
        Attrs::RequestCancelExternalWorkflowExecutionCommandAttributes(_) => {
            kind == T::RequestCancelExternalWorkflowExecution
        }
        Attrs::ProtocolMessageCommandAttributes(_) => kind == T::ProtocolMessage,
        Attrs::ScheduleNexusOperationCommandAttributes(_) => kind == T::ScheduleNexusOperation,
        Attrs::RequestCancelNexusOperationCommandAttributes(_) => {
            kind == T::RequestCancelNexusOperation
        }
        Attrs::CompleteWorkflowExecutionCommandAttributes(_) => {
            kind == T::CompleteWorkflowExecution
        }
        Attrs::FailWorkflowExecutionCommandAttributes(_) => kind == T::FailWorkflowExecution,
        Attrs::CancelWorkflowExecutionCommandAttributes(_) => kind == T::CancelWorkflowExecution,
        Attrs::ContinueAsNewWorkflowExecutionCommandAttributes(_) => {
            kind == T::ContinueAsNewWorkflowExecution
        }
    }
}

/// `COMMAND_TYPE_START_TIMER` as Temporal prints it: `StartTimer`.
fn go_name(kind: CommandType) -> String {
    let name = kind.as_str_name().trim_start_matches("COMMAND_TYPE_").to_ascii_lowercase();
    let capital = |word: &str| word[..1].to_ascii_uppercase() + &word[1..];
    name.split('_').filter(|word| !word.is_empty()).map(capital).collect()
}

/// The results of the commands that affect the response and the next task.
#[derive(Debug, Default)]
pub struct Outcome {
    /// The speculative task was discarded, so the worker must roll back to the previous one.
    pub is_discarded: bool,
    pub canceled_unstarted_activity: bool,
    pub eager_activities:
        Vec<everlog_proto::api::workflowservice::v1::PollActivityTaskQueueResponse>,
}

/// Executes all commands and protocol messages, or returns the first invalid one.
pub fn run(
    tx: &mut Transaction<'_>,
    commands: &[Command],
    messages: &mut Messages<'_>,
    task: CompletedTask<'_>,
) -> Result<Outcome, BadCommand> {
    let CompletedTask { completed_event_id, identity, .. } = task;
    let mut started_children = BTreeSet::new();
    let mut outcome = Outcome::default();
    let mut eager = Vec::new();
    let mut memo_bytes = None;
    let mut attribute_sizes = None;

    for (place, command) in commands.iter().enumerate() {
        if !tx.execution.is_running() {
            break;
        }

        let kind = command.command_type();
        let Some(attributes) =
            command.attributes.as_ref().filter(|attributes| fits(kind, attributes))
        else {
            return Err(missing_attributes(kind));
        };
        if tx.unseen > 0 && is_close(kind) && !mutant::is(Mutant::UnseenEventsDroppedAtClose) {
            return Err(BadCommand::new(Cause::UnhandledCommand, ""));
        }

        let rejected = task.namespaces.rejected_attributes.get(&place).map(String::as_str);
        tx.group_markers.clone_from(&command.event_group_markers);
        match attributes {
            Attrs::ScheduleActivityTaskCommandAttributes(a) => {
                let scheduled_event_id = activity::schedule(tx, command, a, completed_event_id)?;
                if a.request_eager_execution && tx.ctx.limits.eager_activities {
                    eager.push(scheduled_event_id);
                }
            }
            Attrs::RequestCancelActivityTaskCommandAttributes(a) => {
                outcome.canceled_unstarted_activity |=
                    activity::request_cancel(tx, a, completed_event_id, identity)?;
            }
            Attrs::StartTimerCommandAttributes(a) => {
                timer::start(tx, command, a, completed_event_id)?
            }
            Attrs::CancelTimerCommandAttributes(a) => {
                timer::cancel(tx, a, completed_event_id, identity)?
            }
            Attrs::RecordMarkerCommandAttributes(a) => marker(tx, command, a, completed_event_id)?,
            Attrs::UpsertWorkflowSearchAttributesCommandAttributes(a) => {
                upsert_search_attributes(
                    tx,
                    command,
                    a,
                    completed_event_id,
                    rejected,
                    &mut attribute_sizes,
                )?;
            }
            Attrs::ModifyWorkflowPropertiesCommandAttributes(a) => {
                modify_properties(tx, command, a, completed_event_id, &mut memo_bytes)?;
            }
            Attrs::StartChildWorkflowExecutionCommandAttributes(a) => {
                child::start(tx, command, a, task, rejected)?;
                started_children.insert(a.workflow_id.as_str());
            }
            Attrs::SignalExternalWorkflowExecutionCommandAttributes(a) => {
                external::signal(tx, command, a, task)?;
            }
            Attrs::RequestCancelExternalWorkflowExecutionCommandAttributes(a) => {
                external::cancel(tx, command, a, task, &started_children)?;
            }
            Attrs::ScheduleNexusOperationCommandAttributes(a) => {
                nexus::schedule(tx, command, a, task, rejected)?
            }
            Attrs::RequestCancelNexusOperationCommandAttributes(a) => {
                nexus::request_cancel(tx, command, a, task)?;
            }
            Attrs::CompleteWorkflowExecutionCommandAttributes(a) => {
                complete(tx, command, a, completed_event_id)?;
            }
            Attrs::FailWorkflowExecutionCommandAttributes(a) => {
                fail(tx, command, a, completed_event_id)?
            }
            Attrs::CancelWorkflowExecutionCommandAttributes(a) => {
                let attributes = WorkflowExecutionCanceledEventAttributes {
                    workflow_task_completed_event_id: completed_event_id,
                    details: a.details.clone(),
                };
                close(
                    tx,
                    command,
                    Attributes::WorkflowExecutionCanceledEventAttributes(attributes),
                );
            }
            Attrs::ContinueAsNewWorkflowExecutionCommandAttributes(a) => {
                continue_as_new::by_command(tx, command, a, completed_event_id, rejected)?;
            }
            Attrs::ProtocolMessageCommandAttributes(a) => messages.command(tx, a)?,
        }
    }
    messages.rest(tx)?;

    if tx.execution.is_running() && !tx.execution.is_paused() {
        for scheduled_event_id in eager {
            let request_id = activity::eager_request_id(tx, &task, scheduled_event_id);
            let started = activity::start_eagerly(tx, scheduled_event_id, &request_id, &task);
            outcome.eager_activities.extend(started);
        }
    }
    Ok(outcome)
}

fn missing_attributes(kind: CommandType) -> BadCommand {
    use CommandType as T;
    let cause = match kind {
        T::ScheduleActivityTask => Cause::BadScheduleActivityAttributes,
        T::RequestCancelActivityTask => Cause::BadRequestCancelActivityAttributes,
        T::StartTimer => Cause::BadStartTimerAttributes,
        T::CancelTimer => Cause::BadCancelTimerAttributes,
        T::RecordMarker => Cause::BadRecordMarkerAttributes,
        T::CompleteWorkflowExecution => Cause::BadCompleteWorkflowExecutionAttributes,
        T::FailWorkflowExecution => Cause::BadFailWorkflowExecutionAttributes,
        T::CancelWorkflowExecution => Cause::BadCancelWorkflowExecutionAttributes,
        T::ContinueAsNewWorkflowExecution => Cause::BadContinueAsNewAttributes,
        T::UpsertWorkflowSearchAttributes => Cause::BadSearchAttributes,
        T::StartChildWorkflowExecution => Cause::BadStartChildExecutionAttributes,
        T::SignalExternalWorkflowExecution => Cause::BadSignalWorkflowExecutionAttributes,
        T::RequestCancelExternalWorkflowExecution => {
            Cause::BadRequestCancelExternalWorkflowExecutionAttributes
        }
        T::ScheduleNexusOperation => Cause::BadScheduleNexusOperationAttributes,
        T::RequestCancelNexusOperation => Cause::BadRequestCancelNexusOperationAttributes,
        T::ModifyWorkflowProperties => Cause::BadModifyWorkflowPropertiesAttributes,
        T::ProtocolMessage => Cause::BadUpdateWorkflowExecutionMessage,
        _ => Cause::Unspecified,
    };

    let name = go_name(kind);
    BadCommand::new(cause, format!("{name}CommandAttributes is not set on {name}Command."))
}

fn marker(
    tx: &mut Transaction<'_>,
    command: &Command,
    a: &RecordMarkerCommandAttributes,
    completed_event_id: i64,
) -> Result<(), BadCommand> {
    let cause = Cause::BadRecordMarkerAttributes;
    if a.marker_name.is_empty() {
        return Err(BadCommand::new(cause, "MarkerName is not set on RecordMarkerCommand."));
    }
    if a.marker_name.len() > tx.ctx.limits.id_bytes_max {
        return Err(BadCommand::new(
            cause,
            too_long("MarkerName", "RecordMarker", &a.marker_name, tx.ctx.limits),
        ));
    }
    let bytes = a.details.values().map(Message::encoded_len).sum();
    check_size(bytes, tx.ctx.limits, cause, "RecordMarkerCommandAttributes.Details")?;

    let attributes = Attributes::MarkerRecordedEventAttributes(MarkerRecordedEventAttributes {
        marker_name: a.marker_name.clone(),
        details: a.details.clone(),
        workflow_task_completed_event_id: completed_event_id,
        header: a.header.clone(),
        failure: a.failure.clone(),
    });
    tx.full_event(tx.now(), attributes, command.user_metadata.clone(), Vec::new());
    Ok(())
}

fn upsert_search_attributes(
    tx: &mut Transaction<'_>,
    command: &Command,
    a: &UpsertWorkflowSearchAttributesCommandAttributes,
    completed_event_id: i64,
    rejected: Option<&str>,
    sizes: &mut Option<attributes::Sizes>,
) -> Result<(), BadCommand> {
    let cause = Cause::BadSearchAttributes;
    let Some(search_attributes) = &a.search_attributes else {
        return Err(BadCommand::new(
            cause,
            "SearchAttributes is not set on UpsertWorkflowSearchAttributesCommand.",
        ));
    };
    if search_attributes.indexed_fields.is_empty() {
        return Err(BadCommand::new(
            cause,
            "IndexedFields is not set on UpsertWorkflowSearchAttributesCommand.",
        ));
    }
    if let Some(why) = rejected {
        return Err(BadCommand::new(cause, why));
    }
    attributes::check_upserted(&tx.execution, search_attributes, tx.ctx.limits, sizes)?;

    let attributes = Attributes::UpsertWorkflowSearchAttributesEventAttributes(
        UpsertWorkflowSearchAttributesEventAttributes {
            workflow_task_completed_event_id: completed_event_id,
            search_attributes: Some(search_attributes.clone()),
        },
    );
    tx.full_event(tx.now(), attributes, command.user_metadata.clone(), Vec::new());
    Ok(())
}

fn modify_properties(
    tx: &mut Transaction<'_>,
    command: &Command,
    a: &ModifyWorkflowPropertiesCommandAttributes,
    completed_event_id: i64,
    memo_bytes: &mut Option<usize>,
) -> Result<(), BadCommand> {
    let cause = Cause::BadModifyWorkflowPropertiesAttributes;
    let Some(memo) = &a.upserted_memo else {
        return Err(BadCommand::new(
            cause,
            "UpsertedMemo is not set on ModifyWorkflowPropertiesCommand.",
        ));
    };
    if memo.fields.is_empty() {
        let message = "UpsertedMemo.Fields is not set on ModifyWorkflowPropertiesCommand.";
        return Err(BadCommand::new(cause, message));
    }

    let limits = tx.ctx.limits;
    if memo.encoded_len() > limits.blob_bytes_max {
        return Err(BadCommand::too_large(
            cause,
            "ModifyWorkflowPropertiesCommandAttributes exceeds size limit.",
        ));
    }

    // Only the first such command of a task measures the whole memo.
    let known = &tx.execution.visible.memo;
    let before = memo_bytes
        .unwrap_or_else(|| known.iter().map(|(name, value)| field_bytes(name, &value.0)).sum());
    let after = memo.fields.iter().fold(before, |bytes, (name, value)| {
        let replaced = known.get(name).map_or(0, |value| field_bytes(name, &value.0));
        bytes - replaced + if is_null(value) { 0 } else { field_bytes(name, value) }
    });
    *memo_bytes = Some(after);
    if after > limits.memo_bytes_max {
        return Err(BadCommand::too_large(
            cause,
            "ModifyWorkflowPropertiesCommandAttributes. Memo exceeds size limit.",
        ));
    }

    let attributes = Attributes::WorkflowPropertiesModifiedEventAttributes(
        WorkflowPropertiesModifiedEventAttributes {
            workflow_task_completed_event_id: completed_event_id,
            upserted_memo: Some(memo.clone()),
        },
    );
    tx.full_event(tx.now(), attributes, command.user_metadata.clone(), Vec::new());
    Ok(())
}

fn close(tx: &mut Transaction<'_>, command: &Command, attributes: Attributes) {
    tx.full_event(tx.now(), attributes, command.user_metadata.clone(), Vec::new());
    terminate::closed(tx);
}

fn complete(
    tx: &mut Transaction<'_>,
    command: &Command,
    a: &CompleteWorkflowExecutionCommandAttributes,
    completed_event_id: i64,
) -> Result<(), BadCommand> {
    let bytes = a.result.as_ref().map_or(0, Message::encoded_len);
    let what = "CompleteWorkflowExecutionCommandAttributes.Result";
    // Temporal uses this cause here, and clients may depend on it.
    check_size(bytes, tx.ctx.limits, Cause::BadScheduleActivityAttributes, what)?;

    let attributes = WorkflowExecutionCompletedEventAttributes {
        result: a.result.clone(),
        workflow_task_completed_event_id: completed_event_id,
        new_execution_run_id: continue_as_new::cron(tx, a.result.clone(), None),
    };
    close(tx, command, Attributes::WorkflowExecutionCompletedEventAttributes(attributes));
    Ok(())
}

fn fail(
    tx: &mut Transaction<'_>,
    command: &Command,
    a: &FailWorkflowExecutionCommandAttributes,
    completed_event_id: i64,
) -> Result<(), BadCommand> {
    let cause = Cause::BadFailWorkflowExecutionAttributes;
    let Some(failure) = &a.failure else {
        return Err(BadCommand::new(cause, "Failure is not set on FailWorkflowExecutionCommand."));
    };
    let what = "FailWorkflowExecutionCommandAttributes.Failure";
    check_size(failure.encoded_len(), tx.ctx.limits, cause, what)?;

    let execution = &tx.execution;
    let policy = execution.start.retry_policy.as_ref();
    let next =
        retry::next(policy, execution.start.attempt, execution.expiration(), failure, tx.now());
    let (retry_state, new_run_id) = match next {
        Next::Retry { after } => {
            (RetryState::InProgress, continue_as_new::retry(tx, after, failure.clone()))
        }
        Next::Stop(state) => (state, continue_as_new::cron(tx, None, Some(failure.clone()))),
    };

    let attributes = WorkflowExecutionFailedEventAttributes {
        failure: Some(failure.clone()),
        retry_state: retry_state as i32,
        workflow_task_completed_event_id: completed_event_id,
        new_execution_run_id: new_run_id,
    };
    close(tx, command, Attributes::WorkflowExecutionFailedEventAttributes(attributes));
    terminate::report_failure(tx, failure, retry_state);
    Ok(())
}

#[cfg(test)]
mod tests {
    use everlog_proto::api::common::v1::{Memo, Payload};

    use super::*;

    #[test]
    fn memo_field_sizes_add_up_to_the_memo_size() {
        let value = |bytes: usize| Payload { data: vec![7; bytes], ..Payload::default() };
        let fields = [("", 0), ("a", 0), ("b", 1), ("c", 127), ("d", 128), ("e", 40_000)];
        let fields = fields.map(|(name, bytes)| (name.repeat(bytes.max(1)), value(bytes)));
        let bytes = fields.iter().map(|(name, value)| field_bytes(name, value)).sum::<usize>();
        assert_eq!(bytes, Memo { fields: fields.into() }.encoded_len());
    }
}
