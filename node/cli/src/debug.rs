//! `everlog debug bundle`: collects the state of a cluster into one archive, for a bug report.
//!
//! All parts are requested concurrently, and one that fails is only listed as missing: a bundle is
//! needed most when the cluster is broken.

use std::{
    cell::RefCell,
    collections::BTreeMap,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context as _, Result, anyhow, ensure};
use clap::{Args, Subcommand};
use everlog_api::proto::{INSPECT_SERVICE, complete_json};
use everlog_common::{clock::Clock, config::Config};
use everlog_proto::{cluster::ReportRequest, inspect::v1 as inspect};
use everlog_raft_store::disk::private;
use everlog_server::admin::diagnostics::redacted_config;
use flate2::{Compression, write::GzEncoder};
use prost::{Message, Name};
use serde_json::{Value, json};

use super::{
    client::{Client, Connection},
    cluster::{self, NodeReport},
    format,
    operator::{AnyNode, dialer, to_anyhow},
    output::Output,
    print_error, runtime,
    version::VERSION,
};

const PART_TIMEOUT: Duration = Duration::from_secs(15);
/// The only text fields of API responses that are kept. Others hold workflow ids and failure
/// messages.
const PUBLIC_FIELDS: [&str; 5] =
    ["namespace", "workflow_type", "activity", "task_queue", "task_type"];

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Write an archive with the status, configuration, metrics and warnings of all nodes. It has
    /// no payloads, workflow IDs, failure messages or secrets.
    Bundle(Options),
}

#[derive(Debug, Args)]
pub(super) struct Options {
    /// The archive to write. Defaults to everlog-debug-TIME.tar.gz.
    file: Option<PathBuf>,
    #[command(flatten)]
    node: AnyNode,
    #[command(flatten)]
    output: Output,
    #[command(
        flatten,
        next_help_heading = "Public API, for usage, top and problems (by default that of the nodes)"
    )]
    api: Connection,
}

pub(super) fn run(Command::Bundle(options): Command) -> Result<()> {
    let config = options.node.node_config()?;
    let address = options.node.address()?;
    let time = prost_types::Timestamp { nanos: 0, ..Clock::default().time().proto() };
    let name = format!("everlog-debug-{}", time.to_string().replace([':', '-'], ""));
    let path = options.file.unwrap_or_else(|| format!("{name}.tar.gz").into());

    let bundle = Bundle::default();
    if let Some(config) = &config {
        bundle.add("local-config.json", &redacted_config(config));
    }
    let collected = runtime()?.block_on(bundle.collect(&address, options.api, config.as_ref()));

    let mut missing = bundle.missing.take();
    missing.extend(
        collected.as_ref().err().map(|error| ("status.json".to_owned(), format!("{error:#}"))),
    );
    bundle.add(
        "manifest.json",
        &json!({ "version": *VERSION, "time": time.to_string(), "missing": missing }),
    );

    let bytes = bundle.write(&path, &name, time.seconds.unsigned_abs());
    let bytes = bytes.with_context(|| format!("cannot write {}", path.display()))?;

    for (part, why) in &missing {
        print_error(&format!("the bundle lacks {part}: {why}"));
    }
    options.output.result(
        json!({ "file": path.to_string_lossy(), "bytes": bytes, "missing": missing }),
        format!("wrote {} ({})", path.display(), format::bytes(bytes)),
    );
    ensure!(collected.is_ok(), "the bundle has nothing from any node");
    Ok(())
}

#[derive(Default)]
struct Bundle {
    /// Contents by path.
    files: RefCell<BTreeMap<String, String>>,
    /// Errors by path.
    missing: RefCell<BTreeMap<String, String>>,
}

