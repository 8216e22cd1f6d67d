//! The programs that tasks run: ours, built by Cargo, and third-party tools, installed once into
//! the cache.

use std::{
    env,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::{
    process::{output, stream, succeeds},
    workspace::{Workspace, cache_dir},
};

/// Long enough for a clean build on a small machine.
pub const BUILD_TIMEOUT: Duration = Duration::from_hours(1);

/// Selects all code. Every target then shares the features of its dependencies, so that each is
/// built once.
pub const ALL_CODE: [&str; 2] =
    ["--workspace", "--features=everlog-cli/full,everlog-client/examples"];
/// The build that the full CI tests.
pub const CI_BUILD: [&str; 3] = ["--profile=ci", ALL_CODE[0], ALL_CODE[1]];

const ACTIONLINT_VERSION: &str = "1.7.12";
const CARGO_DENY_VERSION: &str = "0.22.3";
const NEXTEST_VERSION: &str = "0.9.132";

/// Builds a binary of the workspace on the libraries of `cargo test`, and returns its path.
pub fn dev_binary(workspace: &Workspace, name: &str) -> Result<PathBuf> {
    binary(workspace, name, &[])
}

/// Builds a binary of the workspace with the profile `ci`, and returns its path.
pub fn ci_binary(workspace: &Workspace, name: &str) -> Result<PathBuf> {
    binary(workspace, name, &CI_BUILD)
}

/// Runs `cargo build --bin NAME` with further arguments, and returns the path of the binary.
pub fn binary(workspace: &Workspace, name: &str, arguments: &[&str]) -> Result<PathBuf> {
    let arguments = [&["build", "--bin", name], arguments].concat();
    ensure!(
        stream(&mut workspace.cargo(&arguments), BUILD_TIMEOUT, |_| {})?.success(),
        "cannot build {name}"
    );
    artifacts(&mut workspace.cargo(&arguments))?
        .iter()
        .filter(|artifact| artifact["target"]["name"] == name)
        .find_map(|artifact| artifact["executable"].as_str().map(PathBuf::from))
        .with_context(|| format!("Cargo did not report the path of {name}"))
}

/// Runs a Cargo command, and returns its `compiler-artifact` messages: one per target, whether
/// rebuilt or fresh.
pub fn artifacts(cargo: &mut Command) -> Result<Vec<Value>> {
    let messages = output(cargo.arg("--message-format=json"))?;
    let messages = messages.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
    Ok(messages.filter(|message| message["reason"] == "compiler-artifact").collect())
}

/// Adds a toolchain component, such as `clippy`, unless its Cargo subcommand already works.
pub fn component(subcommand: &str, component: &str) -> Result<()> {
    ensure!(
        succeeds(Command::new("cargo").args([subcommand, "--version"]))
            || succeeds(Command::new("rustup").args(["component", "add", component])),
        "`cargo {subcommand}` is missing, and `rustup component add {component}` failed"
    );
    Ok(())
}

/// The command `cargo nextest`, which is installed if it is missing.
pub fn nextest(workspace: &Workspace) -> Result<Command> {
    let program = match prebuilt("cargo-nextest", NEXTEST_VERSION)? {
        Some(program) => program,
        None => compiled("cargo-nextest", NEXTEST_VERSION)?,
    };
    let mut command = workspace.command(program);
    command.arg("nextest");
    Ok(command)
}

/// The path of `cargo-deny`, which is installed if it is missing.
pub fn cargo_deny() -> Result<PathBuf> {
    compiled("cargo-deny", CARGO_DENY_VERSION)
}

/// The path of `actionlint`, if there is a prebuilt one.
pub fn actionlint() -> Result<Option<PathBuf>> {
    prebuilt("actionlint", ACTIONLINT_VERSION)
}

/// A tool from the cache, from `PATH`, or from conda-forge if `micromamba` is installed.
fn prebuilt(name: &str, version: &str) -> Result<Option<PathBuf>> {
    let (root, program) = location(name, version)?;
    if program.is_file() {
        return Ok(Some(program));
    }
    if let Some(program) = on_path(name) {
        return Ok(Some(program));
    }
    let mut install = Command::new("micromamba");
    install.args([
        "create",
        "--yes",
        "--channel=conda-forge",
        &format!("{name}={version}"),
        "--prefix",
    ]);
    Ok(succeeds(install.arg(root)).then_some(program))
}

/// A tool from the cache, or from `cargo install`. It is not optimised, because it only ever runs
/// for seconds.
fn compiled(name: &str, version: &str) -> Result<PathBuf> {
    let (root, program) = location(name, version)?;
    if program.is_file() {
        return Ok(program);
    }
    println!("    installing {name} {version}, once; this takes some minutes");
    let build = root.join("build");
    let mut install = Command::new("cargo");
    install
        .args(["install", name, "--locked", "--debug", "--version", version, "--root"])
        .arg(&root);
    install.arg("--target-dir").arg(&build);
    install.env_remove("CARGO_BUILD_BUILD_DIR").env("CARGO_PROFILE_DEV_DEBUG", "false");
    ensure!(stream(&mut install, BUILD_TIMEOUT, |_| {})?.success(), "cannot install {name}");
    // Best effort: the build directory is large and never needed again.
    let _ = std::fs::remove_dir_all(build);
    Ok(program)
}

/// The directory of a tool in the cache, and the path of its program.
fn location(name: &str, version: &str) -> Result<(PathBuf, PathBuf)> {
    let root = cache_dir()?.join("tools").join(format!("{name}-{version}"));
    let program = root.join("bin").join(name);
    Ok((root, program))
}

fn on_path(name: impl AsRef<Path>) -> Option<PathBuf> {
    env::split_paths(&env::var_os("PATH")?).map(|dir| dir.join(&name)).find(|path| path.is_file())
}
