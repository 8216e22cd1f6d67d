//! `everlog events`: streams a namespace's event log into a sink, and enables or disables that log.

mod file;
mod webhook;

use std::{
    io::{self, Write as _},
    path::PathBuf,
    time::Duration,
};

use anyhow::{Result, anyhow};
use clap::{Args, Subcommand};
use everlog_api::{checks::dynamic_config, proto::EVENT_SERVICE};
use everlog_proto::{
    api::enums::v1::EventType,
    events::v1::{
        Event, ReadEventsRequest, ReadEventsResponse, UpdateEventLogRequest, UpdateEventLogResponse,
    },
};
use everlog_server::http::json_of_event;
use everlog_types::time::{self, proto_duration};
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::{
    client::{Client, Server, TIMEOUT},
    cursor_file, format,
    output::Output,
    runtime,
};

#[derive(Debug, Args)]
pub(super) struct Options {
    #[command(flatten)]
    server: Server,
    #[command(flatten)]
    output: Output,
    #[command(subcommand)]
    switch: Option<Switch>,
    /// Start after this cursor, or at `earliest` or `latest`. An existing cursor file takes
    /// precedence.
    #[arg(long, value_name = "CURSOR", default_value = "earliest")]
    from: String,
    /// Show only events of runs that match this query, as in `temporal workflow list --query`.
    #[arg(long, value_name = "QUERY")]
    filter: Option<String>,
    /// Show only history events of these types, such as WorkflowExecutionFailed.
    #[arg(long = "type", value_name = "TYPE,..", value_delimiter = ',', value_parser = event_type)]
    types: Vec<i32>,
    /// Keep streaming new events.
    #[arg(long)]
    follow: bool,
    /// Save the position in this file and resume from it. With --file, it defaults to FILE.cursor.
    #[arg(long, value_name = "FILE")]
    cursor: Option<PathBuf>,
    /// Append the events to this file, exactly once even across crashes.
    #[arg(long, value_name = "FILE", conflicts_with = "webhook")]
    file: Option<PathBuf>,
    /// POST the events to this URL, and retry until it accepts them.
    #[arg(long, value_name = "URL", requires = "webhook_secret", requires = "cursor")]
    webhook: Option<String>,
    /// Secret for signing webhook requests: base64, with an optional `whsec_` prefix.
    #[arg(long, value_name = "KEY", env = "EVERLOG_WEBHOOK_SECRET", hide_env_values = true)]
    webhook_secret: Option<String>,
}

#[derive(Debug, Subcommand)]
enum Switch {
    /// Enable the namespace's event log, or change its retention.
    Enable {
        /// Retention period of events. An enabled log keeps its own by default, and a new one gets
        /// 7d.
        #[arg(long, value_parser = nonzero_duration)]
        retention: Option<Duration>,
    },
    /// Disable the namespace's event log, and delete its events.
    Disable,
}

/// A destination for events. A new sink needs a module next to `file.rs`, an option, and a match
/// arm in [`follow`].
#[tonic::async_trait]
trait Sink: Send {
    /// Maximum number of events per delivery. Zero selects the server's default.
    fn page_size(&self) -> i32 {
        0
    }

    /// Advances the checkpoint past events that were delivered after it was saved, if the sink can
    /// detect them.
    fn recover(&mut self, _checkpoint: &mut Checkpoint) -> Result<()> {
        Ok(())
    }