impl Bundle {
    /// Fails only if no node responds.
    async fn collect(&self, address: &str, api: Connection, config: Option<&Config>) -> Result<()> {
        let mut reports = cluster::fetch_statuses(address).await?;
        // The lines after the summary of a problem list workflows.
        let statuses = reports.iter_mut().flat_map(|report| &mut report.status);
        for problem in statuses.flat_map(|status| &mut status.problems) {
            problem.message.truncate(cluster::split_problem(&problem.message).0.len());
        }
        self.add("status.json", &cluster::to_json(&reports));

        let mut running: Vec<_> = reports.iter().flat_map(|report| &report.status).collect();
        running.sort_by_key(|status| !status.ready);
        let client = &api
            .or_addresses(running.iter().map(|it| it.api_address.clone()).collect())
            .client(config);

        let named = client.as_ref().ok().filter(|client| client.has_namespace);
        let namespace = || named.map(|client| client.namespace.clone()).unwrap_or_default();
        let usage = inspect::GetUsageRequest { namespace: namespace() };
        let top = inspect::GetTopRequest { namespace: namespace(), ..Default::default() };
        let problems =
            inspect::ListProblemsRequest { namespace: namespace(), ..Default::default() };
        let hour = inspect::GetTimeSeriesRequest::default();

        tokio::join!(
            futures::future::join_all(reports.iter().map(|report| self.add_node(report))),
            self.fetch("members.json", cluster::members_json(address)),
            self.fetch(
                "usage.json",
                counts::<inspect::GetUsageResponse>(client, "GetUsage", usage)
            ),
            self.fetch("top.json", counts::<inspect::GetTopResponse>(client, "GetTop", top)),
            self.fetch(
                "problems.json",
                counts::<inspect::ListProblemsResponse>(client, "ListProblems", problems)
            ),
            self.fetch(
                "last-hour.json",
                counts::<inspect::GetTimeSeriesResponse>(client, "GetTimeSeries", hour)
            ),
        );
        Ok(())
    }

    async fn add_node(&self, node: &NodeReport) {
        let dir = format!("node-{}", node.node);
        let files = async {
            let mut client = dialer().diagnostics_client(&node.address).await.map_err(to_anyhow)?;
            Ok(client.report(ReportRequest {}).await.map_err(to_anyhow)?.into_inner().files)
        };
        for file in self.attempt(&dir, files).await.unwrap_or_default() {
            self.files.borrow_mut().insert(format!("{dir}/{}", file.name), file.content);
        }
    }

    async fn fetch(&self, path: &str, part: impl Future<Output = Result<Value>>) {
        if let Some(value) = self.attempt(path, part).await {
            self.add(path, &value);
        }
    }

    async fn attempt<T>(&self, path: &str, part: impl Future<Output = Result<T>>) -> Option<T> {
        let outcome = tokio::time::timeout(PART_TIMEOUT, part).await;
        let outcome = outcome.unwrap_or_else(|_| Err(anyhow!("no reply within {PART_TIMEOUT:?}")));
        match outcome {
            Ok(value) => Some(value),
            Err(error) => {
                self.missing.borrow_mut().insert(path.to_owned(), format!("{error:#}"));
                None
            }
        }
    }

    fn add(&self, path: &str, value: &Value) {
        self.files.borrow_mut().insert(path.to_owned(), format!("{value:#}\n"));
    }

    /// Writes the files below the directory `root`, and returns the size of the archive.
    fn write(self, path: &Path, root: &str, unix_seconds: u64) -> Result<u64> {
        let mut archive = tar::Builder::new(GzEncoder::new(Vec::new(), Compression::default()));
        for (name, content) in self.files.into_inner() {
            let mut header = tar::Header::new_gnu();
            header.set_size(content.len() as u64);
            header.set_mode(0o644);
            header.set_mtime(unix_seconds);
            archive.append_data(&mut header, format!("{root}/{name}"), content.as_bytes())?;
        }

        let bytes = archive.into_inner()?.finish()?;
        private::write(path, &bytes)?;
        Ok(bytes.len() as u64)
    }
}

/// Calls a method of the `InspectService`, and clears all text of the response but the
/// [`PUBLIC_FIELDS`].
async fn counts<Response: Name + Default + 'static>(
    client: &Result<Client>,
    method: &str,
    request: impl Message + Clone + 'static,
) -> Result<Value> {
    let client = client.as_ref().map_err(|error| anyhow!("{error:#}"))?;
    let response = client.call::<Response>(INSPECT_SERVICE, method, &request, Duration::ZERO).await;
    let response = response.map_err(|status| anyhow!("{}", status.message()))?;

    let mut response =
        everlog_proto::json::reflect(&response).ok().context("the response cannot be converted")?;
    let mut fields: Vec<_> = response.fields_mut().collect();
    while let Some((field, value)) = fields.pop() {
        if value.as_list().is_some() {
            fields.extend(
                value.as_list_mut().into_iter().flatten().map(|item| (field.clone(), item)),
            );
        } else if value.as_message().is_some() {
            fields.extend(
                value.as_message_mut().into_iter().flat_map(|message| message.fields_mut()),
            );
        } else if (value.as_str().is_some() || value.as_bytes().is_some())
            && !PUBLIC_FIELDS.contains(&field.name())
        {
            *value = field.kind().default_value();
        }
    }
    Ok(complete_json(&response.transcode_to::<Response>()?))
}
