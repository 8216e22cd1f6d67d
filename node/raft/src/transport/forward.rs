//! Calls of the public API that one node forwards to another.
//!
//! A call travels on the [link](super::link), where it shares frames and wake-ups with the other
//! requests to that node. An HTTP/2 stream of its own would cost more than most calls do. Only a
//! large request, or one that needs a relay, is sent as a gRPC call.
//!
//! The link provides what such a stream would: a call that is dropped is cancelled on the other
//! node, and a large response is sent in chunks, between which other replies can pass.

use std::{collections::HashMap, sync::Arc, time::Duration};

use bytes::Bytes;
use everlog_common::status::not_applied;
use everlog_proto::cluster::{
    ForwardedCall, ForwardedReply, Header, LinkFrame, RaftMessage, raft_message::Body,
};
use everlog_proto::prost::Message as _;
use everlog_types::id::{NodeId, ShardId};
use http::{HeaderMap, HeaderName, HeaderValue};
use tokio::{
    sync::{Mutex, mpsc},
    task::{AbortHandle, JoinSet},
};
use tonic::{Code, Request, Status, metadata::MetadataMap};

use super::{Disconnect, Link, LinkError, Peers, Priority, connection};

/// Maximum size of a call on the link, with its headers, and of a chunk of a response. Nothing else
/// on the stream can pass either.
const CHUNK_BYTES_MAX: usize = 64 << 10;

/// The handler of public calls that other nodes have forwarded.
#[tonic::async_trait]
pub trait ForwardHandler: Send + Sync + 'static {
    /// Returns the encoded response. `path` is the full method name, with its leading slash.
    async fn handle(
        &self,
        path: &str,
        headers: &HeaderMap,
        request: Bytes,
        timeout: Duration,
    ) -> Result<Bytes, Status>;
}

impl Peers {
    /// Forwards a call of the public API to another node. The details and the metadata of an error
    /// are returned unchanged. Dropping the future cancels the call.
    pub async fn forward(
        &self,
        node: NodeId,
        path: &str,
        request: Bytes,
        metadata: &MetadataMap,
        timeout: Duration,
    ) -> Result<Bytes, Status> {
        let call = ForwardedCall {
            call_id: 0,
            path: path.to_owned(),
            headers: encode_headers(metadata.as_ref()),
            timeout_micros: u64::try_from(timeout.as_micros()).unwrap_or(u64::MAX),
            request,
        };

        let link = self.link(node)?;
        let reply = if call.encoded_len() <= CHUNK_BYTES_MAX && link.accepts_internal() {
            forward_on_link(&link, call, timeout).await?
        } else {
            Box::pin(self.forward_alone(node, call, timeout)).await?
        };
        decode_reply(reply)
    }

    async fn forward_alone(
        &self,
        node: NodeId,
        call: ForwardedCall,
        timeout: Duration,
    ) -> Result<ForwardedReply, Status> {
        let mut addressed = Request::new(());
        self.address(&mut addressed, node)?;

        let reply = self.call_routed(node, addressed.metadata(), |channel, metadata| {
            let request = Request::from_parts(metadata, http::Extensions::default(), call.clone());
            async move { connection::peer_client(channel).forward(request).await }
        });
        Ok(connection::within(timeout, reply).await?.into_inner())
    }

    /// Serves a call that another node has forwarded.
    pub(super) async fn serve_forwarded(&self, call: ForwardedCall) -> ForwardedReply {
        let ForwardedCall { path, headers, timeout_micros, request, .. } = call;
        let response = async {
            let handler = self.handlers()?.forward;
            let timeout = Duration::from_micros(timeout_micros);
            handler.handle(&path, &decode_headers(headers), request, timeout).await
        };
        encode_reply(response.await)
    }
}

async fn forward_on_link(
    link: &Link,
    call: ForwardedCall,
    timeout: Duration,
) -> Result<ForwardedReply, Status> {
    let call_id = link.next_call_id();
    let body = Body::Call(ForwardedCall { call_id, ..call });
    let reply = link.request(Priority::Internal, ShardId::new(0), body, timeout);

    let mut guard = CancelOnDrop { link, call_id: Some(call_id) };
    match reply.await {
        Ok(Body::CallReply(reply)) => {
            guard.call_id = None;
            Ok(reply)
        }
        Ok(_) | Err(LinkError::Rejected { .. }) => {
            Err(Status::unavailable("unexpected reply type from peer"))
        }
        Err(LinkError::Timeout { .. }) => {
            Err(Status::deadline_exceeded("the node did not answer in time"))
        }
        Err(error @ LinkError::Down { why: Disconnect::Lost, .. }) => {
            Err(Status::unavailable(error.to_string()))
        }
        Err(unsent @ (LinkError::Down { .. } | LinkError::Full { .. })) => {
            Err(not_applied(unsent.to_string()))
        }
    }
}

