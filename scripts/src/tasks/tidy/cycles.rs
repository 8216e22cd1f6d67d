//! Rejects import cycles between sibling modules.
//!
//! The compiler allows them, but a module in a cycle cannot be read, tested or moved on its own. An import counts for
//! the two siblings that contain its ends. Test code is exempt, and so are imports between a module and its ancestors.

use std::collections::{BTreeMap, BTreeSet};

use super::{Findings, Text};

/// Source directories, each with the modules whose children are checked. The empty name is the crate root.
const CHECKED: &[(&str, &[&str])] = &[
    ("node/src/", &["", "admin", "runtime", "services"]),
    ("node/api/src/", &[""]),
    ("node/common/src/", &[""]),
    ("node/engine/src/", &[""]),
    ("node/raft/src/", &[""]),
];
/// Names of modules that are compiled for tests only.
const TEST_MODULES: &[&str] =
    &["bounds", "golden", "property", "scenarios", "spec_scenarios", "testing", "tests"];

type Path<'a> = Vec<&'a str>;
/// For each module, the siblings that it imports, with one place where it does.
type Graph<'a> = BTreeMap<&'a str, BTreeMap<&'a str, String>>;

pub fn modules(texts: &[Text]) -> Findings {
    let mut findings = Findings::new();
    for (root, parents) in CHECKED {
        for parent in *parents {
            let parent: Path = parent.split_terminator("::").collect();
            findings.extend(cycles(&graph(texts, root, &parent)));
        }
    }
    findings
}

fn graph<'a>(texts: &'a [Text], root: &str, parent: &[&'a str]) -> Graph<'a> {
    let mut graph = Graph::new();
    let child = |path: &Path<'a>| path.strip_prefix(parent)?.first().copied();
    for text in texts {
        let Some(file) = text.path.strip_prefix(root).and_then(|it| it.strip_suffix(".rs")) else { continue };
        let module: Path = file.split('/').collect();
        let Some(from) = child(&module).filter(|_| !module.iter().any(|it| TEST_MODULES.contains(it))) else {
            continue;
        };
        let production = text.content.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
        for (line, path) in imports(production, &module) {
            if let Some(to) = child(&path).filter(|to| *to != from) {
                let edge = || text.finding(line, format!("{from} uses {to}"));
                graph.entry(from).or_default().entry(to).or_insert_with(edge);
            }
        }
    }
    graph
}

/// Every edge that lies on a cycle.
fn cycles(graph: &Graph<'_>) -> Findings {
    let reaches = |start: &str, goal: &str| {
        let (mut seen, mut stack) = (BTreeSet::new(), vec![start]);
        while let Some(module) = stack.pop() {
            stack.extend(
                graph.get(module).into_iter().flat_map(BTreeMap::keys).filter(|next| seen.insert(**next)),
            );
        }
        seen.contains(goal)
    };
    let edges = graph.iter().flat_map(|(from, uses)| uses.iter().map(move |(to, place)| (from, to, place)));
    edges
        .filter(|(from, to, _)| reaches(to, from))
        .map(|(.., place)| format!("{place}, in a cycle"))
        .collect()
}

/// The absolute form of every path in `source` that starts with `crate::` or `super::`, with its line.
fn imports<'a>(source: &'a str, module: &[&'a str]) -> Vec<(usize, Path<'a>)> {
    let mut found = Vec::new();
    for (at, _) in source.match_indices("crate::").chain(source.match_indices("super::")) {
        let before = &source[..at];
        let is_comment = before.rsplit('\n').next().is_some_and(|line| line.trim_start().starts_with("//"));
        if !is_comment && !before.ends_with("::") {
            let mut paths = Vec::new();
            expand(&mut &source[at..], module.to_vec(), &mut paths);
            let line = before.matches('\n').count();
            found.extend(paths.into_iter().map(|path| (line, path)));
        }
    }
    found
}

/// Consumes one use tree from `rest`, and collects its paths, resolved against `path`.
fn expand<'a>(rest: &mut &'a str, mut path: Path<'a>, paths: &mut Vec<Path<'a>>) {
    loop {
        *rest = rest.trim_start();
        if let Some(group) = rest.strip_prefix('{') {
            *rest = group;
            while !rest.is_empty() {
                expand(rest, path.clone(), paths);
                // Skips a glob or a rename.
                let end = rest.find([',', '}']).unwrap_or(rest.len());
                let is_last = !rest[end..].starts_with(',');
                *rest = rest.get(end + 1..).unwrap_or_default();
                if is_last {
                    break;
                }
            }
            return;
        }
        let (name, after) =
            rest.split_at(rest.find(|c: char| !c.is_alphanumeric() && c != '_').unwrap_or(rest.len()));
        match name {
            "crate" => path.clear(),
            "super" => drop(path.pop()),
            "" | "self" => {}
            _ => path.push(name),
        }
        *rest = after.strip_prefix("::").unwrap_or(after);
        if !after.starts_with("::") {
            return paths.push(path);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(files: &[(&str, &str)]) -> Findings {
        let text = |(path, content): &(&str, &str)| Text {
            path: format!("node/src/{path}"),
            content: (*content).into(),
        };
        modules(&files.iter().map(text).collect::<Vec<_>>())
    }

    #[test]
    fn finds_a_cycle_through_three_siblings_however_they_import() {
        let files = [
            ("services/a.rs", "use super::{b::{self, One as Two}, d::*};"),
            ("services/b/inner.rs", "\nuse crate::{\n    net::port,\n    services::c::Three,\n};"),
            ("services/c/inner.rs", "fn f() { super::super::a::f() }"),
            (
                "services/d.rs",
                "//! See [`super::a`].\n#[cfg(test)]\nmod tests {\n    use crate::services::a;\n}",
            ),
        ];
        let expected = [
            "node/src/services/a.rs:1: a uses b, in a cycle",
            "node/src/services/b/inner.rs:2: b uses c, in a cycle",
            "node/src/services/c/inner.rs:1: c uses a, in a cycle",
        ];
        assert_eq!(found(&files), expected);
        assert!(found(&files[1..]).is_empty());
    }

    #[test]
    fn finds_a_cycle_between_top_level_modules() {
        let files = [("runtime/a.rs", "use crate::admin::b;"), ("admin/c.rs", "use crate::runtime::d;")];
        assert_eq!(found(&files).len(), 2);
    }
}
