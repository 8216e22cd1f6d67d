//! `cargo x lint`: the linters of all languages, with warnings as errors.

use anyhow::Result;

use crate::{
    process::{output, stream},
    tally::Tally,
    tasks::fmt,
    tools::{self, ALL_CODE, BUILD_TIMEOUT},
    workspace::Workspace,
};

pub const RUSTDOC_FLAGS: &str = "-D warnings -A rustdoc::private-intra-doc-links";

const MACOS: &str = "aarch64-apple-darwin";

/// Runs rustfmt and Clippy.
pub fn sources(workspace: &Workspace, _: &[String]) -> Result<Tally> {
    let mut tally = fmt::run(workspace, &["--check".to_owned()])?;
    tools::component("clippy", "clippy")?;
    let mut clippy = workspace.cargo(["clippy", "--all-targets", "--keep-going"]);
    let status =
        stream(clippy.args(ALL_CODE).args(["--", "-D", "warnings"]), BUILD_TIMEOUT, |_| {})?;
    tally.check(status.success(), "lint: clippy");
    Ok(tally)
}

/// Builds the documentation. Private items are included, because a broken link misleads as much
/// there.
pub fn rustdoc(workspace: &Workspace, _: &[String]) -> Result<Tally> {
    let mut rustdoc =
        workspace.cargo(["doc", "--no-deps", "--document-private-items", "--keep-going"]);
    rustdoc.args(ALL_CODE).env("RUSTDOCFLAGS", RUSTDOC_FLAGS);

    let mut tally = Tally::default();
    tally.check(stream(&mut rustdoc, BUILD_TIMEOUT, |_| {})?.success(), "lint: rustdoc");
    Ok(tally)
}

/// Type-checks all targets for macOS, on any system.
pub fn macos(workspace: &Workspace, _: &[String]) -> Result<Tally> {
    output(workspace.command("rustup").args(["target", "add", MACOS]))?;

    let mut check = workspace.cargo(["check", "--all-targets", "--keep-going", "--target", MACOS]);
    check.args(ALL_CODE);
    // The C code of dependencies would need Apple's SDK. A check links nothing, so it is not built.
    for tool in ["CC", "AR"] {
        check.env(format!("{tool}_{}", MACOS.replace('-', "_")), "true");
    }

    let mut tally = Tally::default();
    tally.check(stream(&mut check, BUILD_TIMEOUT, |_| {})?.success(), "lint: check for macOS");
    Ok(tally)
}

/// Runs Clippy on the code that [`sources`] does not cover. Each build has its own dependencies.
pub fn other_builds(workspace: &Workspace, _: &[String]) -> Result<Tally> {
    tools::component("clippy", "clippy")?;
    let mut tally = Tally::default();
    let mut check = |name: &str, selection: &[&str]| {
        let mut clippy = workspace.cargo(["clippy", "--keep-going", "--target-dir=target"]);
        clippy.args(selection).args(["--", "-D", "warnings"]);
        let status = stream(&mut clippy, BUILD_TIMEOUT, |_| {})?;
        tally.check(status.success(), format!("lint: clippy of {name}"));
        anyhow::Ok(())
    };

    // Selected alone, so that its dependencies have only the features that a user builds.
    check("the embedded node", &["--package=everlog-testing"])?;
    for manifest in fmt::OUTSIDE_MANIFESTS {
        check(manifest, &["--all-targets", "--manifest-path", manifest])?;
    }
    Ok(tally)
}

/// Runs the linters and type checkers of Python, JavaScript, Go and Java.
pub fn new_files(workspace: &Workspace, _: &[String]) -> Result<Tally> {
    Tally::of("lint", workspace.command("python3").arg("scripts/lint.py"))
}

/// Checks the workflows of GitHub Actions.
pub fn workflows(workspace: &Workspace, _: &[String]) -> Result<Tally> {
    let mut tally = Tally::default();
    match tools::actionlint()? {
        Some(actionlint) => {
            let status = stream(&mut workspace.command(actionlint), BUILD_TIMEOUT, |_| {})?;
            tally.check(status.success(), "lint: actionlint");
        }
        None => tally.skip("lint: actionlint", "neither it nor micromamba is installed"),
    }
    Ok(tally)
}

pub fn run(workspace: &Workspace, _: &[String]) -> Result<Tally> {
    let mut tally = Tally::default();
    for check in [sources, rustdoc, new_files, workflows] {
        tally.add(check(workspace, &[])?);
    }
    Ok(tally)
}
