//! `everlog workflow`: lists workflows and shows a history, for a build that has neither Temporal's
//! CLI nor its UI.

use std::{collections::HashMap, time::SystemTime};

use anyhow::{Result, anyhow};
use base64::{Engine as _, prelude::BASE64_STANDARD};
use clap::{Args, Subcommand};
use everlog_api::proto::{WORKFLOW_SERVICE, json_of_message};
use everlog_engine::base::text::truncated;
use everlog_proto::api::{
    common::v1::WorkflowExecution,
    enums::v1::EventType,
    history::v1::{History, HistoryEvent},
    workflow::v1::WorkflowExecutionInfo,
    workflowservice::v1::*,
};
use prost_types::Timestamp;
use serde_json::Value;

use crate::{
    client::{Client, Server, TIMEOUT},
    format::{duration, printable, table},
    output::Output,
};

/// The width of a payload or an error in the table. The JSON has all of it.
const DETAIL_BYTES_MAX: usize = 120;
const LIST_PAGE_MAX: usize = 1_000;
/// The events that every step has. They are shown only with a fault.
const ROUTINE: [EventType; 3] = [
    EventType::WorkflowTaskScheduled,
    EventType::WorkflowTaskStarted,
    EventType::WorkflowTaskCompleted,
];
/// These may have the identity of a workflow task's completion, and so name its faults again.
const BORROW_IDENTITY: [EventType; 3] =
    [EventType::WorkflowTaskStarted, EventType::ActivityTaskStarted, EventType::TimerCanceled];
/// The places, within the attributes of an event, of its name, of its payloads, and of the event
/// that it continues.
const NAMES: [&str; 7] = [
    "activityType.name",
    "workflowType.name",
    "signalName",
    "markerName",
    "acceptedRequest.input.name",
    "operation",
    "startToFireTimeout",
];
const PAYLOADS: [&str; 4] = [
    "input.payloads",
    "result.payloads",
    "acceptedRequest.input.args.payloads",
    "outcome.success.payloads",
];
const ORIGINS: [&str; 3] = ["scheduledEventId", "startedEventId", "acceptedEventId"];
const ERRORS: [&str; 4] =
    ["failure.message", "lastFailure.message", "outcome.failure.message", "reason"];
const IDENTITIES: [&str; 2] = ["identity", "acceptedRequest.meta.identity"];

#[derive(Debug, Args)]
pub(super) struct Options {
    #[command(subcommand)]
    command: Command,
    #[command(flatten)]
    server: Server,
    #[command(flatten)]
    output: Output,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// List runs: the open ones first, and the latest first.
    List {
        /// A filter, such as "WorkflowType = 'order' AND ExecutionStatus = 'Failed'".
        #[arg(long, short)]
        query: Option<String>,
        /// The maximum number of runs.
        #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u32).range(1..))]
        limit: u32,
    },
    /// Show the history of a run, with its attempts, payloads and injected faults. With --json, it
    /// is complete, and `everlog replay` can read it.
    Show {
        /// The id of the workflow.
        workflow_id: String,
        /// A run other than the latest.
        #[arg(long, short)]
        run_id: Option<String>,
    },
}

pub(super) fn run(Options { command, server, output }: Options) -> Result<()> {
    let client = server.client()?;
    crate::runtime()?.block_on(async {
        match command {
            Command::List { query, limit } => {
                list(&client, query.unwrap_or_default(), limit as usize, output).await
            }
            Command::Show { workflow_id, run_id } => {
                show(
                    &client,
                    WorkflowExecution { workflow_id, run_id: run_id.unwrap_or_default() },
                    output,
                )
                .await
            }
        }
    })
}

async fn call<Response: prost::Message + Default + 'static>(
    client: &Client,
    method: &str,
    request: &(impl prost::Message + Clone + 'static),
) -> Result<Response> {
    let response = client.call(WORKFLOW_SERVICE, method, request, TIMEOUT).await;
    response.map_err(|status| anyhow!("{}", printable(status.message())))
}

async fn list(client: &Client, query: String, limit: usize, output: Output) -> Result<()> {
    let mut request = ListWorkflowExecutionsRequest {
        namespace: client.namespace.clone(),
        query,
        ..Default::default()
    };
    let mut runs = Vec::new();
    // One more than the limit shows whether there are more.
    while runs.len() <= limit {
        request.page_size = i32::try_from(LIST_PAGE_MAX.min(limit + 1 - runs.len()))?;
        let page: ListWorkflowExecutionsResponse =
            call(client, "ListWorkflowExecutions", &request).await?;
        runs.extend(page.executions);
        request.next_page_token = page.next_page_token;
        if request.next_page_token.is_empty() {
            break;
        }
    }

    let has_more = runs.len() > limit;
    runs.truncate(limit);
    let text = if runs.is_empty() {
        format!("No workflow found in namespace {:?}.", client.namespace)
    } else {
        table(&["STATUS", "WORKFLOW ID", "TYPE", "STARTED", "RUN ID"], runs.iter().map(run_row))
    };
    output.result_lines(runs.iter().map(json_of_message).collect(), text);
    if has_more {
        output.note("There are more; see --limit and --query.");
    }
    Ok(())
}

fn run_row(run: &WorkflowExecutionInfo) -> Vec<String> {
    let execution = run.execution.clone().unwrap_or_default();
    let age = time(run.start_time).elapsed().unwrap_or_default();
    vec![
        pascal_case(run.status().as_str_name().trim_start_matches("WORKFLOW_EXECUTION_STATUS_")),
        execution.workflow_id,
        run.r#type.clone().unwrap_or_default().name,
        format!("{} ago", duration(age)),
        execution.run_id,
    ]
}

