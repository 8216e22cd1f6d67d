//! Logging: a reloadable filter, and deduplication of repeated warnings and errors.
//!
//! A thread of its own writes the lines, so that a slow reader of standard error stalls no other.

use std::{
    collections::HashMap,
    fmt::{self, Write as _},
    sync::{Arc, OnceLock},
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use tracing::{Event, Level, Subscriber, callsite::Identifier, field::Field};
use tracing_appender::non_blocking::{ErrorCounter, NonBlockingBuilder, WorkerGuard};
use tracing_subscriber::{
    EnvFilter, Layer, Registry,
    field::RecordFields,
    filter::LevelFilter,
    fmt::{
        FmtContext, FormatEvent, FormatFields, MakeWriter,
        format::{DefaultFields, Writer},
    },
    layer::{Context, SubscriberExt as _},
    registry::LookupSpan,
    reload,
    util::SubscriberInitExt as _,
};

use everlog_api::checks::dynamic_config::DynamicConfig;
use everlog_common::{
    config::{self, LogFormat},
    metrics::Metrics,
};

use super::format::{printable, printable_lines};

/// A line is logged again once it has not occurred for this long.
const DEDUP_WINDOW: Duration = Duration::from_secs(10);
const LINES_MAX: usize = 1_000;
/// Maximum number of lines that wait to be written. Further ones are dropped.
const UNWRITTEN_LINES_MAX: usize = 16_384;
const REPORT_DROPPED_EVERY: Duration = Duration::from_secs(10);

static FILTER: OnceLock<reload::Handle<EnvFilter, Registry>> = OnceLock::new();
static WRITER: Mutex<Option<(WorkerGuard, ErrorCounter)>> = Mutex::new(None);
static LEVELS: Mutex<Levels> =
    Mutex::new(Levels { of_node: String::new(), of_cluster: String::new() });

/// The two values of `log.level`. That of the cluster applies, unless it is empty.
pub(super) struct Levels {
    pub of_node: String,
    pub of_cluster: String,
}

/// Builds the filter for a `log.level`. Noisy dependencies are silenced unless the level names
/// them.
pub(super) fn filter(level: &str) -> anyhow::Result<EnvFilter> {
    // `EnvFilter` would parse a misspelled level as a crate name, and then log nothing.
    let is_misspelt =
        level.chars().all(|it| it.is_ascii_alphabetic()) && level.parse::<LevelFilter>().is_err();
    anyhow::ensure!(
        !is_misspelt,
        "log.level `{level}` is not one of off, error, warn, info, debug and trace"
    );

    let filter = EnvFilter::try_new(level)
        .map_err(|error| anyhow::anyhow!("log.level `{level}`: {error}"))?;

    // openraft logs one failure once per group, in-flight write and layer; the node itself reports
    // why a group has stopped. The connection layer logs protocol errors with the remote address,
    // and rejected connections are routine.
    let quiet = ["openraft=off", "h2=error", "hyper=warn", "tower=warn", "sled=warn"];
    quiet
        .into_iter()
        .filter(|quiet| !level.contains(quiet.split('=').next().unwrap_or_default()))
        .try_fold(filter, |filter, quiet| Ok(filter.add_directive(quiet.parse()?)))
}

/// Installs the logger, which writes to standard error. Later calls, as in tests, have no effect.
pub(crate) fn start_log(log: &config::Log) -> anyhow::Result<()> {
    let (filter, handle) = reload::Layer::new(filter(&log.level)?);
    let (writer, guard) = NonBlockingBuilder::default()
        .buffered_lines_limit(UNWRITTEN_LINES_MAX)
        .thread_name("everlog-log")
        .finish(std::io::stderr());
    let dropped = writer.error_counter();

    let lines = lines(log.format, writer, std::io::IsTerminal::is_terminal(&std::io::stderr()));

    let subscriber = tracing_subscriber::registry()
        .with(filter)
        .with(Dedup::default())
        .with(Warnings)
        .with(lines);
    if subscriber.try_init().is_ok() {
        FILTER.get_or_init(|| handle);
        *WRITER.lock() = Some((guard, dropped));
        LEVELS.lock().of_node.clone_from(&log.level);
    }
    Ok(())
}

/// The layer that writes each event as one line.
fn lines<S, W>(format: LogFormat, writer: W, has_colors: bool) -> Box<dyn Layer<S> + Send + Sync>
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    W: for<'a> MakeWriter<'a> + Send + Sync + 'static,
{
    let lines = tracing_subscriber::fmt::layer().with_writer(writer).with_ansi(has_colors);
    match format {
        LogFormat::Text => {
            lines.with_target(false).fmt_fields(Escaped(DefaultFields::new())).boxed()
        }
        LogFormat::Json => lines.json().map_event_format(Escaped).boxed(),
    }
}

/// A formatter whose output has no control characters, whatever users' text it is given.
struct Escaped<Formatter>(Formatter);

impl<'writer> FormatFields<'writer> for Escaped<DefaultFields> {
    fn format_fields<R: RecordFields>(&self, mut to: Writer<'writer>, fields: R) -> fmt::Result {
        let mut text = String::new();
        self.0.format_fields(Writer::new(&mut text), fields)?;
        to.write_str(&printable(&text))
    }
}

impl<S, N, Formatter> FormatEvent<S, N> for Escaped<Formatter>
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
    Formatter: FormatEvent<S, N>,
{
    fn format_event(
        &self,
        context: &FmtContext<'_, S, N>,
        mut to: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        let mut line = String::new();
        self.0.format_event(context, Writer::new(&mut line), event)?;
        to.write_str(&printable_lines(&line))
    }
}

/// Writes the remaining lines, for at most a second. Nothing is logged afterwards.
pub(crate) fn finish_log() {
    WRITER.lock().take();
}

fn dropped_lines() -> Option<ErrorCounter> {
    WRITER.lock().as_ref().map(|it| it.1.clone())
}

/// Registers the counter of dropped lines.
pub(super) fn report_metric(metrics: &Metrics) {
    let Some(dropped) = dropped_lines() else { return };
    let help = "Log lines that were dropped, because standard error is read too slowly";
    metrics.add_counter("everlog_log_dropped_lines", help, move || dropped.dropped_lines() as u64);
}

/// Logs how many lines were dropped. Never returns.
async fn report_dropped_lines() {
    let Some(dropped) = dropped_lines() else { return std::future::pending().await };

    let mut reported = 0;
    loop {
        tokio::time::sleep(REPORT_DROPPED_EVERY).await;
        let total = dropped.dropped_lines();
        if std::mem::replace(&mut reported, total) < total {
            tracing::warn!(
                total,
                "log lines were dropped, because standard error is read too slowly"
            );
        }
    }
}

pub(super) fn change_level(change: impl FnOnce(&mut Levels)) -> anyhow::Result<()> {
    let Some(handle) = FILTER.get() else { return Ok(()) };
    let mut levels = LEVELS.lock();
    change(&mut levels);

    let level = if levels.of_cluster.is_empty() { &levels.of_node } else { &levels.of_cluster };
    Ok(handle.reload(filter(level)?)?)
}

/// Applies the cluster's `log.level`, and reports dropped lines. Never returns.
pub(super) async fn follow_cluster(dynamic: Arc<DynamicConfig>) {
    let follow = dynamic.follow(|settings| {
        if let Err(error) =
            change_level(|levels| levels.of_cluster = settings.log_level.to_string())
        {
            tracing::error!("cannot apply the cluster's log level: {error:#}");
        }
    });
    tokio::join!(follow, report_dropped_lines());
}

/// Drops a warning or error that duplicates a recent one, as from a retry or from another shard.
#[derive(Default)]
struct Dedup {
    last_seen: Mutex<HashMap<(Identifier, String), Instant>>,
}

impl Dedup {
    /// Records an event. Returns whether to log it: false if it repeats a recent one.
    fn admit(&self, event: &Event<'_>, now: Instant) -> bool {
        let mut text = String::new();
        event.record(&mut |field: &Field, value: &dyn std::fmt::Debug| {
            if !matches!(field.name(), "group" | "shard") {
                let _ = write!(text, "{value:?} ");
            }
        });

        let mut last_seen = self.last_seen.lock();
        if last_seen.len() >= LINES_MAX {
            last_seen.clear();
        }
        last_seen
            .insert((event.metadata().callsite(), text), now)
            .is_none_or(|at| now - at >= DEDUP_WINDOW)
    }
}

impl<S: Subscriber> Layer<S> for Dedup {
    fn event_enabled(&self, event: &Event<'_>, _: Context<'_, S>) -> bool {
        *event.metadata().level() > Level::WARN || self.admit(event, Instant::now())
    }
}

/// Keeps the warnings and errors that are logged, for debug bundles.
struct Warnings;

impl<S: Subscriber> Layer<S> for Warnings {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        if *event.metadata().level() <= Level::WARN {
            everlog_server::admin::diagnostics::record_warning(event);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read as _, Seek as _};

    use super::*;

    #[test]
    fn a_misspelt_level_is_rejected() {
        assert_eq!(
            ["warn", "warning", "info,h2=debug"].map(|level| filter(level).is_ok()),
            [true, false, true]
        );
    }

    #[test]
    fn a_name_neither_controls_the_terminal_nor_forges_a_line() {
        let name = "a\x1b[2J\u{9b}\u{202e}\nFORGED";
        for format in [LogFormat::Text, LogFormat::Json] {
            let mut file = tempfile::tempfile().unwrap();
            let log = tracing_subscriber::registry();
            let log = log.with(lines(format, file.try_clone().unwrap(), false));
            tracing::subscriber::with_default(log, || {
                tracing::info_span!("call", %name).in_scope(|| tracing::warn!(%name, "in {name}"));
            });

            let mut text = String::new();
            file.rewind().and_then(|()| file.read_to_string(&mut text)).unwrap();
            let line = text.strip_suffix('\n').unwrap();
            assert!(line.contains("FORGED") && printable(line) == line, "{line:?}");
            if format == LogFormat::Json {
                let json: serde_json::Value = serde_json::from_str(line).unwrap();
                assert_eq!(json["fields"]["name"], name);
            }
        }
    }

    #[test]
    fn repeated_warnings_are_logged_once() {
        let mut file = tempfile::tempfile().unwrap();
        let lines = tracing_subscriber::fmt::layer().with_writer(file.try_clone().unwrap());
        let log =
            tracing_subscriber::registry().with(filter("info").unwrap()).with(Dedup::default());
        tracing::subscriber::with_default(log.with(lines), || {
            for (node, group) in [(2, 0), (2, 1), (3, 0), (2, 0)] {
                tracing::error!(target: "openraft::core::raft_core", group, "storage error");
                tracing::warn!(node, group, "no answer");
                tracing::info!(group, "new leader");
            }
        });
        let mut text = String::new();
        file.rewind().and_then(|()| file.read_to_string(&mut text)).unwrap();
        assert_eq!(
            ["storage error", "no answer", "new leader"].map(|it| text.matches(it).count()),
            [0, 2, 4]
        );
    }
}
