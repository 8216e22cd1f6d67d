//! Name resolution for queries, and extraction of each field's value from a row.

use std::collections::BTreeMap;

use everlog_proto::api::enums::v1::ActivityExecutionStatus;
use everlog_state::base::json::{self, Json};

use super::{
    ValueType,
    attributes::{PROBLEM, QUEUED_TASK},
    datetime, predefined_attributes,
    row::{OperationField, Row},
    system_attributes,
    value::Value,
};

/// Marks system runs. Lists omit them unless the query mentions this attribute.
pub(crate) const NAMESPACE_DIVISION: &str = "TemporalNamespaceDivision";

const RESERVED_PREFIX: &str = "Temporal";
const SCHEDULE_ID: &str = "ScheduleId";
/// The attributes that the row of every schedule has. They are stored with `RESERVED_PREFIX`, so
/// that they differ from all custom attributes.
pub(crate) const SCHEDULE_ATTRIBUTES: [(&str, ValueType); 4] = [
    ("TemporalSchedulePaused", ValueType::Bool),
    ("TemporalScheduleNextActionTime", ValueType::Datetime),
    ("TemporalScheduleRunningWorkflowCount", ValueType::Int),
    ("TemporalScheduleBufferedStartsCount", ValueType::Int),
];

/// A resolved field name.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Field {
    /// The name as written in the query, for error messages.
    pub(super) alias: String,
    pub(super) value_type: ValueType,
    pub(super) source: Source,
}

#[derive(Clone, Debug, PartialEq)]
pub(super) enum Source {
    /// A field of every row, by its name.
    System(&'static str),
    /// The status of a standalone activity or operation, as a keyword.
    StatusName,
    /// A field that only Nexus operations have.
    OperationField(OperationField),
    /// A valid name for which no row has a value.
    Nothing,
    /// A search attribute of the row.
    Attribute(String),
}

impl Field {
    /// Resolves a name in a query over standalone activities, which rename some workflow fields.
    pub(super) fn resolve_of_activity(
        name: &str,
        custom: &BTreeMap<String, ValueType>,
    ) -> Option<Field> {
        let source = match name {
            "ActivityId" => Source::System("WorkflowId"),
            "ActivityType" => Source::System("WorkflowType"),
            "ExecutionStatus" => Source::StatusName,
            "WorkflowType" => Source::Nothing,
            _ => return Field::resolve(name, custom),
        };
        Some(Field { alias: name.to_owned(), value_type: ValueType::Keyword, source })
    }

    /// Resolves a name in a query over standalone Nexus operations.
    pub(super) fn resolve_of_operation(
        name: &str,
        custom: &BTreeMap<String, ValueType>,
    ) -> Option<Field> {
        let field = OperationField::ALL.into_iter().find(|field| field.key() == name);
        let source = match (name, field) {
            (_, Some(field)) => Source::OperationField(field),
            ("OperationId", _) => Source::System("WorkflowId"),
            ("ExecutionStatus", _) => Source::StatusName,
            ("WorkflowType" | "TaskQueue", _) => Source::Nothing,
            _ => return Field::resolve(name, custom),
        };
        Some(Field { alias: name.to_owned(), value_type: ValueType::Keyword, source })
    }

    /// Resolves a name in a query over schedules.
    pub(super) fn resolve_of_schedule(
        name: &str,
        custom: &BTreeMap<String, ValueType>,
    ) -> Option<Field> {
        Field::resolve(name, custom).or_else(|| {
            let is_named =
                |stored: &str| stored == name || stored.strip_prefix(RESERVED_PREFIX) == Some(name);
            let (stored, value_type) =
                SCHEDULE_ATTRIBUTES.into_iter().find(|(stored, _)| is_named(stored))?;
            Some(Field {
                alias: name.to_owned(),
                value_type,
                source: Source::Attribute(stored.to_owned()),
            })
        })
    }

    /// Resolves a name in a query over workflows. Tries system, custom and predefined attributes in
    /// this order, and then adds or removes the prefix `Temporal`.
    pub(super) fn resolve(name: &str, custom: &BTreeMap<String, ValueType>) -> Option<Field> {
        let (source, value_type) = system(name)
            .or_else(|| Some((Source::Attribute(name.to_owned()), *custom.get(name)?)))
            .or_else(|| predefined(name))
            .or_else(|| predefined(&format!("{RESERVED_PREFIX}{name}")))
            .or_else(|| {
                let short = name.strip_prefix(RESERVED_PREFIX)?;
                system(short).or_else(|| predefined(short)).or_else(|| schedule_id(short))
            })
            .or_else(|| schedule_id(name))?;
        Some(Field { alias: name.to_owned(), value_type, source })
    }

    pub(super) fn is_system(&self, name: &str) -> bool {
        matches!(&self.source, Source::System(field) if *field == name)
    }

    pub(super) fn is_status_name(&self) -> bool {
        self.source == Source::StatusName
    }

    pub(super) fn is_namespace_division(&self) -> bool {
        matches!(&self.source, Source::Attribute(name) if name == NAMESPACE_DIVISION)
    }

