//! A port that is bound early and listened on late.
//!
//! Binding first makes a node whose port is in use fail before it touches its data. Listening
//! starts only when requests can be served: until then connections fail immediately, and clients
//! fail over to another node. Otherwise requests would queue in the backlog until their deadlines
//! had passed, and the new node would begin by closing their connections.

use std::{net::SocketAddr, sync::Arc};

use everlog_common::net::{BoundPort, Network};

use super::connections::{ConnectionMetrics, Connections};

/// A port that cannot be bound or listened on, usually because it is in use.
#[derive(Debug, thiserror::Error)]
#[error("cannot listen on {address} ({name}): {error}")]
pub(crate) struct ListenError {
    name: &'static str,
    address: SocketAddr,
    error: std::io::Error,
}

pub(crate) struct Port {
    name: &'static str,
    address: SocketAddr,
    socket: Box<dyn BoundPort>,
    network: Arc<dyn Network>,
}

impl Port {
    /// Binds the address. `name` is the port's name in the configuration.
    pub(crate) fn bind(
        network: &Arc<dyn Network>,
        name: &'static str,
        listen: SocketAddr,
    ) -> Result<Self, ListenError> {
        let socket =
            network.bind(listen).map_err(|error| ListenError { name, address: listen, error })?;
        Ok(Self { name, address: socket.address(), socket, network: network.clone() })
    }

    pub(crate) fn network(&self) -> Arc<dyn Network> {
        self.network.clone()
    }

    /// The bound address, including the port that the OS assigned for port 0.
    pub(crate) fn address(&self) -> SocketAddr {
        self.address
    }

    /// Starts listening, with a limit of `connections_max` connections.
    pub(crate) fn listen(
        self,
        connections_max: usize,
        connection_metrics: &ConnectionMetrics,
    ) -> Result<Connections, ListenError> {
        let listener = self.socket.listen().map_err(|error| ListenError {
            name: self.name,
            address: self.address,
            error,
        })?;
        Ok(Connections::new(self.name, listener, connections_max, connection_metrics))
    }
}

#[cfg(test)]
pub(crate) fn tcp() -> Arc<dyn Network> {
    Arc::new(everlog_common::net::OsNetwork::default())
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use tokio::net::TcpStream;

    use super::*;
    use everlog_common::metrics::Metrics;

    const ANY: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::LOCALHOST), 0);

    #[tokio::test]
    async fn callers_are_rejected_until_the_port_is_listened_on() {
        let port = Port::bind(&tcp(), "api", ANY).expect("a port");
        let address = port.address();
        let early = TcpStream::connect(address).await.map_err(|error| error.kind());
        assert_eq!(early.err(), Some(std::io::ErrorKind::ConnectionRefused));
        let _listening =
            port.listen(1, &ConnectionMetrics::new(&Metrics::new())).expect("a listener");
        TcpStream::connect(address).await.expect("a connection");
    }

    #[tokio::test]
    async fn a_port_in_use_cannot_be_bound() {
        let port = Port::bind(&tcp(), "api", ANY).expect("a port");
        let address = port.address();
        let _listening =
            port.listen(1, &ConnectionMetrics::new(&Metrics::new())).expect("a listener");
        let error = Port::bind(&tcp(), "peer", address).err().expect("it is in use").to_string();
        assert!(error.starts_with(&format!("cannot listen on {address} (peer): ")), "{error}");
    }
}
