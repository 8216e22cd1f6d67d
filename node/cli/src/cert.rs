//! `everlog cert`: a minimal certificate authority (CA) in a directory, for installations without a
//! PKI.

use std::path::PathBuf;

use clap::{Args, ValueEnum};

use super::output::Output;

#[cfg(feature = "cert")]
mod issue;

#[cfg(feature = "cert")]
pub(super) use issue::{issue, run};

/// The default validity period of a certificate.
pub(super) const DAYS: u16 = 365;

#[derive(Debug, Args)]
pub(super) struct Options {
    /// The kind of certificate.
    #[arg(value_name = "KIND")]
    holder: Holder,
    /// The certificate's common name. NAME.pem and NAME.key are written, replacing existing files.
    name: String,
    /// Additional DNS names and IP addresses (subject alternative names). For node certificates
    /// only. Without any, a certificate that is replaced keeps its own.
    hosts: Vec<String>,
    /// Output directory. The CA (ca.pem and ca.key) is created there if it does not exist.
    #[arg(long, default_value = "certs")]
    dir: PathBuf,
    /// Validity period in days.
    #[arg(long, default_value_t = DAYS)]
    days: u16,
    #[command(flatten)]
    output: Output,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Holder {
    /// A server certificate for all ports, and a client certificate for calling other nodes.
    Node,
    /// A client certificate for the peer port, which grants full administrative access.
    Operator,
    /// A client certificate for the API, with the roles that `auth.certificates` assigns to its
    /// name.
    Client,
}

#[cfg(not(feature = "cert"))]
pub(super) fn run(_: impl Args) -> anyhow::Result<()> {
    anyhow::bail!(
        "this binary was built without the Cargo feature `cert`; build it with `--features full`"
    )
}