async fn show(client: &Client, execution: WorkflowExecution, output: Output) -> Result<()> {
    let namespace = client.namespace.clone();
    let context =
        format!("cannot show workflow {:?} in namespace {namespace:?}", execution.workflow_id);
    let request = DescribeWorkflowExecutionRequest {
        namespace: namespace.clone(),
        execution: Some(execution),
    };
    let described =
        call::<DescribeWorkflowExecutionResponse>(client, "DescribeWorkflowExecution", &request)
            .await;
    let described = described.map_err(|error| error.context(context))?;
    let info = described.workflow_execution_info.unwrap_or_default();

    let execution = info.execution.clone();
    let request = GetWorkflowExecutionHistoryRequest { namespace, execution, ..Default::default() };
    let read_page =
        |request| async move { call(client, "GetWorkflowExecutionHistory", &request).await };
    let history = History { events: everlog_proto::read_history(request, read_page).await? };

    if output.json {
        outln!("{:#}", json_of_message(&history));
        return Ok(());
    }

    outln!("{}", table(&["STATUS", "WORKFLOW ID", "TYPE", "STARTED", "RUN ID"], [run_row(&info)]));
    outln!(
        "{}",
        table(&["ID", "TIME", "EVENT", "DETAILS"], event_rows(&history.events)).trim_end()
    );
    // The history gets the attempts of an activity only when the activity ends.
    for activity in described.pending_activities {
        let name = activity.activity_type.unwrap_or_default().name;
        let error = activity
            .last_failure
            .map(|it| format!(", after: {}", truncated(&it.message, DETAIL_BYTES_MAX)));
        let line =
            format!("pending: {name}, attempt {}{}", activity.attempt, error.unwrap_or_default());
        outln!("{}", printable(&line));
    }
    Ok(())
}

fn event_rows(events: &[HistoryEvent]) -> Vec<Vec<String>> {
    let began = time(events.first().and_then(|event| event.event_time));
    // By event id, which the JSON has as a string.
    let mut names: HashMap<String, String> = HashMap::new();
    let mut rows = Vec::new();
    for event in events {
        let json = json_of_message(event);
        let fields = json.as_object().into_iter().flatten();
        let attributes =
            fields.filter(|(name, _)| name.ends_with("Attributes")).map(|(_, value)| value).next();
        let first = |places: &[&str]| places.iter().find_map(|place| field(attributes?, place));
        let text = |places: &[&str]| first(places)?.as_str();

        let faults = text(&IDENTITIES)
            .filter(|_| !BORROW_IDENTITY.contains(&event.event_type()))
            .and_then(everlog_chaos::faults_in);
        if ROUTINE.contains(&event.event_type()) && faults.is_none() {
            continue;
        }

        let name = text(&NAMES).or_else(|| names.get(text(&ORIGINS)?).map(String::as_str));
        let name = name.map(|name| truncated(name, DETAIL_BYTES_MAX));
        names.extend(name.clone().map(|name| (event.event_id.to_string(), name)));

        let attempt = first(&["attempt"]).and_then(Value::as_i64).filter(|attempt| *attempt > 1);
        let payloads = first(&PAYLOADS)
            .and_then(Value::as_array)
            .map(|all| all.iter().map(payload).collect::<Vec<_>>());
        let details = [
            name,
            attempt.map(|attempt| format!("attempt {attempt}")),
            payloads.map(|payloads| truncated(&payloads.join(", "), DETAIL_BYTES_MAX)),
            text(&ERRORS).map(|error| format!("({})", truncated(error, DETAIL_BYTES_MAX))),
            faults.map(|faults| format!("[injected: {faults}]")),
        ];

        let offset = time(event.event_time).duration_since(began).unwrap_or_default();
        rows.push(vec![
            event.event_id.to_string(),
            if offset.as_secs() < 60 {
                format!("+{:.3}s", offset.as_secs_f64())
            } else {
                format!("+{}", duration(offset))
            },
            pascal_case(event.event_type().as_str_name().trim_start_matches("EVENT_TYPE_")),
            details.into_iter().flatten().collect::<Vec<_>>().join("  "),
        ]);
    }
    rows
}

/// The value at a path of field names, which dots separate.
fn field<'a>(message: &'a Value, path: &str) -> Option<&'a Value> {
    path.split('.').try_fold(message, |message, name| message.get(name))
}

/// The text of a JSON payload, or the encoding and the size of another.
fn payload(payload: &Value) -> String {
    let bytes = |place| BASE64_STANDARD.decode(field(payload, place)?.as_str()?).ok();
    let encoding =
        String::from_utf8_lossy(&bytes("metadata.encoding").unwrap_or_default()).into_owned();
    let data = bytes("data").unwrap_or_default();
    match encoding.as_str() {
        "binary/null" => "null".to_owned(),
        _ if encoding.starts_with("json/") => String::from_utf8_lossy(&data).into_owned(),
        _ => format!("<{encoding}, {} bytes>", data.len()),
    }
}

fn time(timestamp: Option<Timestamp>) -> SystemTime {
    timestamp.and_then(|it| SystemTime::try_from(it).ok()).unwrap_or(SystemTime::UNIX_EPOCH)
}

/// `TIMED_OUT` becomes `TimedOut`, as in Temporal's tools.
fn pascal_case(name: &str) -> String {
    let word = |word: &str| {
        word.split_at_checked(1).map(|(first, rest)| format!("{first}{}", rest.to_lowercase()))
    };
    name.split('_').filter_map(word).collect()
}
