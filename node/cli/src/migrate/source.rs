//! The source of an import or export: a Temporal-compatible server, or files.

use std::{
    fmt, fs,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, anyhow, ensure};
use clap::Args;
use everlog_api::proto::{WORKFLOW_SERVICE, message_of_json};
use everlog_proto::api::{
    common::v1::WorkflowExecution,
    enums::v1::{PendingWorkflowTaskState, WorkflowExecutionStatus},
    history::v1::{History, history_event::Attributes},
    workflowservice::v1::{
        DescribeWorkflowExecutionRequest, DescribeWorkflowExecutionResponse,
        GetWorkflowExecutionHistoryRequest, GetWorkflowExecutionHistoryResponse, ListSchedulesRequest,
        ListSchedulesResponse, ListWorkflowExecutionsRequest, ListWorkflowExecutionsResponse,
    },
};
use everlog_server::admin::import::EVENTS_MAX;
use everlog_state::base::event::{event_type, is_close};
use everlog_types::time::Time;

use crate::{
    client::{Client, TIMEOUT},
    replay::files_in,
};

/// Not `json`, because replay tools treat all such files in a directory as histories.
pub(super) const DESCRIPTION_EXTENSION: &str = "description";
/// The maximum workflow task timeout, plus a margin.
const TASK_TIMEOUT: Duration = Duration::from_secs(130);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug, Args)]
pub(super) struct Selection {
    /// Select only the runs of this workflow ID. With files: the ID of the histories that contain none.
    #[arg(long, value_name = "ID", conflicts_with = "query")]
    pub workflow_id: Option<String>,
    /// Select only the runs that match this query, as in `temporal workflow list --query`.
    #[arg(long)]
    query: Option<String>,
}

pub(super) enum Source {
    Server(Client, Selection),
    /// With the workflow id for histories that lack one, as those of older servers do.
    Files(Vec<PathBuf>, Option<String>),
}

/// The attributes of a run that determine the processing order.
#[derive(Default)]
pub(super) struct Listed {
    pub execution: WorkflowExecution,
    /// The parent's workflow id.
    pub parent: Option<String>,
    /// The close time, which orders the runs of a workflow id. Start times do not, since a reset copies them.
    pub end: Time,
    file: PathBuf,
}

/// A consistent snapshot of a run.
pub(super) struct Run {
    pub execution: WorkflowExecution,
    pub history: History,
    pub description: DescribeWorkflowExecutionResponse,
}

impl fmt::Display for Listed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.execution {
            WorkflowExecution { run_id, .. } if run_id.is_empty() => write!(f, "{}", self.file.display()),
            WorkflowExecution { workflow_id, run_id } => write!(f, "{workflow_id:?}, run {run_id}"),
        }
    }
}

impl Source {
    pub(super) async fn list(&self) -> Result<Vec<Listed>> {
        let (paths, id) = match self {
            Source::Server(client, selection) => return list(client, selection).await,
            Source::Files(paths, id) => (paths, id.as_deref()),
        };

        let mut listed = Vec::new();
        for path in paths {
            let files = files_in(path).with_context(|| path.display().to_string())?;
            listed.extend(files.into_iter().map(|file| list_file(file, id)));
        }
        Ok(listed)
    }

    /// Counts the schedules of a server. `None` for files, or if the server does not list them.
    pub(super) async fn count_schedules(&self) -> Option<usize> {
        let Source::Server(client, _) = self else { return None };
        let mut request = ListSchedulesRequest { namespace: client.namespace.clone(), ..Default::default() };
        let mut count = 0;
        loop {
            let page: ListSchedulesResponse = call(client, "ListSchedules", &request).await.ok()?;
            count += page.schedules.len();
            request.next_page_token = page.next_page_token;
            if request.next_page_token.is_empty() {
                return Some(count);
            }
        }
    }

    pub(super) async fn read(&self, listed: &Listed) -> Result<Run> {
        match self {
            Source::Server(client, _) => read(client, &listed.execution).await,
            Source::Files(_, id) => read_file(&listed.file, id.as_deref()),
        }
    }
}

async fn list(client: &Client, selection: &Selection) -> Result<Vec<Listed>> {
    let of_id = |id: &String| format!("WorkflowId = '{}'", id.replace('\\', "\\\\").replace('\'', "''"));
    let query = selection.workflow_id.as_ref().map(of_id).or(selection.query.clone()).unwrap_or_default();
    let mut request =
        ListWorkflowExecutionsRequest { namespace: client.namespace.clone(), query, ..Default::default() };

    // A run that closes during the listing appears twice.
    let mut runs = std::collections::BTreeMap::new();
    loop {
        let page: ListWorkflowExecutionsResponse = call(client, "ListWorkflowExecutions", &request).await?;
        for info in page.executions {
            let execution = info.execution.unwrap_or_default();
            let parent = info.parent_execution.map(|parent| parent.workflow_id);
            let end = info.close_time.as_ref().map_or(Time::NEVER, Time::from_proto);
            runs.insert(execution.run_id.clone(), Listed { execution, parent, end, file: PathBuf::new() });
        }

        request.next_page_token = page.next_page_token;
        if request.next_page_token.is_empty() {
            return Ok(runs.into_values().collect());
        }
    }
}

