//! Finds the parents that a selective import leaves waiting for a child that is not here.
//!
//! The child is not imported instead: it was not selected, so its workers may still run it.

use std::collections::BTreeMap;

use anyhow::Result;
use everlog_engine::visibility::ALL_DIVISIONS;
use everlog_proto::{
    api::{common::v1::WorkflowExecution, history::v1::history_event::Attributes},
    cluster::{ImportedEntity, imported_entity::Kind},
};
use everlog_state::base::event::{event_type, finished_child, is_close};

use super::{
    destination::Destination,
    source::{Run, quoted, successor},
};

/// The parents and children among the runs that an import has accepted.
#[derive(Default)]
pub(super) struct Families {
    parents: Vec<Parent>,
    /// By workflow id.
    children: BTreeMap<String, Vec<ChildRun>>,
}

struct Parent {
    execution: WorkflowExecution,
    /// False if it had been imported before, and so may have advanced.
    is_new: bool,
    /// The first run of each pending child.
    awaited: Vec<WorkflowExecution>,
}

struct ChildRun {
    run_id: String,
    is_new: bool,
    /// The first run of the child whose result this run reports. `None` if it has a successor.
    reports_for: Option<String>,
}

impl Families {
    pub(super) fn add(&mut self, run: &Run, is_new: bool, destination: &Destination) {
        let WorkflowExecution { workflow_id, run_id } = &run.execution;
        let Some(last) = run.history.events.last() else { return };

        let mut awaited = BTreeMap::new();
        for event in &run.history.events {
            match &event.attributes {
                Some(Attributes::WorkflowExecutionStartedEventAttributes(a))
                    if a.parent_workflow_execution.is_some() =>
                {
                    let first = &a.first_execution_run_id;
                    let first = if first.is_empty() { run_id } else { first };
                    let reports_for = successor(last).is_none().then(|| first.clone());
                    let child = ChildRun { run_id: run_id.clone(), is_new, reports_for };
                    self.children.entry(workflow_id.clone()).or_default().push(child);
                }
                Some(Attributes::ChildWorkflowExecutionStartedEventAttributes(a))
                    if destination.is_named(&a.namespace) =>
                {
                    let child = a.workflow_execution.clone().unwrap_or_default();
                    awaited.insert(a.initiated_event_id, child);
                }
                _ => {}
            }
            if let Some(initiated_event_id) = finished_child(event) {
                awaited.remove(&initiated_event_id);
            }
        }

        if !awaited.is_empty() && !is_close(event_type(last)) {
            let awaited = awaited.into_values().collect();
            self.parents.push(Parent { execution: run.execution.clone(), is_new, awaited });
        }
    }

    /// A sentence for each child that an open parent lacks.
    pub(super) async fn missing_children(&self, destination: &Destination) -> Result<Vec<String>> {
        let mut missing = Vec::new();
        for parent in &self.parents {
            let WorkflowExecution { workflow_id, run_id } = &parent.execution;
            for child in &parent.awaited {
                if !self.has_child(parent, child, destination).await?
                    && (parent.is_new || is_open(destination, &parent.execution).await?)
                {
                    missing.push(format!(
                        "{workflow_id:?}, run {run_id}: it waits for its child {:?}, which is not here; \
                         import that too, or if it has expired here, reset or terminate the parent",
                        child.workflow_id
                    ));
                }
            }
        }
        Ok(missing)
    }

    async fn has_child(
        &self,
        parent: &Parent,
        child: &WorkflowExecution,
        destination: &Destination,
    ) -> Result<bool> {
        let runs = self.children.get(&child.workflow_id).into_iter().flatten();
        let (last, others): (Vec<&ChildRun>, Vec<&ChildRun>) =
            runs.partition(|run| run.reports_for.as_ref() == Some(&child.run_id));
        // A child from an earlier import may have expired before its parent came.
        if last.iter().any(|run| run.is_new || !parent.is_new) {
            return Ok(true);
        }

        let condition = format!(
            "ParentWorkflowId = {} AND ExecutionStatus != 'ContinuedAsNew'",
            quoted(&parent.execution.workflow_id)
        );
        let here = runs_here(destination, &child.workflow_id, &condition).await?;
        Ok(here.iter().any(|run| others.iter().all(|other| other.run_id != run.run_id)))
    }
}

async fn is_open(destination: &Destination, run: &WorkflowExecution) -> Result<bool> {
    let condition = format!("RunId = {}", quoted(&run.run_id));
    Ok(runs_here(destination, &run.workflow_id, &condition).await?.iter().any(|it| it.is_open))
}

async fn runs_here(
    destination: &Destination,
    workflow_id: &str,
    condition: &str,
) -> Result<Vec<ImportedEntity>> {
    let query =
        format!("WorkflowId = {} AND {condition} AND ({ALL_DIVISIONS})", quoted(workflow_id));
    Ok(destination.list(Kind::Run, &query).await?.0)
}
