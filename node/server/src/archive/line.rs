//! The lines of the two datasets. Users query them, so `docs/archival.md` describes each field, and
//! fields are only added.

use std::{borrow::Cow, collections::BTreeMap};

use base64::{Engine as _, prelude::BASE64_STANDARD};
use everlog_engine::visibility::{Closed, Parent, Row, parse_datetime};
use everlog_proto::{
    api::{common::v1::Payload, enums::v1::WorkflowExecutionStatus as Status},
    encode_ordered,
};
use everlog_state::base::payload;
use everlog_types::time::Time;
use prost::Message as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error as _};
use serde_json::{Value, value::RawValue};
use xxhash_rust::xxh3::xxh3_64;

use super::index::Key;

/// The names are those of list filters.
const STATUSES: [(Status, &str); 6] = [
    (Status::Completed, "Completed"),
    (Status::Failed, "Failed"),
    (Status::Canceled, "Canceled"),
    (Status::Terminated, "Terminated"),
    (Status::ContinuedAsNew, "ContinuedAsNew"),
    (Status::TimedOut, "TimedOut"),
];

/// The key of the lines of a run's history.
pub(super) fn history_key(workflow_id: &str, run_id: &str) -> Key {
    (xxh3_64(workflow_id.as_bytes()), xxh3_64(run_id.as_bytes()))
}

/// The key of a run's visibility line. The runs of a workflow are sorted by the latest close first.
pub(super) fn visibility_key(workflow_id: &str, closed: Time) -> Key {
    (xxh3_64(workflow_id.as_bytes()), i64::MAX.abs_diff(closed.0))
}

/// The inverse of [`visibility_key`].
pub(super) fn close_time_of(key: Key) -> Time {
    Time(i64::MAX.wrapping_sub_unsigned(key.1))
}

/// The fields of both kinds of line that tell which run it is about.
#[derive(Deserialize)]
pub(super) struct Subject {
    pub workflow_id: String,
    pub run_id: String,
    history_length: i64,
    /// Missing in the histories that format 22 and earlier have written.
    pub close_time: Option<Rfc3339>,
}

impl Subject {
    /// Whether the line is about this close of its run. After a restore, a run can close again.
    pub(super) fn has_close_of(&self, row: &Row) -> bool {
        self.history_length == row.closed.unwrap_or_default().history_length
            && self.close_time.is_none_or(|time| time.0 == close_time(row))
    }
}

/// Consecutive events of a run.
#[derive(Serialize, Deserialize)]
pub(super) struct HistoryLine<'a> {
    pub workflow_id: Cow<'a, str>,
    pub run_id: Cow<'a, str>,
    pub archive_time: Rfc3339,
    pub history_length: i64,
    pub first_event_id: i64,
    pub close_time: Option<Rfc3339>,
    /// If the message is cut into several lines, the position of this one among them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub part: Option<usize>,
    /// An encoded `History` message.
    pub events: Base64,
}

impl HistoryLine<'_> {
    /// The lines of a page of events. There are several only for a very large event.
    pub(super) fn of_page<'a>(
        row: &'a Row,
        batch: Time,
        first_event_id: i64,
        events: &'a [u8],
    ) -> impl Iterator<Item = HistoryLine<'a>> {
        /// DuckDB rejects a line of more than 16 MiB.
        const PART_BYTES: usize = 8 << 20;

        events.chunks(PART_BYTES).enumerate().map(move |(part, bytes)| HistoryLine {
            workflow_id: row.workflow_id.as_str().into(),
            run_id: row.run_id.as_str().into(),
            archive_time: Rfc3339(batch),
            history_length: row.closed.unwrap_or_default().history_length,
            first_event_id,
            close_time: Some(Rfc3339(close_time(row))),
            part: (events.len() > PART_BYTES).then_some(part),
            events: Base64(bytes.to_vec()),
        })
    }
}

/// The summary of a run.
#[derive(Serialize, Deserialize)]
pub(super) struct VisibilityLine {
    workflow_id: String,
    run_id: String,
    archive_time: Rfc3339,
    workflow_type: String,
    task_queue: String,
    status: String,
    start_time: Rfc3339,
    execution_time: Rfc3339,
    close_time: Rfc3339,
    history_length: i64,
    history_size_bytes: i64,
    state_transition_count: i64,
    first_run_id: String,
    root_workflow_id: String,
    root_run_id: String,
    parent_namespace_id: Option<String>,
    parent_workflow_id: Option<String>,
    parent_run_id: Option<String>,
    /// Raw, so that no depth of a value makes the line unreadable.
    search_attributes: BTreeMap<String, Box<RawValue>>,
    /// Encoded `Payload` messages.
    memo: BTreeMap<String, Base64>,
}

