//! Dialing other nodes, addressing calls, and classifying their failures.

use std::{io, sync::Arc, time::Duration};

use everlog_proto::cluster::{
    admin_client::AdminClient, diagnostics_client::DiagnosticsClient,
    operator_client::OperatorClient, peer_client::PeerClient,
};
use everlog_types::id::NodeId;
use everlog_types::mutant::{self, Mutant};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::runtime::Handle;
use tokio::time::timeout;
use tonic::metadata::{Ascii, MetadataValue};
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Status};
use tower::service_fn;

use super::{CLUSTER_ID, Error, FROM, Identity, LEVEL, MESSAGE_BYTES_MAX, TARGET, VERSION};
use everlog_common::net::{Network, OsNetwork, Socket, Stream};
use everlog_common::status::not_applied;
use everlog_common::tls::Tls;

/// The timeouts of an attempt to connect.
#[derive(Clone, Copy)]
struct Timeouts {
    lookup: Duration,
    /// Includes the TLS handshake.
    connect: Duration,
}

/// A lookup that takes longer goes on, and serves a later attempt.
const NODE_TIMEOUTS: Timeouts =
    Timeouts { lookup: Duration::from_millis(500), connect: Duration::from_secs(1) };
/// Longer, because a command does not retry as a node does.
const OPERATOR_TIMEOUTS: Timeouts =
    Timeouts { lookup: Duration::from_secs(30), connect: Duration::from_secs(5) };
/// HTTP/2 keepalive: the interval of pings on an idle connection, and their timeout.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(2);
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(3);
/// Longer, so that a backup of an hour does not fail because the node stalls for a few seconds.
const OPERATOR_KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(30);
/// The HTTP/2 flow-control window of a stream. It allows the default rate of a snapshot, 100 MiB/s,
/// up to a round trip of 160 ms. The sender waits while it is full.
pub const STREAM_WINDOW_BYTES: u32 = 16 << 20;
/// The window of a connection, which the three streams of a link cannot exhaust.
pub const CONNECTION_WINDOW_BYTES: u32 = 4 * STREAM_WINDOW_BYTES;
/// Maximum size of the metadata of a request or reply, on the API port and the peer port. A larger
/// one fails only its call, unless a single header crosses the limit: that closes the connection.
pub const HEADERS_BYTES_MAX: u32 = 8 << 20;

/// The first byte of a connection for heartbeats, before TLS or HTTP/2 begins. Neither of those
/// begins with it.
pub const HEARTBEAT_PREFIX: u8 = 0xEB;

/// Waits for the first byte of an accepted connection, and consumes it if it is the
/// [`HEARTBEAT_PREFIX`]. Returns whether it was.
pub async fn take_heartbeat_prefix(socket: &mut dyn Socket) -> io::Result<bool> {
    let is_for_heartbeats = socket.peek(1).await? == [HEARTBEAT_PREFIX];
    if is_for_heartbeats {
        socket.read_exact(&mut [0]).await?;
    }
    Ok(is_for_heartbeats)
}

/// Opens connections to peer ports.
#[derive(Clone)]
pub struct Dialer {
    network: Arc<dyn Network>,
    tls: Option<Arc<dyn Tls>>,
    /// The bytes with which each connection begins.
    prefix: &'static [u8],
}

impl Dialer {
    /// Returns a dialer that presents the certificate of `tls`, if there is one.
    pub fn new(network: Arc<dyn Network>, tls: Option<Arc<dyn Tls>>) -> Self {
        Self { network, tls, prefix: &[] }
    }

    /// Like [`Dialer::new`], over TCP.
    pub fn tcp(tls: Option<Arc<dyn Tls>>) -> Self {
        Self::new(Arc::new(OsNetwork::default()), tls)
    }

    /// Returns a channel that connects on first use, and reconnects after a failure.
    pub fn channel(&self, address: &str) -> Result<Channel, Error> {
        Ok(self.channel_to(&endpoint(address)?))
    }

    fn channel_to(&self, endpoint: &Endpoint) -> Channel {
        let dialer = self.clone();
        let connector = service_fn(move |uri| dialer.clone().dial_within(uri, NODE_TIMEOUTS));
        endpoint.connect_with_connector_lazy(connector)
    }

    /// Returns a dialer whose connections the other node serves on its heartbeat thread.
    pub(super) fn for_heartbeats(&self) -> Dialer {
        if mutant::is(Mutant::HeartbeatsShareThreads) {
            return self.clone();
        }
        Self { prefix: &[HEARTBEAT_PREFIX], ..self.clone() }
    }

