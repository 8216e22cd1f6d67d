//! The node's network seam on turmoil's TCP, and the faults of links.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::{Ipv4Addr, SocketAddr},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use everlog_common::net::{self, BoundPort, Listener, Socket};
use everlog_raft::transport::HEARTBEAT_PREFIX;
use everlog_raft_store::threads::lock;
use futures::{FutureExt as _, future::BoxFuture};
use hyper_util::rt::TokioIo;
use parking_lot::{Mutex, MutexGuard};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    runtime::Handle,
    time::{Sleep, sleep},
};
use tonic::transport::{Channel, Endpoint, Uri};
use turmoil::{
    Sim,
    net::{TcpListener, TcpStream},
};

use super::TICK;
use crate::trace;

/// The interval at which a connection attempt is retransmitted.
const SYN_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Clone, Copy)]
pub(crate) enum Port {
    Api = 7233,
    Peer = 7333,
    Metrics = 7433,
}

impl Port {
    pub(crate) fn of(self, host: usize) -> SocketAddr {
        SocketAddr::from((ip(host), self as u16))
    }
}

/// turmoil numbers its hosts in the order of their registration.
fn ip(host: usize) -> Ipv4Addr {
    Ipv4Addr::new(192, 168, 0, host as u8 + 1)
}

/// A fault of the packets from one host to another. Of several, the last variant applies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum LinkFault {
    /// Applies to both directions.
    Slow(Duration),
    /// Packets are lost, so the connections that they belong to stall forever.
    Loss,
    /// Like `Loss`, and new connections are refused.
    Reject,
    /// Packets arrive after the fault, as if TCP had retransmitted them. Applies to both
    /// directions.
    Hold,
}

/// A fault of some links, each from one host to another.
pub(crate) type Outage = (LinkFault, Vec<(usize, usize)>);

/// The state of all links. Hosts are the machines by index, and then the one of the clients and the
/// operator.
pub(crate) struct Network {
    hosts: usize,
    latency_max: Duration,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    outages: Vec<Outage>,
    is_changed: bool,
    /// The faults that turmoil knows of, for both directions of each link.
    applied: BTreeMap<(usize, usize), [Option<LinkFault>; 2]>,
    listening: BTreeSet<SocketAddr>,
    /// For each fault with stale names: the machine that a node reaches when it dials another.
    stale_names: Vec<BTreeMap<usize, usize>>,
    bytes_sent: BTreeMap<usize, u64>,
    /// The time until which the main threads of each host compute.
    busy_until: BTreeMap<usize, Duration>,
}

impl State {
    fn fault(&self, from: usize, to: usize) -> Option<LinkFault> {
        let affecting = self.outages.iter().filter(|(_, links)| links.contains(&(from, to)));
        affecting.map(|(fault, _)| *fault).max()
    }
}