    /// Returns once the sink has stored the events durably.
    async fn deliver(&mut self, events: &[Event], checkpoint: &mut Checkpoint) -> Result<()>;
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
struct Checkpoint {
    cursor: String,
    /// The sink's position at this cursor, in a unit of its choice.
    offset: u64,
}

struct Stdout;

#[tonic::async_trait]
impl Sink for Stdout {
    async fn deliver(&mut self, events: &[Event], _: &mut Checkpoint) -> Result<()> {
        Ok(io::stdout().write_all(format::printable_lines(&lines(events)?).as_bytes())?)
    }
}

fn lines(events: &[Event]) -> Result<String> {
    events.iter().map(|event| Ok(json_of_event(event, true)? + "\n")).collect()
}

pub(super) fn run(options: Options) -> Result<()> {
    runtime()?.block_on(async {
        let retention = match options.switch {
            None => return follow(options).await,
            Some(Switch::Enable { retention }) => retention,
            Some(Switch::Disable) => Some(Duration::ZERO),
        };

        let client = options.server.client()?;
        let request = UpdateEventLogRequest {
            namespace: client.namespace.clone(),
            retention: retention.map(proto_duration),
        };
        let updated: UpdateEventLogResponse =
            call(&client, "UpdateEventLog", &request, TIMEOUT).await?;
        let retention = time::duration(updated.retention.as_ref());

        let namespace = client.namespace;
        let is_enabled = !retention.is_zero();
        let state = if is_enabled {
            format!("enabled, and keeps events for {}", format::duration(retention))
        } else {
            "disabled".to_owned()
        };
        let seconds = retention.as_secs();
        let json =
            json!({ "namespace": namespace, "enabled": is_enabled, "retention_seconds": seconds });
        options.output.result(json, format!("the event log of {namespace} is {state}"));
        Ok(())
    })
}

async fn follow(options: Options) -> Result<()> {
    let client = options.server.client()?;
    let mut sink: Box<dyn Sink> = match (&options.file, &options.webhook) {
        (Some(path), _) => Box::new(file::FileSink::open(path)?),
        (_, Some(url)) => {
            Box::new(webhook::Webhook::new(url, &options.webhook_secret.unwrap_or_default())?)
        }
        (None, None) => Box::new(Stdout),
    };

    let path = options.cursor.or(options.file.map(|file| file.with_added_extension("cursor")));
    let mut saved: Option<Checkpoint> = cursor_file::load(path.as_deref())?;
    let mut checkpoint = saved.clone().unwrap_or(Checkpoint { cursor: options.from, offset: 0 });
    sink.recover(&mut checkpoint)?;
    // After a file rotation, the old offset would point into the middle of the next write.
    if saved.as_ref().is_some_and(|saved| *saved != checkpoint) {
        cursor_file::save(path.as_deref(), saved.insert(checkpoint.clone()))?;
    }

    let mut request = ReadEventsRequest {
        namespace: client.namespace.clone(),
        filter: options.filter.unwrap_or_default(),
        event_types: options.types,
        page_size: sink.page_size(),
        ..ReadEventsRequest::default()
    };
    let timeout = if options.follow { Duration::MAX } else { TIMEOUT };

    loop {
        request.cursor.clone_from(&checkpoint.cursor);
        let page: ReadEventsResponse = call(&client, "ReadEvents", &request, timeout).await?;
        if !page.events.is_empty() {
            sink.deliver(&page.events, &mut checkpoint).await?;
        }

        checkpoint.cursor = page.cursor;
        if saved.as_ref() != Some(&checkpoint) {
            cursor_file::save(path.as_deref(), saved.insert(checkpoint.clone()))?;
        }

        if page.caught_up && !options.follow {
            return Ok(());
        }
        // The first call must not long-poll: if it were retried, `latest` would resolve to a later
        // position.
        request.wait = options.follow;
    }
}

async fn call<Response: prost::Message + Default + 'static>(
    client: &Client,
    method: &str,
    request: &(impl prost::Message + Clone + 'static),
    timeout: Duration,
) -> Result<Response> {
    client
        .call(EVENT_SERVICE, method, request, timeout)
        .await
        .map_err(|status| anyhow!("{}", status.message()))
}

pub(super) fn duration(text: &str) -> Result<Duration, String> {
    let read = dynamic_config::duration(&text.into());
    read.map_err(|expected| format!("expected {expected}"))
}

/// Rejects zero, with which `enable` would delete all events.
fn nonzero_duration(text: &str) -> Result<Duration, String> {
    let retention = Some(duration(text)?).filter(|retention| !retention.is_zero());
    retention.ok_or_else(|| "expected more than zero; see `everlog events disable`".to_owned())
}

/// Parses an event type by its protobuf name, or as the `temporal` CLI prints it.
fn event_type(name: &str) -> Result<i32, String> {
    let is_match = |kind: &EventType| kind.as_str_name() == name || format!("{kind:?}") == name;
    let mut kinds = (0..=u8::MAX).filter_map(|number| EventType::try_from(i32::from(number)).ok());
    kinds.find(is_match).map(i32::from).ok_or_else(|| "unknown event type".to_owned())
}
