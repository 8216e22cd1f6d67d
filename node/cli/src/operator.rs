//! Connection options, failover and error reporting of the commands that call the peer port.
//!
//! An `address` in these commands may be a comma-separated list, as in `--peer`. The node is
//! selected with read-only requests before each call, and the call is sent once, so a failover
//! never repeats a change.

use std::{path::PathBuf, sync::OnceLock, time::Duration};

use anyhow::Context as _;
use clap::Args;
use everlog_common::{config, tls::Tls};
use everlog_proto::{cluster as proto, cluster::operator_client::OperatorClient};
use everlog_raft::transport;
use everlog_server::tls;
use parking_lot::Mutex;
use tonic::transport::Channel;

use super::node_file;

const DEFAULT_ADDRESS: &str = "127.0.0.1:7333";
/// Timeout of one request to a node.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// The node that was last selected. It is kept while it is ready, so that a command reads its own
/// writes.
static SELECTED: Mutex<String> = Mutex::new(String::new());
/// The cluster of the first node that responded to a selection.
static CLUSTER_ID: OnceLock<String> = OnceLock::new();
/// A hint to append to connection errors. A port that requires TLS closes a connection without
/// giving a reason.
static TLS_ADVICE: OnceLock<&str> = OnceLock::new();

#[derive(Debug, Args)]
pub(super) struct AnyNode {
    /// Peer addresses of one or more nodes; the first that is ready is used. Defaults to
    /// EVERLOG_PEER, or 127.0.0.1:7333.
    #[arg(long, global = true, value_name = "HOST:PORT,..", value_delimiter = ',')]
    peer: Vec<String>,
    /// A node's configuration file, from which addresses and TLS files are taken instead of the
    /// environment.
    #[arg(long, global = true, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Path to the client certificate, if the peer port uses TLS. Defaults to EVERLOG_TLS_CERT.
    #[arg(long, global = true, value_name = "FILE")]
    tls_cert: Option<PathBuf>,
    /// Path to the private key of --tls-cert. Defaults to EVERLOG_TLS_KEY.
    #[arg(long, global = true, value_name = "FILE")]
    tls_key: Option<PathBuf>,
    /// Path to the CA certificate of the peer port. Defaults to EVERLOG_TLS_CA.
    #[arg(long, global = true, value_name = "FILE")]
    tls_ca: Option<PathBuf>,
}

static PEER_TLS: std::sync::OnceLock<std::sync::Arc<dyn Tls>> = std::sync::OnceLock::new();

/// Sets the client certificate for calls to peer ports. Only the first certificate takes effect.
pub(super) fn dial_with(tls: Option<std::sync::Arc<dyn Tls>>) {
    if let Some(tls) = tls {
        PEER_TLS.get_or_init(|| tls);
    }
}

pub(super) fn dialer() -> transport::Dialer {
    transport::Dialer::tcp(PEER_TLS.get().cloned())
}

impl AnyNode {
    /// The contents of `--config`.
    pub(super) fn node_config(&self) -> anyhow::Result<Option<config::Config>> {
        node_file::read(self.config.as_deref())
    }

    /// Ignores `--config`, for a subcommand that loads the file itself.
    pub(super) fn without_config(self) -> AnyNode {
        AnyNode { config: None, ..self }
    }

    /// Configures TLS for calls to peer ports, and returns the addresses, separated by commas.
    pub(super) fn address(self) -> anyhow::Result<String> {
        let node = self.node_config()?;
        // A variable that was exported for one cluster must not redirect a command that names the
        // file of another.
        let variable = |name: &str| {
            std::env::var(name).ok().filter(|value| node.is_none() && !value.is_empty())
        };
        let tls = node
            .as_ref()
            .and_then(|node| node.peer.tls.as_ref())
            .filter(|tls| tls.mode != config::Mode::Off);
        let file = |flag: Option<PathBuf>, configured: Option<&PathBuf>, name: &str| {
            flag.or(configured.cloned()).or(variable(name).map(PathBuf::from))
        };

        let advice = match (
            file(self.tls_cert, tls.map(|tls| &tls.certificate), "EVERLOG_TLS_CERT"),
            file(self.tls_key, tls.map(|tls| &tls.key), "EVERLOG_TLS_KEY"),
            file(self.tls_ca, tls.and_then(|tls| tls.authority.as_ref()), "EVERLOG_TLS_CA"),
        ) {
            (None, None, None) => {
                "If the node requires TLS, pass your certificate, its key and the nodes' CA with \
                 --tls-cert, --tls-key and --tls-ca, or a node's configuration file with --config"
            }
            (Some(certificate), Some(key), authority @ Some(_)) => {
                let config = config::Tls {
                    mode: tls.map_or(config::Mode::Required, |tls| tls.mode),
                    certificate,
                    key,
                    authority,
                    names: Vec::new(),
                };
                dial_with(tls::endpoint(Some(&config), "h2")?);
                "The node may not accept the certificate in --tls-cert. It must be valid, be signed by the nodes' \
                 CA and have a name that the peer port requires, like one from `everlog cert operator`. \
                 The node logs why it rejects a connection, at most once in ten seconds"
            }
            _ => anyhow::bail!("--tls-cert, --tls-key and --tls-ca must be used together"),
        };
        TLS_ADVICE.get_or_init(|| advice);

        Ok(match &node {
            _ if !self.peer.is_empty() => self.peer.join(","),
            Some(node) => [node_file::addresses(node, |member| member.peer), node.join.clone()]
                .concat()
                .join(","),
            None => variable("EVERLOG_PEER").unwrap_or_else(|| DEFAULT_ADDRESS.to_owned()),
        })
    }
}

