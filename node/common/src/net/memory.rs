//! An in-memory network for embedded nodes and tests: no latency, no loss, and hosts that can
//! crash.

use std::{
    collections::BTreeMap,
    io::{self, ErrorKind},
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::{
    io::{AsyncBufReadExt as _, BufReader, DuplexStream, copy_bidirectional_with_sizes, duplex},
    sync::{mpsc, watch},
};

use super::{BoundPort, Listener, Network, Socket};
use crate::wait_until_set;

const BUFFER_BYTES: usize = 64 << 10;
const EPHEMERAL_PORT_MIN: u16 = 32_768;

type Accepted = (Box<dyn Socket>, SocketAddr);

/// A set of hosts that can connect to each other. Clones are the same network.
#[derive(Clone, Default)]
pub struct MemoryNetwork {
    ports: Arc<Mutex<BTreeMap<SocketAddr, Binding>>>,
}

#[derive(Clone)]
struct Binding {
    /// `None` until the port listens.
    backlog: Option<mpsc::UnboundedSender<Accepted>>,
    crashed: watch::Sender<bool>,
}

impl MemoryNetwork {
    /// Returns the network as one process on `ip` sees it.
    pub fn host(&self, ip: IpAddr) -> Host {
        Host { network: self.clone(), ip, crashed: watch::Sender::new(false) }
    }
}

/// One process on a [`MemoryNetwork`]. It dials IP addresses only.
#[derive(Clone)]
pub struct Host {
    network: MemoryNetwork,
    ip: IpAddr,
    crashed: watch::Sender<bool>,
}

impl Host {
    /// Closes all ports and connections of the process, as its exit would. It cannot connect again.
    pub fn crash(&self) {
        self.crashed.send_replace(true);
        self.network.ports.lock().retain(|_, binding| !binding.crashed.same_channel(&self.crashed));
    }
}

impl Network for Host {
    fn connect<'a>(
        &'a self,
        host: &'a str,
        port: u16,
    ) -> BoxFuture<'a, io::Result<Box<dyn Socket>>> {
        Box::pin(async move {
            let address = SocketAddr::new(host.parse().map_err(io::Error::other)?, port);
            let has_crashed = *self.crashed.borrow();
            let binding =
                if has_crashed { None } else { self.network.ports.lock().get(&address).cloned() };
            let Some(Binding { backlog: Some(backlog), crashed }) = binding else {
                return Err(ErrorKind::ConnectionRefused.into());
            };

            let (client, mut near) = duplex(BUFFER_BYTES);
            let (mut far, server) = duplex(BUFFER_BYTES);
            let from = SocketAddr::new(self.ip, EPHEMERAL_PORT_MIN);
            backlog
                .send((Box::new(BufReader::new(server)), from))
                .map_err(|_| ErrorKind::ConnectionRefused)?;

            let mut client_crashed = self.crashed.subscribe();
            let mut server_crashed = crashed.subscribe();
            tokio::spawn(async move {
                tokio::select! {
                    biased;
                    () = wait_until_set(&mut client_crashed) => {}
                    () = wait_until_set(&mut server_crashed) => {}
                    _ = copy_bidirectional_with_sizes(&mut near, &mut far, BUFFER_BYTES, BUFFER_BYTES) => {}
                }
            });
            Ok(Box::new(BufReader::new(client)) as Box<dyn Socket>)
        })
    }

    fn bind(&self, address: SocketAddr) -> io::Result<Box<dyn BoundPort>> {
        let mut ports = self.network.ports.lock();
        let candidates = if address.port() == 0 {
            EPHEMERAL_PORT_MIN..=u16::MAX
        } else {
            address.port()..=address.port()
        };
        let mut candidates = candidates.map(|port| SocketAddr::new(address.ip(), port));
        let address =
            candidates.find(|address| !ports.contains_key(address)).ok_or(ErrorKind::AddrInUse)?;

        ports.insert(address, Binding { backlog: None, crashed: self.crashed.clone() });
        let (backlog, accepted) = mpsc::unbounded_channel();
        Ok(Box::new(Port { host: self.clone(), address, backlog, accepted }))
    }
}

struct Port {
    host: Host,
    address: SocketAddr,
    backlog: mpsc::UnboundedSender<Accepted>,
    accepted: mpsc::UnboundedReceiver<Accepted>,
}

impl Drop for Port {
    fn drop(&mut self) {
        // After a crash the address may belong to another process.
        if !*self.host.crashed.borrow() {
            self.host.network.ports.lock().remove(&self.address);
        }
    }
}

impl BoundPort for Port {
    fn address(&self) -> SocketAddr {
        self.address
    }

    fn listen(self: Box<Self>) -> io::Result<Box<dyn Listener>> {
        let backlog = Some(self.backlog.clone());
        self.host
            .network
            .ports
            .lock()
            .get_mut(&self.address)
            .ok_or(ErrorKind::NotConnected)?
            .backlog = backlog;
        Ok(self)
    }
}

impl Listener for Port {
    fn accept(&mut self) -> BoxFuture<'_, io::Result<Accepted>> {
        Box::pin(async { self.accepted.recv().await.ok_or(ErrorKind::NotConnected.into()) })
    }
}

impl Socket for BufReader<DuplexStream> {
    /// Unlike TCP, repeated calls do not see data that arrived after the first one.
    fn peek(&mut self, bytes_max: usize) -> BoxFuture<'_, io::Result<Vec<u8>>> {
        Box::pin(
            async move { Ok(self.fill_buf().await?.iter().copied().take(bytes_max).collect()) },
        )
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    #[tokio::test]
    async fn a_port_is_reachable_from_listen_until_its_host_crashes() {
        let (network, address) = (MemoryNetwork::default(), SocketAddr::from(([10, 0, 0, 1], 7)));
        let (server, client) = (network.host(address.ip()), network.host([10, 0, 0, 2].into()));
        let failure = async || client.connect("10.0.0.1", 7).await.err().map(|error| error.kind());
        let port = server.bind(address).unwrap();
        assert_eq!(failure().await, Some(ErrorKind::ConnectionRefused));

        let mut listener = port.listen().unwrap();
        let mut dialed = client.connect("10.0.0.1", 7).await.unwrap();
        let (mut accepted, _) = listener.accept().await.unwrap();
        dialed.write_all(b"hello").await.unwrap();
        assert_eq!(accepted.peek(2).await.unwrap(), b"he");
        assert_eq!(accepted.read_u8().await.unwrap(), b'h');

        server.crash();
        assert_eq!(dialed.peek(1).await.unwrap(), b"");
        assert_eq!(failure().await, Some(ErrorKind::ConnectionRefused));
    }
}
