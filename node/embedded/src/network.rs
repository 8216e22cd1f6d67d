//! The in-memory transport between clients and nodes, and the one TCP port that a node may have in
//! addition.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    sync::Arc,
};

use everlog_client::{Client, client::Connect};
use everlog_common::net::{
    BoundPort, Listener, Network, Socket,
    memory::{Host, MemoryNetwork},
};
use futures_util::future::BoxFuture;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tonic::transport::{Channel, Endpoint};

/// The address of every client and node in a [`MemoryNetwork`].
pub(crate) const IP: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

/// Begins a client of the nodes at these in-memory ports. `why_down` explains a failure to connect.
pub(crate) fn connect(
    network: &MemoryNetwork,
    ports: &[u16],
    why_down: impl Fn() -> String + Send + Sync + 'static,
) -> Connect {
    let network = network.clone();
    let why_down = Arc::new(why_down);
    let addresses: Vec<_> = ports.iter().map(|port| format!("embedded:{port}")).collect();
    Client::connect(addresses)
        .transport(move |endpoint| channel(&network, endpoint, why_down.clone()))
}

/// A channel to the in-memory port of `endpoint`, which connects on its first call.
pub(crate) fn channel(
    network: &MemoryNetwork,
    endpoint: &Endpoint,
    why_down: Arc<dyn Fn() -> String + Send + Sync>,
) -> Channel {
    let shared = Arc::new((network.host(IP), why_down));
    let port = endpoint.uri().port_u16().unwrap_or_default();
    endpoint.connect_with_connector_lazy(tower::service_fn(move |_| {
        let shared = shared.clone();
        async move {
            let (host, why_down) = &*shared;
            let socket = host.connect(&IP.to_string(), port).await;
            socket.map(TokioIo::new).map_err(|error| io::Error::new(error.kind(), why_down()))
        }
    }))
}

/// An in-memory host whose port `api` also accepts the connections of a TCP listener.
pub(crate) struct Bridge {
    pub(crate) host: Host,
    pub(crate) api: SocketAddr,
    pub(crate) tcp: Mutex<Option<std::net::TcpListener>>,
}

impl Network for Bridge {
    fn connect<'a>(
        &'a self,
        host: &'a str,
        port: u16,
    ) -> BoxFuture<'a, io::Result<Box<dyn Socket>>> {
        self.host.connect(host, port)
    }

    fn bind(&self, address: SocketAddr) -> io::Result<Box<dyn BoundPort>> {
        let memory = self.host.bind(address)?;
        if address != self.api {
            return Ok(memory);
        }

        match self.tcp.lock().take() {
            Some(tcp) => {
                tcp.set_nonblocking(true)?;
                Ok(Box::new(Both { memory, tcp: tcp.try_into()? }))
            }
            None => Ok(memory),
        }
    }
}

struct Both<Memory> {
    memory: Memory,
    tcp: tokio::net::TcpListener,
}

impl BoundPort for Both<Box<dyn BoundPort>> {
    fn address(&self) -> SocketAddr {
        self.memory.address()
    }

    fn listen(self: Box<Self>) -> io::Result<Box<dyn Listener>> {
        Ok(Box::new(Both { memory: self.memory.listen()?, tcp: self.tcp }))
    }
}

impl Listener for Both<Box<dyn Listener>> {
    fn accept(&mut self) -> BoxFuture<'_, io::Result<(Box<dyn Socket>, SocketAddr)>> {
        Box::pin(async {
            tokio::select! {
                accepted = self.memory.accept() => accepted,
                accepted = Listener::accept(&mut self.tcp) => accepted,
            }
        })
    }
}
