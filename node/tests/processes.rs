//! The binary as an operator runs it wrongly: what it says, and that it ends with an error.

use std::io::Write as _;
use std::net::TcpListener;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

const EVERLOG: &str = env!("CARGO_BIN_EXE_everlog");

#[test]
fn clear_messages_for_a_wrong_start() {
    let data = tempfile::tempdir().expect("a directory");
    let run = |arguments: &[&str]| {
        let output = Command::new(EVERLOG).args(arguments).stdin(Stdio::null()).output().expect("runs");
        (output.status.success(), String::from_utf8_lossy(&output.stderr).into_owned())
    };
    let (fine, text) = run(&["server", "--set", "colour=red"]);
    assert!(!fine && text.contains("colour"), "{text}");
    let (fine, text) = run(&["server", "--set", "peer.listen=0.0.0.0:0"]);
    assert!(!fine && text.contains("peer.listen"), "{text}");
    let file = data.path().join("file");
    std::fs::write(&file, "x").expect("written");
    let (fine, text) = run(&["server", "--data-dir", &file.to_string_lossy()]);
    assert!(!fine && text.contains("cannot be used"), "{text}");
    let (fine, text) = run(&["cluster", "--peer", "127.0.0.1:1", "status"]);
    assert!(!fine && text.contains("cannot reach"), "{text}");
}

#[test]
fn settings_that_would_have_no_effect_are_told() {
    let validate = |setting: &str| {
        let output =
            Command::new(EVERLOG).args(["config", "validate", "--set", setting]).output().expect("runs");
        (output.status.success(), String::from_utf8_lossy(&output.stderr).into_owned())
    };
    let (fine, text) = validate("dynamic.limit.blobSize.error=abc");
    assert!(!fine && text.contains("limit.blobSize.error"), "{text}");
    let (fine, text) = validate("dynamic.limit.blobSize.eror=5");
    assert!(fine && text.contains("is not a setting"), "{text}");
    assert_eq!(validate("dynamic.limit.blobSize.error=5"), (true, String::new()));
}

#[test]
fn a_port_that_is_not_the_peers_is_named() {
    let listener = TcpListener::bind(("127.0.0.1", 0)).expect("a port");
    let address = listener.local_addr().expect("an address").to_string();
    std::thread::spawn(move || {
        for caller in listener.incoming() {
            let _ = caller.map(|mut caller| caller.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n"));
        }
    });
    let output =
        Command::new(EVERLOG).args(["cluster", "--peer", &address, "status"]).output().expect("runs");
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && said.contains("is not the peer port of a node"), "{said}");
}

/// A port that demands TLS looks at what a caller without it says, and closes the connection.
#[test]
fn an_operator_without_a_certificate_is_told_the_flags() {
    let listener = TcpListener::bind(("127.0.0.1", 0)).expect("a port");
    let address = listener.local_addr().expect("an address").to_string();
    std::thread::spawn(move || {
        for caller in listener.incoming() {
            let _ = caller.map(|caller| caller.peek(&mut [0]));
        }
    });
    for command in ["key create ci --role orders:read", "cluster status"] {
        let output =
            Command::new(EVERLOG).args(command.split(' ')).args(["--peer", &address]).output().expect("runs");
        let said = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success() && said.contains("--tls-cert, --tls-key and --tls-ca"), "{said}");
    }
}

/// As `head` does when it has seen enough.
#[test]
fn a_reader_that_goes_away_is_no_reason_to_panic() {
    let mut child = Command::new(EVERLOG)
        .args(["config", "show"])
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("runs");
    drop(child.stdout.take());
    let output = child.wait_with_output().expect("it ends");
    assert_eq!((output.status.success(), String::from_utf8_lossy(&output.stderr).as_ref()), (true, ""));
}

/// A port that somebody else has is no reason to try for ever.
#[test]
fn a_small_cluster_whose_node_cannot_listen_ends() {
    const WITHIN: Duration = Duration::from_secs(30);
    let (first, taken) = ports_with_one_taken();
    let data = tempfile::tempdir().expect("a directory");
    let mut child = Command::new(EVERLOG)
        .args(["dev", "--nodes", "3", "--port", &first.to_string(), "--data-dir"])
        .arg(data.path())
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .expect("runs");
    let deadline = Instant::now() + WITHIN;
    while child.try_wait().expect("it is ours").is_none() {
        if Instant::now() > deadline {
            child.kill().expect("killed");
            panic!("it goes on");
        }
        std::thread::sleep(Duration::from_millis(50));
    }
    let output = child.wait_with_output().expect("it ended");
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success(), "{said}");
    let taken = taken.local_addr().expect("an address");
    assert!(said.contains(&format!("cannot listen on {taken} (metrics)")), "{said}");
    assert!(said.contains("node 2 cannot run"), "{said}");
}

/// The first port of a small cluster, all of whose ports are free but the second node's for metrics.
fn ports_with_one_taken() -> (u16, TcpListener) {
    const KINDS: [u16; 3] = [0, 100, 200];
    const NODES: u16 = 3;
    let bind = |port: u16| TcpListener::bind(("127.0.0.1", port)).ok();
    let from = 20_000 + (std::process::id() % 50) as u16 * 10;
    for first in (from..from + 600).step_by(3) {
        let all: Option<Vec<TcpListener>> =
            KINDS.iter().flat_map(|kind| (0..NODES).map(move |node| bind(first + kind + node))).collect();
        if let Some(mut all) = all {
            return (first, all.swap_remove(KINDS.len() * NODES as usize - 2));
        }
    }
    panic!("no free ports");
}