/// Reads the description, and the history up to the length that the description reports.
async fn read(client: &Client, execution: &WorkflowExecution) -> Result<Run> {
    let namespace = client.namespace.clone();
    let named = Some(execution.clone());
    let describe =
        DescribeWorkflowExecutionRequest { namespace: namespace.clone(), execution: named.clone() };

    let began = Instant::now();
    let (length, description) = loop {
        let description: DescribeWorkflowExecutionResponse =
            call(client, "DescribeWorkflowExecution", &describe).await?;
        let info =
            description.workflow_execution_info.as_ref().context("the source returned no execution info")?;
        let is_open =
            matches!(info.status(), WorkflowExecutionStatus::Running | WorkflowExecutionStatus::Paused);
        let task = description.pending_workflow_task.as_ref();
        // Events that are buffered during a started workflow task are not in the history yet.
        if !is_open || task.is_none_or(|task| task.state() != PendingWorkflowTaskState::Started) {
            break (usize::try_from(info.history_length)?, description);
        }

        ensure!(
            began.elapsed() < TASK_TIMEOUT,
            "its workflow task is still running on a worker: stop the workers first"
        );
        tokio::time::sleep(POLL_INTERVAL).await;
    };
    ensure!(length <= EVENTS_MAX, "it has more than {EVENTS_MAX} events");

    let mut request =
        GetWorkflowExecutionHistoryRequest { namespace, execution: named, ..Default::default() };
    let mut events = Vec::new();
    while events.len() < length {
        let page: GetWorkflowExecutionHistoryResponse =
            call(client, "GetWorkflowExecutionHistory", &request).await?;
        events.extend(page.history.unwrap_or_default().events);
        request.next_page_token = page.next_page_token;
        ensure!(
            events.len() >= length || !request.next_page_token.is_empty(),
            "the source returned an incomplete history"
        );
    }

    events.truncate(length);
    Ok(Run { execution: execution.clone(), history: History { events }, description })
}

async fn call<Response: prost::Message + Default + 'static>(
    client: &Client,
    method: &str,
    request: &(impl prost::Message + Clone + 'static),
) -> Result<Response> {
    let answer = client.call(WORKFLOW_SERVICE, method, request, TIMEOUT).await;
    answer.map_err(|status| anyhow!("cannot read from the source: {}", status.message()))
}

/// Lists an unreadable file too; the error is reported when the run is read.
fn list_file(file: PathBuf, workflow_id: Option<&str>) -> Listed {
    let Ok(Run { execution, history, .. }) = read_file(&file, workflow_id) else {
        return Listed { file, ..Listed::default() };
    };

    let parent = match history.events.first().and_then(|event| event.attributes.as_ref()) {
        Some(Attributes::WorkflowExecutionStartedEventAttributes(a)) => a.parent_workflow_execution.clone(),
        _ => None,
    };
    let end =
        history.events.last().filter(|event| is_close(event_type(event))).and_then(|event| event.event_time);
    let end = end.as_ref().map_or(Time::NEVER, Time::from_proto);
    Listed { execution, parent: parent.map(|parent| parent.workflow_id), end, file }
}

fn read_file(file: &Path, workflow_id: Option<&str>) -> Result<Run> {
    let history: History =
        message_of_json(&fs::read_to_string(file)?).map_err(|why| anyhow!("not a history: {why}"))?;
    let beside = file.with_extension(DESCRIPTION_EXTENSION);
    let description: DescribeWorkflowExecutionResponse = if beside.try_exists()? {
        message_of_json(&fs::read_to_string(beside)?).map_err(|why| anyhow!("not a description: {why}"))?
    } else {
        Default::default()
    };

    let described = description.workflow_execution_info.as_ref().and_then(|info| info.execution.clone());
    let mut execution = described.unwrap_or_else(|| execution_of(&history));
    if execution.workflow_id.is_empty() {
        let name = file.file_stem().unwrap_or_default().to_string_lossy();
        execution.workflow_id = workflow_id.unwrap_or(&name).to_owned();
    }
    ensure!(
        workflow_id.is_none_or(|id| id == execution.workflow_id),
        "it is a run of {:?}, not of --workflow-id",
        execution.workflow_id
    );

    if uuid::Uuid::try_parse(&execution.run_id).is_err() {
        // Derived from the first event, so that a repeated import finds the run.
        let first = history.events.first().map(everlog_proto::encode_ordered).unwrap_or_default();
        let hash = ring::digest::digest(&ring::digest::SHA256, &first);
        execution.run_id = uuid::Uuid::from_slice(&hash.as_ref()[..16])?.to_string();
    }
    Ok(Run { execution, history, description })
}

/// Derives the execution from a history: the original run, or the run that the last reset created.
fn execution_of(history: &History) -> WorkflowExecution {
    let mut named = WorkflowExecution::default();
    for event in &history.events {
        match &event.attributes {
            Some(Attributes::WorkflowExecutionStartedEventAttributes(a)) => {
                named.workflow_id = a.workflow_id.clone();
                named.run_id = a.original_execution_run_id.clone();
            }
            Some(Attributes::WorkflowTaskFailedEventAttributes(a)) if !a.new_run_id.is_empty() => {
                named.run_id.clone_from(&a.new_run_id);
            }
            _ => {}
        }
    }
    named
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_history_of_an_older_server_gets_its_ids() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("order-7.json");
        let event =
            r#"{"eventType": "WorkflowExecutionStarted", "workflowExecutionStartedEventAttributes": {}}"#;
        fs::write(&file, format!(r#"{{"events": [{event}]}}"#)).unwrap();
        let [by_file, by_flag] = [None, Some("given")].map(|id| read_file(&file, id).unwrap().execution);
        assert_eq!([&by_file.workflow_id, &by_flag.workflow_id], ["order-7", "given"]);
        assert!(by_file.run_id == by_flag.run_id && uuid::Uuid::try_parse(&by_file.run_id).is_ok());
    }
}
