//! The services of the peer port: Raft traffic, internal requests, forwarded public calls, and
//! administration.

use std::{future::ready, pin::Pin, sync::Arc};

use axum::{
    extract::{self, State},
    middleware::{self, Next},
};
use bytes::Bytes;
use everlog_common::{clock::Confidence, message_sizes::FRAME_BYTES_FULL, status::not_applied};
use everlog_proto::cluster::{self as proto, raft_message::Body};
use everlog_types::{
    feature_level::FEATURE_LEVEL,
    id::{NodeId, ShardId},
};
use futures::{
    FutureExt as _, Stream,
    future::BoxFuture,
    stream::{BoxStream, FuturesUnordered, StreamExt as _},
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Request, Response, Status, Streaming, metadata::MetadataMap, service::Routes};

use super::{
    CLUSTER_ID, FROM, IN_FORMAT, INTERNAL_TIMEOUT, Identity, LEVEL, MESSAGE_BYTES_MAX, Peers,
    TARGET, VERSION, connection, forward::Calls, link, route,
};
use crate::data_dir::MixedFormats;

/// Maximum number of requests in flight on one stream. Beyond it the stream is not read.
const HANDLING_MAX: usize = 4_096;
/// Maximum number of reply frames that wait to be sent.
const ANSWERS_MAX: usize = 16;
/// Maximum number of messages in a reply frame.
const FRAME_MESSAGES_MAX: usize = 128;

/// The handler of Raft messages. `handle` queues the message in its group before it returns; the
/// future resolves to the reply.
pub trait Inbox: Send + Sync + 'static {
    fn handle(&self, from: NodeId, group: ShardId, body: Body) -> BoxFuture<'static, Body>;

    fn snapshot(
        &self,
        from: NodeId,
        chunks: Streaming<proto::SnapshotChunk>,
    ) -> BoxStream<'static, Result<proto::SnapshotReply, Status>>;

    fn span_hashes(&self, request: &proto::SpanHashesRequest) -> proto::SpanHashesReply;
}

/// The service that other nodes call.
pub struct PeerService {
    peers: Peers,
    inbox: Arc<dyn Inbox>,
}

/// Returns all services of the peer port, given the admin service.
pub fn routes(peers: &Peers, inbox: Arc<dyn Inbox>, admin: Routes) -> Routes {
    let peer = proto::peer_server::PeerServer::new(PeerService { peers: peers.clone(), inbox })
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX);
    let relaying = middleware::from_fn_with_state(peers.clone(), relay_if_addressed);

    let unknown = async || {
        let why = "this port is for the other nodes; clients call `api.listen`";
        misdirected(why.to_owned()).into_http::<axum::body::Body>()
    };
    let router = admin.add_service(peer).into_axum_router().fallback(unknown);
    Routes::from(router.layer(relaying))
}

/// Middleware that relays a call if this node is only its relay.
async fn relay_if_addressed(
    State(peers): State<Peers>,
    request: extract::Request,
    next: Next,
) -> axum::response::Response {
    if !route::is_relayed(request.headers()) {
        return next.run(request).await;
    }
    peers.relay(request.map(tonic::body::Body::new)).await.map(axum::body::Body::new)
}

/// Rejects a call for another cluster or node, in another format, or from a fenced incarnation.
/// Returns the caller's node id.
fn check(me: &Identity, metadata: &MetadataMap) -> Result<NodeId, Status> {
    let text = |key| metadata.get(key).and_then(|value| value.to_str().ok()).unwrap_or_default();
    let Some(cluster_id) = me.cluster_id() else {
        return Err(not_applied(format!("node {} does not belong to a cluster yet", me.node_id)));
    };
    let (meant, format) = text(CLUSTER_ID).split_once(IN_FORMAT).unwrap_or((text(CLUSTER_ID), ""));
    if meant != cluster_id {
        return Err(misdirected(format!(
            "node {} belongs to cluster {cluster_id}, and the call is meant for cluster {meant}",
            me.node_id,
        )));
    }
    MixedFormats::check(format.parse().unwrap_or(0))
        .map_err(|mixed| misdirected(mixed.to_string()))?;

    if text(TARGET).parse() != Ok(me.node_id) {
        return Err(misdirected(format!(
            "this is node {}, and the call is meant for node {}",
            me.node_id,
            text(TARGET)
        )));
    }

    let from = text(FROM).parse();
    let from = from.map_err(|_| misdirected("the call does not name its caller".to_owned()))?;
    me.fencing.check(from, metadata)?;

    let Ok(level) = text(LEVEL).parse() else {
        return Err(misdirected("the call does not name its feature level".to_owned()));
    };
    me.observe_feature_level(level);
    if me.feature_level() > FEATURE_LEVEL {
        return Err(misdirected(format!(
            "node {} cannot read what version {} writes; upgrade it",
            me.node_id,
            text(VERSION)
        )));
    }
    Ok(from)
}

