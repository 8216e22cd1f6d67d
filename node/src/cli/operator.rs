//! How a command for operators reaches the cluster.

use std::{path::PathBuf, sync::OnceLock};

use clap::Args;

use everlog_common::{config, tls::Tls};
use everlog_raft::transport;

/// What the operator can do about a connection that a node has closed. A port that demands TLS gives no reason.
static TLS_ADVICE: OnceLock<&str> = OnceLock::new();

#[derive(Debug, Args)]
pub(super) struct AnyNode {
    /// The peer address of any node.
    #[arg(long, global = true, env = "EVERLOG_PEER", default_value = "127.0.0.1:7333")]
    peer: String,
    /// Your certificate, if the peer port has TLS.
    #[arg(long, global = true, env = "EVERLOG_TLS_CERT", value_name = "FILE")]
    tls_cert: Option<PathBuf>,
    /// Its key.
    #[arg(long, global = true, env = "EVERLOG_TLS_KEY", value_name = "FILE")]
    tls_key: Option<PathBuf>,
    /// The authority that has signed the certificates of the nodes.
    #[arg(long, global = true, env = "EVERLOG_TLS_CA", value_name = "FILE")]
    tls_ca: Option<PathBuf>,
}

impl AnyNode {
    /// Gets ready to call peer ports, and returns the address.
    pub(super) fn address(self) -> anyhow::Result<String> {
        let advice = match (self.tls_cert, self.tls_key, self.tls_ca) {
            (None, None, None) => {
                "If the node demands TLS, give your certificate, its key and the nodes' authority with \
                 --tls-cert, --tls-key and --tls-ca"
            }
            (Some(certificate), Some(key), authority @ Some(_)) => {
                let config = config::Tls {
                    mode: config::Mode::Required,
                    certificate,
                    key,
                    authority,
                    names: Vec::new(),
                };
                transport::dial_with(Tls::new(Some(&config), "h2")?);
                "The node may not accept the certificate in --tls-cert. It must be valid, come from the nodes' \
                 authority and have a name that the peer port demands, as one of `everlog cert operator` does. \
                 The node logs why it rejects a connection, unless it has just logged another"
            }
            _ => anyhow::bail!("--tls-cert, --tls-key and --tls-ca go together"),
        };
        TLS_ADVICE.get_or_init(|| advice);
        Ok(self.peer)
    }
}

/// Why a call has failed: in the node's words, or in ours if the connection broke.
pub(super) fn explain(status: &tonic::Status) -> String {
    // Only a status that was made on this side has a source.
    let Some(mut cause) = std::error::Error::source(status) else { return status.message().to_owned() };
    while let Some(deeper) = cause.source() {
        cause = deeper;
    }
    let advice = TLS_ADVICE.get().map(|advice| format!(". {advice}")).unwrap_or_default();
    format!("the connection broke ({cause}){advice}")
}
