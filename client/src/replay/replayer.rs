//! Replay tests: checks that the current workflow code is compatible with recorded histories.

use std::collections::HashMap;
#[cfg(feature = "json-history")]
use std::path::Path;
use std::path::PathBuf;
use std::sync::{Arc, mpsc};

use everlog_proto::api::history::v1::History;
use everlog_proto::api::history::v1::history_event::Attributes;

use super::history::{HistoryError, Step, steps};
use super::info::Identity;
use super::run::{Definition, Run, workflow_name};
use super::{Divergence, TaskError};
use crate::codec::{Codecs, PayloadCodec};

/// Approximate budget of events replayed over all prefixes of one history.
const PREFIX_EVENTS_MAX: usize = 100_000;

/// Replays recorded histories against workflow code. It fails exactly where a worker would.
///
/// Reading the JSON that the `temporal` CLI and the Web UI export requires the `json-history`
/// feature, which is best enabled in the dev-dependencies.
///
/// ```no_run
/// # use everlog_client::{prelude::*, Replayer};
/// # #[workflow] async fn subscription(cx: &Cx) -> Result<()> { Ok(()) }
/// Replayer::new().workflow(subscription).check_dir("histories/")?;
/// # Ok::<_, everlog_client::replay::ReplayError>(())
/// ```
#[derive(Default)]
pub struct Replayer {
    /// Filled by [`Replayer::workflow`] and [`Replayer::registry`], in the layers that know those
    /// types.
    pub(crate) workflows: HashMap<&'static str, Arc<Definition>>,
    codecs: Codecs,
    /// The namespace in which this very code has produced the histories, if it has.
    produced_in: Option<String>,
}

/// The summary of a successful replay.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Report {
    /// The workflow type name.
    pub workflow: String,
    /// The number of workflow tasks replayed.
    pub tasks: usize,
    /// The number of history events.
    pub events: usize,
    /// The warnings that a worker would log, such as a field of untyped data that seems renamed.
    pub warnings: Vec<String>,
}

/// A failed replay.
#[derive(Debug, thiserror::Error)]
pub enum ReplayError {
    /// A file could not be read.
    #[error("{path}: {error}")]
    File {
        /// The file.
        path: PathBuf,
        /// The I/O error.
        error: std::io::Error,
    },
    /// The history of a file did not replay.
    #[error("{path}: {error}")]
    In {
        /// The file.
        path: PathBuf,
        /// The replay error.
        error: Box<ReplayError>,
    },
    /// The history did not replay.
    #[error(transparent)]
    Task(#[from] TaskError),
    /// The directory has no histories.
    #[error("{0} has no histories (files that end in .json)")]
    NoHistories(PathBuf),
}

impl ReplayError {
    /// The non-determinism error, if that is the cause.
    #[doc = example!(
        r#"if let Err(error) = Replayer::new().workflow(order).check_dir("histories") {"#,
        r#"    println!("{:?}", error.divergence().map(|at| at.event_id));"#,
        "}"
    )]
    pub fn divergence(&self) -> Option<&Divergence> {
        match self {
            ReplayError::Task(TaskError::Divergence(divergence)) => Some(divergence),
            ReplayError::In { error, .. } => error.divergence(),
            _ => None,
        }
    }
}

impl Replayer {
    /// Creates a replayer with no workflows registered.
    #[doc = example!("let replayer = Replayer::new().workflow(order);")]
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds a payload codec for decoding histories; see
    /// [`Connect::codec`](crate::client::Connect::codec).
    #[doc = example!(r#"Replayer::new().workflow(order).codec(codec::Compression).check_dir("histories")?;"#)]
    pub fn codec(mut self, codec: impl PayloadCodec) -> Self {
        self.codecs.push(codec);
        self
    }

    /// For `everlog-testing`: the code has not changed since it ran in `namespace`, so timer
    /// durations and results must match too.
    #[doc(hidden)]
    pub fn unchanged(mut self, namespace: &str) -> Self {
        self.produced_in = Some(namespace.to_owned());
        self
    }

    /// Replays a history, for example the one that `handle.history()` returns.
    #[doc = example!("Replayer::new().workflow(order).check(&handle.history().await?)?;")]
    pub fn check(&self, history: &History) -> Result<Report, ReplayError> {
        // Use a plain thread, as a worker does, so that the test's async runtime is not available
        // to the workflow.
        let checked = std::thread::scope(|scope| scope.spawn(|| self.replay(history)).join());
        checked.unwrap_or_else(|panic| {
            Err(TaskError::Panicked(crate::failure::panic_message(&*panic)).into())
        })
    }