/// Selects one of several addresses: the first ready node, or else the first that responds. Fails
/// if they belong to different clusters.
pub(super) async fn select(address: &str) -> anyhow::Result<&str> {
    let all: Vec<&str> = address.split(',').map(str::trim).collect();
    if let [only] = all[..] {
        return Ok(only);
    }

    let selected = || SELECTED.lock();
    if let Some(last) = all.iter().copied().find(|address| *address == selected().as_str())
        && status_of(last).await.is_ok_and(|status| status.ready)
    {
        return Ok(last);
    }

    let replies = probe(&all).await;
    let running = || {
        all.iter()
            .zip(&replies)
            .filter_map(|(address, reply)| Some((*address, reply.as_ref().ok()?)))
    };
    for (address, status) in running().filter(|(_, status)| !status.cluster_id.is_empty()) {
        let own = &status.cluster_id;
        let expected = CLUSTER_ID.get_or_init(|| status.cluster_id.clone());
        anyhow::ensure!(
            own == expected,
            "the addresses belong to different clusters: {address} is in {own}, another in {expected}"
        );
    }

    let Some((best, _)) = running().min_by_key(|(_, status)| (!status.ready, !status.initialized))
    else {
        let errors: Vec<String> =
            replies.iter().filter_map(|it| Some(it.as_ref().err()?.to_string())).collect();
        anyhow::bail!("no node responded:\n{}", errors.join("\n"));
    };
    *selected() = best.to_owned();
    Ok(best)
}

/// Requests the status of all nodes. Once one has responded, a node that hangs delays the result
/// only briefly.
async fn probe(addresses: &[&str]) -> Vec<anyhow::Result<proto::StatusReply>> {
    let responded = tokio::sync::watch::Sender::new(false);
    let one = async |address: &str| {
        let overdue = async {
            let _ = responded.subscribe().wait_for(|has_responded| *has_responded).await;
            tokio::time::sleep(transport::STATUS_TIMEOUT).await;
        };
        tokio::select! {
            reply = status_of(address) => reply.inspect(|_| responded.send_modify(|it| *it = true)),
            () = overdue => Err(anyhow::anyhow!("{address} is not responding")),
        }
    };
    futures::future::join_all(addresses.iter().map(|address| one(address))).await
}

/// Connects to the `Operator` service of a node and makes one call, within [`REQUEST_TIMEOUT`].
pub(super) async fn call<T>(
    address: &str,
    method: impl AsyncFnOnce(OperatorClient<Channel>) -> Result<tonic::Response<T>, tonic::Status>,
) -> anyhow::Result<T> {
    let address = select(address).await?;
    let client = dialer().operator_client(address).await.map_err(to_anyhow)?;
    let reply = tokio::time::timeout(REQUEST_TIMEOUT, method(client)).await;
    Ok(reply
        .with_context(|| format!("{address} did not reply in time"))?
        .map_err(to_anyhow)?
        .into_inner())
}

pub(super) async fn fetch_status(address: &str) -> anyhow::Result<proto::StatusReply> {
    status_of(select(address).await?).await
}

async fn status_of(address: &str) -> anyhow::Result<proto::StatusReply> {
    let mut client = connect(address).await?;
    let reply =
        tokio::time::timeout(transport::STATUS_TIMEOUT * 2, client.status(proto::StatusRequest {}))
            .await;
    let reply = reply.map_err(|_| anyhow::anyhow!("{address} is not responding"))?;

    // A node always serves this RPC, so any other error means a wrong address or port, or a
    // rejected caller.
    let reply = reply.map_err(|status| {
        let why = explain(&status);
        let why = if why.is_empty() { status.code().description() } else { why.as_str() };
        match status.code() {
            tonic::Code::Unavailable => anyhow::anyhow!("{address} is not responding: {why}"),
            _ => anyhow::anyhow!(
                "{address} is not the peer port of a node (`peer.listen`, 7333 by default), \
                 or rejected the request: {why}"
            ),
        }
    });
    Ok(reply?.into_inner())
}

/// Connects to the `Admin` service at a single address.
pub(super) async fn connect(
    address: &str,
) -> anyhow::Result<proto::admin_client::AdminClient<Channel>> {
    dialer().admin_client(address).await.map_err(to_anyhow)
}

pub(super) fn to_anyhow(status: tonic::Status) -> anyhow::Error {
    match explain(&status) {
        why if why.starts_with(&format!("cannot reach {DEFAULT_ADDRESS}:")) => {
            anyhow::anyhow!(
                "{why}; start a node, or name its peer port with --peer or EVERLOG_PEER"
            )
        }
        why => anyhow::anyhow!("{why}"),
    }
}

/// Describes a failed call: the node's message, or the root cause of a transport error.
pub(super) fn explain(status: &tonic::Status) -> String {
    // Only a locally created status has a source.
    let Some(mut cause) = std::error::Error::source(status) else {
        return status.message().to_owned();
    };
    while let Some(deeper) = cause.source() {
        cause = deeper;
    }
    let advice = TLS_ADVICE.get().map(|advice| format!(". {advice}")).unwrap_or_default();
    format!("the connection failed ({cause}){advice}")
}