    /// Whether schedules have this field: their id, one of their own attributes, or a custom
    /// attribute.
    pub(super) fn is_of_schedules(&self, custom: &BTreeMap<String, ValueType>) -> bool {
        match &self.source {
            Source::System(_) => self.alias == SCHEDULE_ID,
            Source::StatusName | Source::OperationField(_) | Source::Nothing => false,
            Source::Attribute(name) => {
                SCHEDULE_ATTRIBUTES.iter().any(|(own, _)| own == name) || custom.contains_key(name)
            }
        }
    }

    pub(super) fn value(&self, row: &Row) -> Option<Value> {
        match &self.source {
            Source::System(name) => system_value(name, row),
            Source::StatusName => Some(Value::Text(standalone_status_name(row.status).to_owned())),
            Source::OperationField(field) => row.of_operation(*field).map(Value::Text),
            Source::Nothing => None,
            Source::Attribute(name) => attribute_value(name, self.value_type, row),
        }
    }
}

/// The name of a standalone status in queries. Operations use the same numbers as activities.
fn standalone_status_name(status: i32) -> &'static str {
    match ActivityExecutionStatus::try_from(status).unwrap_or_default() {
        ActivityExecutionStatus::Unspecified => "Unspecified",
        ActivityExecutionStatus::Running => "Running",
        ActivityExecutionStatus::Completed => "Completed",
        ActivityExecutionStatus::Failed => "Failed",
        ActivityExecutionStatus::Canceled => "Canceled",
        ActivityExecutionStatus::Terminated => "Terminated",
        ActivityExecutionStatus::TimedOut => "TimedOut",
        ActivityExecutionStatus::Paused => "Paused",
    }
}

fn system(name: &str) -> Option<(Source, ValueType)> {
    let (name, value_type) = system_attributes().iter().find(|(system, _)| *system == name)?;
    Some((Source::System(name), *value_type))
}

fn predefined(name: &str) -> Option<(Source, ValueType)> {
    if [PROBLEM, QUEUED_TASK].contains(&name) {
        return Some((Source::Attribute(name.to_owned()), ValueType::KeywordList));
    }
    let (name, value_type) =
        predefined_attributes().iter().find(|(predefined, _)| *predefined == name)?;
    Some((Source::Attribute((*name).to_owned()), *value_type))
}

/// The row of a schedule stores the schedule id as its workflow id.
fn schedule_id(name: &str) -> Option<(Source, ValueType)> {
    if name == SCHEDULE_ID { system("WorkflowId") } else { None }
}

pub(super) fn system_value(name: &str, row: &Row) -> Option<Value> {
    let text = |text: &str| Some(Value::Text(text.to_owned()));
    let closed =
        |number: fn(&super::row::Closed) -> i64| row.closed.as_ref().map(number).map(Value::Int);

    match name {
        "WorkflowId" => text(&row.workflow_id),
        "RunId" => text(&row.run_id),
        "WorkflowType" => text(&row.workflow_type),
        "TaskQueue" => text(&row.task_queue),
        "StartTime" => Some(Value::Int(row.start_time)),
        "ExecutionTime" => Some(Value::Int(row.execution_time)),
        "CloseTime" => row.close_time.map(Value::Int),
        // Compared by number, as in Temporal, which defines the result of `>`.
        "ExecutionStatus" => Some(Value::Int(i64::from(row.status))),
        "ExecutionDuration" => row.execution_duration().map(Value::Int),
        "HistoryLength" => closed(|closed| closed.history_length),
        "HistorySizeBytes" => closed(|closed| closed.history_size_bytes),
        "StateTransitionCount" => closed(|closed| closed.state_transition_count),
        "ParentWorkflowId" => row.parent.as_ref().and_then(|parent| text(&parent.workflow_id)),
        "ParentRunId" => row.parent.as_ref().and_then(|parent| text(&parent.run_id)),
        "RootWorkflowId" => text(&row.root_workflow_id),
        "RootRunId" => text(&row.root_run_id),
        _ => None,
    }
}

/// Decodes a search attribute. A value of the wrong type counts as absent.
fn attribute_value(name: &str, value_type: ValueType, row: &Row) -> Option<Value> {
    let json = json::parse(&row.search_attribute(name)?.data)?;
    // Some clients wrap every value in a list.
    let json = match json {
        Json::List(mut values) if value_type != ValueType::KeywordList && values.len() == 1 => {
            values.remove(0)
        }
        json => json,
    };

    Some(match (value_type, json) {
        (ValueType::Keyword | ValueType::Text, Json::Text(text)) => Value::Text(text),
        (ValueType::Int, Json::Number(number)) => Value::Int(number.parse().ok()?),
        (ValueType::Double, Json::Number(number)) => Value::Double(number.parse().ok()?),
        (ValueType::Bool, Json::Bool(value)) => Value::Bool(value),
        (ValueType::Datetime, Json::Text(text)) => Value::Int(datetime::parse(&text)?),
        (ValueType::KeywordList, Json::Text(text)) => Value::List(vec![text]),
        (ValueType::KeywordList | ValueType::Keyword | ValueType::Text, Json::List(values))
            if !values.is_empty() =>
        {
            let text = |value: Json| if let Json::Text(text) = value { Some(text) } else { None };
            Value::List(values.into_iter().map(text).collect::<Option<_>>()?)
        }
        _ => return None,
    })
}