/// Returns the rejection of a misdirected call. It is marked as not applied, so that a forwarding
/// node does not mistake it for the reply.
fn misdirected(why: String) -> Status {
    let mut status = not_applied("");
    let metadata = std::mem::take(status.metadata_mut());
    Status::with_metadata(Code::FailedPrecondition, why, metadata)
}

#[tonic::async_trait]
impl proto::peer_server::Peer for PeerService {
    type LinkStream = Pin<Box<dyn Stream<Item = Result<proto::LinkFrame, Status>> + Send>>;
    type SnapshotStream = BoxStream<'static, Result<proto::SnapshotReply, Status>>;

    async fn link(
        &self,
        request: Request<Streaming<proto::LinkFrame>>,
    ) -> Result<Response<Self::LinkStream>, Status> {
        // The check may wait for the disk, and this may be the heartbeat thread.
        let peers = self.peers.clone();
        let metadata = request.metadata().clone();
        let checked = self.peers.runtimes().main.spawn(async move {
            peers.observe_call(&metadata);
            check(peers.identity(), &metadata)
        });
        let from = checked.await.map_err(|_| not_applied("this node is stopping"))??;

        let (answers, outbound) = mpsc::channel(ANSWERS_MAX);
        let connected = self.peers.inner.identity.fencing.connect(from);
        let requests = request.into_inner();
        let inbox = self.inbox.clone();
        let peers = self.peers.clone();
        tokio::spawn(async move {
            answer_link(from, requests, answers, inbox, peers).await;
            drop(connected);
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(outbound))))
    }

    async fn snapshot(
        &self,
        request: Request<Streaming<proto::SnapshotChunk>>,
    ) -> Result<Response<Self::SnapshotStream>, Status> {
        let from = check(&self.peers.inner.identity, request.metadata())?;
        Ok(Response::new(self.inbox.snapshot(from, request.into_inner())))
    }

    async fn internal(
        &self,
        request: Request<proto::InternalMessage>,
    ) -> Result<Response<proto::InternalMessage>, Status> {
        let from = check(&self.peers.inner.identity, request.metadata())?;
        let handlers = self.peers.handlers()?;
        let payload: Bytes = handlers.internal.handle(from, request.into_inner().payload).await?;
        Ok(Response::new(proto::InternalMessage { payload }))
    }

    async fn forward(
        &self,
        request: Request<proto::ForwardedCall>,
    ) -> Result<Response<proto::ForwardedReply>, Status> {
        check(&self.peers.inner.identity, request.metadata())?;
        Ok(Response::new(self.peers.serve_forwarded(request.into_inner()).await))
    }

    async fn span_hashes(
        &self,
        request: Request<proto::SpanHashesRequest>,
    ) -> Result<Response<proto::SpanHashesReply>, Status> {
        check(&self.peers.inner.identity, request.metadata())?;
        Ok(Response::new(self.inbox.span_hashes(request.get_ref())))
    }

    async fn time(
        &self,
        request: Request<proto::TimeRequest>,
    ) -> Result<Response<proto::TimeReply>, Status> {
        check(&self.peers.inner.identity, request.metadata())?;

        let clock = &self.peers.inner.clock;
        let confidence = clock.confidence();
        Ok(Response::new(proto::TimeReply {
            unix_nanos: clock.machine_time().0,
            cluster_unix_nanos: (confidence > Confidence::Unset).then(|| clock.time().0),
            confirmed: confidence >= Confidence::Confirmed,
            certain: confidence == Confidence::Certain,
        }))
    }
}

