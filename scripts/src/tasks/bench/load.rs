//! Builds and runs the load generators of `tests/load`.

use std::{
    path::PathBuf,
    process::{Child, Command, Stdio},
    time::Duration,
};

use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;

use super::{
    COMMAND_TIMEOUT, MEGABYTE,
    kind::Kind,
    run_timeout,
    scenario::Scenario,
    subject::Subject,
    usage::{cpu_seconds, resident_bytes},
};
use crate::{
    process::{stream, watch},
    tools::BUILD_TIMEOUT,
    workspace::{Workspace, cache_dir},
};

const PACKAGES: [&str; 3] = ["tests/load", "tests/load/temporal", "tests/load/restate"];
pub const OUR_GENERATOR: &str = "everlog-load";
const IDLE_CONCURRENCY: &str = "64";
/// A run times out below this many workflows per second.
const WORKFLOWS_PER_SECOND_MIN: f64 = 50.0;
/// Long enough for Everlog's checkpoint, once a minute, to flush the memtable.
const IDLE_SETTLE_SECONDS: &str = "75";
/// How long the idle server's processor time is read.
const IDLE_HOLD_SECONDS: &str = "20";
const IDLE_LIMIT_SECONDS: f64 = 480.0;

#[derive(Debug)]
pub struct Load {
    pub binaries: PathBuf,
}

/// The load of a campaign.
#[derive(Clone, Copy, Debug)]
pub enum Work {
    /// Starts without a worker, from 64 clients.
    Start,
    /// Workflows of one activity, from 16 clients.
    OneActivity,
    /// The same from 32 clients, with one workflow in a hundred that never closes. Only for
    /// Temporal's API.
    Turnover { retention_seconds: u64 },
}

#[derive(Clone, Copy, Debug)]
pub enum Limit {
    Seconds(f64),
    /// Seconds and workflows, whichever is reached first.
    Both(f64, u64),
}

/// A load that runs in the background. Unless it has a limit, it ends when this is dropped.
pub struct LiveCalls(Child);

impl LiveCalls {
    pub fn finish(self) -> Result<Measurement> {
        // Waiting closes its standard input.
        let output = self.0.wait_with_output()?;
        ensure!(output.status.success(), "the load generator failed with {}", output.status);
        Ok(parse(&serde_json::from_slice(&output.stdout)?))
    }
}

/// The result of one run.
#[derive(Clone, Debug, Default)]
pub struct Measurement {
    pub workflows: u64,
    pub workflows_per_s: f64,
    pub steps_per_s: f64,
    pub p50_ms: f64,
    pub p99_ms: f64,
    pub cpu_s_per_1000: f64,
    pub rss_mb: f64,
    pub errors: u64,
    /// Calls that the server rejected to shed load, and that were retried.
    pub rejections: u64,
    /// The largest relative deviation of a fairness key from its share.
    pub share_deviation: f64,
    pub idle_bytes: Option<f64>,
    /// Cores that the server uses while all workflows sleep.
    pub idle_cores: Option<f64>,
}

/// Builds all load generators into the cache, with the same compiler options.
pub fn build(workspace: &Workspace) -> Result<Load> {
    let home = cache_dir()?.join("bench");
    for dir in PACKAGES.map(|package| workspace.path(package)) {
        let status = stream(
            Command::new("cargo")
                .args(["build", "--release", "--manifest-path"])
                .arg(dir.join("Cargo.toml"))
                .arg("--target-dir")
                .arg(home.join("target"))
                .env_remove("CARGO_BUILD_BUILD_DIR")
                // This costs the generators some processor time, and saves minutes of compiling.
                .env("CARGO_PROFILE_RELEASE_LTO", "off")
                .env("CARGO_PROFILE_RELEASE_OPT_LEVEL", "1"),
            BUILD_TIMEOUT,
            |_| {},
        )?;
        ensure!(status.success(), "{} does not build", dir.display());
    }
    Ok(Load { binaries: home.join("target/release") })
}

