//! End-to-end tests of a small `everlog demo`: it succeeds, its results are consistent, and it
//! cleans up.

use std::io::{BufRead as _, BufReader, Read as _};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde_json::Value;

const EVERLOG: &str = env!("CARGO_BIN_EXE_everlog");
/// Generous enough for a debug build on a busy machine.
const TEST_MAX: Duration = Duration::from_secs(240);

/// Serializes the tests: two demos that start together may pick the same free port.
static SERIAL: Mutex<()> = Mutex::new(());

#[test]
fn a_small_demo_succeeds_with_consistent_results() {
    let (outcome, log) = run_successful_demo("6");
    assert!(outcome["seconds_until_slow_charge_retried"].is_null(), "{outcome}");
    assert!(log.contains("With --seconds 20 or more"), "{log}");
}

/// Without a lease, the retry would come after an hour, and the demo would run out of time.
#[test]
#[ignore = "waits for a lease to lapse: run by `cargo x slow`"]
fn a_long_activity_is_retried_when_its_worker_is_killed() {
    let (outcome, log) = run_successful_demo("20");
    assert!(outcome["seconds_until_slow_charge_retried"].is_f64(), "{outcome}");
    assert!(outcome["repeats"].as_u64() >= Some(1), "the retry moved no money: {outcome}");
    for line in ["in the middle of the slow charge", "has the slow charge"] {
        assert!(log.contains(line), "{line}: {log}");
    }
}

/// Runs a demo with one round of kills, and checks its results. Returns its JSON and its log.
fn run_successful_demo(seconds: &str) -> (Value, String) {
    let _serial = SERIAL.lock();
    let dir = tempfile::tempdir().expect("a directory");
    let arguments = ["--seconds", seconds, "--kills", "1", "--seed", "7", "--json"];
    let mut demo = demo(dir.path(), &arguments);
    let mut log = String::new();
    let mut stderr = demo.stderr.take().expect("a pipe");
    let reader = std::thread::spawn(move || {
        let _ = stderr.read_to_string(&mut log);
        log
    });
    let mut outcome = String::new();
    demo.stdout.take().expect("a pipe").read_to_string(&mut outcome).expect("reads");
    let log = reader.join().expect("the reader finishes");
    assert!(succeeded(&mut demo), "{log}\n{outcome}");

    let outcome: Value = serde_json::from_str(&outcome).expect("JSON");
    assert_eq!(outcome["good"], true, "{log}");
    assert_eq!(outcome["seed"], 7);
    assert_eq!(
        (outcome["killed"]["nodes"].as_u64(), outcome["killed"]["workers"].as_u64()),
        (Some(1), Some(1))
    );
    assert!(outcome["leader_changes"].as_u64() >= Some(1), "a leader was killed: {outcome}");
    let row = |what: &str| {
        let rows = outcome["table"].as_array().expect("rows");
        let row =
            rows.iter().find(|row| row["what"] == what).unwrap_or_else(|| panic!("no row {what}"));
        (row["expected"].as_u64().expect("a number"), row["actual"].as_u64().expect("a number"))
    };
    let (subscriptions, completed) = row("subscriptions completed");
    assert!(subscriptions >= 2 && completed == subscriptions, "{outcome}");
    let (shards, identical) = row("shards identical on all nodes");
    assert!(shards >= 6 && identical == shards, "{outcome}");
    let (expected, actual) = row("charges");
    assert!(expected == actual && actual > 0, "{outcome}");
    assert!(outcome["attempts"].as_u64() >= Some(actual), "{outcome}");
    // Each was cancelled.
    assert!(row("signals acknowledged").1 >= subscriptions, "{outcome}");
    for line in ["kill -9", "cancelling all subscriptions", "charges doubled", "Nothing is missing"]
    {
        assert!(log.contains(line), "{line}: {log}");
    }
    assert_eq!(log.contains("This build is unoptimized"), cfg!(debug_assertions), "{log}");
    assert_eq!(file_count(dir.path()), 0, "{log}");
    (outcome, log)
}

