//! Rules about manifests: shared settings, and the allowed dependencies between our crates.
//!
//! A dependency in the wrong direction compiles, but erodes the architecture.

use super::{Findings, Text};

/// Each of our crates, with those that it may depend on outside its tests.
const EDGES: &[(&str, &[&str])] = &[
    ("everlog-proto", &[]),
    ("everlog-util", &[]),
    ("everlog-raft-store", &["everlog-util"]),
    ("everlog-types", &[]),
    ("everlog-state", &["everlog-proto", "everlog-types"]),
    ("everlog-engine", &["everlog-proto", "everlog-state", "everlog-types", "everlog-util"]),
    ("everlog-client-macros", &[]),
    ("everlog-client", &["everlog-client-macros", "everlog-proto", "everlog-util"]),
    ("everlog-admission", &["everlog-types"]),
    ("everlog-common", &["everlog-proto", "everlog-raft-store", "everlog-types", "everlog-util"]),
    (
        "everlog-raft",
        &["everlog-common", "everlog-proto", "everlog-raft-store", "everlog-types", "everlog-util"],
    ),
    (
        "everlog-api",
        &[
            "everlog-admission",
            "everlog-common",
            "everlog-engine",
            "everlog-proto",
            "everlog-state",
            "everlog-types",
            "everlog-util",
        ],
    ),
    (
        "everlog-runtime",
        &[
            "everlog-admission",
            "everlog-api",
            "everlog-common",
            "everlog-engine",
            "everlog-proto",
            "everlog-raft",
            "everlog-raft-store",
            "everlog-state",
            "everlog-types",
            "everlog-util",
        ],
    ),
    (
        "everlog-server",
        &[
            "everlog-admission",
            "everlog-api",
            "everlog-common",
            "everlog-engine",
            "everlog-proto",
            "everlog-raft",
            "everlog-raft-store",
            "everlog-runtime",
            "everlog-state",
            "everlog-types",
            "everlog-util",
        ],
    ),
    (
        "everlog-embedded",
        &[
            "everlog-api",
            "everlog-client",
            "everlog-common",
            "everlog-raft",
            "everlog-runtime",
            "everlog-types",
        ],
    ),
    // It is a proxy, which no server links.
    ("everlog-chaos", &["everlog-proto"]),
    (
        "everlog-testing",
        &["everlog-chaos", "everlog-client", "everlog-client-macros", "everlog-embedded"],
    ),
    (
        "everlog-cli",
        &[
            "everlog-api",
            "everlog-chaos",
            "everlog-client",
            "everlog-common",
            "everlog-engine",
            "everlog-launcher",
            "everlog-proto",
            "everlog-raft",
            "everlog-raft-store",
            "everlog-runtime",
            "everlog-server",
            "everlog-state",
            "everlog-types",
            "everlog-util",
        ],
    ),
    ("everlog-launcher", &[]),
    ("everlog-scripts", &["everlog-launcher"]),
    // Its table `dependencies` is generated, and has only the crates of others.
    ("everlog-workspace-hack", &[]),
    (
        "everlog-benches",
        &[
            "everlog-common",
            "everlog-engine",
            "everlog-raft",
            "everlog-raft-store",
            "everlog-state",
            "everlog-types",
        ],
    ),
    // A test either links the engine, or treats the server as a black box.
    ("everlog-sim", &["everlog-engine", "everlog-proto", "everlog-state", "everlog-types"]),
    ("everlog-cluster-tests", &["everlog-launcher", "everlog-proto"]),
    ("everlog-cross-replay", &["everlog-client"]),
    ("everlog-load-driver", &[]),
    ("everlog-load", &["everlog-client", "everlog-load-driver"]),
    (
        "everlog-node-sim",
        &[
            "everlog-client",
            "everlog-cluster-tests",
            "everlog-common",
            "everlog-engine",
            "everlog-proto",
            "everlog-raft",
            "everlog-raft-store",
            "everlog-runtime",
            "everlog-server",
            "everlog-state",
            "everlog-types",
        ],
    ),
    (
        "everlog-power-cut",
        &[
            "everlog-common",
            "everlog-proto",
            "everlog-raft-store",
            "everlog-runtime",
            "everlog-server",
        ],
    ),
    (
        "everlog-fuzz-harness",
        &["everlog-common", "everlog-raft", "everlog-runtime", "everlog-server"],
    ),
];

