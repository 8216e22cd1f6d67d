//! Connecting to a cluster.

use std::future::{Future, IntoFuture};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use everlog_proto::api::workflowservice::v1::GetSystemInfoRequest;
use tonic::Code;
use tonic::transport::{Channel, Endpoint};

use super::pool::{Plan, Pool, Settings, Transport, rpc};
use super::profile::Tls;
use super::{Client, DEFAULT_QUEUE, profile};
use crate::codec::{Codecs, PayloadCodec};
use crate::error::ClientError;
use crate::interceptor::{Interceptor, Interceptors};

/// The default deadline of a call, including retries.
const DEADLINE: Duration = Duration::from_secs(10);

/// The addresses of the nodes of a cluster.
#[derive(Debug, Clone, Default)]
pub struct Addresses(Vec<String>);

impl From<&str> for Addresses {
    /// Parses one address or a comma-separated list.
    fn from(text: &str) -> Self {
        Self(
            text.split(',')
                .map(|part| part.trim().to_owned())
                .filter(|part| !part.is_empty())
                .collect(),
        )
    }
}

impl From<String> for Addresses {
    fn from(text: String) -> Self {
        text.as_str().into()
    }
}

impl From<&String> for Addresses {
    fn from(text: &String) -> Self {
        text.as_str().into()
    }
}

impl<T: Into<String>> From<Vec<T>> for Addresses {
    fn from(list: Vec<T>) -> Self {
        Self(list.into_iter().map(Into::into).collect())
    }
}

impl<T: Into<String>, const N: usize> From<[T; N]> for Addresses {
    fn from(list: [T; N]) -> Self {
        Self(list.into_iter().map(Into::into).collect())
    }
}

impl IntoIterator for Addresses {
    type Item = String;
    type IntoIter = std::vec::IntoIter<String>;

    fn into_iter(self) -> Self::IntoIter {
        self.0.into_iter()
    }
}

/// A builder for a [`Client`]; `.await` connects.
#[must_use = "nothing is connected until it is awaited"]
pub struct Connect {
    addresses: Addresses,
    namespace: String,
    identity: Option<String>,
    queue: String,
    deadline: Duration,
    codecs: Codecs,
    interceptors: Interceptors,
    headers: Vec<(String, String)>,
    tls: Tls,
    transport: Transport,
    lazy: bool,
    /// The reason that the profile could not be loaded.
    bad_profile: Option<String>,
    /// Whether the profile names a codec server, so that payloads must not be sent unencoded.
    needs_codec: bool,
}

impl Connect {
    pub(super) fn new(addresses: Addresses) -> Self {
        Self {
            addresses,
            namespace: "default".into(),
            identity: None,
            queue: DEFAULT_QUEUE.into(),
            deadline: DEADLINE,
            codecs: Codecs::default(),
            interceptors: Interceptors::default(),
            headers: Vec::new(),
            tls: Tls::default(),
            transport: super::tcp::transport(),
            lazy: false,
            bad_profile: None,
            needs_codec: false,
        }
    }

    pub(super) fn from_profile(name: Option<&str>) -> Self {
        let config = match profile::load(name, &std::env::vars_os().collect()) {
            Ok(config) => config,
            Err(reason) => {
                return Self { bad_profile: Some(reason), ..Self::new(Addresses::default()) };
            }
        };

        let defaults = Self::new(config.addresses.into());
        let connect = Self {
            namespace: config.namespace.unwrap_or(defaults.namespace),
            headers: config.headers.into_iter().collect(),
            tls: config.tls,
            needs_codec: config.has_codec_server,
            ..defaults
        };
        match config.api_key {
            Some(key) => connect.api_key(&key),
            None => connect,
        }
    }

    /// Sets the namespace. Defaults to `default`.
    #[doc = example!(r#"let client = Client::connect(address).namespace("billing").await?;"#)]
    pub fn namespace(mut self, namespace: impl Into<String>) -> Self {
        self.namespace = namespace.into();
        self
    }

    /// Sets the default task queue for workflows that this client starts. Defaults to
    /// [`DEFAULT_QUEUE`].
    #[doc = example!(r#"let client = Client::connect(address).queue("orders").await?;"#)]
    pub fn queue(mut self, queue: impl Into<String>) -> Self {
        self.queue = queue.into();
        self
    }

    /// Sets the identity recorded in histories. Defaults to the process id and a random suffix.
    #[doc = example!(r#"let client = Client::connect(address).identity("billing-3").await?;"#)]
    pub fn identity(mut self, identity: impl Into<String>) -> Self {
        self.identity = Some(identity.into());
        self
    }