impl Network {
    pub(super) fn new(machines: usize, latency_max: Duration) -> Network {
        Network { hosts: machines + 1, latency_max, state: Mutex::default() }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    pub(crate) fn client_host(&self) -> usize {
        self.hosts - 1
    }

    /// Returns the network as a host sees it.
    pub(crate) fn host(self: &Arc<Self>, index: usize) -> Host {
        Host { network: self.clone(), index }
    }

    /// The links from each of some hosts to each other host.
    pub(crate) fn links_from(&self, side: &[usize]) -> Vec<(usize, usize)> {
        let others = (0..self.hosts).filter(|host| !side.contains(host));
        others.flat_map(|to| side.iter().map(move |from| (*from, to))).collect()
    }

    pub(crate) fn begin(&self, outage: Outage) {
        let mut state = self.state();
        state.outages.push(outage);
        state.is_changed = true;
    }

    pub(crate) fn end(&self, outage: &Outage) {
        let mut state = self.state();
        if let Some(index) = state.outages.iter().position(|it| it == outage) {
            state.outages.remove(index);
            state.is_changed = true;
        }
    }

    /// Lets an outage last for some time.
    pub(crate) async fn during(&self, outage: Outage, duration: Duration) {
        self.begin(outage.clone());
        sleep(duration).await;
        self.end(&outage);
    }

    /// For some time, lets the name of each of these machines lead to the next one. Connections that
    /// nodes open meanwhile outlast that.
    pub(crate) async fn swap_addresses(&self, machines: &[usize], duration: Duration) {
        let next = machines.iter().cycle().skip(1);
        let names: BTreeMap<_, _> = machines.iter().copied().zip(next.copied()).collect();
        self.state().stale_names.push(names.clone());
        sleep(duration).await;
        self.state().stale_names.retain(|it| *it != names);
    }

    /// Lets the main threads of a host compute. Meanwhile it neither reads nor writes on any
    /// connection, except for those of its heartbeat thread.
    pub(crate) fn keep_busy(&self, host: usize, duration: Duration) {
        self.state().busy_until.insert(host, trace::now() + duration);
    }

    /// Whether every link between these hosts works.
    pub(crate) fn is_intact_among(&self, hosts: &[usize]) -> bool {
        let state = self.state();
        hosts.iter().all(|from| hosts.iter().all(|to| state.fault(*from, *to).is_none()))
    }

    pub(crate) fn is_fast(&self) -> bool {
        !self.state().outages.iter().any(|(fault, _)| matches!(fault, LinkFault::Slow(_)))
    }

    pub(crate) fn bytes_sent(&self, host: usize) -> u64 {
        self.state().bytes_sent.get(&host).copied().unwrap_or_default()
    }

    pub(super) fn reconcile(&self, sim: &Sim<'_>) {
        let mut state = self.state();
        if !std::mem::take(&mut state.is_changed) {
            return;
        }
        for (one, other) in (0..self.hosts).flat_map(|one| (0..one).map(move |other| (one, other)))
        {
            let faults = [state.fault(one, other), state.fault(other, one)];
            if state.applied.insert((one, other), faults).unwrap_or_default() == faults {
                continue;
            }
            let (one, other) = (ip(one), ip(other));
            sim.release(one, other);
            sim.set_link_latency(one, other, Duration::ZERO);
            sim.set_link_max_message_latency(one, other, self.latency_max);
            if faults.contains(&Some(LinkFault::Hold)) {
                sim.hold(one, other);
                continue;
            }
            for (fault, from, to) in [(faults[0], one, other), (faults[1], other, one)] {
                match fault {
                    Some(LinkFault::Slow(latency)) => sim.set_link_latency(from, to, latency),
                    Some(_) => sim.partition_oneway(from, to),
                    None => {}
                }
            }
        }
    }
}

/// One host's access to the network.
#[derive(Clone)]
pub(crate) struct Host {
    network: Arc<Network>,
    index: usize,
}

impl Host {
    /// Returns a gRPC channel that connects through this host on first use.
    pub(crate) fn channel(&self, endpoint: &Endpoint) -> Channel {
        let host = self.clone();
        endpoint.connect_with_connector_lazy(tower::service_fn(move |uri: Uri| {
            let host = host.clone();
            async move { host.dial(&uri).await.map(TokioIo::new) }
        }))
    }

    pub(super) async fn dial(&self, uri: &Uri) -> io::Result<Box<dyn Socket>> {
        let (name, port) = (uri.host().unwrap_or_default(), uri.port_u16().unwrap_or_default());
        net::Network::connect(self, name, port).await
    }

    /// Waits until a connection attempt gets an answer. turmoil would reject one that is lost, and
    /// leaks a port for each refused one.
    async fn reach(&self, to: SocketAddr) -> io::Result<()> {
        let target = (0..self.network.hosts).find(|host| to.ip() == ip(*host));
        let target = target.ok_or(io::ErrorKind::HostUnreachable)?;
        loop {
            let (fault, is_listening) = {
                let state = self.network.state();
                let fault = state.fault(self.index, target).max(state.fault(target, self.index));
                (fault, state.listening.contains(&to))
            };
            match fault {
                Some(LinkFault::Hold | LinkFault::Loss) => sleep(SYN_INTERVAL).await,
                None | Some(LinkFault::Slow(_)) if is_listening => return Ok(()),
                _ => {
                    sleep(TICK).await;
                    return Err(io::ErrorKind::ConnectionRefused.into());
                }
            }
        }
    }

