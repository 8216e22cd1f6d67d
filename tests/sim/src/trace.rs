//! The trace of a simulation: always a hash, and text on request.

use std::fmt::Write as _;

use everlog_types::time::Time;
use xxhash_rust::xxh3::Xxh3;

use crate::event_queue::{BEGIN, Event};

#[derive(Default)]
pub struct Trace {
    hasher: Xxh3,
    /// None if only the hash is wanted.
    lines: Option<Vec<Line>>,
    buffer: String,
    full_hash: bool,
}

pub struct Line {
    pub at: Time,
    pub workflow: Option<String>,
    pub text: String,
}

impl Trace {
    /// A trace that is only compared. With `full`, the content of events is hashed as well as their
    /// times.
    pub fn hash_only(full: bool) -> Trace {
        Trace { full_hash: full, ..Trace::default() }
    }

    pub fn with_text() -> Trace {
        Trace { lines: Some(Vec::new()), ..Trace::default() }
    }

    pub fn hash(&mut self, now: Time, event: &Event) {
        self.hasher.update(&now.0.to_le_bytes());
        if self.full_hash {
            self.buffer.clear();
            let _ = write!(self.buffer, "{event:?}");
            for word in words_of(&self.buffer) {
                self.hasher.update(word.as_bytes());
                self.hasher.update(b" ");
            }
        }
    }

    pub fn log(&mut self, now: Time, workflow: Option<&str>, text: impl FnOnce() -> String) {
        if let Some(lines) = &mut self.lines {
            lines.push(Line { at: now, workflow: workflow.map(str::to_owned), text: text() });
        }
    }

    pub fn digest(&self) -> u64 {
        self.hasher.digest()
    }

    /// The lines about one workflow, and those about no workflow. All lines for `None`.
    pub fn text(&self, workflow: Option<&str>) -> String {
        let mut text = String::new();
        for line in self.lines.iter().flatten() {
            let wanted = workflow.is_none()
                || line.workflow.is_none()
                || line.workflow.as_deref() == workflow;
            if wanted {
                let of = line.workflow.as_deref().unwrap_or("-");
                let seconds = line.at.since(BEGIN).as_secs_f64();
                let _ = writeln!(text, "{seconds:>10.4}  {of:<8} {}", line.text);
            }
        }
        text
    }
}

/// The tokens of a printed event, sorted. Maps inside messages have no fixed order, neither when
/// printed nor in the encoding from which a history's hash is computed, so that hash is left out.
/// So are the bytes of task tokens, which have it.
fn words_of(event: &str) -> Vec<&str> {
    let mut words: Vec<&str> = outside(event, "task_token: [", "]")
        .flat_map(|part| outside(part, "start: b\"", "\" }"))
        .flat_map(|part| part.split(|c: char| !c.is_alphanumeric() && c != '_'))
        .filter(|word| !word.is_empty())
        .scan("", |before, word| Some((std::mem::replace(before, word), word)))
        .filter(|(before, _)| *before != "history_hash")
        .map(|(_, word)| word)
        .collect();
    words.sort_unstable();
    words
}

/// The parts of a text that are not between `begin` and the next `end`.
fn outside<'a>(text: &'a str, begin: &'a str, end: &'a str) -> impl Iterator<Item = &'a str> {
    let mut parts = text.split(begin);
    let first = parts.next();
    first.into_iter().chain(parts.filter_map(move |part| Some(part.split_once(end)?.1)))
}
