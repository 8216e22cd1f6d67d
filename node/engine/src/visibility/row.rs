//! The visibility row: the summary of a run that lists filter and return.

use std::collections::{BTreeMap, BTreeSet};

use everlog_proto::{
    api::{
        common::v1::{Memo, Payload, Priority, SearchAttributes, WorkflowExecution, WorkflowType},
        workflow::v1::WorkflowExecutionInfo,
    },
    encode_ordered,
};
use everlog_state::base::{
    codec::{self, CodecError, Proto},
    json::{self, Json},
    payload,
};
use everlog_types::{
    id::NamespaceId,
    time::{Time, proto_duration},
};
use prost::Message;
use serde::{Deserialize, Serialize};

use super::attributes::{FAIRNESS_KEY, PRIORITY_KEY, PROBLEM, QUEUED_TASK};

pub use everlog_state::base::overflow::MEMO_TAG;

const ROW_KIND: u8 = b'V';
const ROW_VERSION: u8 = 1;

/// A visibility row. Stored in format version 1, which must not change.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Row {
    pub namespace_id: NamespaceId,
    pub workflow_id: String,
    pub run_id: String,
    pub workflow_type: String,
    pub task_queue: String,
    /// The API's `WorkflowExecutionStatus`.
    pub status: i32,
    /// Times are nanoseconds since the Unix epoch.
    pub start_time: i64,
    pub execution_time: i64,
    pub close_time: Option<i64>,
    /// Statistics that are set when the run closes.
    pub closed: Option<Closed>,
    /// Deterministically encoded payloads, by name.
    pub memo: BTreeMap<String, Bytes>,
    pub search_attributes: BTreeMap<String, Bytes>,
    pub parent: Option<Parent>,
    pub root_workflow_id: String,
    pub root_run_id: String,
    pub first_run_id: String,
    /// `memo` lacks the memo of the user, which is in the overflow row [`MEMO_TAG`] of the state.
    pub has_large_memo: bool,
}

pub(super) type Bytes = serde_bytes::ByteBuf;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Closed {
    pub history_length: i64,
    pub history_size_bytes: i64,
    pub state_transition_count: i64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Parent {
    pub namespace_id: NamespaceId,
    pub workflow_id: String,
    pub run_id: String,
}

/// A field that only standalone Nexus operations have. It is stored in the `memo` of their rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OperationField {
    Endpoint,
    Service,
    Operation,
    RequestId,
}

impl OperationField {
    pub(super) const ALL: [OperationField; 4] = [
        OperationField::Endpoint,
        OperationField::Service,
        OperationField::Operation,
        OperationField::RequestId,
    ];

    /// The name of the field in rows and in queries.
    pub(crate) fn key(self) -> &'static str {
        match self {
            OperationField::Endpoint => "Endpoint",
            OperationField::Service => "Service",
            OperationField::Operation => "Operation",
            OperationField::RequestId => "RequestId",
        }
    }
}

impl Row {
    /// Converts the row to an entry of a list response.
    pub fn info(&self) -> WorkflowExecutionInfo {
        let closed = self.closed.unwrap_or_default();
        let mut attributes =
            SearchAttributes { indexed_fields: decode_payloads(&self.search_attributes) };
        attributes.indexed_fields.remove(PROBLEM);

        WorkflowExecutionInfo {
            execution: Some(execution(&self.workflow_id, &self.run_id)),
            r#type: Some(WorkflowType { name: self.workflow_type.clone() }),
            start_time: Some(Time(self.start_time).proto()),
            execution_time: Some(Time(self.execution_time).proto()),
            close_time: self.close_time.map(|time| Time(time).proto()),
            execution_duration: self
                .close_time
                .map(|close| proto_duration(Time(close).since(Time(self.execution_time)))),
            status: self.status,
            history_length: closed.history_length,
            history_size_bytes: closed.history_size_bytes,
            state_transition_count: closed.state_transition_count,
            parent_namespace_id: self
                .parent
                .as_ref()
                .map(|p| p.namespace_id.to_string())
                .unwrap_or_default(),
            parent_execution: self.parent.as_ref().map(|p| execution(&p.workflow_id, &p.run_id)),
            root_execution: Some(execution(&self.root_workflow_id, &self.root_run_id)),
            memo: Some(Memo { fields: decode_payloads(&self.memo) }),
            search_attributes: Some(attributes),
            task_queue: self.task_queue.clone(),
            ..WorkflowExecutionInfo::default()
        }
    }

    /// Adds a large memo, given as the encoding of that field of the state.
    pub fn add_memo(&mut self, encoded: &[u8]) -> Result<(), CodecError> {
        let mut memo: BTreeMap<String, Bytes> = codec::decode_body(encoded)?;
        memo.append(&mut self.memo);
        self.memo = memo;
        self.has_large_memo = false;
        Ok(())
    }

    /// Sets the attributes of a priority. Each is absent if the priority leaves it at its default.
    pub(crate) fn with_priority(mut self, priority: Option<&Priority>) -> Row {
        let (key, fairness_key) =
            priority.map_or((0, ""), |it| (it.priority_key, it.fairness_key.as_str()));
        for (name, value) in [
            (PRIORITY_KEY, (key != 0).then(|| payload::attribute("Int", key.to_string()))),
            (FAIRNESS_KEY, (!fairness_key.is_empty()).then(|| payload::keyword(fairness_key))),
        ] {
            match value {
                Some(value) => {
                    self.search_attributes.insert(name.to_owned(), encode_ordered(&value).into())
                }
                None => self.search_attributes.remove(name),
            };
        }
        self
    }

