//! Typed RPC between nodes.
//!
//! A request type names its reply type through [`Rpc`]. The module that owns a request registers
//! one handler for it in [`Handlers`] at startup, so this module knows no feature. A request to
//! this node skips serialization.
//!
//! On the wire, a request is its length-prefixed method name followed by its bincode, and a reply
//! is the bincode of a `Result<Reply, Reject>`. Adjacent releases run side by side, so both are
//! versioned like stored records, and every method has a golden file in `golden/rpc/` of the crate
//! that defines it.
//!
//! A call is attempted once. [`Reject::Unavailable`] leaves open whether it took effect; idempotent
//! requests are repeated with a [`Retry`](super::retry::Retry).

use std::{
    any::Any,
    collections::HashMap,
    sync::{Arc, OnceLock, Weak},
    time::Duration,
};

use bytes::Bytes;
use everlog_api::status::NO_LEADER;
use everlog_raft::transport::{InternalHandler, Peers};
use everlog_state::base::{
    codec::{self, CodecError},
    reject::Reject,
};
use everlog_types::id::{NodeId, ShardId};
use futures::{FutureExt as _, future::BoxFuture};
use serde::{Serialize, de::DeserializeOwned};
use tokio::time::Instant;
use tonic::Status;

use super::{metrics::WorkMetrics, router::Router};

/// The first two bytes of a request or a reply.
pub const KIND: u8 = b'I';
pub const VERSION: u8 = 2;

/// A request between nodes. Implement it with [`rpcs!`].
pub trait Rpc: Serialize + DeserializeOwned + Send + Sync + 'static {
    type Reply: Serialize + DeserializeOwned + Send + 'static;
    /// The name on the wire, unique among all requests.
    const METHOD: &'static str;
    /// Frequent, short requests are batched on the long-lived stream to a peer, instead of one gRPC
    /// call each.
    const IS_BATCHED: bool = false;
}

/// Pairs request types with their reply types, and tests their wire formats against golden files.
#[macro_export]
macro_rules! rpcs {
    ($($request:ident => $reply:ty $(, batched = $is_batched:literal)?;)+) => {
        $(impl $crate::drivers::rpc::Rpc for $request {
            type Reply = $reply;
            const METHOD: &'static str = stringify!($request);
            $(const IS_BATCHED: bool = $is_batched;)?
        })+

        #[test]
        fn wire_formats_are_stable() {
            use everlog_state::base::codec;
            use everlog_state::testing::{Sampler, check_golden};
            use $crate::drivers::rpc::{KIND, VERSION};

            $(check_golden(
                &format!("{}/golden/rpc/{}-{VERSION}.bin", env!("CARGO_MANIFEST_DIR"), stringify!($request)),
                Sampler::make,
                |exchange: &($request, $reply)| codec::encode(KIND, VERSION, exchange),
                |bytes| codec::decode(KIND, VERSION, bytes),
            );)+
        }
    };
}
pub use rpcs;

type Reply<R> = Result<<R as Rpc>::Reply, Reject>;
type Handler<R> = Arc<dyn Fn(R) -> BoxFuture<'static, Reply<R>> + Send + Sync>;

