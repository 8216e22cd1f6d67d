//! Durable execution inside your process: see [`Everlog::open`].
//!
#![doc = include_str!("../README.md")]
#![warn(missing_docs, clippy::print_stdout, clippy::print_stderr)]

mod error;
mod network;
mod node;
#[doc(hidden)]
pub mod testing;

use std::{
    fmt, io,
    net::{SocketAddr, TcpListener, ToSocketAddrs as _},
    path::{Path, PathBuf},
    sync::Arc,
};

use everlog_client::{Client, ClientError, client::Connect};
use everlog_common::{config::Config, net::memory::MemoryNetwork};
use everlog_raft::data_dir::DataDir;
use everlog_runtime::{drivers::cluster::namespace_request, lifecycle::application};
use futures_util::future::BoxFuture;

use self::{
    network::{Bridge, IP},
    node::Node,
};

pub use self::error::Error;

/// The sizes of a log segment and of the log. They are smaller than a server's, since segments are
/// preallocated and no follower needs old entries.
const SEGMENT_BYTES: u64 = 4 << 20;
const LOG_BYTES_MAX: u64 = 64 << 20;

/// A durable single node inside this process, on threads of its own.
///
/// Keep it alive while its clients are in use. Dropping it stops the node at once, and blocks until
/// the directory can be opened again. That loses no acknowledged write, but
/// [`shutdown`](Self::shutdown) lets calls finish first.
#[must_use = "the node stops when this is dropped"]
pub struct Everlog {
    client: Client,
    address: Option<SocketAddr>,
    network: MemoryNetwork,
    /// The port of the API in `network`.
    port: u16,
    node: Node,
}

impl Everlog {
    /// Opens a data directory, and creates it if necessary. See [`Open`] for the options; `.await`
    /// starts the node, and returns when it is ready. That needs a Tokio runtime with timers, of
    /// either flavour.
    ///
    /// # Errors
    ///
    /// See [`Error`]. Only one node at a time can have a directory open.
    pub fn open(dir: impl AsRef<Path>) -> Open {
        Open { dir: dir.as_ref().to_owned(), namespace: None, listen: None, is_insecure: false }
    }

    /// A client with default settings, connected through memory. It is cheap to clone.
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// Begins another client, with its own task queue, namespace, codecs or interceptors.
    ///
    /// ```no_run
    /// # async fn example(everlog: everlog_embedded::Everlog) -> Result<(), everlog_client::ClientError> {
    /// let client = everlog.connect().queue("orders").await?;
    /// # Ok(()) }
    /// ```
    pub fn connect(&self) -> Connect {
        network::connect(&self.network, &[self.port], self.node.why_down())
            .namespace(self.client.namespace())
    }

    /// The address of the port that [`Open::listen`] has opened.
    pub fn address(&self) -> Option<SocketAddr> {
        self.address
    }

    /// Resolves if the node stops after a fault, such as a full disk. Open the directory again once
    /// that is fixed.
    pub async fn failed(&self) -> Error {
        self.node.failed().await
    }

    /// Lets the calls in flight finish, writes a checkpoint, and unlocks the directory. Stop the
    /// workers first.
    ///
    /// # Errors
    ///
    /// [`Error::Failed`] if the node had failed, or the checkpoint fails. No acknowledged write
    /// depends on it.
    pub async fn shutdown(self) -> Result<(), Error> {
        self.node.shutdown().await
    }
}

impl fmt::Debug for Everlog {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Everlog").field("address", &self.address).finish_non_exhaustive()
    }
}

/// A builder for an [`Everlog`]; `.await` starts the node.
#[derive(Clone, Debug)]
#[must_use = "nothing is opened until it is awaited"]
pub struct Open {
    dir: PathBuf,
    namespace: Option<String>,
    listen: Option<String>,
    is_insecure: bool,
}

impl Open {
    /// Sets the namespace of the clients, and registers it if necessary. Defaults to `default`. A
    /// new namespace keeps closed workflows for 24 hours.
    pub fn namespace(self, name: impl Into<String>) -> Self {
        Self { namespace: Some(name.into()), ..self }
    }