    /// Sets the computed attribute [`QUEUED_TASK`].
    pub(super) fn set_queued_tasks(&mut self, queues: BTreeSet<String>) {
        if !queues.is_empty() {
            self.search_attributes
                .insert(QUEUED_TASK.to_owned(), encode_ordered(&payload::keywords(queues)).into());
        }
    }

    /// The search attribute of this name, as it was set.
    pub(super) fn search_attribute(&self, name: &str) -> Option<Payload> {
        Payload::decode(self.search_attributes.get(name)?.as_slice()).ok()
    }

    /// A field of a standalone Nexus operation's row.
    pub fn of_operation(&self, field: OperationField) -> Option<String> {
        let payload = Payload::decode(self.memo.get(field.key())?.as_slice()).ok()?;
        match json::parse(&payload.data)? {
            Json::Text(text) => Some(text),
            _ => None,
        }
    }

    /// The duration of the run in nanoseconds, or `None` while it is open.
    pub(super) fn execution_duration(&self) -> Option<i64> {
        self.close_time.map(|close| close.saturating_sub(self.execution_time))
    }

    pub fn encode(&self) -> Vec<u8> {
        codec::encode(ROW_KIND, ROW_VERSION, self)
    }

    pub fn decode(bytes: &[u8]) -> Result<Row, CodecError> {
        codec::decode(ROW_KIND, ROW_VERSION, bytes)
    }
}

fn execution(workflow_id: &str, run_id: &str) -> WorkflowExecution {
    WorkflowExecution { workflow_id: workflow_id.to_owned(), run_id: run_id.to_owned() }
}

/// Encodes payloads deterministically.
pub(crate) fn encode_payloads(
    payloads: &BTreeMap<String, Proto<Payload>>,
) -> BTreeMap<String, Bytes> {
    payloads
        .iter()
        .map(|(name, payload)| (name.clone(), Bytes::from(encode_ordered(&payload.0))))
        .collect()
}

fn decode_payloads<M: FromIterator<(String, Payload)>>(payloads: &BTreeMap<String, Bytes>) -> M {
    payloads
        .iter()
        .filter_map(|(name, bytes)| Some((name.clone(), Payload::decode(bytes.as_slice()).ok()?)))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn payloads_have_one_encoding() {
        let metadata = [("type", "Keyword"), ("encoding", "json/plain"), ("a", "b"), ("z", "y")];
        let payload = |entries: Vec<(&str, &str)>| Payload {
            metadata: entries.into_iter().map(|(k, v)| (k.to_owned(), v.into())).collect(),
            data: b"\"x\"".to_vec(),
            ..Payload::default()
        };
        let (one, other) =
            (payload(metadata.to_vec()), payload(metadata.iter().rev().copied().collect()));
        assert_eq!(encode_ordered(&one), encode_ordered(&other));
        assert_eq!(Payload::decode(encode_ordered(&one).as_slice()).unwrap(), one);
    }

    #[test]
    fn rows_read_back() {
        let row = Row {
            workflow_id: "w".to_owned(),
            close_time: Some(5),
            closed: Some(Closed { history_length: 3, ..Closed::default() }),
            memo: [("m".to_owned(), Bytes::from(encode_ordered(&Payload::default())))].into(),
            ..Row::default()
        };
        assert_eq!(Row::decode(&row.encode()).unwrap(), row);
    }

    /// Stored rows must stay readable, so these bytes must never change.
    #[test]
    fn stored_rows_keep_their_bytes() {
        let bytes = |text: &str| Bytes::from(text.as_bytes().to_vec());
        let row = Row {
            namespace_id: "n".into(),
            workflow_id: "w".to_owned(),
            run_id: "r".to_owned(),
            workflow_type: "t".to_owned(),
            task_queue: "q".to_owned(),
            status: 2,
            start_time: 1,
            execution_time: 2,
            close_time: Some(3),
            closed: Some(Closed {
                history_length: 4,
                history_size_bytes: 5,
                state_transition_count: 6,
            }),
            memo: [("m".to_owned(), bytes("7"))].into(),
            search_attributes: [("s".to_owned(), bytes("8"))].into(),
            parent: Some(Parent {
                namespace_id: "pn".into(),
                workflow_id: "pw".to_owned(),
                run_id: "pr".to_owned(),
            }),
            root_workflow_id: "rw".to_owned(),
            root_run_id: "rr".to_owned(),
            first_run_id: "f".to_owned(),
            has_large_memo: true,
        };
        let lines: Vec<String> = row.encode().chunks(40).map(hex::encode).collect();
        expect_test::expect![[r#"
            560101000000000000006e0100000000000000770100000000000000720100000000000000740100
            00000000000071020000000100000000000000020000000000000001030000000000000001040000
            00000000000500000000000000060000000000000000010000000000000001000000000000006d01
            00000000000000370100000000000000010000000000000073010000000000000038010200000000
            000000706e0200000000000000707702000000000000007072000200000000000000727702000000
            0000000072720100000000000000660100"#]]
        .assert_eq(&lines.join("\n"));
        assert_eq!(Row::decode(&row.encode()).unwrap(), row);
    }
}
