//! `everlog events`: follows the event log of a namespace into a sink, and switches that log on and off.

mod file;
mod webhook;

use std::{
    io::{self, Write as _},
    path::PathBuf,
    time::Duration,
};

use anyhow::{Result, anyhow};
use clap::{Args, Subcommand};
use everlog_engine::base::time::proto_duration;
use everlog_proto::{
    api::enums::v1::EventType,
    events::v1::{
        Event, ReadEventsRequest, ReadEventsResponse, UpdateEventLogRequest, UpdateEventLogResponse,
    },
};
use serde::{Deserialize, Serialize};

use super::{
    client::{Client, Server, TIMEOUT},
    cursor_file, runtime,
};
use everlog_api::{checks::dynamic_config, grpc::service::EVENT_SERVICE, http::json_of_event};

#[derive(Debug, Args)]
pub(super) struct Options {
    #[command(flatten)]
    server: Server,
    #[command(subcommand)]
    switch: Option<Switch>,
    /// Begin behind this cursor, or at `earliest` or `latest`. A cursor file that exists goes first.
    #[arg(long, value_name = "CURSOR", default_value = "earliest")]
    from: String,
    /// Only events of runs that match this query, as in `temporal workflow list --query`.
    #[arg(long, value_name = "QUERY")]
    filter: Option<String>,
    /// Only history events of these types, such as WorkflowExecutionFailed.
    #[arg(long = "type", value_name = "TYPE,..", value_delimiter = ',', value_parser = event_type)]
    types: Vec<i32>,
    /// Wait for further events, for ever.
    #[arg(long)]
    follow: bool,
    /// Keep the position in this file, and go on from there. With --file it is FILE.cursor by default.
    #[arg(long, value_name = "FILE")]
    cursor: Option<PathBuf>,
    /// Append the events to this file: each once, also after a kill.
    #[arg(long, value_name = "FILE", conflicts_with = "webhook")]
    file: Option<PathBuf>,
    /// Post the events to this URL, until it takes them.
    #[arg(long, value_name = "URL", requires = "webhook_secret", requires = "cursor")]
    webhook: Option<String>,
    /// The key that signs the posts: base64, with or without `whsec_` before it.
    #[arg(long, value_name = "KEY", env = "EVERLOG_WEBHOOK_SECRET", hide_env_values = true)]
    webhook_secret: Option<String>,
}

#[derive(Debug, Subcommand)]
enum Switch {
    /// Log the events of the namespace from now on, or change their retention.
    Enable {
        /// How long events are kept.
        #[arg(long, default_value = "7d", value_parser = retention)]
        retention: Duration,
    },
    /// Stop that, and discard the events.
    Disable,
}

/// Where events go. Another kind of sink is a file beside `file.rs`, an option, and a line in [`follow`].
#[tonic::async_trait]
trait Sink: Send {
    /// The most events that it wants at once. Zero: as many as a page has.
    fn page_size(&self) -> i32 {
        0
    }

    /// Moves the checkpoint behind the events that the sink got after it, if the sink can tell.
    fn recover(&mut self, _checkpoint: &mut Checkpoint) -> Result<()> {
        Ok(())
    }

    /// Returns when the events are safe there.
    async fn deliver(&mut self, events: &[Event], checkpoint: &mut Checkpoint) -> Result<()>;
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
struct Checkpoint {
    cursor: String,
    /// How much the sink had then, in its own unit.
    offset: u64,
}

struct Stdout;

#[tonic::async_trait]
impl Sink for Stdout {
    async fn deliver(&mut self, events: &[Event], _: &mut Checkpoint) -> Result<()> {
        Ok(io::stdout().write_all(lines(events)?.as_bytes())?)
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
            Some(Switch::Disable) => Duration::ZERO,
        };
        let client = options.server.client()?;
        let request = UpdateEventLogRequest {
            namespace: client.namespace.clone(),
            retention: Some(proto_duration(retention)),
        };
        let UpdateEventLogResponse {} = call(&client, "UpdateEventLog", &request, TIMEOUT).await?;
        say!("the event log of {} is {}", client.namespace, if retention.is_zero() { "off" } else { "on" });
        Ok(())
    })
}

async fn follow(options: Options) -> Result<()> {
    let client = options.server.client()?;
    let mut sink: Box<dyn Sink> = match (&options.file, &options.webhook) {
        (Some(path), _) => Box::new(file::FileSink::open(path)?),
        (_, Some(url)) => Box::new(webhook::Webhook::new(url, &options.webhook_secret.unwrap_or_default())?),
        (None, None) => Box::new(Stdout),
    };
    let path = options.cursor.or(options.file.map(|file| file.with_added_extension("cursor")));
    let mut saved: Option<Checkpoint> = cursor_file::load(path.as_deref())?;
    let mut checkpoint = saved.clone().unwrap_or(Checkpoint { cursor: options.from, offset: 0 });
    sink.recover(&mut checkpoint)?;
    // After a rotation the old offset would point into the middle of what is written next.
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
        // Not the first call: if that one were lost, `latest` would mean a later moment.
        request.wait = options.follow;
    }
}

async fn call<Answer: prost::Message + Default + 'static>(
    client: &Client,
    method: &str,
    request: &(impl prost::Message + Clone + 'static),
    timeout: Duration,
) -> Result<Answer> {
    client
        .call(EVENT_SERVICE, method, request, timeout)
        .await
        .map_err(|status| anyhow!("{}", status.message()))
}

fn retention(text: &str) -> Result<Duration, String> {
    let read = dynamic_config::duration(&text.into());
    read.map_err(|expected| format!("{expected} is expected"))
}

/// By its name in the API, or as the official CLI shows it.
fn event_type(name: &str) -> Result<i32, String> {
    let is_meant = |kind: &EventType| kind.as_str_name() == name || format!("{kind:?}") == name;
    let mut kinds = (0..=u8::MAX).filter_map(|number| EventType::try_from(i32::from(number)).ok());
    kinds.find(is_meant).map(i32::from).ok_or_else(|| "no such type of event".to_owned())
}
