//! The visibility row of a workflow run.

use std::collections::BTreeMap;

use everlog_proto::api::common::v1::{Payload, WorkflowExecution};
use everlog_state::{
    base::{codec::Proto, field::overflows, payload},
    workflow::execution::{Archival, Execution},
};

use super::version::Version;
use crate::{
    derived::problem::{self, Group},
    visibility::{Closed, PROBLEM, Parent, Row, encode_payloads},
};

impl Row {
    pub fn of(execution: &Execution, version: Version) -> Row {
        let key = execution.key();
        let start = &execution.start;
        let own = || (key.workflow.workflow_id.to_string(), key.run_id.to_string());
        let named = |execution: &WorkflowExecution| {
            (execution.workflow_id.clone(), execution.run_id.clone())
        };
        let root =
            start.root_workflow_execution.as_ref().filter(|root| !root.workflow_id.is_empty());
        let (root_workflow_id, root_run_id) = root.map_or_else(own, named);
        let parent = start
            .parent_workflow_execution
            .as_ref()
            .filter(|parent| !parent.workflow_id.is_empty());
        let has_large_memo = overflows(&execution.visible.memo);

        Row {
            namespace_id: key.workflow.namespace_id.clone(),
            workflow_id: key.workflow.workflow_id.to_string(),
            run_id: key.run_id.to_string(),
            workflow_type: execution.workflow_type().to_owned(),
            task_queue: execution.task_queue().to_owned(),
            status: execution.status,
            start_time: execution.start_time.0,
            execution_time: execution.execution_time.0,
            close_time: execution.close_time.map(|time| time.0),
            closed: execution.close_time.map(|_| Closed {
                history_length: execution.history_length(),
                history_size_bytes: execution.history_bytes,
                state_transition_count: listed_transitions(execution),
            }),
            memo: if has_large_memo {
                BTreeMap::new()
            } else {
                encode_payloads(&execution.visible.memo)
            },
            has_large_memo,
            search_attributes: encode_payloads(&search_attributes(execution, version)),
            parent: parent.map(|parent| Parent {
                namespace_id: start.parent_workflow_namespace_id.as_str().into(),
                workflow_id: parent.workflow_id.clone(),
                run_id: parent.run_id.clone(),
            }),
            root_workflow_id,
            root_run_id,
            first_run_id: start.first_execution_run_id.clone(),
        }
        .with_priority(start.priority.as_ref())
    }

    /// The row of a closed run for the archive, which has the whole memo.
    pub fn for_archive(execution: &Execution) -> Row {
        let mut row = Row::of(execution, Version::LATEST);
        row.search_attributes.remove(PROBLEM);
        if std::mem::take(&mut row.has_large_memo) {
            row.memo = encode_payloads(&execution.visible.memo);
        }
        row
    }

    /// Whether two states of a run with the same problems have the same visibility row. Most
    /// changes do not affect it, and of the fields from the first event only the priority changes.
    pub fn is_same(before: &Execution, after: &Execution) -> bool {
        before.status == after.status
            && before.close_time == after.close_time
            && before.start_time == after.start_time
            && before.execution_time == after.execution_time
            // Only the row of a closed run has the history length and size.
            && (after.close_time.is_none() || listed_transitions(before) == listed_transitions(after))
            && before.visible == after.visible
            && before.start.priority == after.start.priority
            && before.builds == after.builds
            && before.versioning == after.versioning
            && before.pauses == after.pauses
            && before.tasks.problems.reported() == after.tasks.problems.reported()
    }
}

/// The changes of a run. Its archival is not counted, so that it rewrites no derived row.
fn listed_transitions(execution: &Execution) -> i64 {
    execution.state_transitions - i64::from(matches!(execution.archival, Archival::Done(_)))
}

/// The search attributes in lists. Like its history size, the external payloads of a run are listed
/// once it has closed.
fn search_attributes(execution: &Execution, version: Version) -> BTreeMap<String, Proto<Payload>> {
    let problems = problem::of(execution, version);
    let mut all = problem::search_attributes(execution, &problems);
    if !problems.is_empty() {
        all.insert(PROBLEM.into(), Proto(payload::keywords(problems.keys().map(Group::id))));
    }

    let external = execution.external_payloads;
    if execution.close_time.is_some() && external.count > 0 {
        let int = |value: i64| Proto(payload::attribute("Int", value.to_string()));
        all.insert("TemporalExternalPayloadCount".into(), int(external.count));
        all.insert("TemporalExternalPayloadSizeBytes".into(), int(external.bytes));
    }
    all
}
