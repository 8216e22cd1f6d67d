//! How a connection to another node is made, and how a call says whom it is meant for.

use std::{
    io,
    sync::{Arc, OnceLock},
    time::Duration,
};

use everlog_proto::cluster::{admin_client::AdminClient, peer_client::PeerClient};
use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;
use tonic::metadata::{Ascii, MetadataValue};
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Status};
use tower::service_fn;

use super::{CLUSTER_ID, Error, FROM, Identity, LEVEL, MESSAGE_BYTES_MAX, TARGET, VERSION};
use everlog_common::status::not_applied;
use everlog_common::tls::{Stream, Tls};

/// How long a node may take to accept a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// A command does not try again, as nodes do.
const OPERATOR_CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// A silent connection is asked so often whether it is still there, and given up if it says nothing.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(2);
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(3);
/// How much may be on its way to a reader that has not taken it, for one stream and for all.
pub const STREAM_WINDOW_BYTES: u32 = 4 << 20;
pub const CONNECTION_WINDOW_BYTES: u32 = 16 << 20;
/// Largest metadata that is read with a call or an answer, by clients' callers and by nodes. One call with more ends
/// alone; but a header that does not end there ends its connection.
pub const HEADERS_BYTES_MAX: u32 = 8 << 20;

/// The certificate with which this process calls peer ports.
static TLS: OnceLock<Arc<Tls>> = OnceLock::new();

/// Settles that certificate. The first one stays.
pub fn dial_with(tls: Option<Arc<Tls>>) {
    tls.map(|tls| TLS.get_or_init(|| tls));
}

async fn dial(uri: http::Uri) -> io::Result<TokioIo<Box<dyn Stream>>> {
    let host = uri.host().unwrap_or_default().trim_matches(['[', ']']);
    let connect = || async {
        let socket = TcpStream::connect((host, uri.port_u16().unwrap_or_default())).await?;
        socket.set_nodelay(true).map(|()| socket)
    };
    if let Some(tls) = TLS.get() {
        match tls.connect(host, connect().await?).await {
            Ok(stream) => return Ok(TokioIo::new(Box::new(stream))),
            Err(error) if tls.is_required() => return Err(error),
            Err(why) => tracing::warn!(%uri, %why, "a node is called without TLS"),
        }
    }
    Ok(TokioIo::new(Box::new(connect().await?)))
}

/// A connection that is made when it is needed, and again when it is lost.
pub(super) fn channel(address: &str) -> Result<Channel, Error> {
    let endpoint = endpoint(address)?;
    Ok(if TLS.get().is_some() {
        endpoint.connect_with_connector_lazy(service_fn(dial))
    } else {
        endpoint.connect_lazy()
    })
}

/// How HTTP/2 is spoken to a peer.
pub fn endpoint(address: &str) -> Result<Endpoint, Error> {
    Ok(Endpoint::from_shared(format!("http://{address}"))
        .map_err(|_| Error::Address(address.to_owned()))?
        .connect_timeout(CONNECT_TIMEOUT)
        .tcp_nodelay(true)
        .http2_keep_alive_interval(KEEP_ALIVE_INTERVAL)
        .keep_alive_timeout(KEEP_ALIVE_TIMEOUT)
        .keep_alive_while_idle(true)
        .http2_max_header_list_size(HEADERS_BYTES_MAX)
        // Each late answer to a cancelled call counts as one, for as long as the connection lives.
        .http2_max_local_error_reset_streams(None)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES))
}

/// A connection for an operator's questions.
pub async fn admin_client(address: &str) -> Result<AdminClient<Channel>, Status> {
    let channel = endpoint(address)?
        .connect_timeout(OPERATOR_CONNECT_TIMEOUT)
        .connect_with_connector(service_fn(dial))
        .await
        .map_err(|error| Status::unavailable(format!("cannot reach {address}: {}", root_cause(&error))))?;
    Ok(admin_over(channel))
}

pub(super) fn admin_over(channel: Channel) -> AdminClient<Channel> {
    AdminClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX)
}

pub(super) fn peer_client(channel: Channel) -> PeerClient<Channel> {
    PeerClient::new(channel)
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX)
}

/// Writes on a request which node of which cluster it is meant for, and who calls.
pub(super) fn address<T>(request: &mut Request<T>, me: &Identity, node: u64) -> Result<(), Status> {
    let cluster_id =
        me.cluster_id().ok_or_else(|| not_applied("this node does not belong to a cluster yet"))?;
    let cluster_id =
        cluster_id.parse().map_err(|_| Status::internal("the cluster id cannot be sent as metadata"))?;
    if !me.has_claimed() {
        return Err(not_applied("this node is recovering, and takes no part in the cluster yet"));
    }
    let metadata = request.metadata_mut();
    metadata.insert(CLUSTER_ID, cluster_id);
    metadata.insert(TARGET, number(node));
    metadata.insert(FROM, number(me.node_id));
    metadata.insert(VERSION, MetadataValue::from_static(env!("CARGO_PKG_VERSION")));
    metadata.insert(LEVEL, me.feature_level().into());
    me.starts.name(metadata, node);
    Ok(())
}

pub(super) fn number(value: u64) -> MetadataValue<Ascii> {
    MetadataValue::from(value)
}

/// Ends a call after so long, and calls a broken connection what it is. One that was never made is told
/// from one that broke: only in the second case can the call have been carried out.
pub(super) async fn within<T>(
    timeout: Duration,
    call: impl Future<Output = Result<T, Status>>,
) -> Result<T, Status> {
    let outcome = tokio::time::timeout(timeout, call).await;
    explained(outcome.unwrap_or_else(|_| Err(Status::deadline_exceeded("the node did not answer in time"))))
}

/// Calls a broken connection what it is.
pub(super) fn explained<T>(outcome: Result<T, Status>) -> Result<T, Status> {
    outcome.map_err(|status| {
        if is_caused_by::<tonic::ConnectError>(&status) {
            let mut unreached =
                not_applied(format!("the node could not be reached: {}", root_cause(&status)));
            unreached.set_source(Arc::new(status));
            unreached
        } else if is_transport(&status) {
            Status::unavailable(format!("the connection to the node broke: {}", root_cause(&status)))
        } else {
            status
        }
    })
}

/// Whether the status was made on this side because the connection failed.
fn is_transport(status: &Status) -> bool {
    is_caused_by::<tonic::transport::Error>(status) || is_caused_by::<std::io::Error>(status)
}

/// Whether the node's machine answered that no process has the port.
pub(super) fn nobody_listens(status: &Status) -> bool {
    let mut errors = causes(status).filter_map(|cause| cause.downcast_ref::<io::Error>());
    errors.any(|error| error.kind() == io::ErrorKind::ConnectionRefused)
}

fn is_caused_by<E: std::error::Error + 'static>(status: &Status) -> bool {
    causes(status).any(|cause| cause.is::<E>())
}

fn causes(status: &Status) -> impl Iterator<Item = &(dyn std::error::Error + 'static)> {
    std::iter::successors(std::error::Error::source(status), |&error| error.source())
}

/// The innermost reason, which is the one that helps.
fn root_cause(error: &dyn std::error::Error) -> String {
    let mut at = error;
    while let Some(source) = at.source() {
        at = source;
    }
    at.to_string()
}
