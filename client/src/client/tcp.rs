//! The default transport: TCP to any address of a name.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::client::legacy::connect::dns::{GaiResolver, Name};
use parking_lot::Mutex;
use tonic::transport::{Channel, Endpoint};
use tower::Service as _;

use super::pool::{CONNECT_TIMEOUT, Transport};

/// The timeout of the lookup and the connection together. A lookup takes 5 s for each name server
/// that is down.
const TOTAL_TIMEOUT: Duration = Duration::from_secs(30);

/// Returns a transport whose connections take turns on the addresses of a name. So one address with
/// a wrong or unhealthy party does not keep the client from the others.
pub(super) fn transport() -> Transport {
    // The number of lookups for each endpoint.
    let turns = Mutex::new(BTreeMap::<String, Arc<AtomicUsize>>::new());
    Arc::new(move |endpoint| {
        let mut turns = turns.lock();
        channel(endpoint, turns.entry(endpoint.uri().to_string()).or_default().clone())
    })
}

fn channel(endpoint: &Endpoint, turn: Arc<AtomicUsize>) -> Channel {
    let resolver = tower::service_fn(move |name: Name| {
        let turn = turn.fetch_add(1, Ordering::Relaxed);
        let lookup = GaiResolver::new().call(name);
        async move {
            let mut addresses = Vec::from_iter(lookup.await?);
            // The name server may rotate them too, which would cancel out.
            addresses.sort_unstable();
            let first = turn.checked_rem(addresses.len()).unwrap_or(0);
            addresses.rotate_left(first);
            std::io::Result::Ok(addresses.into_iter())
        }
    });

    let mut connector = HttpConnector::new_with_resolver(resolver);
    connector.enforce_http(false);
    connector.set_nodelay(true);
    connector.set_connect_timeout(Some(CONNECT_TIMEOUT));
    endpoint.clone().connect_timeout(TOTAL_TIMEOUT).connect_with_connector_lazy(connector)
}