    /// Also serves the gRPC API at `host:port`, for the `temporal` CLI and the SDKs. Every caller
    /// has every permission. Port 0 selects a free one; see [`Everlog::address`].
    ///
    /// ```no_run
    /// # async fn example() -> Result<(), everlog_embedded::Error> {
    /// let everlog = everlog_embedded::Everlog::open("data").listen("127.0.0.1:7233").await?;
    /// # Ok(()) }
    /// ```
    pub fn listen(self, address: impl fmt::Display) -> Self {
        Self { listen: Some(address.to_string()), ..self }
    }

    /// Allows [`listen`](Self::listen) on an address other than loopback, and for a directory that
    /// has been served with authentication.
    pub fn insecure(self) -> Self {
        Self { is_insecure: true, ..self }
    }

    async fn run(self) -> Result<Everlog, Error> {
        let open = self.clone();
        let prepare = move || Ok::<_, Error>((open.config()?, open.bind()?));
        let (config, tcp) = tokio::task::spawn_blocking(prepare).await.map_err(Error::of)??;
        let address = tcp.as_ref().map(TcpListener::local_addr).transpose().map_err(Error::of)?;

        let network = MemoryNetwork::default();
        let api = config.api.listen;
        let bridge = Bridge { host: network.host(IP), api, tcp: tcp.into() };
        let application = application::Everlog::default().with_only_own_workers(address.is_none());
        let node = Node::spawn(config, application.with_network(Arc::new(bridge)))?;

        // The log may know of a voter that the identity file does not list yet.
        node.until(|node| match node.groups.voters().len() {
            ..=1 => node.health.ready().0.then_some(Ok(())),
            _ => Some(Err(Error::Clustered(node.config.data_dir.clone()))),
        })
        .await??;

        let connect = network::connect(&network, &[api.port()], node.why_down());
        let client = match self.namespace {
            Some(name) => register(connect.namespace(name)).await.map_err(Error::Namespace)?,
            None => connect.await.map_err(Error::of)?,
        };
        Ok(Everlog { client, address, network, port: api.port(), node })
    }

    /// Checks that the directory can be embedded, and returns its configuration. A new directory
    /// gets the node id and the shard count that `everlog server` assumes.
    fn config(&self) -> Result<Config, Error> {
        // The program may change its working directory later.
        let path = std::path::absolute(&self.dir).map_err(Error::of)?;
        let mut config =
            Config { data_dir: path.clone(), bootstrap_expect: 1, ..Config::default() };
        config.store.segment_bytes = SEGMENT_BYTES;
        config.store.log_bytes_max = LOG_BYTES_MAX;
        // The disk belongs to the program.
        config.store.ballast_bytes = 0;
        // These have a purpose only with several nodes.
        config.api.connection_age_seconds = 0;
        config.raft.consistency_check_ms = 0;

        let Some(dir) = DataDir::open_any(&path).map_err(Error::of)? else { return Ok(config) };
        if !dir.others(&config).is_empty() {
            return Err(Error::Clustered(path));
        }
        if dir.is_encrypted() {
            return Err(Error::Encrypted(path));
        }
        if dir.is_restricted() && self.listen.is_some() && !self.is_insecure {
            return Err(Error::Restricted(path));
        }

        config.node_id = dir.node_id();
        config.raft.shards = dir.shards();
        Ok(config)
    }

    fn bind(&self) -> Result<Option<TcpListener>, Error> {
        let Some(text) = &self.listen else { return Ok(None) };
        let failed = |error| Error::Listen { address: text.clone(), error };
        // Prefer IPv4, as clients do for `localhost`.
        let address = text.to_socket_addrs().map_err(failed)?.min_by_key(SocketAddr::is_ipv6);
        let address = address.ok_or_else(|| failed(io::ErrorKind::AddrNotAvailable.into()))?;
        if !address.ip().is_loopback() && !self.is_insecure {
            return Err(Error::Exposed(address));
        }
        TcpListener::bind(address).map(Some).map_err(failed)
    }
}

impl IntoFuture for Open {
    type Output = Result<Everlog, Error>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.run())
    }
}

/// Connects, and registers the client's namespace unless it exists.
async fn register(connect: Connect) -> Result<Client, ClientError> {
    let client = connect.await?;
    match client.service().register_namespace(namespace_request(client.namespace())).await {
        Err(status) if status.code() != tonic::Code::AlreadyExists => Err(status.into()),
        _ => Ok(client),
    }
}
