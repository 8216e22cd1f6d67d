//! The context of one API call: [`Call`] as it was received, and [`Scope`] once it is admitted to a
//! namespace.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use everlog_engine::{base::limits::Limits, cluster::Namespace};
use everlog_proto::{conventions::LEASE_HEADER, prost::Message};
use everlog_state::base::token::TaskToken;
use everlog_types::id::NamespaceId;
use http::{HeaderMap, HeaderName};
use tokio::time::Instant;
use tonic::{Status, metadata::MetadataMap};

use crate::{
    admission::reads::{ReadSlot, Source},
    auth::{Caller, Requirement},
    checks::version::Client,
    delivery::{DELIVERY_ID, Delivery, DeliverySlot},
    shared::Shared,
};

/// A long poll returns this long before the caller's deadline.
pub(crate) const LONG_POLL_MARGIN: Duration = Duration::from_secs(1);

/// The metadata key with which the node that a worker has called passes on that the worker is known
/// to renew its leases.
pub(crate) const LEASE_PROVEN: &str = "everlog-lease-proven";

/// The encoded response message, or an error status.
pub type CallResult = Result<Bytes, Status>;

/// A call as it was received, before admission.
pub struct Call {
    pub shared: Arc<Shared>,
    /// The method name without its service, as used in metrics and the audit log.
    pub operation: &'static str,
    /// The method's full gRPC path, for forwarding.
    pub path: &'static str,
    /// The encoded request. A handler that fills in fields replaces it with [`Call::rewrite`].
    pub message: Bytes,
    /// The headers to send along when the call is forwarded.
    pub metadata: MetadataMap,
    pub client: Client,
    pub caller: Caller,
    pub requirement: Requirement,
    /// From `grpc-timeout`, if the caller sent it.
    pub deadline: Option<Instant>,
    /// The time to wait for the leader's response if there is no deadline. Admission extends it for
    /// long polls.
    pub default_timeout: Duration,
    /// Whether a peer forwarded the call. Such a call is never forwarded again.
    pub forwarded: bool,
    /// Identifies the client's connection, for the connection quota.
    pub connection: Option<std::sync::Weak<()>>,
    /// Present if the response may carry started tasks.
    pub(crate) delivery_slot: Option<DeliverySlot>,
    /// Present if the call is a read.
    pub(crate) read_slot: Option<ReadSlot>,
}

/// A call that was admitted to a namespace.
pub struct Scope {
    pub call: Call,
    pub namespace: Arc<Namespace>,
    pub limits: Arc<Limits>,
    /// The verified task token, if the request has one.
    pub token: Option<TaskToken>,
}

/// A read that was admitted to several namespaces.
pub struct Across {
    pub call: Call,
    /// The namespace that the request names, or else all that the caller may read.
    pub namespaces: Vec<Arc<Namespace>>,
    /// Whether the caller has a role in the whole cluster.
    pub is_cluster_wide: bool,
}

// A header name that is given as text is parsed at each lookup.
const CLIENT_NAME: HeaderName = HeaderName::from_static("client-name");
const CLIENT_VERSION: HeaderName = HeaderName::from_static("client-version");
const SUPPORTED_SERVERS: HeaderName = HeaderName::from_static("supported-server-versions");
const SUPPORTED_FEATURES: HeaderName = HeaderName::from_static("supported-features");
const GRPC_TIMEOUT: HeaderName = HeaderName::from_static("grpc-timeout");

/// Headers that handlers read, and that must therefore accompany a forwarded call.
const FORWARDED_HEADERS: [HeaderName; 7] = [
    CLIENT_NAME,
    CLIENT_VERSION,
    SUPPORTED_SERVERS,
    SUPPORTED_FEATURES,
    HeaderName::from_static(DELIVERY_ID),
    HeaderName::from_static(LEASE_HEADER),
    HeaderName::from_static(LEASE_PROVEN),
];

impl Call {
    /// The delivery of the current attempt to route this call, if its response may carry tasks.
    pub(crate) fn delivery(&self) -> Option<Arc<Delivery>> {
        self.delivery_slot.as_ref()?.get()
    }

    pub fn remaining(&self) -> Option<Duration> {
        self.deadline.map(|deadline| deadline.saturating_duration_since(Instant::now()))
    }

