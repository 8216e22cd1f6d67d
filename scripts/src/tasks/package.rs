//! `cargo x package`: the published crates work without this repository and without a network.
//!
//! It packages them, and builds a new project from the `.crate` files: the guide's embedded
//! example, which it kills and restarts, and one test with `everlog-testing`. Without `--short` it
//! also builds the documentation of the packaged crates, and runs Cargo's own verification of each.
//!
//! The project lives in the cache, and only changed files are written, so that only changed crates
//! are compiled.

use std::{
    collections::BTreeSet,
    fmt::Write as _,
    fs::{self, File},
    path::Path,
    process::Command,
    time::UNIX_EPOCH,
};

use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;

use crate::{
    process::{output, shown, stream},
    tally::Tally,
    tasks::lint::RUSTDOC_FLAGS,
    tools::BUILD_TIMEOUT,
    tree::{Tree, empty_dir},
    workspace::{Workspace, cache_dir},
};

mod restart;

const KIT_TEST: &str = "node/testing/tests/examples/guide/subscription.rs";
/// Every crate contains these files, and they are not empty.
const DOCUMENTS: [&str; 3] = ["README.md", "LICENSE-APACHE", "LICENSE-MIT"];
/// The most crates that a project with the test kit may compile, macros and build dependencies
/// included.
const CRATES_MAX: usize = 200;
/// Object stores, tracing export, the UI, authentication, the allocator, and protobuf compilers.
const EXCLUDED: [&str; 7] = [
    "object_store",
    "opentelemetry",
    "pulldown-cmark",
    "openidconnect",
    "tikv-jemallocator",
    "prost-build",
    "protox",
];

struct Crate {
    name: String,
    version: String,
}

pub fn run(workspace: &Workspace, arguments: &[String]) -> Result<Tally> {
    let is_full = match arguments {
        [] => true,
        [flag] if flag == "--short" => false,
        _ => bail!("usage: cargo x package [--short]"),
    };
    let root = cache_dir()?.join("package");
    // All checkouts share the directory.
    let lock = File::create(root.with_extension("lock"))?;
    lock.lock()?;
    // `cargo package` and an offline resolver need the dependencies of all platforms.
    output(&mut workspace.cargo(["fetch"]))?;

    let (crates, project, target) =
        (root.join("crates"), root.join("project"), root.join("target"));
    let published = published_crates(workspace)?;
    let patches = unpack(workspace, &published, &root, &crates)?;
    new_project(workspace, &patches)?.write(&project)?;
    let offline = |dir: &Path, arguments: &[&str]| {
        let mut cargo = cargo_in(workspace, &target, arguments);
        cargo.current_dir(dir).env("CARGO_NET_OFFLINE", "true");
        cargo
    };

    let mut tally = dependencies(&output(&mut offline(&project, &["tree", "--prefix=none"]))?);
    // Cargo builds the binaries for an integration test.
    without_warnings(&mut offline(&project, &["test", "--test=kit", "--no-run"]))?;
    tally.add(Tally::of("package", &mut offline(&project, &["test", "--test=kit"]))?);
    tally.add(restart::run(&target.join("debug"), &root.join("run"))?);
    if is_full {
        let mut rustdoc = offline(&crates, &["doc", "--workspace", "--no-deps"]);
        without_warnings(rustdoc.env("RUSTDOCFLAGS", RUSTDOC_FLAGS))?;
        verify(workspace, &published, &root)?;
        tally.passed += 2;
    }
    Ok(tally)
}

fn published_crates(workspace: &Workspace) -> Result<Vec<Crate>> {
    let metadata = output(&mut workspace.cargo(["metadata", "--no-deps", "--format-version=1"]))?;
    let metadata: Value = serde_json::from_str(&metadata)?;
    let packages = metadata["packages"].as_array().context("cargo metadata lists no packages")?;

    let mut published = Vec::new();
    // `publish` lists the allowed registries, and is null if all are.
    for package in packages.iter().filter(|package| package["publish"].is_null()) {
        let field =
            |key: &str| package[key].as_str().with_context(|| format!("a package has no {key}"));
        published
            .push(Crate { name: field("name")?.to_owned(), version: field("version")?.to_owned() });
    }
    Ok(published)
}

/// `cargo package` for the given crates. `--workspace` would include the others, whose dependencies
/// need no version.
fn cargo_package(workspace: &Workspace, published: &[Crate], target: &Path) -> Command {
    let mut cargo = cargo_in(workspace, target, &["package", "--allow-dirty"]);
    cargo.args(published.iter().map(|it| format!("--package={}", it.name)));
    cargo
}

