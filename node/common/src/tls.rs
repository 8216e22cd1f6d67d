//! TLS as listeners and dialers see it. `everlog-server` implements it, so an embedded node links
//! no TLS library.

use std::{io, ops::Range, sync::Arc};

use everlog_types::time::Time;

use crate::net::{Socket, Stream};

/// TLS for one endpoint.
#[tonic::async_trait]
pub trait Tls: Send + Sync {
    /// Whether connections without TLS are rejected.
    fn is_required(&self) -> bool;

    /// Returns the validity period that ends first in the certificate chain in use, and among the
    /// certificate authorities.
    fn validity(&self) -> [Option<Range<Time>>; 2];

    /// Performs the server's handshake. Also returns the names in the client's certificate.
    async fn accept(&self, socket: Box<dyn Socket>)
    -> io::Result<(Box<dyn Stream>, Arc<[String]>)>;

    /// Performs the client's handshake.
    async fn connect(&self, host: &str, socket: Box<dyn Socket>) -> io::Result<Box<dyn Stream>>;
}
