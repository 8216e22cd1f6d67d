//! Connection options and error reporting of the commands that call the peer port.

use std::{path::PathBuf, sync::OnceLock};

use clap::Args;

use everlog_common::{config, tls::Tls};
use everlog_raft::transport;

/// A hint to append to connection errors. A port that requires TLS closes a connection without giving a reason.
static TLS_ADVICE: OnceLock<&str> = OnceLock::new();

#[derive(Debug, Args)]
pub(super) struct AnyNode {
    /// Peer address of any node.
    #[arg(long, global = true, env = "EVERLOG_PEER", default_value = "127.0.0.1:7333")]
    peer: String,
    /// Path to the client certificate, if the peer port uses TLS.
    #[arg(long, global = true, env = "EVERLOG_TLS_CERT", value_name = "FILE")]
    tls_cert: Option<PathBuf>,
    /// Path to the client certificate's private key.
    #[arg(long, global = true, env = "EVERLOG_TLS_KEY", value_name = "FILE")]
    tls_key: Option<PathBuf>,
    /// Path to the CA certificate that signed the nodes' certificates.
    #[arg(long, global = true, env = "EVERLOG_TLS_CA", value_name = "FILE")]
    tls_ca: Option<PathBuf>,
}

static PEER_TLS: std::sync::OnceLock<std::sync::Arc<Tls>> = std::sync::OnceLock::new();

/// Sets the client certificate for calls to peer ports. Only the first certificate takes effect.
pub(super) fn dial_with(tls: Option<std::sync::Arc<Tls>>) {
    tls.map(|tls| PEER_TLS.get_or_init(|| tls));
}

pub(super) fn dialer() -> transport::Dialer {
    transport::Dialer::tcp(PEER_TLS.get().cloned())
}

impl AnyNode {
    /// Configures TLS for calls to peer ports, and returns the address.
    pub(super) fn address(self) -> anyhow::Result<String> {
        let advice = match (self.tls_cert, self.tls_key, self.tls_ca) {
            (None, None, None) => {
                "If the node requires TLS, pass your certificate, its key and the nodes' CA with \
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
                dial_with(Tls::new(Some(&config), "h2")?);
                "The node may not accept the certificate in --tls-cert. It must be valid, be signed by the nodes' \
                 CA and have a name that the peer port requires, like one from `everlog cert operator`. \
                 The node logs why it rejects a connection, at most once in ten seconds"
            }
            _ => anyhow::bail!("--tls-cert, --tls-key and --tls-ca must be used together"),
        };
        TLS_ADVICE.get_or_init(|| advice);
        Ok(self.peer)
    }
}

/// Describes a failed call: the node's message, or the root cause of a transport error.
pub(super) fn explain(status: &tonic::Status) -> String {
    // Only a locally created status has a source.
    let Some(mut cause) = std::error::Error::source(status) else { return status.message().to_owned() };
    while let Some(deeper) = cause.source() {
        cause = deeper;
    }
    let advice = TLS_ADVICE.get().map(|advice| format!(". {advice}")).unwrap_or_default();
    format!("the connection failed ({cause}){advice}")
}