struct CancelOnDrop<'a> {
    link: &'a Link,
    call_id: Option<u64>,
}

impl Drop for CancelOnDrop<'_> {
    fn drop(&mut self) {
        if let Some(call_id) = self.call_id {
            // If the queue is full, the call ends at its timeout instead.
            self.link.send(Body::CancelCall(call_id));
        }
    }
}

/// The calls that have arrived on one stream, each in a task of its own. Dropping this cancels them.
pub(super) struct Calls {
    peers: Peers,
    replies: mpsc::Sender<Result<LinkFrame, Status>>,
    /// Held while a chunk waits for `replies`, so that other replies queue behind only one.
    chunk_turn: Arc<Mutex<()>>,
    /// Each task returns its call id.
    tasks: JoinSet<u64>,
    /// By call id: the id of the call's message, and its task.
    running: HashMap<u64, (u64, AbortHandle)>,
}

impl Calls {
    pub(super) fn new(peers: Peers, replies: mpsc::Sender<Result<LinkFrame, Status>>) -> Calls {
        Calls {
            peers,
            replies,
            chunk_turn: Arc::default(),
            tasks: JoinSet::new(),
            running: HashMap::new(),
        }
    }

    /// Starts the call of the message `id`. The forwarding node has limited their number.
    pub(super) fn start(&mut self, id: u64, mut call: ForwardedCall) {
        while let Some(finished) = self.tasks.try_join_next() {
            if let Ok(call_id) = finished {
                self.running.remove(&call_id);
            }
        }

        // A slice would pin the stream's buffer, with other calls' payloads, while a poll waits.
        call.request = Bytes::copy_from_slice(&call.request);

        let call_id = call.call_id;
        let peers = self.peers.clone();
        let replies = self.replies.clone();
        let chunk_turn = self.chunk_turn.clone();
        let task = self.tasks.spawn(async move {
            for body in split(peers.serve_forwarded(call).await) {
                let is_chunk = matches!(body, Body::ResponseChunk(_));
                let _turn = if is_chunk { Some(chunk_turn.lock().await) } else { None };
                let messages = vec![RaftMessage { id, group: 0, body: Some(body) }];
                if replies.send(Ok(LinkFrame { messages })).await.is_err() {
                    break;
                }
            }
            call_id
        });
        self.running.insert(call_id, (id, task));
    }

    /// Cancels a call. Returns the reply upon which its sender forgets it.
    pub(super) fn cancel(&mut self, call_id: u64) -> Option<RaftMessage> {
        let (id, task) = self.running.remove(&call_id)?;
        task.abort();
        Some(RaftMessage { id, group: 0, body: Some(Body::Rejected("cancelled".to_owned())) })
    }
}

/// The messages of a reply: any chunks, and then the reply with the rest of its response.
fn split(reply: ForwardedReply) -> impl Iterator<Item = Body> {
    let mut rest = Some(reply);
    std::iter::from_fn(move || {
        let response = &mut rest.as_mut()?.response;
        if response.len() > CHUNK_BYTES_MAX {
            return Some(Body::ResponseChunk(response.split_to(CHUNK_BYTES_MAX)));
        }
        rest.take().map(Body::CallReply)
    })
}

fn encode_reply(response: Result<Bytes, Status>) -> ForwardedReply {
    match response {
        Ok(response) => ForwardedReply { response, ..ForwardedReply::default() },
        Err(status) => ForwardedReply {
            response: Bytes::new(),
            code: status.code().into(),
            message: status.message().to_owned(),
            details: Bytes::copy_from_slice(status.details()),
            headers: encode_headers(status.metadata().as_ref()),
        },
    }
}

fn decode_reply(reply: ForwardedReply) -> Result<Bytes, Status> {
    let ForwardedReply { response, code, message, details, headers } = reply;
    match Code::from(code) {
        Code::Ok => Ok(response),
        code => {
            let metadata = MetadataMap::from_headers(decode_headers(headers));
            Err(Status::with_details_and_metadata(code, message, details, metadata))
        }
    }
}

fn encode_headers(headers: &HeaderMap) -> Vec<Header> {
    let encode = |(name, value): (&HeaderName, &HeaderValue)| Header {
        name: Bytes::copy_from_slice(name.as_ref()),
        value: Bytes::copy_from_slice(value.as_bytes()),
    };
    headers.iter().map(encode).collect()
}

/// Omits malformed fields, and those that a map has no room for. No node sends either.
fn decode_headers(headers: Vec<Header>) -> HeaderMap {
    let mut map = HeaderMap::new();
    for Header { name, value } in headers {
        if let Ok(name) = HeaderName::from_bytes(&name)
            && let Ok(value) = HeaderValue::from_bytes(&value)
        {
            let _ = map.try_append(name, value);
        }
    }
    map
}