const WITH_OWN_LINTS: &[&str] = &[
    // It interposes functions of the C library, which takes unsafe code.
    "tests/power-cut/Cargo.toml",
    // It uses none of its dependencies.
    "scripts/workspace-hack/Cargo.toml",
];

const INHERITED: &[&str] =
    &["version.workspace = true", "edition.workspace = true", "license.workspace = true"];

/// The directories whose crates are not published.
const UNPUBLISHED: &[&str] = &["scripts/", "tests/"];

pub fn manifests(texts: &[Text]) -> Findings {
    let mut findings = Findings::new();
    for text in members(texts) {
        let is_unpublished = UNPUBLISHED.iter().any(|dir| text.path.starts_with(dir));
        let publish = if is_unpublished { "publish.workspace = true" } else { "publish = true" };
        for line in INHERITED.iter().chain([&publish]).filter(|line| !text.content.contains(**line))
        {
            findings.push(format!("{}: lacks `{line}`", text.path));
        }
        if !WITH_OWN_LINTS.contains(&text.path.as_str())
            && section(&text.content, "[lints]").all(|line| line != "workspace = true")
        {
            findings.push(format!("{}: lacks the lints of the workspace", text.path));
        }
    }
    findings
}

pub fn edges(texts: &[Text]) -> Findings {
    let mut findings = Findings::new();
    for text in members(texts) {
        let name = section(&text.content, "[package]")
            .find_map(|line| line.strip_prefix("name = "))
            .map_or("", |name| name.trim_matches('"'));
        let Some((_, allowed)) = EDGES.iter().find(|(of, _)| *of == name) else {
            findings.push(format!("{}: {name} is not listed in `EDGES`", text.path));
            continue;
        };
        findings.extend(
            section(&text.content, "[dependencies]")
                .filter_map(|line| line.split(['.', ' ', '=']).next())
                .filter(|used| used.starts_with("everlog") && !allowed.contains(used))
                .map(|used| format!("{}: {name} may not use {used}", text.path)),
        );
    }
    findings
}

/// Manifests of the workspace's crates: not of a package that is a workspace of its own.
fn members(texts: &[Text]) -> impl Iterator<Item = &Text> {
    texts
        .iter()
        .filter(|text| text.path.ends_with("/Cargo.toml") && !text.content.contains("[workspace]"))
}

/// The lines of one section.
fn section<'a>(content: &'a str, header: &'a str) -> impl Iterator<Item = &'a str> {
    content
        .lines()
        .map(str::trim)
        .skip_while(move |line| *line != header)
        .skip(1)
        .take_while(|line| !line.starts_with('['))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn manifest(content: &str) -> Vec<Text> {
        vec![Text { path: "raft-store/Cargo.toml".into(), content: content.into() }]
    }

    #[test]
    fn a_dependency_on_a_higher_layer_is_found() {
        let upwards = "[package]\nname = \"everlog-raft-store\"\n[dependencies]\neverlog-engine.workspace = true\n";
        assert_eq!(
            edges(&manifest(upwards)),
            ["raft-store/Cargo.toml: everlog-raft-store may not use everlog-engine"]
        );
        let in_tests = "[package]\nname = \"everlog-raft-store\"\n[dev-dependencies]\neverlog-engine.workspace = true\n";
        assert!(edges(&manifest(in_tests)).is_empty());
    }

    #[test]
    fn a_crate_without_the_lints_is_found() {
        let without = format!("{}\npublish = true", INHERITED.join("\n"));
        assert_eq!(manifests(&manifest(&without)).len(), 1);
        assert!(
            manifests(&manifest(&format!("{without}\n[lints]\nworkspace = true\n"))).is_empty()
        );
    }
}