/// Packages the published crates, and unpacks them into a workspace in `crates`. Returns the
/// `[patch]` table that puts them in the place of the registry, for a manifest in that directory or
/// in a sibling.
fn unpack(
    workspace: &Workspace,
    published: &[Crate],
    root: &Path,
    crates: &Path,
) -> Result<String> {
    let (packed, unpacked) = (empty_dir(root.join("packed"))?, empty_dir(root.join("unpacked"))?);
    let mut package = cargo_package(workspace, published, &packed);
    without_warnings(package.args(["--offline", "--no-verify", "--exclude-lockfile"]))?;

    let (mut members, mut patches) = (Vec::new(), "[patch.crates-io]\n".to_owned());
    for Crate { name, version } in published {
        let dir = format!("{name}-{version}");
        let archive = packed.join(format!("package/{dir}.crate"));
        output(Command::new("tar").arg("-xzf").arg(archive).current_dir(&unpacked))?;
        for document in DOCUMENTS {
            let content = fs::read(unpacked.join(&dir).join(document)).unwrap_or_default();
            ensure!(!content.is_empty(), "{name} has no {document}");
        }
        writeln!(patches, "{name} = {{ path = \"../crates/{dir}\" }}")?;
        members.push(dir);
    }
    let mut tree = Tree::read(&unpacked)?;
    tree.insert(
        "Cargo.toml",
        format!("[workspace]\nresolver = \"3\"\nmembers = {members:?}\n{patches}"),
    );
    tree.insert("Cargo.lock", workspace.read("Cargo.lock")?);
    tree.write(crates)?;
    Ok(patches)
}

/// The files of the project, as the documents show them.
fn new_project(workspace: &Workspace, patches: &str) -> Result<Tree> {
    let manifest = format!(
        "[package]\nname = \"example\"\nedition = \"2024\"\n[workspace]\n{}{}{patches}",
        with_versions(&first_block(workspace, "docs/embedded.md", "toml")?),
        with_versions(&first_block(workspace, "docs/testing.md", "toml")?),
    );

    let mut tree = Tree::default();
    tree.insert("Cargo.toml", manifest);
    // These versions have been fetched.
    tree.insert("Cargo.lock", workspace.read("Cargo.lock")?);
    tree.insert("src/main.rs", first_block(workspace, "docs/embedded.md", "rust")?);
    tree.insert("src/bin/events.rs", restart::EVENTS);
    tree.insert("tests/kit.rs", workspace.read(KIT_TEST)?);
    Ok(tree)
}

/// Replaces path dependencies with versions, so that the `[patch]` table selects the packaged
/// crates.
fn with_versions(dependencies: &str) -> String {
    let replace = |line: &str| match line.split_once(" = { path = ") {
        Some((name, _)) => format!("{name} = \"{}\"\n", env!("CARGO_PKG_VERSION")),
        None => format!("{line}\n"),
    };
    dependencies.lines().map(replace).collect()
}

fn first_block(workspace: &Workspace, document: &str, language: &str) -> Result<String> {
    let text = workspace.read(document)?;
    let block =
        text.split_once(&format!("```{language}\n")).and_then(|(_, rest)| rest.split_once("```"));
    Ok(block.with_context(|| format!("{document} has no block of {language}"))?.0.to_owned())
}

/// Checks the output of `cargo tree`, whose first line is the project.
fn dependencies(tree: &str) -> Tally {
    let lines = tree.lines().skip(1).map(str::split_whitespace);
    let crates: BTreeSet<_> =
        lines.filter_map(|mut words| words.next().zip(words.next())).collect();
    let excluded: Vec<_> = crates.iter().filter(|(name, _)| EXCLUDED.contains(name)).collect();
    let count = crates.len();
    println!("    the project needs {count} crates");
    let mut tally = Tally::default();
    tally.check(
        count <= CRATES_MAX,
        format!("package: the kit needs {count} crates, more than {CRATES_MAX}"),
    );
    tally.check(excluded.is_empty(), format!("package: the kit depends on {excluded:?}"));
    tally
}

/// Runs `cargo package` with verification.
fn verify(workspace: &Workspace, published: &[Crate], root: &Path) -> Result<()> {
    // Cargo caches the sources of our crates by build directory and version. In a directory that
    // was used before, it would compile each crate against the old code of the others.
    let target =
        empty_dir(root.join("verify"))?.join(UNIX_EPOCH.elapsed()?.as_millis().to_string());
    without_warnings(&mut cargo_package(workspace, published, &target))?;
    Ok(fs::remove_dir_all(target)?)
}

/// A Cargo command with its own build directory, and without debug information.
fn cargo_in(workspace: &Workspace, target: &Path, arguments: &[&str]) -> Command {
    let mut cargo = workspace.cargo(arguments);
    cargo.env("CARGO_TARGET_DIR", target).env("CARGO_BUILD_BUILD_DIR", target);
    cargo.env("CARGO_PROFILE_DEV_DEBUG", "false").env("CARGO_TERM_COLOR", "never");
    cargo
}

/// Runs a Cargo command, which must succeed without a warning about our crates.
fn without_warnings(cargo: &mut Command) -> Result<()> {
    // The project does not use every crate, and a download may be retried.
    const HARMLESS: [&str; 2] = ["was not used in the crate graph", "spurious network error"];
    let mut warnings = Vec::new();
    let status = stream(cargo, BUILD_TIMEOUT, |line| {
        if line.starts_with("warning") && !HARMLESS.iter().any(|text| line.contains(text)) {
            warnings.push(line.to_owned());
        }
    })?;
    ensure!(status.success(), "{}: {status}", shown(cargo));
    ensure!(warnings.is_empty(), "{}: {}", shown(cargo), warnings.join("; "));
    Ok(())
}
