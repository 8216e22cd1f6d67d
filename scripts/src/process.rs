//! Child processes, with streamed output and a timeout.
//!
//! Their lines are indented, so that the summary of `cargo x` is the only unindented one. A process
//! that exceeds its timeout is killed with all its descendants, because a leftover server would
//! disturb the next test.

use std::{
    fs,
    io::{BufRead, BufReader, Read},
    process::{Child, Command, ExitStatus, Stdio},
    sync::mpsc,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail};

/// Time to read the remaining output after a process has exited. An orphaned descendant may keep
/// the pipe open forever.
const LAST_LINES: Duration = Duration::from_secs(5);

/// Runs the command, prints its lines indented and passes each to `observe`.
///
/// Concurrent parts of CI run on named threads, and their lines begin with that name.
pub fn stream(
    command: &mut Command,
    timeout: Duration,
    mut observe: impl FnMut(&str),
) -> Result<ExitStatus> {
    let prefix = match thread::current().name() {
        None | Some("main") => String::new(),
        Some(part) => format!("[{part}] "),
    };
    println!("    {prefix}$ {}", shown(command));
    watch(command, timeout, |line| {
        println!("    {prefix}{line}");
        observe(line);
    })
}

/// Runs the command and passes each line to `observe`, whichever stream it was written to.
pub fn watch(
    command: &mut Command,
    timeout: Duration,
    mut observe: impl FnMut(&str),
) -> Result<ExitStatus> {
    let shown = shown(command);
    let mut child = command
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .with_context(|| format!("cannot run {shown}"))?;
    let (sender, lines) = mpsc::channel();
    forward(child.stdout.take().context("no stdout")?, sender.clone());
    forward(child.stderr.take().context("no stderr")?, sender);
    let deadline = Instant::now() + timeout;
    let status = loop {
        // The child is polled between lines, and five times a second while it is silent.
        match lines.recv_timeout(Duration::from_millis(200)) {
            Ok(line) => observe(&line),
            Err(mpsc::RecvTimeoutError::Disconnected) => break wait(&mut child, deadline, &shown)?,
            Err(mpsc::RecvTimeoutError::Timeout) => {
                if let Some(status) = child.try_wait()? {
                    break status;
                }
            }
        }
        if Instant::now() > deadline {
            kill_tree(child.id());
            child.wait()?;
            bail!("{shown}: killed after a timeout of {} s", timeout.as_secs());
        }
    };
    let last = Instant::now() + LAST_LINES;
    while let Ok(line) = lines.recv_timeout(last.saturating_duration_since(Instant::now())) {
        observe(&line);
    }
    Ok(status)
}

/// Whether the command can be started and exits with zero. Its output is discarded.
pub fn succeeds(command: &mut Command) -> bool {
    command.stdin(Stdio::null()).output().is_ok_and(|output| output.status.success())
}

/// Runs the command and returns its stdout, or an error with its stderr.
pub fn output(command: &mut Command) -> Result<String> {
    let shown = shown(command);
    let output =
        command.stdin(Stdio::null()).output().with_context(|| format!("cannot run {shown}"))?;
    if !output.status.success() {
        bail!("{shown}: {}\n{}", output.status, String::from_utf8_lossy(&output.stderr).trim());
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// The command as one would type it.
pub fn shown(command: &Command) -> String {
    let words = std::iter::once(command.get_program()).chain(command.get_args());
    words.map(|word| word.to_string_lossy().into_owned()).collect::<Vec<_>>().join(" ")
}

fn forward(stream: impl Read + Send + 'static, lines: mpsc::Sender<String>) {
    thread::spawn(move || {
        let mut stream = BufReader::new(stream);
        let mut line = Vec::new();
        // Not `lines()`: invalid UTF-8 must not stop the reader.
        while stream.read_until(b'\n', &mut line).is_ok_and(|bytes| bytes > 0) {
            let text = String::from_utf8_lossy(&line).trim_end().to_owned();
            if lines.send(text).is_err() {
                return;
            }
            line.clear();
        }
    });
}

fn wait(child: &mut Child, deadline: Instant, shown: &str) -> Result<ExitStatus> {
    loop {
        if let Some(status) = child.try_wait()? {
            return Ok(status);
        }
        if Instant::now() > deadline {
            kill_tree(child.id());
            child.wait()?;
            bail!("{shown}: closed its output but did not exit");
        }
        thread::sleep(Duration::from_millis(20));
    }
}

/// Kills a child process and all its descendants. The caller must reap the child.
pub fn kill_tree(child: u32) {
    let mut pids = descendants(child);
    pids.push(child);
    let ids = pids.iter().map(u32::to_string);
    // Some may have exited already.
    let _ = Command::new("kill").arg("-KILL").args(ids).stderr(Stdio::null()).status();
}

/// All descendants of a process, parents before their children. Finds none without `/proc`.
fn descendants(root: u32) -> Vec<u32> {
    let parents: Vec<(u32, u32)> = fs::read_dir("/proc")
        .into_iter()
        .flatten()
        .filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok())
        .filter_map(|id| Some((id, parent_of(id)?)))
        .collect();
    let mut found = Vec::new();
    let mut pending = vec![root];
    while let Some(parent) = pending.pop() {
        for (id, _) in parents.iter().filter(|(_, of)| *of == parent) {
            found.push(*id);
            pending.push(*id);
        }
    }
    found
}

fn parent_of(id: u32) -> Option<u32> {
    let status = fs::read_to_string(format!("/proc/{id}/stat")).ok()?;
    // The name of the program is in parentheses and may itself contain some.
    status.rsplit(')').next()?.split_whitespace().nth(1)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sh(script: &str) -> Command {
        let mut command = Command::new("sh");
        command.args(["-c", script]);
        command
    }

    #[test]
    fn both_streams_are_observed_to_the_last_line() {
        let mut seen = Vec::new();
        let status =
            stream(&mut sh("echo a; echo b >&2; exit 3"), Duration::from_secs(20), |line| {
                seen.push(line.to_owned());
            });
        seen.sort();
        assert_eq!(status.ok().and_then(|status| status.code()), Some(3));
        assert_eq!(seen, ["a", "b"]);
    }

    #[test]
    #[cfg_attr(not(target_os = "linux"), ignore = "needs /proc")]
    fn a_timeout_kills_all_descendants() {
        let mut grandchild = None;
        let result = stream(&mut sh("sleep 600 & echo $!; wait"), Duration::from_secs(3), |line| {
            grandchild = line.parse::<u32>().ok();
        });
        assert!(result.is_err());
        let grandchild = grandchild.expect("its id was printed");
        let gone = || {
            // An orphan may remain a zombie until it is reaped.
            fs::read_to_string(format!("/proc/{grandchild}/stat"))
                .map_or(true, |stat| stat.contains(") Z "))
        };
        let deadline = Instant::now() + Duration::from_secs(120);
        while !gone() {
            assert!(Instant::now() < deadline, "{grandchild} still runs");
            thread::sleep(Duration::from_millis(10));
        }
    }
}