impl Load {
    pub fn run(
        &self,
        subject: &Subject,
        scenario: &Scenario,
        seconds: f64,
        warmup: f64,
    ) -> Result<Measurement> {
        let arguments = scenario.arguments(subject.kind).context("no comparable scenario")?;
        let mut command = self.command(subject);
        command.args(arguments);
        command.args(["--seconds", &seconds.to_string(), "--warmup", &warmup.to_string()]);
        measurement(&mut command, seconds, warmup)
    }

    /// Starts workflows that sleep, and reads the server's memory before and after.
    pub fn idle(&self, subject: &Subject, workflows: u64) -> Result<Measurement> {
        let mut command = self.command(subject);
        command.args(["--scenario", "idle", "--concurrency", IDLE_CONCURRENCY]);
        command.args(["--settle", IDLE_SETTLE_SECONDS, "--hold", IDLE_HOLD_SECONDS]);
        command.args(["--workflows", &workflows.to_string()]);
        measurement(&mut command, IDLE_LIMIT_SECONDS, 0.0)
    }

    /// Runs the load of a campaign, with the cheapest generator for the server's API.
    pub fn work(
        &self,
        subject: &Subject,
        work: Work,
        payload_bytes: u64,
        limit: Limit,
    ) -> Result<Measurement> {
        let is_restate = matches!(subject.kind, Kind::Restate { .. });
        let mut command =
            if is_restate { self.command(subject) } else { self.our_command(subject) };
        let hello = if is_restate { "hello-call" } else { "hello" };
        match work {
            Work::Start if is_restate => {
                command.args(["--scenario", "start", "--concurrency", "64"])
            }
            Work::Start => {
                command.args(["--scenario", "start", "--queue", "waiting", "--concurrency", "64"])
            }
            Work::OneActivity => command.args(["--scenario", hello, "--concurrency", "16"]),
            Work::Turnover { retention_seconds } => command
                .args(["--scenario", hello, "--concurrency", "32", "--open-every", "100"])
                .args(["--retention", &retention_seconds.to_string()]),
        };
        let (Limit::Seconds(seconds) | Limit::Both(seconds, _)) = limit;
        command.args(["--payload", &payload_bytes.to_string(), "--seconds", &seconds.to_string()]);
        if let Limit::Both(_, workflows) = limit {
            command.args(["--workflows", &workflows.to_string()]);
        }
        let before = subject.sum(cpu_seconds)?;
        let measured = measurement(&mut command, seconds, 0.0)?;
        ensure!(measured.workflows > 0, "no workflow succeeded in {seconds} s");
        let cpu_s_per_1000 = (subject.sum(cpu_seconds)? - before) / measured.workflows as f64 * 1e3;
        Ok(Measurement {
            cpu_s_per_1000,
            rss_mb: subject.sum(resident_bytes)? as f64 / MEGABYTE,
            ..measured
        })
    }

    /// Writes histories with a signal and an activity for each day. On Everlog, short workflows
    /// expire among them.
    pub fn accounts(
        &self,
        subject: &Subject,
        workflows: u64,
        days: u32,
        days_at_once: u32,
    ) -> Result<()> {
        let mut command = self.our_command(subject);
        command.args(["--scenario=accounts", "--queue=accounts", "--concurrency=32"]);
        command.args([
            format!("--workflows={workflows}"),
            format!("--n={days}"),
            format!("--days-at-once={days_at_once}"),
        ]);
        command.args(subject.kind.is_ours().then_some("--retention=20"));
        let errors = measurement(&mut command, COMMAND_TIMEOUT.as_secs_f64(), 0.0)?.errors;
        ensure!(errors == 0, "{errors} calls failed");
        Ok(())
    }

    /// A light load of starts at the first node.
    pub fn live_calls(&self, subject: &Subject) -> Result<LiveCalls> {
        let mut command = Command::new(self.binaries.join(OUR_GENERATOR));
        command.args(["--address", &subject.addresses[0]]);
        command.args([
            "--scenario",
            "start",
            "--concurrency",
            "4",
            "--pause-ms",
            "20",
            "--until-stdin-end",
        ]);
        Ok(LiveCalls(command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?))
    }

