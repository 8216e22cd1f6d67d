//! The `--json` flag. With it, standard output has nothing but JSON.

use std::fmt::Display;

use clap::Args;
use serde_json::Value;

#[derive(Clone, Copy, Debug, Args)]
pub(super) struct Output {
    /// Print the result as JSON.
    #[arg(long, global = true, help_heading = None::<&str>)]
    pub json: bool,
}

impl Output {
    /// Prints the result of a command.
    pub(super) fn result(self, json: Value, text: impl Display) {
        if self.json {
            outln!("{json:#}");
        } else {
            outln!("{}", text.to_string().trim_end());
        }
    }

    /// Prints a line for people, which goes to standard error if the result is JSON.
    pub(super) fn note(self, text: impl Display) {
        if self.json {
            super::progress::print_above(text);
        } else {
            outln!("{text}");
        }
    }
}