    /// The address at which this host arrives when it dials one.
    fn resolve(&self, dialed: SocketAddr) -> SocketAddr {
        let state = self.network.state();
        let mut stale = state.stale_names.iter().flatten();
        match stale.find(|(named, _)| dialed.ip() == ip(**named)) {
            Some((_, reached)) if self.index != self.network.client_host() => {
                SocketAddr::from((ip(*reached), dialed.port()))
            }
            _ => dialed,
        }
    }

    fn socket(&self, stream: TcpStream) -> Box<dyn Socket> {
        Box::new(Connection { stream, host: self.clone(), is_for_heartbeats: None, stall: None })
    }
}

impl net::Network for Host {
    fn connect<'a>(
        &'a self,
        host: &'a str,
        port: u16,
    ) -> BoxFuture<'a, io::Result<Box<dyn Socket>>> {
        Box::pin(async move {
            let to = self.resolve(SocketAddr::new(host.parse().map_err(io::Error::other)?, port));
            self.reach(to).await?;
            Ok(self.socket(TcpStream::connect(to).await?))
        })
    }

    fn bind(&self, address: SocketAddr) -> io::Result<Box<dyn BoundPort>> {
        Ok(Box::new(Bound { host: self.clone(), address }))
    }
}

struct Bound {
    host: Host,
    address: SocketAddr,
}

impl BoundPort for Bound {
    fn address(&self) -> SocketAddr {
        self.address
    }

    fn listen(self: Box<Self>) -> io::Result<Box<dyn Listener>> {
        let bound = TcpListener::bind((Ipv4Addr::UNSPECIFIED, self.address.port())).now_or_never();
        let listener = bound.expect("turmoil binds without waiting")?;
        self.host.network.state().listening.insert(self.address);
        Ok(Box::new(Listening { port: *self, listener }))
    }
}

struct Listening {
    port: Bound,
    listener: TcpListener,
}

impl Drop for Listening {
    fn drop(&mut self) {
        self.port.host.network.state().listening.remove(&self.port.address);
    }
}

impl Listener for Listening {
    fn accept(&mut self) -> BoxFuture<'_, io::Result<(Box<dyn Socket>, SocketAddr)>> {
        Box::pin(async {
            let (stream, from) = self.listener.accept().await?;
            Ok((self.port.host.socket(stream), from))
        })
    }
}

/// A stream whose writes are counted and traced.
struct Connection {
    stream: TcpStream,
    host: Host,
    /// Known once the first bytes are written, or the connection is passed to that thread.
    is_for_heartbeats: Option<bool>,
    stall: Option<Pin<Box<Sleep>>>,
}

impl Connection {
    /// Waits until a thread is free to use this connection.
    fn poll_thread(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if self.stall.is_none() && self.is_for_heartbeats != Some(true) {
            let until = self.host.network.state().busy_until.get(&self.host.index).copied();
            let left = until.and_then(|until| until.checked_sub(trace::now()));
            self.stall = left.map(|left| Box::pin(sleep(left + TICK)));
        }

        if let Some(stall) = &mut self.stall {
            ready!(stall.as_mut().poll(cx));
            self.stall = None;
        }
        Poll::Ready(())
    }
}

impl Socket for Connection {
    fn register_with(&mut self, _: &Handle) -> io::Result<()> {
        self.is_for_heartbeats = Some(true);
        Ok(())
    }

    fn peek(&mut self, bytes_max: usize) -> BoxFuture<'_, io::Result<Vec<u8>>> {
        Box::pin(async move {
            let mut bytes = vec![0; bytes_max];
            let length = self.stream.peek(&mut bytes).await?;
            bytes.truncate(length);
            Ok(bytes)
        })
    }
}

impl AsyncRead for Connection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        ready!(self.poll_thread(cx));
        Pin::new(&mut self.stream).poll_read(cx, into)
    }
}

impl AsyncWrite for Connection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.is_for_heartbeats.get_or_insert(bytes == [HEARTBEAT_PREFIX]);
        ready!(self.poll_thread(cx));

        let written = ready!(Pin::new(&mut self.stream).poll_write(cx, bytes))?;
        *self.host.network.state().bytes_sent.entry(self.host.index).or_default() += written as u64;
        // Not the content: the nonces of encrypted backups are truly random.
        trace::record(&(written << 8 | self.host.index).to_le_bytes());
        Poll::Ready(Ok(written))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
