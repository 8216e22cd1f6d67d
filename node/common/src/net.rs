//! The network as a node sees it: it dials and listens for byte streams.
//!
//! [`OsNetwork`] is TCP. Embedded nodes and tests use the network in [`memory`], which also runs on
//! paused time.

use std::{io, net::SocketAddr, time::Duration};

use futures::future::BoxFuture;
use socket2::{SockRef, TcpKeepalive};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::{TcpListener, TcpSocket, TcpStream},
    runtime::Handle,
};

pub mod memory;

/// Maximum number of connections that wait to be accepted.
const BACKLOG: u32 = 1_024;
/// TCP keepalive of accepted connections: the idle time before the first probe, and the interval
/// between probes.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(60);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);

/// A connection, encrypted or not.
pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// A host's access to the network.
pub trait Network: Send + Sync + 'static {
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
#[derive(Clone, Copy, Debug)]
pub struct OsNetwork;

#[expect(clippy::disallowed_methods, reason = "this is the seam")]
impl Network for OsNetwork {
    fn connect<'a>(
        &'a self,
        host: &'a str,
        port: u16,
    ) -> BoxFuture<'a, io::Result<Box<dyn Socket>>> {
        Box::pin(async move {
            let socket = TcpStream::connect((host, port)).await?;
            socket.set_nodelay(true)?;
            Ok(Box::new(socket) as Box<dyn Socket>)
        })
    }

    fn bind(&self, address: SocketAddr) -> io::Result<Box<dyn BoundPort>> {
        let socket = if address.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
        socket.set_reuseaddr(true)?;
        socket.bind(address)?;
        Ok(Box::new(OsPort { address: socket.local_addr()?, socket }))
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
