//! Rules about directories inside a crate: who may import whom.
//!
//! The compiler allows modules to import each other in circles, and then nobody can read one of them alone. So the
//! top directories of a crate have an order, and each uses those below it only.

use super::{Findings, Text};

/// Crates whose rooms have an order, with their sources and their rooms from the lowest to the highest.
const HOUSES: &[(&str, &[&str])] = &[
    ("node/src/", &["base", "consensus", "host", "api", "shells", "cli"]),
    (
        "node/engine/src/",
        &[
            "base",
            "visibility",
            "schedule",
            "deployment",
            "semaphore",
            "runs",
            "cluster",
            "subject",
            "shard",
            "queue",
            "worker",
            "testing",
            "golden",
        ],
    ),
];
/// Files that only tests have: they use what they need.
const TESTS: &[&str] = &["bounds", "property", "spec_scenarios", "scenarios", "tests"];

pub fn order(texts: &[Text]) -> Findings {
    let mut findings = Findings::new();
    for (house, rooms) in HOUSES {
        for text in texts {
            let Some(inside) = text.path.strip_prefix(house) else { continue };
            let room = inside.split('/').next().unwrap_or_default().trim_end_matches(".rs");
            let is_test = |part: &str| TESTS.contains(&part.trim_end_matches(".rs"));
            if ["lib", "main"].contains(&room) || inside.split('/').any(is_test) {
                continue;
            }
            let Some(height) = rooms.iter().position(|known| *known == room) else {
                findings.push(format!("{}: {room} has no place among the rooms yet", text.path));
                continue;
            };
            let production = text.content.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
            for (line, used) in imports(production) {
                if rooms.iter().position(|known| *known == used).is_some_and(|other| other > height) {
                    findings
                        .push(text.finding(line, format!("{room} may not use {used}, which is above it")));
                }
            }
        }
    }
    findings
}

/// The modules at the top of the crate that a source names, each with its line.
fn imports(source: &str) -> Vec<(usize, &str)> {
    const ROOT: &str = "crate::";
    let mut found = Vec::new();
    for (at, _) in source.match_indices(ROOT) {
        let before = &source[..at];
        if before.rsplit('\n').next().is_some_and(|line| line.trim_start().starts_with("//")) {
            continue;
        }
        let line = before.matches('\n').count();
        let rest = &source[at + ROOT.len()..];
        match rest.strip_prefix('{') {
            None => found.push((line, first_word(rest))),
            Some(group) => found.extend(members(group).into_iter().map(|member| (line, first_word(member)))),
        }
    }
    found
}

fn first_word(text: &str) -> &str {
    let text = text.trim_start();
    let end = text.find(|c: char| !(c.is_alphanumeric() || c == '_')).unwrap_or(text.len());
    &text[..end]
}

/// The members of a group that was opened just before.
fn members(group: &str) -> Vec<&str> {
    let (mut depth, mut begin, mut members) = (0, 0, Vec::new());
    for (at, c) in group.char_indices() {
        match c {
            '{' => depth += 1,
            '}' if depth == 0 => {
                members.push(&group[begin..at]);
                break;
            }
            '}' => depth -= 1,
            ',' if depth == 0 => {
                members.push(&group[begin..at]);
                begin = at + 1;
            }
            _ => {}
        }
    }
    members
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(path: &str, content: &str) -> Findings {
        order(&[Text { path: path.into(), content: content.into() }])
    }

    #[test]
    fn a_room_that_uses_one_above_it_is_found() {
        let upwards = "use crate::{\n    base::clock::Clock,\n    shells::{queue, router::Router},\n};\n";
        assert_eq!(
            found("node/src/api/call.rs", upwards),
            ["node/src/api/call.rs:1: api may not use shells, which is above it"]
        );
        assert_eq!(found("node/src/host.rs", "let it = crate::cli::print;").len(), 1);
        assert!(found("node/src/cli/server.rs", upwards).is_empty());
        assert!(
            found("node/src/base/clock.rs", "//! See [`crate::host::clocks`].").is_empty(),
            "a word is no use"
        );
    }

    #[test]
    fn a_new_dir_needs_a_place() {
        assert_eq!(found("node/src/extras/one.rs", "").len(), 1);
        assert!(found("node/src/lib.rs", "pub mod extras;").is_empty());
    }
}
