//! The identity of the other side of a connection.

use std::{net::SocketAddr, sync::Arc};

use crate::tenant::{CallPermits, ConnectionPermit};

/// The remote end of a connection. Each request carries it as an extension.
#[derive(Clone, Debug, Default)]
pub struct Remote {
    pub address: Option<SocketAddr>,
    /// The names in its verified certificate.
    pub names: Arc<[String]>,
    /// Can be upgraded until the connection closes, or starts a graceful shutdown.
    pub connection: std::sync::Weak<()>,
    pub connection_permit: Arc<ConnectionPermit>,
    /// The permits of the call that carries this.
    pub call_permits: Arc<CallPermits>,
}

impl Remote {
    pub fn of(extensions: &http::Extensions) -> Remote {
        extensions.get().cloned().unwrap_or_default()
    }

    pub fn address_text(&self) -> String {
        self.address.map(|address| address.to_string()).unwrap_or_default()
    }
}