    /// Sets the deadline of a call, including retries. Defaults to 10 seconds. A wait for a result
    /// has no deadline, but fails if no node responds for this long, and for at least two minutes.
    #[doc = example!("let client = Client::connect(address).deadline(MINUTE).await?;")]
    pub fn deadline(mut self, deadline: Duration) -> Self {
        self.deadline = deadline;
        self
    }

    /// Adds a payload codec, for example for encryption. Codecs encode in the order in which they
    /// are added, so add compression before encryption.
    #[doc = example!("let client = Client::connect(address).codec(codec::Compression).await?;")]
    pub fn codec(mut self, codec: impl PayloadCodec) -> Self {
        self.codecs.push(codec);
        self
    }

    /// Adds an interceptor for this client and its workers. The first one added is the outermost.
    #[doc = example!(
        "struct Metrics;",
        "impl everlog_client::interceptor::Interceptor for Metrics {}",
        "let client = Client::connect(address).interceptor(Metrics).await?;"
    )]
    pub fn interceptor(mut self, interceptor: impl Interceptor) -> Self {
        self.interceptors.push(interceptor);
        self
    }

    /// Sends a gRPC metadata header with every call.
    #[doc = example!(r#"let client = Client::connect(address).header("x-team", "billing").await?;"#)]
    pub fn header(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        self.headers.push((name.into(), value.into()));
        self
    }

    /// Sends an API key with every call, as the header `authorization: Bearer ..`.
    #[doc = example!(r#"let client = Client::connect(address).api_key(&std::env::var("API_KEY")?).await?;"#)]
    pub fn api_key(self, key: &str) -> Self {
        self.header("authorization", format!("Bearer {key}"))
    }

    /// Trusts only server certificates issued by this certificate authority (PEM), instead of the
    /// system's roots.
    #[doc = example!(
        r#"let client = Client::connect(address).authority(std::fs::read_to_string("ca.pem")?).await?;"#
    )]
    #[cfg(feature = "tls")]
    pub fn authority(mut self, certificate: impl Into<String>) -> Self {
        self.tls.authority = Some(certificate.into());
        self
    }

    /// Sets the client certificate and its private key (both PEM), for mutual TLS.
    #[doc = example!(
        r#"let [certificate, key] = ["client.pem", "client.key"].map(std::fs::read_to_string);"#,
        "let client = Client::connect(address).certificate(certificate?, key?).await?;"
    )]
    #[cfg(feature = "tls")]
    pub fn certificate(mut self, certificate: impl Into<String>, key: impl Into<String>) -> Self {
        self.tls.identity = Some((certificate.into(), key.into()));
        self
    }

    /// Sets the name to verify in server certificates. Defaults to the host of the address.
    #[doc = example!(r#"let client = Client::connect(address).domain("cluster.example.com").await?;"#)]
    #[cfg(feature = "tls")]
    pub fn domain(mut self, name: impl Into<String>) -> Self {
        self.tls.domain = Some(name.into());
        self
    }

    /// Defers connecting until the first call.
    #[doc = example!("let client = Client::connect(address).lazy().await?;")]
    pub fn lazy(mut self) -> Self {
        self.lazy = true;
        self
    }

    /// Replaces TCP with another transport. For `everlog-embedded` only.
    #[doc(hidden)]
    pub fn transport(
        mut self,
        channel: impl Fn(&Endpoint) -> Channel + Send + Sync + 'static,
    ) -> Self {
        self.transport = Arc::new(channel);
        self
    }

    async fn run(self) -> Result<Client, ClientError> {
        if let Some(reason) = self.bad_profile {
            return Err(ClientError::Config(reason));
        }
        if self.needs_codec && self.codecs.is_empty() {
            let reason =
                "`codec.endpoint` is set, but codec servers are not supported; add `.codec(..)`";
            return Err(ClientError::Config(reason.into()));
        }

        let identity = self.identity.unwrap_or_else(|| {
            let random = uuid::Uuid::new_v4().simple().to_string();
            format!("{}@{}", std::process::id(), &random[..8])
        });
        let pool = Arc::new(Pool::new(Settings {
            addresses: self.addresses.0,
            namespace: self.namespace,
            identity,
            deadline: self.deadline,
            codecs: self.codecs,
            interceptors: self.interceptors,
            headers: self.headers,
            tls: self.tls,
            transport: self.transport,
        })?);

        if !self.lazy {
            match rpc!(pool, Plan::quick(), get_system_info, GetSystemInfoRequest {}) {
                Ok(_) => {}
                Err(error) if error.code() == Some(Code::Unimplemented) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(Client { pool, queue: self.queue.into() })
    }
}

impl IntoFuture for Connect {
    type Output = Result<Client, ClientError>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.run())
    }
}