    pub fn in_background(&self, subject: &Subject, arguments: &[&str]) -> Result<LiveCalls> {
        Ok(LiveCalls(
            self.our_command(subject)
                .args(arguments)
                .stdin(Stdio::piped())
                .stdout(Stdio::piped())
                .spawn()?,
        ))
    }

    pub fn delete_all(&self, subject: &Subject, timeout: Duration) -> Result<Measurement> {
        measurement(
            self.our_command(subject).args(["--scenario", "delete"]),
            timeout.as_secs_f64(),
            0.0,
        )
    }

    /// Runs workflows with the Rust client. Fails if a call failed.
    pub fn ours(
        &self,
        subject: &Subject,
        workflows: u64,
        arguments: &[&str],
    ) -> Result<Measurement> {
        let measurement = counted(self.our_command(subject), workflows, arguments)?;
        ensure!(measurement.errors == 0, "{} calls failed", measurement.errors);
        Ok(measurement)
    }

    /// Runs workflows with the server's official SDK.
    pub fn official(
        &self,
        subject: &Subject,
        workflows: u64,
        arguments: &[&str],
    ) -> Result<Measurement> {
        counted(self.command(subject), workflows, arguments)
    }

    fn our_command(&self, subject: &Subject) -> Command {
        let mut command = Command::new(self.binaries.join(OUR_GENERATOR));
        command.args(["--address", &subject.addresses.join(",")]);
        command
    }

    fn command(&self, subject: &Subject) -> Command {
        let pids: Vec<String> = subject.pids.iter().map(u32::to_string).collect();
        let mut command = Command::new(self.binaries.join(subject.kind.load()));
        command.args(["--address", &subject.addresses.join(","), "--server-pid", &pids.join(",")]);
        command.args(["--label", &subject.kind.name()]).args(&subject.load_arguments);
        command
    }
}

fn counted(mut command: Command, workflows: u64, arguments: &[&str]) -> Result<Measurement> {
    command.args(arguments).args(["--workflows", &workflows.to_string()]);
    measurement(&mut command, workflows as f64 / WORKFLOWS_PER_SECOND_MIN, 0.0)
}

/// Runs the load; its last line that is JSON is the result.
fn measurement(command: &mut Command, seconds: f64, warmup: f64) -> Result<Measurement> {
    let mut result = None;
    let mut last = String::new();
    let status = watch(command, run_timeout(seconds, warmup), |line| {
        match serde_json::from_str::<Value>(line).ok().filter(Value::is_object) {
            Some(json) => result = Some(json),
            None if line.starts_with("progress: ") => println!("    {line}"),
            // A backtrace may follow the error.
            None if last.starts_with("Error: ") => {}
            None => line.clone_into(&mut last),
        }
    })?;
    let Some(json) = result.filter(|_| status.success()) else {
        bail!("the load generator failed with {status}: {last}")
    };
    Ok(parse(&json))
}

/// Converts the result of a load generator, and prints its errors.
fn parse(json: &Value) -> Measurement {
    if let Some(samples) = json["error_samples"].as_object().filter(|samples| !samples.is_empty()) {
        for (error, times) in samples {
            println!("    error, {times} times: {error}");
        }
    }
    let number = |name: &str| json[name].as_f64().unwrap_or_default();
    let latency = |name: &str| json["latency_ms"][name].as_f64().unwrap_or_default();
    // That scenario sends a thousand signals to each workflow, and is counted in signals.
    let unit = if json["scenario"] == "signals" { "steps" } else { "workflows" };
    Measurement {
        workflows: number("workflows") as u64,
        rejections: json["rejections"].as_u64().unwrap_or_default(),
        workflows_per_s: number(&format!("{unit}_per_s")),
        steps_per_s: number("steps_per_s"),
        p50_ms: latency("p50"),
        p99_ms: latency("p99"),
        cpu_s_per_1000: number(&format!("server_cpu_s_per_1000_{unit}")),
        rss_mb: number("server_rss_peak_mb"),
        errors: json["errors"].as_u64().unwrap_or_default(),
        share_deviation: number("share_deviation"),
        idle_bytes: json["idle_bytes_per_workflow"].as_f64(),
        idle_cores: json["idle_cpu_cores"].as_f64(),
    }
}
