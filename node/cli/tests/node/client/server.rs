//! The server that the tests share.

use std::{
    io::{BufRead as _, BufReader},
    process::{Child, Command, Stdio},
    sync::LazyLock,
};

use everlog_cluster_tests::cluster::{binary, ports};

pub(crate) const ADDRESS_VARIABLE: &str = "EVERLOG_TEST_ADDRESS";

/// The address, and the process if it is ours. That exits and removes its data when its stdin closes, which happens
/// when the test process exits.
static SERVER: LazyLock<(String, Option<Child>)> = LazyLock::new(|| match std::env::var(ADDRESS_VARIABLE) {
    Ok(address) => (address, None),
    Err(_) => start(),
});

/// The addresses of the server, separated by commas. The first call starts it.
pub(crate) fn address() -> &'static str {
    &SERVER.0
}

fn start() -> (String, Option<Child>) {
    let flags = ["--port", "--peer-port", "--metrics-port", "--http-port"];
    let ports = ports::reserve(flags.len()).expect("free ports");
    let mut server = Command::new(binary().expect("a binary"))
        .args(["dev", "--stop-on-stdin-end", "--log-level=error"])
        .args(flags.iter().zip(&ports).map(|(flag, port)| format!("{flag}={port}")))
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .expect("the server starts");
    let mut lines = BufReader::new(server.stdout.as_mut().expect("a pipe")).lines().map_while(Result::ok);
    assert!(lines.any(|line| line == "ready"), "the server exited before it was ready");
    (format!("127.0.0.1:{}", ports[0]), Some(server))
}
