//! Rules about the text of files: length, whitespace, markers and documentation.

use super::{Findings, Text};

/// Longer than the formatter's width only because it cannot break comments and strings.
const LINE_CHARS_MAX: usize = 120;
/// A longer file should be split.
const FILE_LINES_MAX: usize = 900;
const SELF_EVIDENT_LINES_MAX: usize = 3;

const EXPECTATION_BEGINS: &str = "expect![[";
const EXPECTATION_ENDS: &str = "]]";

const UNFINISHED: &[&str] = &[
    concat!("FIX", "ME"),
    concat!("XX", "X:"),
    concat!("TO", "DO:"),
    concat!("to", "do!("),
    concat!("unimplem", "ented!("),
    // An ignored test must state its reason.
    concat!("#[ig", "nore]"),
    concat!("assert!(", "true)"),
];

/// Interfaces that macOS lacks, or that mean something else there: `fsync` is not durable, and
/// `nice` affects the whole process. With musl, `created` always fails.
const NOT_PORTABLE: &[&str] = &[
    "\"/proc",
    "\"/sys/",
    "os::linux",
    "libc::",
    "fadvise",
    "fallocate",
    "preadv2",
    "statx",
    "prctl",
    "nice(",
    "fsync(",
    "fdatasync(",
    ".created()",
];

pub fn linux_only(texts: &[Text]) -> Findings {
    let is_shipped = |path: &str| {
        ["client/", "node/", "raft-store/", "util/"].iter().any(|dir| path.starts_with(dir))
            && path.contains("/src/")
            && path.ends_with(".rs")
    };
    let is_portable =
        |text: &&Text| is_shipped(&text.path) && !text.path.starts_with("raft-store/src/platform");
    containing(texts.iter().filter(is_portable), NOT_PORTABLE)
}

pub fn unfinished(texts: &[Text]) -> Findings {
    containing(texts, UNFINISHED)
}

fn containing<'a>(texts: impl IntoIterator<Item = &'a Text>, words: &[&str]) -> Findings {
    let mut findings = Findings::new();
    for text in texts.into_iter().filter(|text| !text.is_generated()) {
        for (number, line) in text.content.lines().enumerate() {
            findings.extend(
                words
                    .iter()
                    .filter(|word| line.contains(*word))
                    .map(|word| text.finding(number, word)),
            );
        }
    }
    findings
}

pub fn blanks(texts: &[Text]) -> Findings {
    let mut findings = Findings::new();
    for text in texts.iter().filter(|text| !text.is_generated()) {
        for (number, line) in written_lines(text) {
            if line.ends_with([' ', '\t', '\r']) {
                findings.push(text.finding(number, "has trailing whitespace"));
            }
            if text.path.ends_with(".rs") && line.contains('\t') {
                findings.push(text.finding(number, "contains a tab"));
            }
            if line.starts_with("<<<<<<< ") || line.starts_with(">>>>>>> ") {
                findings.push(text.finding(number, "is a conflict marker"));
            }
        }
        if !text.content.is_empty() && !text.content.ends_with('\n') {
            findings.push(text.finding(text.content.lines().count(), "lacks a final newline"));
        }
    }
    findings
}

/// The lines of a file, except for snapshot expectations, which are generated.
fn written_lines(text: &Text) -> impl Iterator<Item = (usize, &str)> {
    let mut expected = false;
    text.content.lines().enumerate().filter(move |(_, line)| {
        let (begins, ends) = (line.contains(EXPECTATION_BEGINS), line.contains(EXPECTATION_ENDS));
        let was_expected = expected || (begins && ends);
        expected = (expected || begins) && !ends;
        !was_expected
    })
}

pub fn long_lines(texts: &[Text]) -> Findings {
    let mut findings = Findings::new();
    for text in texts.iter().filter(|text| text.is_source() && !text.is_generated()) {
        for (number, line) in written_lines(text) {
            let chars = line.chars().count() - longest_literal(line);
            if chars > LINE_CHARS_MAX && !line.contains("://") {
                findings.push(
                    text.finding(number, format!("{chars} characters, at most {LINE_CHARS_MAX}")),
                );
            }
        }
    }
    findings
}