/// The handlers of one node, by method name.
#[derive(Default)]
pub struct Handlers(HashMap<&'static str, Method>);

struct Method {
    /// The [`Handler`] itself, for callers on this node.
    local: Box<dyn Any + Send + Sync>,
    /// The same on bytes, for peers.
    remote: Box<dyn Fn(&[u8]) -> Result<BoxFuture<'static, Bytes>, CodecError> + Send + Sync>,
}

impl Handlers {
    /// Registers the handler of `R`. It receives a clone of `state` with each request.
    ///
    /// # Panics
    /// If the method has a handler already.
    pub fn add<R, S, F>(&mut self, state: &S, handler: impl Fn(S, R) -> F + Send + Sync + 'static)
    where
        R: Rpc,
        S: Clone + Send + Sync + 'static,
        F: Future<Output = Reply<R>> + Send + 'static,
    {
        let state = state.clone();
        self.insert::<R>(Arc::new(move |request| handler(state.clone(), request).boxed()));
    }

    fn insert<R: Rpc>(&mut self, handler: Handler<R>) {
        let local = Box::new(handler.clone());
        let remote = Box::new(move |body: &[u8]| {
            Ok(handler(codec::decode_body(body)?).map(|reply| encode_reply::<R>(&reply)).boxed())
        });
        let replaced = self.0.insert(R::METHOD, Method { local, remote });
        assert!(replaced.is_none(), "{} has two handlers", R::METHOD);
    }

    fn call<R: Rpc>(&self, request: R) -> Option<BoxFuture<'static, Reply<R>>> {
        Some(self.0.get(R::METHOD)?.local.downcast_ref::<Handler<R>>()?(request))
    }
}

#[tonic::async_trait]
impl InternalHandler for Handlers {
    async fn handle(&self, _from: NodeId, request: Bytes) -> Result<Bytes, Status> {
        let malformed =
            |error: CodecError| Status::invalid_argument(format!("malformed RPC: {error}"));
        let (name, body) = split_request(&request).map_err(malformed)?;
        let name = str::from_utf8(name)
            .map_err(|error| Status::invalid_argument(format!("malformed RPC name: {error}")))?;
        let method = self
            .0
            .get(name)
            .ok_or_else(|| Status::unimplemented(format!("unknown RPC {name:?}")))?;
        let reply = (method.remote)(body).map_err(malformed)?;
        Ok(reply.await)
    }
}

/// Sends requests to any node, including this one.
pub struct Client {
    router: Router,
    peers: Peers,
    metrics: Arc<WorkMetrics>,
    /// Weak, because handlers hold this client.
    handlers: OnceLock<Weak<Handlers>>,
}

impl Client {
    pub fn new(router: Router, peers: Peers, metrics: Arc<WorkMetrics>) -> Client {
        Client { router, peers, metrics, handlers: OnceLock::new() }
    }

    /// Serves requests to this node with `handlers`, for as long as they are alive.
    pub fn connect(&self, handlers: &Arc<Handlers>) {
        self.handlers.get_or_init(|| Arc::downgrade(handlers));
    }

    /// Calls the leader of a shard. Fails with [`Reject::Unavailable`] if none is known.
    pub async fn call_leader<R: Rpc>(&self, shard: ShardId, request: R) -> Reply<R> {
        self.send(self.leader(shard)?, request, None).await
    }

    /// Like [`Self::call_leader`], with a timeout other than the transport's default.
    pub async fn call_leader_within<R: Rpc>(
        &self,
        shard: ShardId,
        request: R,
        timeout: Duration,
    ) -> Reply<R> {
        self.send(self.leader(shard)?, request, Some(timeout)).await
    }

    pub async fn call<R: Rpc>(&self, node: NodeId, request: R) -> Reply<R> {
        self.send(node, request, None).await
    }

    /// Like [`Self::call`], with a timeout other than the transport's default. It applies to remote
    /// calls only.
    pub async fn call_within<R: Rpc>(
        &self,
        node: NodeId,
        request: R,
        timeout: Duration,
    ) -> Reply<R> {
        self.send(node, request, Some(timeout)).await
    }

    /// Sends a request to another node, which does not reply. Returns false if it was not sent.
    /// Otherwise it arrives unless the connection breaks.
    pub fn send_one_way<R: Rpc<Reply = ()>>(&self, node: NodeId, request: &R) -> bool {
        self.peers.internal_one_way(node, encode_request(request))
    }

    /// The leader of a shard, or the error for callers if none is known.
    pub fn leader(&self, shard: ShardId) -> Result<NodeId, Reject> {
        self.router.leader(shard).ok_or_else(|| Reject::Unavailable(NO_LEADER.into()))
    }

    async fn send<R: Rpc>(&self, node: NodeId, request: R, timeout: Option<Duration>) -> Reply<R> {
        if node == self.router.me() {
            let reply = self.handlers.get().and_then(|handlers| handlers.upgrade()?.call(request));
            return reply
                .ok_or_else(|| Reject::Unavailable("this node is starting or stopping".into()))?
                .await;
        }

        let reply = self.exchange(node, encode_request(&request), R::IS_BATCHED, timeout).await?;
        decode_reply::<R>(&reply).unwrap_or_else(|error| {
            Err(Reject::Unavailable(format!(
                "cannot decode the reply of node {node} to {}: {error}",
                R::METHOD
            )))
        })
    }

    async fn exchange(
        &self,
        node: NodeId,
        request: Bytes,
        is_batched: bool,
        timeout: Option<Duration>,
    ) -> Result<Bytes, Reject> {
        let started = Instant::now();
        let reply = match timeout {
            Some(timeout) => Box::pin(self.peers.internal_within(node, request, timeout)).await,
            None if is_batched => self.peers.internal_brief(node, request).await,
            None => Box::pin(self.peers.internal(node, request)).await,
        };

        // Long polls would distort the latency histogram.
        if timeout.is_none() {
            self.metrics.rpc_sent(started.elapsed(), reply.is_err());
        }
        reply.map_err(|status| Reject::Unavailable(status.to_string()))
    }
}

fn encode_request<R: Rpc>(request: &R) -> Bytes {
    let mut bytes = Vec::with_capacity(256);
    bytes.extend([KIND, VERSION, R::METHOD.len() as u8]);
    bytes.extend(R::METHOD.as_bytes());
    codec::append(&mut bytes, request);
    bytes.into()
}

fn split_request(bytes: &[u8]) -> Result<(&[u8], &[u8]), CodecError> {
    let (length, rest) =
        codec::body(KIND, VERSION, bytes)?.split_first().ok_or(CodecError::Short)?;
    rest.split_at_checked(usize::from(*length)).ok_or(CodecError::Short)
}

fn encode_reply<R: Rpc>(reply: &Reply<R>) -> Bytes {
    codec::encode(KIND, VERSION, reply).into()
}

fn decode_reply<R: Rpc>(bytes: &[u8]) -> Result<Reply<R>, CodecError> {
    codec::decode(KIND, VERSION, bytes)
}

#[cfg(test)]
mod tests {
    use serde::Deserialize;
    use tonic::Code;

    use super::*;

    #[derive(Debug, Serialize, Deserialize)]
    struct Halve(u32);

    impl Rpc for Halve {
        type Reply = u32;
        const METHOD: &'static str = "Halve";
    }

    fn handlers() -> Handlers {
        let mut handlers = Handlers::default();
        handlers.add(&2, async |divisor, Halve(number)| match number % divisor {
            0 => Ok(number / divisor),
            _ => Err(Reject::InvalidArgument("odd".into())),
        });
        handlers
    }

    #[tokio::test]
    async fn local_and_remote_callers_get_the_same_replies() {
        let handlers = handlers();
        for (number, expected) in [(8, Ok(4)), (7, Err(Reject::InvalidArgument("odd".into())))] {
            assert_eq!(handlers.call(Halve(number)).unwrap().await, expected);
            let reply =
                handlers.handle(NodeId::new(2), encode_request(&Halve(number))).await.unwrap();
            assert_eq!(decode_reply::<Halve>(&reply).unwrap(), expected);
        }
    }

    #[tokio::test]
    async fn unknown_and_truncated_requests_are_rejected() {
        let request = encode_request(&Halve(8));
        assert_eq!(request[..8], *b"I\x02\x05Halve");
        let unknown =
            Handlers::default().handle(NodeId::new(2), request.clone()).await.unwrap_err();
        assert_eq!(unknown.code(), Code::Unimplemented);
        for length in 0..request.len() {
            let truncated =
                handlers().handle(NodeId::new(2), request.slice(..length)).await.unwrap_err();
            assert_eq!(truncated.code(), Code::InvalidArgument, "{length} bytes");
        }
    }

    #[test]
    #[should_panic(expected = "Halve has two handlers")]
    fn a_method_has_one_handler() {
        handlers().add(&(), async |(), Halve(number)| Ok(number));
    }

    #[tokio::test]
    async fn a_name_that_is_not_text_is_malformed() {
        let request = Bytes::from_static(&[KIND, VERSION, 1, 0xff]);
        let status = handlers().handle(NodeId::new(2), request).await.unwrap_err();
        assert_eq!(status.code(), Code::InvalidArgument);
    }
}
