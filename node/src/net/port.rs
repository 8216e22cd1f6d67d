//! A port of this node, taken before there is anything to serve on it.
//!
//! It is taken first, so that a node whose port is in use says so before it touches its data. It is listened on only
//! when calls can be answered: until then a caller is rejected at once and turns to another node. On a port that listens
//! and does not answer, calls would pile up until their callers have given them up, and the first thing that the new
//! node did would be to close the connections that brought them.

use std::net::SocketAddr;

use tokio::net::TcpSocket;

use super::connections::{Connections, Figures};

/// Connections that wait to be accepted.
const BACKLOG: u32 = 1_024;

#[derive(Debug)]
pub(crate) struct Port {
    what: &'static str,
    address: SocketAddr,
    socket: TcpSocket,
}

impl Port {
    /// `what` is the port's name in the configuration.
    pub(crate) fn take(what: &'static str, listen: SocketAddr) -> anyhow::Result<Self> {
        let take = || {
            let socket = if listen.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
            socket.set_reuseaddr(true)?;
            socket.bind(listen)?;
            Ok(Self { what, address: socket.local_addr()?, socket })
        };
        take().map_err(|error| rejected(what, listen, &error))
    }

    /// With the port that the system chose, if none was asked for.
    pub(crate) fn address(&self) -> SocketAddr {
        self.address
    }

    /// Takes so many connections from now on.
    pub(crate) fn listen(self, connections_max: usize, figures: &Figures) -> anyhow::Result<Connections> {
        let listener =
            self.socket.listen(BACKLOG).map_err(|error| rejected(self.what, self.address, &error))?;
        Ok(Connections::new(self.what, listener, connections_max, figures))
    }
}

fn rejected(what: &str, listen: SocketAddr, error: &std::io::Error) -> anyhow::Error {
    anyhow::anyhow!("cannot listen on {listen} ({what}): {error}")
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
        let port = Port::take("api", ANY).expect("a port");
        let address = port.address();
        let early = TcpStream::connect(address).await.map_err(|error| error.kind());
        assert_eq!(early.err(), Some(std::io::ErrorKind::ConnectionRefused));
        let _listening = port.listen(1, &Figures::new(&Metrics::new())).expect("a listener");
        TcpStream::connect(address).await.expect("a connection");
    }

    #[tokio::test]
    async fn a_port_that_somebody_listens_on_is_not_taken() {
        let port = Port::take("api", ANY).expect("a port");
        let address = port.address();
        let _listening = port.listen(1, &Figures::new(&Metrics::new())).expect("a listener");
        let error = Port::take("peer", address).expect_err("it is in use").to_string();
        assert!(error.starts_with(&format!("cannot listen on {address} (peer): ")), "{error}");
    }
}