    /// The time for which a long poll waits, so that its response arrives before the deadline.
    pub fn long_poll_timeout(&self, timeout_max: Duration) -> Duration {
        let Some(remaining) = self.remaining() else { return timeout_max };
        // SDKs poll again with the time that is left, so even the last second must be spent
        // waiting.
        let margin = if remaining > LONG_POLL_MARGIN { LONG_POLL_MARGIN } else { remaining / 10 };
        (remaining - margin).min(timeout_max)
    }

    /// Returns the caller's deadline, or `default` from now if there is none.
    pub fn deadline_or(&self, default: Duration) -> Instant {
        self.deadline.unwrap_or_else(|| Instant::now() + default)
    }

    /// Replaces the encoded request, so that a forwarded call includes the fields that this node
    /// filled in.
    pub fn rewrite(&mut self, request: &impl Message) {
        self.message = request.encode_to_vec().into();
    }
}

impl Scope {
    pub fn namespace_id(&self) -> &NamespaceId {
        &self.namespace.id
    }

    /// Waits for the memory of a read. The call holds it until its response is built, or until it
    /// reserves again.
    pub(crate) async fn reserve(&self, source: Source, bytes: usize) {
        let pools = &self.call.shared.admission.reads;
        // Boxed, so that the calls that reserve nothing have small futures.
        Box::pin(pools.reserve(self.read_slot(), self.namespace_id(), source, bytes)).await;
    }

    pub(crate) fn read_slot(&self) -> &ReadSlot {
        self.call.read_slot.as_ref().expect("only reads reserve memory")
    }
}

/// Encodes a response message.
pub fn encode(message: &impl Message) -> Bytes {
    message.encode_to_vec().into()
}

pub(super) fn client(headers: &HeaderMap) -> Client {
    let text = |name: HeaderName| {
        let value = headers.get(name).and_then(|value| value.to_str().ok());
        value.unwrap_or_default().to_owned()
    };
    Client {
        name: text(CLIENT_NAME),
        version: text(CLIENT_VERSION),
        supported_servers: text(SUPPORTED_SERVERS),
        follows_next_run_id: (headers.get_all(SUPPORTED_FEATURES).iter())
            .flat_map(|features| features.as_bytes().split(|byte| *byte == b','))
            .any(|feature| feature == b"follows-next-run-id"),
    }
}

pub(super) fn forwarded_metadata(headers: &HeaderMap) -> MetadataMap {
    let mut kept = HeaderMap::new();
    for name in FORWARDED_HEADERS {
        if let Some(value) = headers.get(&name) {
            kept.insert(name, value.clone());
        }
    }
    MetadataMap::from_headers(kept)
}

/// Parses the `grpc-timeout` header: up to eight digits and a unit.
pub fn timeout(headers: &HeaderMap) -> Result<Option<Duration>, Status> {
    const DIGITS_MAX: usize = 8;

    let Some(value) = headers.get(GRPC_TIMEOUT) else { return Ok(None) };
    let malformed = || Status::internal("malformed grpc-timeout");
    let text = value.to_str().map_err(|_| malformed())?;
    let (digits, unit) =
        text.split_at_checked(text.len().saturating_sub(1)).ok_or_else(malformed)?;
    if digits.is_empty()
        || digits.len() > DIGITS_MAX
        || !digits.bytes().all(|byte| byte.is_ascii_digit())
    {
        return Err(malformed());
    }

    let amount: u64 = digits.parse().map_err(|_| malformed())?;
    Ok(Some(match unit {
        "H" => Duration::from_secs(amount * 60 * 60),
        "M" => Duration::from_secs(amount * 60),
        "S" => Duration::from_secs(amount),
        "m" => Duration::from_millis(amount),
        "u" => Duration::from_micros(amount),
        "n" => Duration::from_nanos(amount),
        _ => return Err(malformed()),
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Option<Option<Duration>> {
        let mut headers = HeaderMap::new();
        headers.insert("grpc-timeout", text.as_bytes().try_into().unwrap());
        timeout(&headers).ok()
    }

    #[test]
    fn a_timeout_has_digits_and_a_unit() {
        assert_eq!(parse("2S"), Some(Some(Duration::from_secs(2))));
        assert_eq!(parse("250m"), Some(Some(Duration::from_millis(250))));
        assert_eq!(parse("99999999H"), Some(Some(Duration::from_secs(99_999_999 * 3600))));
        for bad in ["", "S", "2", "2x", "-2S", "123456789S", "2é"] {
            assert!(parse(bad).is_none(), "{bad}");
        }
        assert_eq!(timeout(&HeaderMap::new()).unwrap(), None);
    }
}
