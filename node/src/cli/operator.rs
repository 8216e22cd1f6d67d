//! How a command for operators reaches the cluster.

use std::path::PathBuf;

use clap::Args;

use crate::{
    base::{config, tls::Tls},
    consensus::peer,
};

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
        match (self.tls_cert, self.tls_key, self.tls_ca) {
            (None, None, None) => {}
            (Some(certificate), Some(key), authority @ Some(_)) => {
                let config = config::Tls {
                    mode: config::Mode::Required,
                    certificate,
                    key,
                    authority,
                    names: Vec::new(),
                };
                peer::dial_with(Tls::new(Some(&config), "h2")?);
            }
            _ => anyhow::bail!("--tls-cert, --tls-key and --tls-ca go together"),
        }
        Ok(self.peer)
    }
}