#[test]
fn an_interrupt_stops_all_processes_and_removes_the_data() {
    let _serial = SERIAL.lock();
    let dir = tempfile::tempdir().expect("a directory");
    let mut demo = demo(dir.path(), &["--workflows", "3", "--seconds", "600", "--kills", "0"]);
    // Read until the processes are listed; a line is `node 1    process 4711   API at ..`.
    let mut processes = Vec::new();
    let mut lines = BufReader::new(demo.stdout.take().expect("a pipe")).lines();
    while processes.len() < 5 {
        let Some(Ok(line)) = lines.next() else {
            panic!("the demo has exited: {:?}", demo.wait_with_output())
        };
        let mut words = line.split_whitespace().skip_while(|word| *word != "process").skip(1);
        processes.extend(words.next().and_then(|word| word.parse::<u32>().ok()));
    }
    // Keep draining its output, so that it does not block on the pipe.
    let rest = std::thread::spawn(move || lines.count());
    let signalled =
        Command::new("kill").args(["-INT", &demo.id().to_string()]).status().expect("runs");
    assert!(signalled.success());
    assert!(!succeeded(&mut demo), "an interrupted demo must not succeed");
    rest.join().expect("the reader finishes");
    assert_eq!(file_count(dir.path()), 0);
    let deadline = Instant::now() + TEST_MAX;
    while let Some(process) = processes.iter().find(|process| is_running(**process)) {
        assert!(Instant::now() < deadline, "process {process} is still there");
        std::thread::sleep(Duration::from_millis(50));
    }
}

/// With frozen workers, charges are due and not made, as on a machine that is far too slow.
#[test]
#[ignore = "waits for a timeout of the demo: run by `cargo x slow`"]
fn unfinished_work_is_a_timeout_and_not_a_loss() {
    let _serial = SERIAL.lock();
    let dir = tempfile::tempdir().expect("a directory");
    let mut demo = demo(dir.path(), &["--workflows", "3", "--seconds", "20", "--kills", "0"]);

    let mut workers = Vec::new();
    let mut output = String::new();
    for line in BufReader::new(demo.stdout.take().expect("a pipe")).lines().map_while(Result::ok) {
        if line.starts_with("worker ") {
            workers.extend(line.rsplit(' ').next().map(str::to_owned));
        }
        if line.contains("is in period") && !workers.is_empty() {
            let frozen =
                Command::new("kill").arg("-STOP").args(workers.drain(..)).status().expect("runs");
            assert!(frozen.success());
        }
        output += &(line + "\n");
    }

    assert!(!succeeded(&mut demo), "{output}");
    assert!(output.contains("ran out of time") && !output.contains("WRONG"), "{output}");
}

#[test]
fn an_old_dir_is_rejected() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut demo = demo(dir.path(), &["--data-dir", &dir.path().to_string_lossy()]);
    let mut log = String::new();
    demo.stderr.take().expect("a pipe").read_to_string(&mut log).expect("reads");
    assert!(!succeeded(&mut demo) && log.contains("needs a new directory"), "{log}");
}

/// The demo, with its temporary directory in `dir`.
fn demo(dir: &Path, arguments: &[&str]) -> Child {
    Command::new(EVERLOG)
        .arg("demo")
        .args(arguments)
        .env("TMPDIR", dir)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("starts")
}

/// Waits for the demo to exit, and returns whether it succeeded.
fn succeeded(demo: &mut Child) -> bool {
    let deadline = Instant::now() + TEST_MAX;
    loop {
        if let Some(status) = demo.try_wait().expect("can be polled") {
            return status.success();
        }
        if Instant::now() > deadline {
            demo.kill().expect("can be killed");
            panic!("the demo does not exit");
        }
        std::thread::sleep(Duration::from_millis(50));
    }
}

fn file_count(dir: &Path) -> usize {
    std::fs::read_dir(dir).expect("reads").count()
}

#[cfg(not(target_os = "linux"))]
fn is_running(process: u32) -> bool {
    let ps = Command::new("ps").args(["-o", "stat=", "-p", &process.to_string()]).output();
    ps.expect("runs").stdout.trim_ascii().first().is_some_and(|state| *state != b'Z')
}

/// A minimal Linux has no `ps`.
#[cfg(target_os = "linux")]
fn is_running(process: u32) -> bool {
    // A process that has exited but was not reaped yet is a zombie.
    let state = std::fs::read_to_string(format!("/proc/{process}/stat")).unwrap_or_default();
    state
        .rsplit(')')
        .next()
        .and_then(|rest| rest.split_whitespace().next())
        .is_some_and(|state| state != "Z")
}
