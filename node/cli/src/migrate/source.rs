//! The source of an import or export: a Temporal-compatible server, or files.

use std::{
    collections::BTreeMap,
    fmt,
    path::{Path, PathBuf},
    sync::Once,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, anyhow, ensure};
use clap::Args;
use everlog_api::proto::{WORKFLOW_SERVICE, message_of_json};
use everlog_proto::api::{
    common::v1::WorkflowExecution,
    enums::v1::{PendingActivityState, PendingWorkflowTaskState, WorkflowExecutionStatus},
    history::v1::{History, HistoryEvent, history_event::Attributes},
    workflow::v1::{PendingActivityInfo, WorkflowExecutionInfo},
    workflowservice::v1::{
        DescribeWorkflowExecutionRequest, DescribeWorkflowExecutionResponse,
        GetWorkflowExecutionHistoryRequest, GetWorkflowExecutionHistoryResponse,
        ListWorkflowExecutionsRequest, ListWorkflowExecutionsResponse,
    },
};
use everlog_proto::cluster::SourceRevision;
use everlog_server::admin::import::{EVENTS_MAX, SCHEDULED_BY};
use everlog_state::base::event::{event_type, is_close};
use everlog_types::time::Time;
use everlog_util::text;
use prost::Message as _;
use tonic::{Code, Status};

use crate::{
    client::{Client, TIMEOUT},
    print_error,
    replay::files_in,
};

/// Not `json`, because replay tools treat all such files in a directory as histories.
pub(super) const DESCRIPTION_EXTENSION: &str = "description";
/// The query for the runs that the default list omits.
pub(super) const DIVIDED: &str = "TemporalNamespaceDivision IS NOT NULL";
/// The maximum workflow task timeout, plus a margin.
const TASK_TIMEOUT: Duration = Duration::from_secs(130);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug, Args)]
pub(super) struct Selection {
    /// Select only the runs of this workflow ID. With files: the ID of the histories that contain
    /// none.
    #[arg(long, value_name = "ID", conflicts_with = "query")]
    pub workflow_id: Option<String>,
    /// Select only the runs that match this query, as in `temporal workflow list --query`.
    #[arg(long)]
    query: Option<String>,
}

impl Selection {
    /// The selection as a query. Empty for all runs.
    pub(super) fn query(&self) -> String {
        let of_id = |id: &String| format!("WorkflowId = {}", quoted(id));
        self.workflow_id.as_ref().map(of_id).or(self.query.clone()).unwrap_or_default()
    }
}

/// A text as a literal of a query.
pub(super) fn quoted(text: &str) -> String {
    format!("'{}'", text.replace('\\', "\\\\").replace('\'', "''"))
}

pub(super) enum Source {
    /// With the query that selects the runs.
    Server(Client, String),
    /// With the workflow id for histories that lack one, as those of older servers do.
    Files(Vec<PathBuf>, Option<String>),
}

/// The attributes of a run that determine the processing order.
#[derive(Default)]
pub(super) struct Listed {
    pub execution: WorkflowExecution,
    /// The parent's workflow id.
    pub parent: Option<String>,
    /// The close time, which orders the runs of a workflow id. Start times do not, since a reset
    /// copies them.
    pub end: Time,
    /// Set once it has closed.
    pub history_length: i64,
    /// Whether a schedule has started it.
    pub is_scheduled: bool,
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
            WorkflowExecution { run_id, .. } if run_id.is_empty() => {
                write!(f, "{}", self.file.display())
            }
            WorkflowExecution { workflow_id, run_id } => write!(f, "{workflow_id:?}, run {run_id}"),
        }
    }
}

impl Source {
    pub(super) async fn list(&self) -> Result<Vec<Listed>> {
        let (paths, id) = match self {
            Source::Server(client, query) if query.is_empty() => return list_all(client, "").await,
            Source::Server(client, query) => {
                return list_pages(client, query).await.map(listed).map_err(unreadable);
            }
            Source::Files(paths, id) => (paths, id.as_deref()),
        };

        let mut listed = Vec::new();
        for path in paths {
            let files = files_in(path).with_context(|| path.display().to_string())?;
            listed.extend(files.into_iter().map(|file| list_file(file, id)));
        }
        Ok(listed)
    }

    pub(super) async fn read(&self, listed: &Listed) -> Result<Run> {
        match self {
            Source::Server(client, _) => read(client, &listed.execution).await,
            Source::Files(_, id) => read_file(&listed.file, id.as_deref()),
        }
    }
}