async fn answer_internal(peers: Peers, from: NodeId, request: Bytes) -> Body {
    let answer = async { peers.handlers()?.internal.handle(from, request).await };
    let answer = connection::within(INTERNAL_TIMEOUT, answer).await;
    answer.map_or_else(|status| Body::Rejected(status.message().to_owned()), Body::Internal)
}

/// Starts to handle one request of a stream.
fn answer(
    from: NodeId,
    group: u64,
    body: Body,
    inbox: &dyn Inbox,
    peers: &Peers,
) -> BoxFuture<'static, Body> {
    match body {
        Body::Probe(_) => ready(Body::Probe(*peers.inner.report.borrow())).boxed(),
        Body::Internal(request) => answer_internal(peers.clone(), from, request).boxed(),
        body => match ShardId::from_group(group) {
            Ok(shard) => inbox.handle(from, shard, body),
            Err(error) => ready(Body::Rejected(error.to_string())).boxed(),
        },
    }
}

/// Serves one stream. Requests are started in order, and answered as they complete.
async fn answer_link(
    from: NodeId,
    mut requests: Streaming<proto::LinkFrame>,
    answers: mpsc::Sender<Result<proto::LinkFrame, Status>>,
    inbox: Arc<dyn Inbox>,
    peers: Peers,
) {
    let mut handling = FuturesUnordered::new();
    let mut one_way = FuturesUnordered::new();
    let mut calls = Calls::new(peers.clone(), answers.clone());
    loop {
        tokio::select! {
            frame = requests.message(), if handling.len() + one_way.len() < HANDLING_MAX => {
                let Ok(Some(frame)) = frame else { return };
                for proto::RaftMessage { id, group, body } in frame.messages {
                    match body {
                        None => {}
                        Some(Body::Call(call)) => calls.start(id, call),
                        Some(Body::CancelCall(call_id)) => {
                            handling.extend(calls.cancel(call_id).map(|it| ready(it).left_future()));
                        }
                        Some(Body::OneWay(request)) => {
                            one_way.push(answer_internal(peers.clone(), from, request));
                        }
                        Some(body) => {
                            let reply = move |body| proto::RaftMessage { id, group, body: Some(body) };
                            handling.push(answer(from, group, body, &*inbox, &peers).map(reply).right_future());
                        }
                    }
                }
            }
            Some(_) = one_way.next(), if !one_way.is_empty() => {}
            Some(first) = handling.next(), if !handling.is_empty() => {
                let mut bytes = first.body.as_ref().map_or(0, link::size);
                let mut messages = vec![first];
                while messages.len() < FRAME_MESSAGES_MAX
                    && bytes < FRAME_BYTES_FULL
                    && let Some(Some(next)) = handling.next().now_or_never()
                {
                    bytes += next.body.as_ref().map_or(0, link::size);
                    messages.push(next);
                }
                if answers.send(Ok(proto::LinkFrame { messages })).await.is_err() {
                    return;
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::data_dir::DataDir;

    #[test]
    fn a_call_must_name_its_feature_level() {
        let root = tempfile::tempdir().expect("a directory");
        let [caller, target] = [1, 2].map(NodeId::new).map(|node| {
            let dir = DataDir::open(&root.path().join(node.to_string()), node, 1).expect("opens");
            dir.set_cluster_id("a").expect("recorded");
            dir.begin_incarnation(node.to_string()).expect("recorded");
            Identity::new(node, &Arc::new(dir))
        });

        let mut request = Request::new(());
        connection::address(&mut request, &caller, target.node_id).expect("addressed");
        assert_eq!(check(&target, request.metadata()).expect("accepted"), caller.node_id);

        request.metadata_mut().remove(LEVEL);
        let status = check(&target, request.metadata()).expect_err("rejected");
        assert_eq!(status.code(), Code::FailedPrecondition);
    }
}
