//! Addressing one workflow among all that have had the same workflow id.
//!
//! Continue-as-new, retries, cron schedules and resets link runs into a chain, which the id of its
//! first run identifies. The server checks that id for a cancellation, termination or update. All
//! other requests must name a run.

use std::sync::Arc;

use everlog_proto::api::common::v1::WorkflowExecution;
use everlog_proto::api::enums::v1::{ContinueAsNewInitiator, HistoryEventFilterType};
use everlog_proto::api::history::v1::HistoryEvent;
use everlog_proto::api::history::v1::history_event::Attributes;
use everlog_proto::api::workflowservice::v1::{
    DescribeWorkflowExecutionRequest, GetWorkflowExecutionHistoryRequest,
};
use parking_lot::Mutex;
use tokio::sync::OnceCell;

use super::Client;
use super::execution::{Description, ExecutionStatus};
use super::pool::{Plan, rpc};
use crate::error::ClientError;

/// A chain of runs. An unbound chain has empty run ids, for which the server uses the current run
/// of the workflow id.
#[derive(Clone)]
pub(super) struct Chain {
    pub(super) client: Client,
    pub(super) id: String,
    runs: Arc<Runs>,
}

struct Runs {
    first: OnceCell<String>,
    /// The latest run that a response has named.
    known: Mutex<String>,
}

impl Chain {
    /// The chain that contains `run_id`. Its first run is looked up on demand if it is not given.
    pub(super) fn new(client: &Client, id: String, run_id: String, first: Option<String>) -> Self {
        let runs = Runs { first: OnceCell::new_with(first), known: Mutex::new(run_id) };
        Self { client: client.clone(), id, runs: Arc::new(runs) }
    }

    pub(super) fn unbound(client: &Client, id: String) -> Self {
        Self::new(client, id, String::new(), Some(String::new()))
    }

    /// The chain of a start response. Older servers leave `first` empty.
    pub(super) fn started(
        client: &Client,
        id: String,
        run_id: String,
        first: String,
        is_new: bool,
    ) -> Self {
        let first = if first.is_empty() { is_new.then(|| run_id.clone()) } else { Some(first) };
        Self::new(client, id, run_id, first)
    }

    pub(super) fn execution(&self, run_id: &str) -> WorkflowExecution {
        WorkflowExecution { workflow_id: self.id.clone(), run_id: run_id.to_owned() }
    }

    /// The latest known run, which may have a successor by now.
    pub(super) fn known_run(&self) -> String {
        self.runs.known.lock().clone()
    }

    pub(super) async fn first_run(&self) -> Result<String, ClientError> {
        let look_up =
            || async { Ok(first_run_of(&self.describe(&self.known_run()).await?).to_owned()) };
        self.runs.first.get_or_try_init(look_up).await.cloned()
    }

    /// Like [`first_run`](Self::first_run), but for an unbound chain that of the workflow which has
    /// the id now.
    pub(super) async fn resolve_first_run(&self) -> Result<String, ClientError> {
        let first = self.first_run().await?;
        if first.is_empty() {
            Ok(first_run_of(&self.describe("").await?).to_owned())
        } else {
            Ok(first)
        }
    }

