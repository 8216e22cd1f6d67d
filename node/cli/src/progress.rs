//! Progress of long work, on standard error: a bar on a terminal, and otherwise a line every few
//! seconds.

use std::{
    fmt::Display,
    io::Write as _,
    sync::LazyLock,
    time::{Duration, Instant},
};

use indicatif::{MultiProgress, ProgressBar, ProgressStyle};

use super::format;

const DRAW_INTERVAL: Duration = Duration::from_millis(100);
const LOG_INTERVAL: Duration = Duration::from_secs(5);

static BARS: LazyLock<MultiProgress> = LazyLock::new(MultiProgress::new);

/// Prints a line to standard error without garbling a bar, with control characters escaped.
pub(super) fn print_above(line: impl Display) {
    let line = format::printable_lines(&line.to_string());
    let _ = BARS.suspend(|| writeln!(std::io::stderr(), "{line}"));
}

/// One phase of work. When it is dropped, it leaves a line with the bytes that were done.
pub(super) struct Progress {
    pub action: String,
    pub bytes: u64,
    /// 0 if it is unknown.
    pub total_bytes: u64,
    bar: ProgressBar,
    began: Instant,
    shown: Instant,
}

impl Progress {
    pub(super) fn new(action: impl Into<String>, total_bytes: u64) -> Progress {
        let bar = BARS.add(ProgressBar::no_length());
        let now = Instant::now();
        Progress { action: action.into(), bytes: 0, total_bytes, bar, began: now, shown: now }
    }

    /// Counts more bytes, and shows the state if that is due.
    pub(super) fn advance(&mut self, bytes: u64) {
        self.bytes += bytes;
        let interval = if BARS.is_hidden() { LOG_INTERVAL } else { DRAW_INTERVAL };
        if self.shown.elapsed() >= interval {
            self.show();
        }
    }

    pub(super) fn show(&mut self) {
        self.shown = Instant::now();
        let line = self.line(self.began.elapsed());
        if BARS.is_hidden() {
            return print_above(line);
        }

        let template = if self.total_bytes == 0 { "{spinner} {msg}" } else { "{bar:20} {msg}" };
        self.bar.set_style(ProgressStyle::with_template(template).expect("the template is valid"));
        self.bar.set_message(line);
        self.bar.update(|bar| {
            bar.set_len(self.total_bytes);
            bar.set_pos(self.bytes);
        });
    }

    fn line(&self, elapsed: Duration) -> String {
        let action = format::printable(&self.action);
        let done = format::bytes(self.bytes);
        let amount = match self.total_bytes {
            0 if self.bytes == 0 => return action,
            total if total <= self.bytes => done,
            total => format!("{done} of {} ({}%)", format::bytes(total), self.bytes * 100 / total),
        };

        if elapsed.as_secs() == 0 {
            return format!("{action}: {amount}");
        }
        format!(
            "{action}: {amount}, {}/s",
            format::bytes((self.bytes as f64 / elapsed.as_secs_f64()) as u64)
        )
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        self.bar.finish_and_clear();
        if self.bytes > 0 {
            print_above(self.line(self.began.elapsed()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_has_the_numbers_that_are_known() {
        let mut progress = Progress::new("copying", 0);
        for (bytes, total_bytes, seconds, line) in [
            (2_000, 8_000, 4, "copying: 2.0 kB of 8.0 kB (25%), 500 B/s"),
            (9_000, 8_000, 0, "copying: 9.0 kB"),
            (2_000, 0, 1, "copying: 2.0 kB, 2.0 kB/s"),
            (0, 0, 9, "copying"),
        ] {
            (progress.bytes, progress.total_bytes) = (bytes, total_bytes);
            assert_eq!(progress.line(Duration::from_secs(seconds)), line);
        }
    }
}