    /// Connects to the admin service at `address`, whichever node serves it.
    pub async fn admin_client(&self, address: &str) -> Result<AdminClient<Channel>, Status> {
        self.connect(address).await.map(admin_over)
    }

    /// Connects to the operator service at `address`.
    pub async fn operator_client(&self, address: &str) -> Result<OperatorClient<Channel>, Status> {
        Ok(OperatorClient::new(self.connect(address).await?)
            .max_decoding_message_size(MESSAGE_BYTES_MAX))
    }

    /// Connects to the diagnostics service at `address`.
    pub async fn diagnostics_client(
        &self,
        address: &str,
    ) -> Result<DiagnosticsClient<Channel>, Status> {
        Ok(DiagnosticsClient::new(self.connect(address).await?)
            .max_decoding_message_size(MESSAGE_BYTES_MAX))
    }

    async fn connect(&self, address: &str) -> Result<Channel, Status> {
        let dialer = self.clone();
        let connector = service_fn(move |uri| dialer.clone().dial_within(uri, OPERATOR_TIMEOUTS));
        let endpoint = endpoint(address)?.keep_alive_timeout(OPERATOR_KEEP_ALIVE_TIMEOUT);
        endpoint.connect_with_connector(connector).await.map_err(|error| {
            Status::unavailable(format!("cannot reach {address}: {}", root_cause(&error)))
        })
    }

    /// The timeouts are inside the connector so that tonic reports them as connect errors: no
    /// request was sent.
    async fn dial_within(
        self,
        uri: http::Uri,
        Timeouts { lookup, connect }: Timeouts,
    ) -> io::Result<TokioIo<Box<dyn Stream>>> {
        let (host, port) = host_and_port(&uri).ok_or(io::ErrorKind::InvalidInput)?;
        let timed_out = |why: String| io::Error::new(io::ErrorKind::TimedOut, why);

        let looked_up = timeout(lookup, self.network.look_up(host)).await;
        looked_up.map_err(|_| timed_out(format!("the name server has not resolved {host} yet")))?;

        let stream = timeout(connect, self.dial(host, port)).await;
        let stream = stream.map_err(|_| timed_out(format!("connecting to {host} timed out")))?;
        stream.map(TokioIo::new)
    }

    async fn dial(&self, host: &str, port: u16) -> io::Result<Box<dyn Stream>> {
        let connect = || async move {
            let mut socket = self.network.connect(host, port).await?;
            socket.write_all(self.prefix).await?;
            io::Result::Ok(socket)
        };

        if let Some(tls) = &self.tls {
            match tls.connect(host, connect().await?).await {
                Ok(stream) => return Ok(stream),
                Err(error) if tls.is_required() => return Err(error),
                Err(why) => tracing::warn!(host, port, %why, "connecting to a node without TLS"),
            }
        }
        Ok(connect().await?)
    }
}

/// A lasting connection to an address. Clones share it.
///
/// A channel resolves its address only when it connects, and stays connected to whichever party
/// answered. So the users of this one [replace](Self::replace) it if that may be the wrong party.
#[derive(Clone)]
pub(super) struct Connection {
    channel: Arc<Mutex<Channel>>,
    create: Arc<dyn Fn() -> Channel + Send + Sync>,
}

impl Connection {
    /// Returns a connection that `runtime` drives. It connects on first use.
    pub(super) fn new(dialer: Dialer, address: &str, runtime: Handle) -> Result<Connection, Error> {
        let endpoint = endpoint(address)?;
        let create = move || {
            let _entered = runtime.enter();
            dialer.channel_to(&endpoint)
        };
        Ok(Connection { channel: Arc::new(Mutex::new(create())), create: Arc::new(create) })
    }

    pub(super) fn channel(&self) -> Channel {
        self.channel.lock().clone()
    }

    /// Makes the next call connect anew. The old connection is closed when its calls have ended.
    pub(super) fn replace(&self) {
        if !mutant::is(Mutant::WrongNodeKept) {
            let channel = (self.create)();
            *self.channel.lock() = channel;
        }
    }
}

/// Returns the HTTP/2 settings for a peer. Fails if `address` is not `host:port`.
pub fn endpoint(address: &str) -> Result<Endpoint, Error> {
    let invalid = || Error::Address(address.to_owned());
    let endpoint = Endpoint::from_shared(format!("http://{address}")).map_err(|_| invalid())?;
    host_and_port(endpoint.uri()).ok_or_else(invalid)?;

    Ok(endpoint
        .http2_keep_alive_interval(KEEP_ALIVE_INTERVAL)
        .keep_alive_timeout(KEEP_ALIVE_TIMEOUT)
        .keep_alive_while_idle(true)
        .http2_max_header_list_size(HEADERS_BYTES_MAX)
        // Each late reply to a cancelled call counts as a reset, over the whole life of the
        // connection.
        .http2_max_local_error_reset_streams(None)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES))
}