    /// Describes the current run of the workflow id, if it belongs to this chain. No other run can
    /// be open.
    pub(super) async fn current(&self) -> Result<Option<Description>, ClientError> {
        let first = self.first_run().await?;
        match self.describe("").await {
            current if first.is_empty() => current.map(Some),
            Ok(current) if first_run_of(&current) == first => {
                self.runs.known.lock().clone_from(&current.execution.run_id);
                Ok(Some(current))
            }
            Ok(_) | Err(ClientError::NotFound(_)) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Describes the latest run. If another workflow has taken the id, this follows the links from
    /// run to run.
    pub(super) async fn latest(&self) -> Result<Description, ClientError> {
        if let Some(current) = self.current().await? {
            return Ok(current);
        }

        loop {
            let run = self.describe(&self.known_run()).await?;
            let next = match &run.raw.workflow_extended_info {
                _ if run.execution.close_time.is_none() => None,
                Some(info) if !info.reset_run_id.is_empty() => Some(info.reset_run_id.clone()),
                _ => next_run(&self.close_event(&run.execution.run_id).await?),
            };
            match next {
                Some(next) => *self.runs.known.lock() = next,
                None => return Ok(run),
            }
        }
    }

    /// The run that has replaced `run_id` in a reset, if any.
    pub(super) async fn run_after_reset(
        &self,
        run_id: &str,
    ) -> Result<Option<String>, ClientError> {
        let Some(run) = self.find(run_id).await? else { return Ok(None) };
        if let Some(info) = &run.raw.workflow_extended_info
            && !info.reset_run_id.is_empty()
        {
            return Ok(Some(info.reset_run_id.clone()));
        }

        // A reset to an earlier run terminates this one, and leaves no link in it.
        if run.execution.status != ExecutionStatus::Terminated {
            return Ok(None);
        }

        let Some(current) = self.find("").await? else { return Ok(None) };
        let is_successor =
            first_run_of(&current) == first_run_of(&run) && current.execution.run_id != run_id;
        Ok(is_successor.then_some(current.execution.run_id))
    }

    /// The run that has continued as `run_id`, if there is one and it is still retained.
    pub(super) async fn continued_from(&self, run_id: &str) -> Result<Option<String>, ClientError> {
        let request = GetWorkflowExecutionHistoryRequest {
            namespace: self.client.namespace().to_owned(),
            execution: Some(self.execution(run_id)),
            maximum_page_size: 1,
            ..Default::default()
        };
        let page = rpc!(self.client.pool, Plan::quick(), get_workflow_execution_history, request)?;
        let first = page.history.unwrap_or_default().events.into_iter().next();

        // A retry or a cron run names its predecessor too.
        match first.and_then(|event| event.attributes) {
            Some(Attributes::WorkflowExecutionStartedEventAttributes(started))
                if !started.continued_execution_run_id.is_empty()
                    && !matches!(
                        started.initiator(),
                        ContinueAsNewInitiator::Retry | ContinueAsNewInitiator::CronSchedule
                    ) =>
            {
                let previous = self.find(&started.continued_execution_run_id).await?;
                Ok(previous.map(|run| run.execution.run_id))
            }
            _ => Ok(None),
        }
    }

    /// Describes a run, unless it has been deleted.
    async fn find(&self, run_id: &str) -> Result<Option<Description>, ClientError> {
        match self.describe(run_id).await {
            Err(ClientError::NotFound(_)) => Ok(None),
            other => other.map(Some),
        }
    }

    pub(super) async fn describe(&self, run_id: &str) -> Result<Description, ClientError> {
        let request = DescribeWorkflowExecutionRequest {
            namespace: self.client.namespace().to_owned(),
            execution: Some(self.execution(run_id)),
        };
        rpc!(self.client.pool, Plan::quick(), describe_workflow_execution, request)
            .map(Description::from_wire)
    }

    /// Waits for the event that closes a run.
    pub(super) async fn close_event(&self, run_id: &str) -> Result<HistoryEvent, ClientError> {
        let mut next_page_token = Vec::new();
        loop {
            let request = GetWorkflowExecutionHistoryRequest {
                namespace: self.client.namespace().to_owned(),
                execution: Some(self.execution(run_id)),
                next_page_token,
                wait_new_event: true,
                history_event_filter_type: HistoryEventFilterType::CloseEvent as i32,
                skip_archival: true,
                ..Default::default()
            };
            let response =
                rpc!(self.client.pool, Plan::long_poll(), get_workflow_execution_history, request)?;
            if let Some(event) = response.history.unwrap_or_default().events.pop() {
                return Ok(event);
            }
            next_page_token = response.next_page_token;
        }
    }
}

fn first_run_of(run: &Description) -> &str {
    run.raw.workflow_execution_info.as_ref().map_or("", |info| &info.first_run_id)
}

/// The successor that a close event names.
pub(super) fn next_run(close: &HistoryEvent) -> Option<String> {
    let next = match close.attributes.as_ref()? {
        Attributes::WorkflowExecutionCompletedEventAttributes(a) => &a.new_execution_run_id,
        Attributes::WorkflowExecutionFailedEventAttributes(a) => &a.new_execution_run_id,
        Attributes::WorkflowExecutionContinuedAsNewEventAttributes(a) => &a.new_execution_run_id,
        Attributes::WorkflowExecutionTimedOutEventAttributes(a) => &a.new_execution_run_id,
        _ => return None,
    };
    (!next.is_empty()).then(|| next.clone())
}
