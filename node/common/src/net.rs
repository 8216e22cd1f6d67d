//! The network as a node sees it: it dials and listens for byte streams.
//!
//! [`OsNetwork`] is TCP. Embedded nodes and tests use the network in [`memory`], which also runs on
//! paused time.

use std::{
    io,
    net::{Ipv4Addr, Ipv6Addr, SocketAddr},
    time::Duration,
};

use futures::{StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use socket2::{SockRef, TcpKeepalive};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::{TcpListener, TcpSocket, TcpStream},
    runtime::Handle,
};

pub mod memory;
mod resolver;

pub use resolver::Resolver;

/// Maximum number of connections that wait to be accepted.
const BACKLOG: u32 = 1_024;
/// TCP keepalive of accepted connections: the idle time before the first probe, and the interval
/// between probes.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(60);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);
/// The next address of a name is tried if the earlier ones have not answered within this time
/// (Happy Eyeballs, RFC 8305).
const NEXT_ADDRESS_AFTER: Duration = Duration::from_millis(200);

/// A connection, encrypted or not.
pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// A host's access to the network.
pub trait Network: Send + Sync + 'static {
    /// Looks up a host ahead of [`connect`](Self::connect), so that the two can have different
    /// timeouts. The lookup goes on if the future is dropped.
    fn look_up<'a>(&'a self, _host: &'a str) -> BoxFuture<'a, ()> {
        Box::pin(async {})
    }

    /// Opens a connection. Fails with `ConnectionRefused` if the host is up and no process listens
    /// on the port.
    fn connect<'a>(
        &'a self,
        host: &'a str,
        port: u16,
    ) -> BoxFuture<'a, io::Result<Box<dyn Socket>>>;
    /// Binds an address without listening on it yet. Port 0 selects a free port.
    fn bind(&self, address: SocketAddr) -> io::Result<Box<dyn BoundPort>>;
}

/// A port that is bound. Connections to it fail until [`listen`](Self::listen) is called.
pub trait BoundPort: Send + Sync {
    fn address(&self) -> SocketAddr;
    fn listen(self: Box<Self>) -> io::Result<Box<dyn Listener>>;
}

/// A listening port. Dropping it closes the port.
pub trait Listener: Send + Sync {
    /// Waits for a connection, and returns it with the remote address. Cancel safe.
    fn accept(&mut self) -> BoxFuture<'_, io::Result<(Box<dyn Socket>, SocketAddr)>>;
}

/// A connection below TLS.
pub trait Socket: Stream {
    /// Waits for data and returns up to `bytes_max` bytes without consuming them; none at the end
    /// of the stream.
    fn peek(&mut self, bytes_max: usize) -> BoxFuture<'_, io::Result<Vec<u8>>>;

    /// Lets another runtime wait for this socket's events, so that a task there does not depend on
    /// the threads of the current one.
    fn register_with(&mut self, _runtime: &Handle) -> io::Result<()> {
        Ok(())
    }
}

/// TCP, with Nagle's algorithm disabled.
#[derive(Clone, Default)]
pub struct OsNetwork {
    resolver: Resolver,
}

impl Network for OsNetwork {
    fn look_up<'a>(&'a self, host: &'a str) -> BoxFuture<'a, ()> {
        Box::pin(self.resolver.prepare(host))
    }

    fn connect<'a>(
        &'a self,
        host: &'a str,
        port: u16,
    ) -> BoxFuture<'a, io::Result<Box<dyn Socket>>> {
        Box::pin(async move {
            let mut addresses = self.resolver.resolve(host).await?;
            addresses.iter_mut().for_each(|address| address.set_port(port));

            let socket = connect_to_any(addresses).await?;
            socket.set_nodelay(true)?;
            Ok(Box::new(socket) as Box<dyn Socket>)
        })
    }

    /// The address `[::]` stands for all addresses, of IPv6 and IPv4, or of the one that the machine
    /// has.
    #[expect(clippy::disallowed_methods, reason = "this is the seam")]
    fn bind(&self, address: SocketAddr) -> io::Result<Box<dyn BoundPort>> {
        let is_any = address.ip() == Ipv6Addr::UNSPECIFIED;
        let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() };
        if is_any && socket.is_err() {
            return self.bind((Ipv4Addr::UNSPECIFIED, address.port()).into());
        }

        let socket = socket?;
        if is_any {
            SockRef::from(&socket).set_only_v6(false)?;
        }
        socket.set_reuseaddr(true)?;
        socket.bind(address)?;
        Ok(Box::new(OsPort { address: socket.local_addr()?, socket }))
    }
}