/// Lists the user's runs that match a condition, which may be empty. The list may lag behind the
/// runs.
pub(super) async fn list_all(client: &Client, condition: &str) -> Result<Vec<Listed>> {
    // A cutover lists several times.
    static WARNING: Once = Once::new();

    let mut infos = list_pages(client, condition).await.map_err(unreadable)?;

    // Most of these are the server's own, and some servers do not allow the query.
    let query = if condition.is_empty() {
        DIVIDED.to_owned()
    } else {
        format!("{DIVIDED} AND ({condition})")
    };
    let divided = match list_pages(client, &query).await {
        Err(status) if is_unsupported(&status) => {
            let warning = format!(
                "runs that set TemporalNamespaceDivision may be left out, since the source does not list them: {}",
                status.message()
            );
            WARNING.call_once(|| print_error(&warning));
            Vec::new()
        }
        listed => listed.map_err(unreadable)?,
    };
    let is_of_user = |name: &str| !name.is_empty() && !name.starts_with("temporal-sys-");
    infos.extend(
        divided
            .into_iter()
            .filter(|info| info.r#type.as_ref().is_some_and(|it| is_of_user(&it.name))),
    );
    Ok(listed(infos))
}

fn listed(infos: Vec<WorkflowExecutionInfo>) -> Vec<Listed> {
    // A run that closes during the listing appears twice.
    let mut runs = BTreeMap::new();
    for info in infos {
        let execution = info.execution.clone().unwrap_or_default();
        let listed = Listed {
            execution: execution.clone(),
            end: close_time(&info),
            history_length: info.history_length,
            is_scheduled: is_scheduled(&info),
            parent: info.parent_execution.map(|parent| parent.workflow_id),
            file: PathBuf::new(),
        };
        runs.insert((execution.workflow_id, execution.run_id), listed);
    }
    runs.into_values().collect()
}

async fn list_pages(client: &Client, query: &str) -> Result<Vec<WorkflowExecutionInfo>, Status> {
    let namespace = client.namespace.clone();
    let mut request =
        ListWorkflowExecutionsRequest { namespace, query: query.into(), ..Default::default() };
    let mut infos = Vec::new();
    loop {
        let page: ListWorkflowExecutionsResponse =
            try_call(client, "ListWorkflowExecutions", &request).await?;
        infos.extend(
            page.executions.into_iter().map(|info| WorkflowExecutionInfo { memo: None, ..info }),
        );

        request.next_page_token = page.next_page_token;
        if request.next_page_token.is_empty() {
            return Ok(infos);
        }
    }
}

/// [`Time::NEVER`] for an open run.
pub(super) fn close_time(info: &WorkflowExecutionInfo) -> Time {
    let is_open =
        matches!(info.status(), WorkflowExecutionStatus::Running | WorkflowExecutionStatus::Paused);
    if is_open { Time::NEVER } else { info.close_time.as_ref().map_or(Time(0), Time::from_proto) }
}

fn is_scheduled(info: &WorkflowExecutionInfo) -> bool {
    info.search_attributes.as_ref().is_some_and(|it| it.indexed_fields.contains_key(SCHEDULED_BY))
}

/// A run as the source holds it now. Unlike a list, this is never stale.
pub(super) struct Described {
    pub execution: WorkflowExecution,
    pub response: DescribeWorkflowExecutionResponse,
}

impl Described {
    pub(super) fn info(&self) -> &WorkflowExecutionInfo {
        self.response
            .workflow_execution_info
            .as_ref()
            .expect("a description without it is an error")
    }

    pub(super) fn is_open(&self) -> bool {
        close_time(self.info()) == Time::NEVER
    }

    pub(super) fn is_scheduled(&self) -> bool {
        is_scheduled(self.info())
    }

    pub(super) fn revision(&self) -> SourceRevision {
        let info = self.info();
        let attempts = self.response.pending_activities.iter().map(|it| i64::from(it.attempt));
        SourceRevision {
            history_length: info.history_length,
            state_transitions: info.state_transition_count,
            failed_attempts: attempts.map(|attempt| attempt.max(1) - 1).sum(),
        }
    }

    /// Events that are buffered during a started workflow task are not in the history yet.
    pub(super) fn has_started_task(&self) -> bool {
        let task = self.response.pending_workflow_task.as_ref();
        self.is_open() && task.is_some_and(|task| task.state() == PendingWorkflowTaskState::Started)
    }

    /// The server would reject the history, so it is not worth reading.
    pub(super) fn check_length(&self) -> Result<usize> {
        let length = usize::try_from(self.info().history_length)?;
        ensure!(length <= EVENTS_MAX, "it has more than {EVENTS_MAX} events");
        Ok(length)
    }

    /// The activities that a worker has taken, and has not completed.
    pub(super) fn started_activities(&self) -> impl Iterator<Item = String> {
        let id = &self.execution.workflow_id;
        let pending = self.response.pending_activities.iter();
        pending.filter(|activity| self.is_open() && is_started(activity)).map(move |activity| {
            let kind = activity.activity_type.as_ref().map_or("", |kind| &kind.name);
            format!(
                "{id:?} has the started activity {:?} ({kind}) on the worker {:?}",
                activity.activity_id, activity.last_worker_identity
            )
        })
    }

    /// Reads the history up to the length that the description reports. `None` if the run has been
    /// deleted since.
    pub(super) async fn read(self, client: &Client) -> Result<Option<Run>> {
        let length = self.check_length()?;
        let mut request = GetWorkflowExecutionHistoryRequest {
            namespace: client.namespace.clone(),
            execution: Some(self.execution.clone()),
            skip_archival: true,
            ..Default::default()
        };

        let mut events = Vec::new();
        while events.len() < length {
            let Some((page, token)) = history_page(client, &request).await? else {
                return Ok(None);
            };
            events.extend(page);
            request.next_page_token = token;
            ensure!(
                events.len() >= length || !request.next_page_token.is_empty(),
                "the source returned an incomplete history"
            );
        }

        events.truncate(length);
        Ok(Some(Run {
            execution: self.execution,
            history: History { events },
            description: self.response,
        }))
    }
}

pub(super) fn is_started(activity: &PendingActivityInfo) -> bool {
    use PendingActivityState::{Paused, Scheduled};
    !matches!(activity.state(), Scheduled | Paused)
}

/// The events of a page, and the token of the next one. `None` if the run does not exist.
pub(super) async fn history_page(
    client: &Client,
    request: &GetWorkflowExecutionHistoryRequest,
) -> Result<Option<(Vec<HistoryEvent>, Vec<u8>)>> {
    let page: Option<GetWorkflowExecutionHistoryResponse> =
        find(client, "GetWorkflowExecutionHistory", request).await?;
    let Some(page) = page else { return Ok(None) };

    // With `frontend.sendRawWorkflowHistory`, the events are in blobs instead.
    let mut events = page.history.unwrap_or_default().events;
    for blob in page.raw_history {
        let history =
            History::decode(&blob.data[..]).context("the source returned an invalid history")?;
        events.extend(history.events);
    }
    Ok(Some((events, page.next_page_token)))
}

/// Describes a run, or with an empty `run_id` the latest one. `None` if there is none.
pub(super) async fn describe(
    client: &Client,
    workflow_id: &str,
    run_id: &str,
) -> Result<Option<Described>> {
    let execution =
        Some(WorkflowExecution { workflow_id: workflow_id.into(), run_id: run_id.into() });
    let request =
        DescribeWorkflowExecutionRequest { namespace: client.namespace.clone(), execution };
    let response: Option<DescribeWorkflowExecutionResponse> =
        find(client, "DescribeWorkflowExecution", &request).await?;
    let Some(response) = response else { return Ok(None) };

    let execution =
        response.workflow_execution_info.as_ref().and_then(|info| info.execution.clone());
    Ok(Some(Described {
        execution: execution.context("the source returned no execution info")?,
        response,
    }))
}

/// Reads a run as soon as no worker holds its workflow task.
pub(super) async fn read(client: &Client, execution: &WorkflowExecution) -> Result<Run> {
    const GONE: &str = "the source no longer has it";

    let began = Instant::now();
    loop {
        let described =
            describe(client, &execution.workflow_id, &execution.run_id).await?.context(GONE)?;
        if !described.has_started_task() {
            return described.read(client).await?.context(GONE);
        }

        ensure!(
            began.elapsed() < TASK_TIMEOUT,
            "its workflow task is still running on a worker: stop the workers first"
        );
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// The run that continues, retries or repeats the one that has closed with this event.
pub(super) fn successor(event: &HistoryEvent) -> Option<&str> {
    let run_id = match event.attributes.as_ref()? {
        Attributes::WorkflowExecutionCompletedEventAttributes(a) => &a.new_execution_run_id,
        Attributes::WorkflowExecutionFailedEventAttributes(a) => &a.new_execution_run_id,
        Attributes::WorkflowExecutionTimedOutEventAttributes(a) => &a.new_execution_run_id,
        Attributes::WorkflowExecutionContinuedAsNewEventAttributes(a) => &a.new_execution_run_id,
        _ => return None,
    };
    (!run_id.is_empty()).then_some(run_id)
}

pub(super) trait Request: prost::Message + Clone + 'static {}
impl<M: prost::Message + Clone + 'static> Request for M {}

pub(super) trait Response: prost::Message + Default + 'static {}
impl<M: prost::Message + Default + 'static> Response for M {}

pub(super) async fn try_call<R: Response>(
    client: &Client,
    method: &str,
    request: &impl Request,
) -> Result<R, Status> {
    client.call(WORKFLOW_SERVICE, method, request, TIMEOUT).await
}

pub(super) async fn call<R: Response>(
    client: &Client,
    method: &str,
    request: &impl Request,
) -> Result<R> {
    try_call(client, method, request).await.map_err(unreadable)
}

/// Like [`call`], with `None` for something that does not exist.
pub(super) async fn find<R: Response>(
    client: &Client,
    method: &str,
    request: &impl Request,
) -> Result<Option<R>> {
    match try_call(client, method, request).await {
        Err(status) if status.code() == Code::NotFound => Ok(None),
        answer => answer.map(Some).map_err(unreadable),
    }
}

/// Whether the source does not have the feature of a call, and so no data of it.
pub(super) fn is_disabled(status: &Status) -> bool {
    status.code() == Code::Unimplemented || status.message().contains("disabled")
}

/// Whether the source rejects a kind of call, instead of having failed this one. Temporal denies
/// disabled features.
pub(super) fn is_unsupported(status: &Status) -> bool {
    use Code::{FailedPrecondition, InvalidArgument, PermissionDenied, Unimplemented};
    matches!(status.code(), Unimplemented | PermissionDenied | InvalidArgument | FailedPrecondition)
}

pub(super) fn unreadable(status: Status) -> anyhow::Error {
    anyhow!("cannot read from the source: {}", status.message())
}

/// Lists an unreadable file too; the error is reported when the run is read.
fn list_file(file: PathBuf, workflow_id: Option<&str>) -> Listed {
    let Ok(Run { execution, history, .. }) = read_file(&file, workflow_id) else {
        return Listed { file, ..Listed::default() };
    };

    let parent = match history.events.first().and_then(|event| event.attributes.as_ref()) {
        Some(Attributes::WorkflowExecutionStartedEventAttributes(a)) => {
            a.parent_workflow_execution.clone()
        }
        _ => None,
    };
    let end = history
        .events
        .last()
        .filter(|event| is_close(event_type(event)))
        .and_then(|event| event.event_time);
    let end = end.as_ref().map_or(Time::NEVER, Time::from_proto);
    Listed {
        execution,
        parent: parent.map(|parent| parent.workflow_id),
        end,
        file,
        ..Listed::default()
    }
}

fn read_file(file: &Path, workflow_id: Option<&str>) -> Result<Run> {
    let history: History =
        message_of_json(&text::read(file)?).map_err(|why| anyhow!("not a history: {why}"))?;
    let beside = file.with_extension(DESCRIPTION_EXTENSION);
    let description: DescribeWorkflowExecutionResponse = if beside.try_exists()? {
        message_of_json(&text::read(beside)?).map_err(|why| anyhow!("not a description: {why}"))?
    } else {
        Default::default()
    };

    let described =
        description.workflow_execution_info.as_ref().and_then(|info| info.execution.clone());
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
        let event = r#"{"eventType": "WorkflowExecutionStarted", "workflowExecutionStartedEventAttributes": {}}"#;
        std::fs::write(&file, format!(r#"{{"events": [{event}]}}"#)).unwrap();
        let [by_file, by_flag] =
            [None, Some("given")].map(|id| read_file(&file, id).unwrap().execution);
        assert_eq!([&by_file.workflow_id, &by_flag.workflow_id], ["order-7", "given"]);
        assert!(by_file.run_id == by_flag.run_id && uuid::Uuid::try_parse(&by_file.run_id).is_ok());
    }
}
