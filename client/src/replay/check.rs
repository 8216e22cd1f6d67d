//! Comparing what the code asks for with what it asked for the first time.

use std::collections::{BTreeMap, HashMap};

use everlog_proto::api::common::v1::{Payload, WorkflowExecution};
use everlog_proto::api::enums::v1::EventType;
use everlog_proto::api::history::v1::HistoryEvent;
use everlog_proto::api::history::v1::history_event::Attributes;
use serde_json::Value;

use super::command::{Command, Target};
use super::history::Closing;
use super::marker::{self, Marker};
use super::seq::Seq;
use super::update::Update;
use crate::codec::protobuf::comparable;

/// So much of an input is shown where it differs.
const SHOWN_CHARACTERS_MAX: usize = 200;
/// The search attribute in which the official SDKs list the patches of a run.
const PATCHES_ATTRIBUTE: &str = "TemporalChangeVersion";

/// The place where the code of a workflow and its history part.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Divergence {
    /// The event at which they part.
    pub event_id: i64,
    /// What the history has there.
    pub recorded: String,
    /// What the code asks for instead.
    pub produced: String,
    /// The last durable call of the code before that.
    pub after: String,
}

impl std::fmt::Display for Divergence {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { event_id, recorded, produced, after } = self;
        write!(
            f,
            "non-deterministic workflow: the history has {recorded} (event {event_id}), but the code now \
             produces {produced} (last durable call: {after})"
        )
    }
}

impl std::error::Error for Divergence {}

/// Compares in order. Returns the numbers of the futures that the events began, with the events' ids.
pub(crate) fn check(
    produced: &[Command],
    recorded: &Closing,
    after: &str,
) -> Result<Vec<(Seq, i64)>, Box<Divergence>> {
    let diverge = |event_id, recorded: String, produced: String| {
        Err(Box::new(Divergence { event_id, recorded, produced, after: after.to_owned() }))
    };
    let mut begun = Vec::new();
    let mut commands = produced.iter().peekable();
    for event in &recorded.commands {
        // A patch that the history marks as deprecated may have left the code; one that the code calls
        // deprecated may never have been in the history.
        while let Some(Command::Patch { deprecated: true, .. }) = commands.peek() {
            if commands.peek().is_some_and(|command| fits(command, event)) {
                break;
            }
            commands.next();
        }
        match commands.peek() {
            Some(command) if fits(command, event) => {
                if let Some((recorded, produced)) = other_input(command, event) {
                    return diverge(event.event_id, recorded, produced);
                }
                begun.extend(command.begins().map(|seq| (seq, event.event_id)));
                commands.next();
            }
            _ if needs_no_command(event) => {}
            Some(command) => {
                let at = command.input().map(|(_, at)| format!(" at {}:{}", at.file(), at.line()));
                return diverge(
                    event.event_id,
                    describe(event),
                    format!("{command}{}", at.unwrap_or_default()),
                );
            }
            None => return diverge(event.event_id, describe(event), "nothing".into()),
        }
    }
    match commands.find(|command| !matches!(command, Command::Patch { deprecated: true, .. })) {
        None => Ok(begun),
        Some(command) => diverge(recorded.last_event_id(), "no further command".into(), command.to_string()),
    }
}