/// Returns the first connection that succeeds, or else the error of the last attempt to fail.
#[expect(clippy::disallowed_methods, reason = "this is the seam")]
async fn connect_to_any(addresses: Vec<SocketAddr>) -> io::Result<TcpStream> {
    let connect = async |address: SocketAddr| {
        let connected = TcpStream::connect(address).await;
        connected.map_err(|error| io::Error::new(error.kind(), format!("{address}: {error}")))
    };

    let mut untried = addresses.into_iter();
    let mut attempts = FuturesUnordered::new();
    loop {
        attempts.extend(untried.next().map(connect));
        tokio::select! {
            outcome = attempts.next() => {
                let outcome = outcome.expect("a name has an address");
                if outcome.is_ok() || (attempts.is_empty() && untried.len() == 0) {
                    return outcome;
                }
            }
            () = tokio::time::sleep(NEXT_ADDRESS_AFTER), if untried.len() > 0 => {}
        }
    }
}

struct OsPort {
    address: SocketAddr,
    socket: TcpSocket,
}

impl BoundPort for OsPort {
    fn address(&self) -> SocketAddr {
        self.address
    }

    fn listen(self: Box<Self>) -> io::Result<Box<dyn Listener>> {
        Ok(Box::new(self.socket.listen(BACKLOG)?))
    }
}

impl Listener for TcpListener {
    fn accept(&mut self) -> BoxFuture<'_, io::Result<(Box<dyn Socket>, SocketAddr)>> {
        Box::pin(async {
            let (socket, from) = TcpListener::accept(self).await?;
            let keepalive =
                TcpKeepalive::new().with_time(KEEPALIVE_IDLE).with_interval(KEEPALIVE_INTERVAL);
            // These fail only on a connection that is already closed, which the first read reports.
            let _ = socket.set_nodelay(true);
            let _ = SockRef::from(&socket).set_tcp_keepalive(&keepalive);

            // On a port of both families, an IPv4 caller has an IPv6 address that embeds its own.
            let from = SocketAddr::new(from.ip().to_canonical(), from.port());
            Ok((Box::new(socket) as Box<dyn Socket>, from))
        })
    }
}

impl Socket for TcpStream {
    fn peek(&mut self, bytes_max: usize) -> BoxFuture<'_, io::Result<Vec<u8>>> {
        Box::pin(async move {
            // An idle connection gets no buffer.
            self.readable().await?;
            let mut bytes = vec![0; bytes_max];
            let length = TcpStream::peek(self, &mut bytes).await?;
            bytes.truncate(length);
            Ok(bytes)
        })
    }

    fn register_with(&mut self, runtime: &Handle) -> io::Result<()> {
        let duplicate = SockRef::from(&*self).try_clone()?;
        let _entered = runtime.enter();
        *self = TcpStream::from_std(duplicate.into())?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_port_for_all_addresses_is_reached_at_a_later_address_over_ipv4() {
        let port = OsNetwork::default().bind((Ipv6Addr::UNSPECIFIED, 0).into()).unwrap();
        let open = SocketAddr::from((Ipv4Addr::LOCALHOST, port.address().port()));
        let closed = SocketAddr::from((Ipv4Addr::LOCALHOST, 1));
        let mut listener = port.listen().unwrap();

        let connection = connect_to_any(vec![closed, open]).await.unwrap();
        assert_eq!(listener.accept().await.unwrap().1, connection.local_addr().unwrap());

        let error = connect_to_any(vec![closed]).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::ConnectionRefused);
        assert!(error.to_string().starts_with("127.0.0.1:1: "), "{error}");
    }
}