impl VisibilityLine {
    pub(super) fn new(row: &Row, batch: Time) -> VisibilityLine {
        let closed = row.closed.unwrap_or_default();
        let status = STATUSES.iter().find(|(status, _)| *status as i32 == row.status);
        let parent = row.parent.as_ref();
        let attribute = |encoded: &[u8]| {
            let payload = Payload::decode(encoded).ok();
            let value = payload.and_then(|it| serde_json::from_slice::<Value>(&it.data).ok());
            // Written again, since the original may have line breaks.
            serde_json::value::to_raw_value(&value).expect("a value is JSON")
        };

        VisibilityLine {
            workflow_id: row.workflow_id.clone(),
            run_id: row.run_id.clone(),
            archive_time: Rfc3339(batch),
            workflow_type: row.workflow_type.clone(),
            task_queue: row.task_queue.clone(),
            status: status.map_or("", |(_, name)| name).to_owned(),
            start_time: Rfc3339(Time(row.start_time)),
            execution_time: Rfc3339(Time(row.execution_time)),
            close_time: Rfc3339(close_time(row)),
            history_length: closed.history_length,
            history_size_bytes: closed.history_size_bytes,
            state_transition_count: closed.state_transition_count,
            first_run_id: row.first_run_id.clone(),
            root_workflow_id: row.root_workflow_id.clone(),
            root_run_id: row.root_run_id.clone(),
            parent_namespace_id: parent.map(|it| it.namespace_id.to_string()),
            parent_workflow_id: parent.map(|it| it.workflow_id.clone()),
            parent_run_id: parent.map(|it| it.run_id.clone()),
            search_attributes: (row.search_attributes.iter())
                .map(|(name, encoded)| (name.clone(), attribute(encoded)))
                .collect(),
            memo: row.memo.iter().map(|(name, it)| (name.clone(), Base64(it.to_vec()))).collect(),
        }
    }

    /// The row lacks its namespace, and the types of its search attributes.
    pub(super) fn into_row(self) -> Row {
        let status = STATUSES.iter().find(|(_, name)| *name == self.status);
        let attribute =
            |value: Box<RawValue>| encode_ordered(&payload::json(value.get().to_owned())).into();

        Row {
            workflow_id: self.workflow_id,
            run_id: self.run_id,
            workflow_type: self.workflow_type,
            task_queue: self.task_queue,
            status: status.map_or(0, |(status, _)| *status as i32),
            start_time: self.start_time.0.0,
            execution_time: self.execution_time.0.0,
            close_time: Some(self.close_time.0.0),
            closed: Some(Closed {
                history_length: self.history_length,
                history_size_bytes: self.history_size_bytes,
                state_transition_count: self.state_transition_count,
            }),
            first_run_id: self.first_run_id,
            root_workflow_id: self.root_workflow_id,
            root_run_id: self.root_run_id,
            parent: self.parent_workflow_id.map(|workflow_id| Parent {
                namespace_id: self.parent_namespace_id.unwrap_or_default().as_str().into(),
                workflow_id,
                run_id: self.parent_run_id.unwrap_or_default(),
            }),
            search_attributes: (self.search_attributes.into_iter())
                .map(|(name, value)| (name, attribute(value)))
                .collect(),
            memo: self.memo.into_iter().map(|(name, Base64(it))| (name, it.into())).collect(),
            ..Row::default()
        }
    }
}

pub(super) fn close_time(row: &Row) -> Time {
    Time(row.close_time.expect("only closed runs are archived"))
}

#[derive(Clone, Copy)]
pub(super) struct Rfc3339(pub Time);

impl Serialize for Rfc3339 {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&self.0.proto())
    }
}

impl<'de> Deserialize<'de> for Rfc3339 {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let nanos = parse_datetime(&String::deserialize(deserializer)?);
        nanos.map(|nanos| Rfc3339(Time(nanos))).ok_or_else(|| D::Error::custom("invalid time"))
    }
}

pub(super) struct Base64(pub Vec<u8>);

impl Serialize for Base64 {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&BASE64_STANDARD.encode(&self.0))
    }
}

impl<'de> Deserialize<'de> for Base64 {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        BASE64_STANDARD.decode(text).map(Base64).map_err(D::Error::custom)
    }
}
