//! Programs that the chores need: found, or made once.

use std::{
    path::PathBuf,
    process::{Command, Stdio},
    time::Duration,
};

use anyhow::{Context, Result, bail};

use crate::{
    process::{output, stream},
    workspace::{Workspace, cache_dir},
};

/// The first build on a small machine compiles everything.
pub const BUILD_LIMIT: Duration = Duration::from_secs(30 * 60);

/// A test that compiles in a second.
pub const SMALL_TEST: &str = "processes";

const CARGO_DENY_VERSION: &str = "0.20.2";

/// A component of the toolchain, such as `clippy`, added where it is missing.
pub fn component(cargo_command: &str, component: &str) -> Result<()> {
    let present = Command::new("cargo")
        .args([cargo_command, "--version"])
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .status()
        .is_ok_and(|status| status.success());
    if present {
        return Ok(());
    }
    let status = stream(
        Command::new("rustup").args(["component", "add", component]),
        Duration::from_secs(300),
        |_| {},
    )?;
    if !status.success() {
        bail!("`cargo {cargo_command}` is missing and `rustup component add {component}` failed");
    }
    Ok(())
}

/// How the server is built.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Build {
    /// For tests: it has its assertions, and most of it was compiled for the unit tests.
    Checked,
    /// For campaigns: it runs fast and builds in minutes.
    Released,
    /// For measurements: as it is packaged.
    Shipped,
}

/// Builds the server and says where it is.
pub fn server_binary(workspace: &Workspace, build: Build) -> Result<PathBuf> {
    binary(workspace, "everlog", build)
}

/// Builds the examples of the client and its side of the cross-replay, beside the server that tests run.
pub fn client_programs(workspace: &Workspace) -> Result<()> {
    let build = ["build", "--workspace", "--examples", "--bin", "everlog-cross-replay"];
    if !stream(&mut workspace.cargo(build), BUILD_LIMIT, |_| {})?.success() {
        bail!("the programs of the client do not build");
    }
    component("fmt", "rustfmt")
}

/// Builds a program of the workspace and says where it is.
pub fn binary(workspace: &Workspace, name: &str, build: Build) -> Result<PathBuf> {
    // Cargo chooses the features of dependencies by the packages and the kinds of targets that are built. For tests
    // that is the whole workspace with a test beside the program, or half of them would be compiled once more.
    let package = if name == "everlog" { "everlog-node" } else { name };
    let arguments: &[&str] = match build {
        Build::Checked => &["build", "--workspace", "--test", SMALL_TEST, "--bin", name],
        Build::Released => &["build", "--package", package, "--bin", name, "--release"],
        Build::Shipped => &["build", "--package", package, "--bin", name, "--profile", "dist"],
    };
    let status = stream(&mut workspace.cargo(arguments), BUILD_LIMIT, |_| {})?;
    if !status.success() {
        bail!("{name} does not build");
    }
    // Nothing is left to build: this only says where cargo put the binary.
    let messages = output(workspace.cargo(arguments).arg("--message-format=json"))?;
    messages
        .lines()
        .filter_map(|line| serde_json::from_str::<serde_json::Value>(line).ok())
        .filter(|message| message.pointer("/target/name").is_some_and(|target| target == name))
        .find_map(|message| Some(PathBuf::from(message.get("executable")?.as_str()?)))
        .context("cargo did not say where the binary is")
}

/// `cargo deny`, installed into the cache. It is only ever run for seconds, so it is compiled quickly
/// rather than well.
pub fn cargo_deny() -> Result<PathBuf> {
    let root = cache_dir()?.join("tools").join(format!("cargo-deny-{CARGO_DENY_VERSION}"));
    let binary = root.join("bin/cargo-deny");
    if binary.is_file() {
        return Ok(binary);
    }
    println!("    installing cargo-deny {CARGO_DENY_VERSION}, once; this takes some minutes");
    let build = root.join("build");
    let status = stream(
        Command::new("cargo")
            .args(["install", "cargo-deny", "--locked", "--version", CARGO_DENY_VERSION, "--root"])
            .arg(&root)
            .arg("--target-dir")
            .arg(&build)
            .env_remove("CARGO_BUILD_BUILD_DIR")
            .envs([
                ("CARGO_PROFILE_RELEASE_OPT_LEVEL", "0"),
                ("CARGO_PROFILE_RELEASE_LTO", "off"),
                ("CARGO_PROFILE_RELEASE_CODEGEN_UNITS", "256"),
            ]),
        BUILD_LIMIT,
        |_| {},
    )?;
    if !status.success() || !binary.is_file() {
        bail!("cargo-deny could not be installed");
    }
    // What was compiled on the way is large and never needed again; failing to remove it harms nothing.
    let _ = std::fs::remove_dir_all(build);
    Ok(binary)
}