/// String literals do not count, so that a message stays on one line and can be searched for.
fn longest_literal(line: &str) -> usize {
    line.split('"')
        .skip(1)
        .step_by(2)
        .map(|literal| literal.chars().count())
        .max()
        .unwrap_or_default()
}

pub fn long_files(texts: &[Text]) -> Findings {
    texts
        .iter()
        .filter(|text| text.is_source() || text.path.ends_with(".md"))
        .filter(|text| text.content.lines().count() > FILE_LINES_MAX)
        .map(|text| text.finding(FILE_LINES_MAX, format!("more than {FILE_LINES_MAX} lines")))
        .collect()
}

/// Every public function of the client has an example or is hidden.
pub fn examples(texts: &[Text]) -> Findings {
    let mut findings = Findings::new();
    for text in texts.iter().filter(|text| text.path.starts_with("client/src/")) {
        let mut is_covered = false;
        for (at, line) in text.content.lines().map(str::trim).enumerate() {
            let covers = ["/// ```", "#[doc = example!(", "#[doc(hidden)]"]
                .iter()
                .any(|it| line.starts_with(it));
            is_covered = covers || (is_covered && !line.is_empty());
            if !is_covered && (line.starts_with("pub fn ") || line.starts_with("pub async fn ")) {
                findings.push(format!("{}:{}: has no example", text.path, at + 1));
            }
        }
    }
    findings
}

/// Every Rust file starts with `//!`, unless it is trivially short.
pub fn module_docs(texts: &[Text]) -> Findings {
    texts
        .iter()
        .filter(|text| {
            text.path.ends_with(".rs") && !text.is_generated() && !text.is_compile_fail()
        })
        .filter(|text| {
            !text.content.starts_with("//!")
                && text.content.lines().count() > SELF_EVIDENT_LINES_MAX
        })
        .map(|text| text.finding(0, "has no module documentation"))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::{super::Check, *};

    fn text(path: &str, content: &str) -> Vec<Text> {
        vec![Text { path: path.into(), content: content.into() }]
    }

    #[test]
    fn messages_and_snapshots_may_be_long() {
        let long = "x".repeat(LINE_CHARS_MAX + 1);
        assert!(
            long_lines(&text("a/src/lib.rs", &format!("let message = \"{long}\";\n"))).is_empty()
        );
        let scenario = format!("//! x\ncheck(expect![[r#\"\n    {long} \n\"#]]);\n");
        assert!(long_lines(&text("a/src/lib.rs", &scenario)).is_empty());
        assert!(blanks(&text("a/src/lib.rs", &scenario)).is_empty());
        assert!(!long_lines(&text("a/src/lib.rs", &format!("{scenario}// {long}\n"))).is_empty());
    }

    #[test]
    fn each_rule_finds_its_fault_and_passes_its_absence() {
        let good = text("a/src/lib.rs", "//! The idea.\nfn f() {}\n");
        let rules: [(Check, String); 7] = [
            (unfinished, format!("//! {} later\n", UNFINISHED[0])),
            (blanks, "//! x \n".into()),
            (blanks, "//! x".into()),
            (blanks, "//! x\n<<<<<<< ours\n".into()),
            (long_lines, format!("//! {}\n", "x".repeat(LINE_CHARS_MAX))),
            (long_files, "//! x\n".repeat(FILE_LINES_MAX + 1)),
            (module_docs, "fn f() {}\n".repeat(SELF_EVIDENT_LINES_MAX + 1)),
        ];
        for (rule, bad) in rules {
            assert!(rule(&good).is_empty());
            assert!(!rule(&text("a/src/lib.rs", &bad)).is_empty(), "{bad:.40}");
        }
    }
}