/// What an event is, in a few words.
pub(crate) fn describe(event: &HistoryEvent) -> String {
    let kind = match EventType::try_from(event.event_type) {
        Ok(kind) => camel(kind.as_str_name().trim_start_matches("EVENT_TYPE_")),
        Err(_) => format!("event type {}", event.event_type),
    };
    let detail = match &event.attributes {
        Some(Attributes::TimerStartedEventAttributes(a)) => format!("id {}", a.timer_id),
        Some(Attributes::TimerFiredEventAttributes(a)) => format!("id {}", a.timer_id),
        Some(Attributes::TimerCanceledEventAttributes(a)) => format!("id {}", a.timer_id),
        Some(Attributes::ActivityTaskScheduledEventAttributes(a)) => {
            let name = a.activity_type.as_ref().map_or("", |kind| kind.name.as_str());
            format!("{name}, id {}", a.activity_id)
        }
        Some(Attributes::MarkerRecordedEventAttributes(a)) => {
            marker::read(event).map_or_else(|| a.marker_name.clone(), |marker| marker.to_string())
        }
        Some(Attributes::ActivityTaskCancelRequestedEventAttributes(a)) => {
            format!("of event {}", a.scheduled_event_id)
        }
        Some(Attributes::NexusOperationScheduledEventAttributes(a)) => {
            format!("{}/{}", a.service, a.operation)
        }
        Some(Attributes::StartChildWorkflowExecutionInitiatedEventAttributes(a)) => {
            format!("{}, id {}", a.workflow_type.as_ref().map_or("", |kind| &kind.name), a.workflow_id)
        }
        Some(Attributes::SignalExternalWorkflowExecutionInitiatedEventAttributes(a)) => {
            format!("{}, {:?}", id_of(a.workflow_execution.as_ref()), a.signal_name)
        }
        Some(Attributes::RequestCancelExternalWorkflowExecutionInitiatedEventAttributes(a)) => {
            id_of(a.workflow_execution.as_ref()).to_owned()
        }
        Some(Attributes::WorkflowExecutionUpdateAcceptedEventAttributes(a)) => {
            format!("{:?}, id {}", Update::from_history(a).input().0, a.protocol_instance_id)
        }
        Some(Attributes::WorkflowExecutionUpdateCompletedEventAttributes(a)) => {
            a.meta.as_ref().map(|meta| meta.update_id.clone()).unwrap_or_default()
        }
        _ => String::new(),
    };
    if detail.is_empty() { kind } else { format!("{kind}({detail})") }
}

/// A deprecated patch, or the list of patches that an official SDK writes behind each.
fn needs_no_command(event: &HistoryEvent) -> bool {
    match &event.attributes {
        Some(Attributes::UpsertWorkflowSearchAttributesEventAttributes(a)) => {
            a.search_attributes.as_ref().is_some_and(|set| set.indexed_fields.keys().eq([PATCHES_ATTRIBUTE]))
        }
        _ => matches!(marker::read(event), Some(Marker::Patch { deprecated: true, .. })),
    }
}

/// What an activity or another workflow was given and is given now, if these differ: the recorded outcome would be that
/// of another call. A field that the code has gained since is no difference.
fn other_input(command: &Command, event: &HistoryEvent) -> Option<(String, String)> {
    let (produced, at) = command.input()?;
    let recorded = match event.attributes.as_ref()? {
        Attributes::ActivityTaskScheduledEventAttributes(scheduled) => &scheduled.input.as_ref()?.payloads,
        Attributes::StartChildWorkflowExecutionInitiatedEventAttributes(initiated) => {
            &initiated.input.as_ref()?.payloads
        }
        Attributes::SignalExternalWorkflowExecutionInitiatedEventAttributes(sent) => {
            &sent.input.as_ref()?.payloads
        }
        Attributes::NexusOperationScheduledEventAttributes(scheduled) => {
            std::slice::from_ref(scheduled.input.as_ref()?)
        }
        _ => match marker::read(event)? {
            Marker::Local { input, .. } => &input?.payloads,
            _ => return None,
        },
    };
    let same = |(recorded, produced): (&Payload, &Payload)| {
        recorded.data == produced.data
            || matches!((comparable(recorded), comparable(produced)), (Some(r), Some(p)) if has(&p, &r))
    };
    if recorded.len() <= produced.len() && recorded.iter().zip(produced).all(same) {
        return None;
    }
    let shown = |input: &[Payload]| {
        let texts = input.iter().map(|payload| String::from_utf8_lossy(&payload.data));
        texts.collect::<Vec<_>>().join(", ").chars().take(SHOWN_CHARACTERS_MAX).collect::<String>()
    };
    Some((
        format!("{} with the input {}", describe(event), shown(recorded)),
        format!("{command} with the input {} at {}:{}", shown(produced), at.file(), at.line()),
    ))
}

fn id_of(execution: Option<&WorkflowExecution>) -> &str {
    execution.map_or("", |execution| execution.workflow_id.as_str())
}

/// Whether a value has all that another one has.
fn has(value: &Value, other: &Value) -> bool {
    match (value, other) {
        (Value::Object(value), Value::Object(other)) => {
            other.iter().all(|(name, other)| value.get(name).is_some_and(|value| has(value, other)))
        }
        (Value::Array(value), Value::Array(other)) => {
            value.len() == other.len() && value.iter().zip(other).all(|(value, other)| has(value, other))
        }
        (value, other) => value == other,
    }
}

