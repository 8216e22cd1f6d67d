//! The settings that all outgoing HTTP connections share, so that they recover from network faults
//! within seconds.

use std::{
    sync::{Arc, LazyLock},
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use everlog_common::net::Resolver;
use reqwest::{ClientBuilder, dns};

use crate::tls;

/// An idle connection is closed after this time. It may have died in silence, or its name may have
/// moved. A caller that pauses for this long between attempts thus connects anew.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(2);
/// TCP keepalive: the silence after which probes are sent, their total timeout, and their number.
const PROBE_AFTER: Duration = Duration::from_secs(3);
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
const PROBES: u32 = 5;
/// The same for HTTP/2. gRPC servers close a connection that is pinged more often.
const PING_AFTER: Duration = Duration::from_secs(10);

/// Not that of the peers, whose lookups must not wait for those of callbacks.
static RESOLVER: LazyLock<Resolver> = LazyLock::new(Resolver::default);

/// Begins a client.
pub fn builder() -> ClientBuilder {
    tls::prepare();
    let builder = ClientBuilder::new()
        .dns_resolver(Arc::new(Names { host: None }))
        .pool_idle_timeout(IDLE_TIMEOUT)
        .tcp_keepalive(PROBE_AFTER)
        .tcp_keepalive_interval(PROBE_TIMEOUT / PROBES)
        .tcp_keepalive_retries(PROBES)
        .http2_keep_alive_interval(PING_AFTER)
        .http2_keep_alive_timeout(PROBE_TIMEOUT);

    // Keepalive does not cover a connection with unacknowledged data.
    #[cfg(target_os = "linux")]
    let builder = builder.tcp_user_timeout(PROBE_AFTER + PROBE_TIMEOUT);
    builder
}

/// Makes a client connect to `host`, whichever host its URLs name.
pub fn connect_to(builder: ClientBuilder, host: &str) -> ClientBuilder {
    builder.dns_resolver(Arc::new(Names { host: Some(host.trim_matches(['[', ']']).to_owned()) }))
}

/// Returns an HTTP client for an identity provider. Fails unless the URL is HTTPS or on the
/// loopback interface.
pub(crate) fn for_provider(url: &str, timeout: Duration) -> Result<reqwest::Client> {
    let url: reqwest::Url = url.parse().with_context(|| format!("`{url}` is not a URL"))?;
    let client = builder().timeout(timeout);
    if url.scheme() == "https" {
        return Ok(client.https_only(true).build()?);
    }

    ensure!(
        matches!(url.host_str(), Some("localhost" | "127.0.0.1" | "[::1]")),
        "{url} is on another machine, and needs https"
    );
    Ok(client.no_proxy().tls_certs_only([]).build()?)
}

struct Names {
    /// Replaces every name.
    host: Option<String>,
}

impl dns::Resolve for Names {
    fn resolve(&self, name: dns::Name) -> dns::Resolving {
        let host = self.host.clone().unwrap_or_else(|| name.as_str().to_owned());
        Box::pin(
            async move { Ok(Box::new(RESOLVER.resolve(&host).await?.into_iter()) as dns::Addrs) },
        )
    }
}