    /// Replays the history from the beginning up to each of its workflow tasks, as a worker does
    /// after a cache miss. The repetition exposes non-determinism, such as the
    /// iteration order of a hash map. For long histories the prefixes are sampled, to about 100,000
    /// events in total.
    #[doc = example!("Replayer::new().workflow(order).check_prefixes(&handle.history().await?)?;")]
    pub fn check_prefixes(&self, history: &History) -> Result<Report, ReplayError> {
        let steps = steps(history.events.clone(), 0, 0).map_err(TaskError::from)?;
        let ends: Vec<usize> = steps
            .iter()
            .filter_map(|step| match step {
                Step::Closing(closing) => usize::try_from(closing.last_event_id()).ok(),
                Step::Opening(_) => None,
            })
            .collect();

        let stride = ends.iter().sum::<usize>() / PREFIX_EVENTS_MAX + 1;
        for end in ends.into_iter().step_by(stride) {
            let events = history.events.iter().take(end).cloned().collect();
            self.check(&History { events })?;
        }
        self.check(history)
    }

    /// Replays a history that was exported as JSON.
    #[doc = example!(
        r#"Replayer::new().workflow(order).check_json(&std::fs::read_to_string("order.json")?)?;"#
    )]
    #[cfg(feature = "json-history")]
    pub fn check_json(&self, text: &str) -> Result<Report, ReplayError> {
        self.check(&super::json::read(text).map_err(TaskError::from)?)
    }

    /// Replays a history from a JSON file.
    #[doc = example!(r#"Replayer::new().workflow(order).check_file("histories/order.json")?;"#)]
    #[cfg(feature = "json-history")]
    pub fn check_file(&self, path: impl AsRef<Path>) -> Result<Report, ReplayError> {
        let path = path.as_ref().to_owned();
        match everlog_util::text::read(&path) {
            Ok(text) => self
                .check_json(&text)
                .map_err(|error| ReplayError::In { path, error: Box::new(error) }),
            Err(error) => Err(ReplayError::File { path, error: error.source }),
        }
    }

    /// Replays every `.json` file in a directory. A directory without any is an error, since the
    /// test would prove nothing.
    #[doc = example!(r#"Replayer::new().workflow(order).check_dir("histories")?;"#)]
    #[cfg(feature = "json-history")]
    pub fn check_dir(&self, path: impl AsRef<Path>) -> Result<Vec<Report>, ReplayError> {
        let directory = path.as_ref().to_owned();
        let failed = |error| ReplayError::File { path: directory.clone(), error };

        let mut files = Vec::new();
        for entry in std::fs::read_dir(&directory).map_err(failed)? {
            files.push(entry.map_err(failed)?.path());
        }
        files.retain(|file| file.extension().is_some_and(|extension| extension == "json"));

        if files.is_empty() {
            return Err(ReplayError::NoHistories(directory));
        }

        files.sort();
        files.into_iter().map(|file| self.check_file(file)).collect()
    }

    fn replay(&self, history: &History) -> Result<Report, ReplayError> {
        let mut history = history.clone();
        self.codecs
            .decode(&mut history)
            .map_err(|error| TaskError::from(HistoryError::Unreadable(error.to_string())))?;

        let events = history.events;
        let count = events.len();
        let name = workflow_name(&events).map_err(TaskError::from)?;
        let first = events.first().ok_or(HistoryError::Empty).map_err(TaskError::from)?.clone();
        let definition = self.workflows.get(name.as_str());
        let definition = definition.ok_or_else(|| TaskError::UnknownWorkflow(name.clone()))?;

        let (warn, warnings) = mpsc::channel();
        let warn = move |_, problem: &str| drop(warn.send(format!("the workflow {problem}")));

        let namespace = self.produced_in.as_deref().unwrap_or("replay").to_owned();
        let mut identity = Identity { namespace, ..identity_of(&first) };
        if identity.workflow_id.is_empty() {
            identity.workflow_id.clone_from(&name);
        }

        let mut run = Run::new(Arc::clone(definition), identity, &first)?
            .unchanged(self.produced_in.is_some())
            .on_problem(warn);
        let steps = steps(events, 0, 0).map_err(TaskError::from)?;
        let tasks = steps.iter().filter(|step| matches!(step, Step::Opening(_))).count();
        run.advance(steps)?;
        Ok(Report { workflow: name, tasks, events: count, warnings: warnings.try_iter().collect() })
    }
}

fn identity_of(first: &everlog_proto::api::history::v1::HistoryEvent) -> Identity {
    let (workflow_id, run_id) = match &first.attributes {
        Some(Attributes::WorkflowExecutionStartedEventAttributes(started)) => {
            (started.workflow_id.clone(), started.original_execution_run_id.clone())
        }
        _ => (String::new(), String::new()),
    };
    Identity { namespace: String::new(), workflow_id, run_id }
}
