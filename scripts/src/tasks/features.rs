//! `cargo x features`: `cargo run` and `cargo test -p NAME` build nothing that `cargo test` does
//! not build.
//!
//! Cargo derives the file name of an artifact from its features and those of its dependencies, so a
//! file that only one command produces is a second variant of a crate. `scripts/workspace-hack`
//! exists to prevent that.
//!
//! The check does not run `cargo-hakari`, which would first have to be compiled. A stale hack
//! matters only if it causes a second build.

use std::collections::BTreeSet;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::{process::output, tally::Tally, tools::artifacts, workspace::Workspace};

/// Packages that do not depend on `workspace-hack`: this one must build quickly, the dependencies
/// of a macro crate are built for the host, and the benchmarks have no tests.
const EXEMPT: [&str; 3] = ["everlog-scripts", "everlog-client-macros", "everlog-benches"];

pub fn run(workspace: &Workspace, _: &[String]) -> Result<Tally> {
    let libraries = |arguments: &[&str]| {
        let artifacts = artifacts(&mut workspace.cargo(arguments))?;
        let files = artifacts.iter().filter(|artifact| artifact["executable"].is_null());
        files.map(library).collect::<Result<BTreeSet<_>>>()
    };
    let shared = libraries(&["test", "--no-run"])?;
    ensure!(!shared.is_empty(), "Cargo reports no library");

    let metadata = output(&mut workspace.cargo(["metadata", "--no-deps", "--format-version=1"]))?;
    let metadata: Value = serde_json::from_str(&metadata)?;
    let packages = metadata["packages"].as_array().context("cargo metadata lists no packages")?;
    let names = packages.iter().filter_map(|package| package["name"].as_str());
    let tests = names
        .filter(|name| !EXEMPT.contains(name))
        .map(|name| vec!["test", "--no-run", "-p", name]);

    let mut tally = Tally::default();
    for arguments in tests.chain([vec!["build", "--bin=everlog"]]) {
        let own = libraries(&arguments)?;
        let rebuilt: Vec<&str> = own.difference(&shared).map(|(name, _)| name.as_str()).collect();
        let (command, rebuilt_names) = (arguments.join(" "), rebuilt.join(", "));
        let failure = format!(
            "features: `cargo {command}` rebuilds {rebuilt_names}; run `cargo hakari generate`"
        );
        tally.check(rebuilt.is_empty(), failure);
    }
    Ok(tally)
}

/// The name of a library or build script, and a file whose path has its hash.
fn library(artifact: &Value) -> Result<(String, String)> {
    let name = artifact["target"]["name"].as_str().context("an artifact has no name")?;
    let files = artifact["filenames"].as_array();
    let file = files.and_then(|files| files.last()?.as_str());
    let file = file.with_context(|| format!("{name} has no file"))?;
    Ok((name.to_owned(), file.to_owned()))
}
