//! The `--json` flag. With it, standard output has nothing but JSON.
//!
//! No control character reaches the terminal. A text is one line, so a line break in a name cannot
//! forge another. The caller of a method for several lines makes the names in them [`printable`],
//! as a table does.

use std::fmt::Display;

use clap::Args;
use serde_json::Value;

use super::format::printable;

#[derive(Clone, Copy, Debug, Args)]
pub(super) struct Output {
    /// Print the result as JSON.
    #[arg(long, global = true, help_heading = None::<&str>)]
    pub json: bool,
}

impl Output {
    /// Prints the result of a command, in one line.
    pub(super) fn result(self, json: Value, line: impl Display) {
        self.result_lines(json, printable(line.to_string().trim_end()));
    }

    /// Prints the result of a command, in several lines.
    pub(super) fn result_lines(self, json: Value, lines: impl Display) {
        if self.json {
            outln!("{json:#}");
        } else {
            outln!("{}", lines.to_string().trim_end());
        }
    }

    /// Prints a line for people, which goes to standard error if the result is JSON.
    pub(super) fn note(self, line: impl Display) {
        self.note_lines(printable(&line.to_string()));
    }

    /// Like [`Output::note`], for several lines.
    pub(super) fn note_lines(self, lines: impl Display) {
        if self.json {
            super::progress::print_above(lines);
        } else {
            outln!("{lines}");
        }
    }
}