fn host_and_port(uri: &http::Uri) -> Option<(&str, u16)> {
    Some((uri.host()?.trim_matches(['[', ']']), uri.port_u16()?))
}

pub(super) fn admin_over(channel: Channel) -> AdminClient<Channel> {
    AdminClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX)
}

pub(super) fn peer_client(channel: Channel) -> PeerClient<Channel> {
    PeerClient::new(channel)
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX)
}

/// Adds the metadata that identifies the cluster, the target and the caller.
pub(super) fn address<T>(
    request: &mut Request<T>,
    me: &Identity,
    node: NodeId,
) -> Result<(), Status> {
    let cluster_id =
        me.cluster_id().ok_or_else(|| not_applied("this node does not belong to a cluster yet"))?;
    let cluster_id = super::cluster_address(cluster_id)
        .parse()
        .map_err(|_| Status::internal("the cluster id cannot be sent as metadata"))?;
    if !me.has_claimed() {
        return Err(not_applied("this node is recovering, and takes no part in the cluster yet"));
    }

    let metadata = request.metadata_mut();
    metadata.insert(CLUSTER_ID, cluster_id);
    metadata.insert(TARGET, number(node.get()));
    metadata.insert(FROM, number(me.node_id.get()));
    metadata.insert(VERSION, MetadataValue::from_static(env!("CARGO_PKG_VERSION")));
    metadata.insert(LEVEL, me.feature_level().into());
    me.fencing.annotate(metadata, node);
    Ok(())
}

pub(super) fn number(value: u64) -> MetadataValue<Ascii> {
    MetadataValue::from(value)
}

/// Applies a timeout to a call, and classifies its failure with [`classify`].
pub(super) async fn within<T>(
    timeout: Duration,
    call: impl Future<Output = Result<T, Status>>,
) -> Result<T, Status> {
    let outcome = tokio::time::timeout(timeout, call).await;
    classify(
        outcome
            .unwrap_or_else(|_| Err(Status::deadline_exceeded("the node did not answer in time"))),
    )
}

/// Distinguishes a connection that was never made from one that broke. Only in the second case can
/// the call have been applied.
pub(super) fn classify<T>(outcome: Result<T, Status>) -> Result<T, Status> {
    outcome.map_err(|status| {
        if is_caused_by::<tonic::ConnectError>(&status) {
            let mut unreached =
                not_applied(format!("the node could not be reached: {}", root_cause(&status)));
            unreached.set_source(Arc::new(status));
            unreached
        } else if is_transport(&status) {
            Status::unavailable(format!(
                "the connection to the node broke: {}",
                root_cause(&status)
            ))
        } else {
            status
        }
    })
}

/// Whether the status was created locally, because the connection failed.
fn is_transport(status: &Status) -> bool {
    is_caused_by::<tonic::transport::Error>(status) || is_caused_by::<std::io::Error>(status)
}

/// Whether the failure is "connection refused": the host is up, and no process listens on the port.
pub(super) fn is_port_closed(status: &Status) -> bool {
    let mut errors = causes(status).filter_map(|cause| cause.downcast_ref::<io::Error>());
    errors.any(|error| error.kind() == io::ErrorKind::ConnectionRefused)
}

fn is_caused_by<E: std::error::Error + 'static>(status: &Status) -> bool {
    causes(status).any(|cause| cause.is::<E>())
}

fn causes(status: &Status) -> impl Iterator<Item = &(dyn std::error::Error + 'static)> {
    std::iter::successors(std::error::Error::source(status), |&error| error.source())
}

/// Returns the innermost error, which is the informative one.
fn root_cause(error: &dyn std::error::Error) -> String {
    let mut at = error;
    while let Some(source) = at.source() {
        at = source;
    }
    at.to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_needs_a_port() {
        for address in ["node-1:7333", "127.0.0.1:7333", "[::1]:7333"] {
            assert!(endpoint(address).is_ok(), "{address}");
        }
        for address in ["node-1", "node-1:", "node-1:73330", "[::1]", ""] {
            assert!(matches!(endpoint(address), Err(Error::Address(_))), "{address}");
        }
    }
}
