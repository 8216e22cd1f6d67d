//! A node in this process, and a function for each way in which a caller without a credential can
//! reach it.
//!
//! Authentication is permissive. The node thus parses a credential as a secured one does, and then
//! the whole request as an open one does.
//!
//! A request is `VERB PATH|NAME: VALUE|NAME: VALUE||BODY`. Each function returns the response as
//! text.

use std::{
    env, fs,
    net::SocketAddr,
    os::unix::process::CommandExt as _,
    process::Command,
    sync::{Arc, LazyLock, OnceLock},
    time::Duration,
};

use bytes::Bytes;
use everlog_common::config::Config;
use everlog_runtime::lifecycle::{self, Addresses};
use http_body_util::{BodyExt as _, Full};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    runtime::{Builder, Runtime},
    sync::oneshot,
    time::{sleep, timeout},
};
use tonic::{body::Body, transport::Channel};
use tower::Service as _;

/// Ends long polls, streams and incomplete requests.
const TIMEOUT: Duration = Duration::from_secs(5);
const CONFIG: &str = r#"
    bootstrap_expect = 1
    raft.shards = 1
    api = { listen = "127.0.0.1:0", http_listen = "127.0.0.1:0" }
    ui = { listen = "127.0.0.1:0", assets = "DIRECTORY" }
    peer.listen = "127.0.0.1:0"
    metrics.listen = "127.0.0.1:0"
    data_dir = "DIRECTORY/data"
    store = { segment_bytes = 8388608, batch_bytes_max = 4194304, ballast_bytes = 0 }
    auth.mode = "permissive"
    auth.jwt = { keys = "DIRECTORY/keys.json", audience = "everlog", issuer = "i" }
    dynamic."frontend.httpAllowedHosts" = '["*.*.example", "*localhost*"]'
"#;
const KEYS: &str = r#"{"keys":[{"kty":"OKP","crv":"Ed25519","kid":"k",
    "x":"WGZmZmZmZmZmZmZmZmZmZmZmZmZmZmZmZmZmZmZmZmY"}]}"#;
/// The provider is unreachable. Code that needs its response runs only for a user who has logged
/// in.
const LOGIN: [(&str, &str); 4] = [
    ("TEMPORAL_AUTH_ENABLED", "true"),
    ("TEMPORAL_AUTH_PROVIDER_URL", "http://127.0.0.1:1"),
    ("TEMPORAL_AUTH_CLIENT_ID", "everlog"),
    ("TEMPORAL_AUTH_CALLBACK_URL", "http://localhost/auth/sso/callback"),
];

/// The node runs only during a request, so that little else adds to its cost.
static RUNTIME: LazyLock<Runtime> =
    LazyLock::new(|| Builder::new_current_thread().enable_all().build().expect("a runtime"));
static CLUSTER_ID: OnceLock<String> = OnceLock::new();
static PORTS: LazyLock<Addresses> = LazyLock::new(|| RUNTIME.block_on(run()));

/// Starts the node. Only environment variables enable the login, so this first executes the program
/// again with them.
pub fn start() {
    if env::var_os(LOGIN[0].0).is_none() {
        let mut again = Command::new(env::current_exe().expect("a program"));
        panic!("{}", again.args(env::args_os().skip(1)).envs(LOGIN).exec());
    }
    LazyLock::force(&PORTS);
}

async fn run() -> Addresses {
    // Beside the program, because a fuzzer never exits in a way that would remove a temporary
    // directory.
    let directory = env::current_exe().expect("a program").with_extension("node");
    let _ = fs::remove_dir_all(&directory);
    fs::create_dir(&directory)
        .and_then(|()| fs::write(directory.join("keys.json"), KEYS))
        .expect("a directory");
    let config: Config = toml::from_str(&CONFIG.replace("DIRECTORY", &directory.to_string_lossy()))
        .expect("a configuration");
    let (listens, listening) = oneshot::channel();
    let exit = tokio::spawn(lifecycle::run(
        config,
        Arc::new(everlog_server::application()),
        |node, addresses| drop(listens.send((node.clone(), addresses.clone()))),
        std::future::pending(),
    ));
    let Ok((node, addresses)) = listening.await else {
        panic!("it does not start: {:?}", exit.await)
    };
    while !node.health.ready().0 {
        sleep(Duration::from_millis(20)).await;
    }
    let cluster_id = node.dir.cluster_id().expect("a cluster");
    CLUSTER_ID.get_or_init(|| everlog_raft::transport::cluster_address(&cluster_id));
    addresses
}

