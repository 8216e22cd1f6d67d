//! Search attributes that every namespace has, and the types of their values.

use std::fmt;

use everlog_proto::api::enums::v1::IndexedValueType;

/// The type of a search attribute.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ValueType {
    Text,
    Keyword,
    Int,
    Double,
    Bool,
    Datetime,
    KeywordList,
}

/// System attributes, which are fields of the visibility row.
const SYSTEM: [(&str, ValueType); 16] = [
    ("WorkflowId", ValueType::Keyword),
    ("RunId", ValueType::Keyword),
    ("WorkflowType", ValueType::Keyword),
    ("StartTime", ValueType::Datetime),
    ("ExecutionTime", ValueType::Datetime),
    ("CloseTime", ValueType::Datetime),
    ("ExecutionStatus", ValueType::Keyword),
    ("TaskQueue", ValueType::Keyword),
    ("HistoryLength", ValueType::Int),
    ("ExecutionDuration", ValueType::Int),
    ("StateTransitionCount", ValueType::Int),
    ("HistorySizeBytes", ValueType::Int),
    ("ParentWorkflowId", ValueType::Keyword),
    ("ParentRunId", ValueType::Keyword),
    ("RootWorkflowId", ValueType::Keyword),
    ("RootRunId", ValueType::Keyword),
];

/// Predefined attributes, which are set by the system but stored like custom ones.
const PREDEFINED: [(&str, ValueType); 19] = [
    ("TemporalChangeVersion", ValueType::KeywordList),
    ("BinaryChecksums", ValueType::KeywordList),
    ("BuildIds", ValueType::KeywordList),
    ("BatcherNamespace", ValueType::Keyword),
    ("BatcherUser", ValueType::Keyword),
    ("TemporalScheduledStartTime", ValueType::Datetime),
    ("TemporalScheduledById", ValueType::Keyword),
    ("TemporalSchedulePaused", ValueType::Bool),
    ("TemporalNamespaceDivision", ValueType::Keyword),
    ("TemporalPauseInfo", ValueType::KeywordList),
    (REPORTED_PROBLEMS, ValueType::KeywordList),
    ("TemporalWorkerDeploymentVersion", ValueType::Keyword),
    ("TemporalWorkflowVersioningBehavior", ValueType::Keyword),
    ("TemporalWorkerDeployment", ValueType::Keyword),
    ("TemporalUsedWorkerDeploymentVersions", ValueType::KeywordList),
    ("TemporalExternalPayloadCount", ValueType::Int),
    ("TemporalExternalPayloadSizeBytes", ValueType::Int),
    (PRIORITY_KEY, ValueType::Int),
    (FAIRNESS_KEY, ValueType::Keyword),
];

/// The groups of `everlog problems` that a run is in. A keyword list that only filters can see.
pub const PROBLEM: &str = "EverlogProblem";
/// The queues in which a run has a task. Like [`PROBLEM`], but computed while a query runs.
pub const QUEUED_TASK: &str = "EverlogQueuedTask";

pub const REPORTED_PROBLEMS: &str = "TemporalReportedProblems";
pub(super) const PRIORITY_KEY: &str = "TemporalPriorityKey";
pub(super) const FAIRNESS_KEY: &str = "TemporalFairnessKey";

/// The predefined attributes that Temporal does not let clients set.
const READ_ONLY: [&str; 6] = [
    "TemporalWorkerDeploymentVersion",
    "TemporalWorkflowVersioningBehavior",
    "TemporalWorkerDeployment",
    "TemporalUsedWorkerDeploymentVersions",
    "TemporalExternalPayloadCount",
    "TemporalExternalPayloadSizeBytes",
];

/// Whether only the server may set this attribute.
pub fn is_read_only(name: &str) -> bool {
    READ_ONLY.contains(&name) || SYSTEM.iter().any(|(system, _)| *system == name)
}

pub fn system_attributes() -> &'static [(&'static str, ValueType)] {
    &SYSTEM
}

pub fn predefined_attributes() -> &'static [(&'static str, ValueType)] {
    &PREDEFINED
}

impl ValueType {
    pub fn from_api(value: i32) -> Option<ValueType> {
        Some(match IndexedValueType::try_from(value).ok()? {
            IndexedValueType::Unspecified => return None,
            IndexedValueType::Text => ValueType::Text,
            IndexedValueType::Keyword => ValueType::Keyword,
            IndexedValueType::Int => ValueType::Int,
            IndexedValueType::Double => ValueType::Double,
            IndexedValueType::Bool => ValueType::Bool,
            IndexedValueType::Datetime => ValueType::Datetime,
            IndexedValueType::KeywordList => ValueType::KeywordList,
        })
    }

    pub fn api(self) -> i32 {
        let value = match self {
            ValueType::Text => IndexedValueType::Text,
            ValueType::Keyword => IndexedValueType::Keyword,
            ValueType::Int => IndexedValueType::Int,
            ValueType::Double => IndexedValueType::Double,
            ValueType::Bool => IndexedValueType::Bool,
            ValueType::Datetime => IndexedValueType::Datetime,
            ValueType::KeywordList => IndexedValueType::KeywordList,
        };
        value as i32
    }

    pub fn name(self) -> &'static str {
        match self {
            ValueType::Text => "Text",
            ValueType::Keyword => "Keyword",
            ValueType::Int => "Int",
            ValueType::Double => "Double",
            ValueType::Bool => "Bool",
            ValueType::Datetime => "Datetime",
            ValueType::KeywordList => "KeywordList",
        }
    }
}

/// The name used in a payload's `type` metadata and in Temporal's messages.
impl fmt::Display for ValueType {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}