/// Whether `event` is what `command` leaves in a history.
fn fits(command: &Command, event: &HistoryEvent) -> bool {
    let Some(attributes) = &event.attributes else { return false };
    match (command, attributes) {
        (Command::StartTimer { seq, .. }, Attributes::TimerStartedEventAttributes(a)) => {
            a.timer_id == seq.to_string()
        }
        (Command::CancelTimer { seq }, Attributes::TimerCanceledEventAttributes(a)) => {
            a.timer_id == seq.to_string()
        }
        (Command::ScheduleActivity(s), Attributes::ActivityTaskScheduledEventAttributes(a)) => {
            a.activity_id == s.seq.to_string() && a.activity_type.as_ref().is_some_and(|t| t.name == s.name)
        }
        (
            Command::CancelActivity { scheduled_event_id, .. },
            Attributes::ActivityTaskCancelRequestedEventAttributes(a),
        ) => a.scheduled_event_id == *scheduled_event_id,
        (Command::StartChild(s), Attributes::StartChildWorkflowExecutionInitiatedEventAttributes(a)) => {
            a.workflow_id == s.attributes.workflow_id && a.workflow_type == s.attributes.workflow_type
        }
        (
            Command::SignalExternal(s),
            Attributes::SignalExternalWorkflowExecutionInitiatedEventAttributes(a),
        ) => id_of(a.workflow_execution.as_ref()) == s.target.workflow_id && a.signal_name == s.name,
        (
            Command::CancelChild { id, .. }
            | Command::CancelExternal { target: Target { workflow_id: id, .. }, .. },
            Attributes::RequestCancelExternalWorkflowExecutionInitiatedEventAttributes(a),
        ) => id_of(a.workflow_execution.as_ref()) == id,
        (Command::ScheduleOperation(s), Attributes::NexusOperationScheduledEventAttributes(a)) => {
            let asked = &s.attributes;
            (&a.endpoint, &a.service, &a.operation) == (&asked.endpoint, &asked.service, &asked.operation)
        }
        (
            Command::CancelOperation { scheduled_event_id, .. },
            Attributes::NexusOperationCancelRequestedEventAttributes(a),
        ) => a.scheduled_event_id == *scheduled_event_id,
        (Command::AcceptUpdate(update), Attributes::WorkflowExecutionUpdateAcceptedEventAttributes(a)) => {
            a.protocol_instance_id == update.id
        }
        (
            Command::AnswerUpdate { id, .. },
            Attributes::WorkflowExecutionUpdateCompletedEventAttributes(a),
        ) => a.meta.as_ref().is_some_and(|meta| meta.update_id == *id),
        (_, Attributes::MarkerRecordedEventAttributes(_)) => match (command, &marker::read(event)) {
            (Command::Patch { id, .. }, Some(Marker::Patch { id: recorded, .. })) => id == recorded,
            (Command::Value { seq, name, .. }, Some(Marker::Value { seq: at, name: recorded, .. })) => {
                (seq, name) == (at, recorded)
            }
            (Command::LocalResult { seq, call, .. }, Some(Marker::Local { seq: at, name, .. })) => {
                (seq, &call.name) == (at, name)
            }
            _ => false,
        },
        (Command::SearchAttributes(fields), Attributes::UpsertWorkflowSearchAttributesEventAttributes(a)) => {
            a.search_attributes.as_ref().is_some_and(|set| same_names(fields, &set.indexed_fields))
        }
        (Command::Memo(fields), Attributes::WorkflowPropertiesModifiedEventAttributes(a)) => {
            a.upserted_memo.as_ref().is_some_and(|memo| same_names(fields, &memo.fields))
        }
        (Command::Complete(_), Attributes::WorkflowExecutionCompletedEventAttributes(_))
        | (Command::Fail(_), Attributes::WorkflowExecutionFailedEventAttributes(_))
        | (Command::CancelWorkflow, Attributes::WorkflowExecutionCanceledEventAttributes(_)) => true,
        (Command::ContinueAsNew(next), Attributes::WorkflowExecutionContinuedAsNewEventAttributes(a)) => {
            a.workflow_type.as_ref().is_some_and(|kind| kind.name == next.workflow)
        }
        _ => false,
    }
}

fn same_names(produced: &BTreeMap<String, Payload>, recorded: &HashMap<String, Payload>) -> bool {
    recorded.len() == produced.len() && produced.keys().all(|name| recorded.contains_key(name))
}

/// `TimerStarted` of `TIMER_STARTED`.
fn camel(name: &str) -> String {
    name.split('_')
        .flat_map(|word| {
            let (first, rest) = word.split_at(word.len().min(1));
            first.chars().chain(rest.to_ascii_lowercase().chars().collect::<Vec<_>>())
        })
        .collect()
}