/// A call to the API port. A path without a slash is a method of the workflow service.
pub fn grpc(request: &[u8]) -> String {
    respond(call(PORTS.api, request))
}

/// The headers with which a node introduces itself. The method and the incarnation of the target
/// are fixed, because others may stop the node.
pub fn peer(headers: &[u8]) -> String {
    let first = b"POST /everlog.cluster.v1.Peer/Time|everlog-target-incarnation: none|";
    let rest = format!("|everlog-cluster-id: {}||\0\0\0\0\0", CLUSTER_ID.wait());
    respond(call(PORTS.peer, &[&first[..], headers, rest.as_bytes()].concat()))
}

/// A request to the HTTP API.
pub fn http(request: &[u8]) -> String {
    respond(exchange(PORTS.http.expect("a port"), &http1(request), false))
}

/// A request to the Web UI.
pub fn ui(request: &[u8]) -> String {
    respond(exchange(PORTS.ui.expect("a port"), &http1(request), false))
}

/// The first bytes of a connection, to a port with HTTP/2 and to one with HTTP/1.
pub fn connection(bytes: &[u8]) -> String {
    // Completes the preamble, for which the node would wait.
    let bytes = [bytes, b"\r\n\r\n"].concat();
    [PORTS.api, PORTS.metrics].map(|port| respond(exchange(port, &bytes, true))).concat()
}

fn respond(response: impl Future<Output = anyhow::Result<String>>) -> String {
    let response = RUNTIME.block_on(async { timeout(TIMEOUT, response).await? });
    response.unwrap_or_else(|error| format!("{error:#}"))
}

fn split<'a>(bytes: &'a [u8], separator: &[u8]) -> (&'a [u8], &'a [u8]) {
    let at = bytes.windows(separator.len()).position(|it| it == separator);
    at.map_or((bytes, &[]), |at| (&bytes[..at], &bytes[at + separator.len()..]))
}

fn http1(request: &[u8]) -> Vec<u8> {
    let (head, body) = split(request, b"||");
    let mut lines: Vec<&[u8]> = head.split(|byte| *byte == b'|').collect();
    let first = [lines[0], b" HTTP/1.1"].concat();
    let last =
        format!("host: localhost\r\nconnection: close\r\ncontent-length: {}\r\n", body.len());
    lines[0] = &first;
    lines.extend([last.as_bytes(), body]);
    lines.join(&b"\r\n"[..])
}

async fn exchange(port: SocketAddr, request: &[u8], half_closes: bool) -> anyhow::Result<String> {
    let (mut socket, mut response) = (TcpStream::connect(port).await?, Vec::new());
    let (mut reader, mut writer) = socket.split();
    let write = async {
        if writer.write_all(request).await.is_ok() && half_closes {
            let _ = writer.shutdown().await;
        }
    };
    // The node may reset a connection after its response.
    let _ = tokio::join!(write, reader.read_to_end(&mut response));
    Ok(String::from_utf8_lossy(&response).into_owned())
}

async fn call(port: SocketAddr, request: &[u8]) -> anyhow::Result<String> {
    // Connect first. A header may be valid at only one size of a pattern, and if the other sizes
    // cost almost nothing, that one looks like superlinear growth.
    let mut channel = Channel::from_shared(format!("http://{port}"))?.connect().await?;
    std::future::poll_fn(|context| channel.poll_ready(context)).await?;

    let (head, body) = split(request, b"||");
    let mut lines = head.split(|byte| *byte == b'|');
    let (verb, path) = split(lines.next().unwrap_or_default(), b" ");
    let service = if path.starts_with(b"/") {
        ""
    } else {
        "/temporal.api.workflowservice.v1.WorkflowService/"
    };
    let request = http::Request::builder().method(verb).uri([service.as_bytes(), path].concat());
    let request = lines
        .map(|line| split(line, b": "))
        .fold(request, |it, (name, value)| it.header(name, value));
    let body = Body::new(Full::new(Bytes::copy_from_slice(body)));
    let request = request.header("content-type", "application/grpc").body(body)?;

    let (head, body) = channel.call(request).await?.into_parts();
    let body = body.collect().await?;
    let status = tonic::Status::from_header_map(body.trailers().unwrap_or(&head.headers));
    Ok(status
        .map_or_else(|| head.status.to_string(), |it| format!("{:?}: {}", it.code(), it.message())))
}
