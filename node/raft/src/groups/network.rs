//! How the groups of this node reach those of the others.
//!
//! Entries are pipelined: a request is on its way as soon as the log has it, up to a bound, and answers
//! come back in order. The time that an answer may take is longer than the library's heartbeat allows,
//! because the follower answers after its disk did: on a slow disk a short limit would send the same
//! entries again and again, which makes the disk no faster. Heartbeats keep the short limit.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use everlog_proto::cluster::raft_message::Body;
use everlog_raft_store::{Member, SnapshotData};
use futures::{Stream, StreamExt as _};
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Timeout, Unreachable};
use openraft::network::{Backoff, RPCOption};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, StreamAppendResult, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::type_config::alias::{SnapshotOf, VoteOf};
use openraft::{OptionalSend, RPCTypes, RaftNetworkFactory, RaftNetworkV2};

use super::bounded::Bounded;
use super::snapshot::Transfers;
use super::{C, bounded, pipeline, snapshot, wire};
use crate::transport::{Lane, LinkError, Peers, Source};

/// Requests with entries on their way to one follower of one group.
const PIPELINE_DEPTH: usize = 32;
/// A follower's answer to entries may take so many times what the library allows for a heartbeat: with
/// the default heartbeat, 1.5 seconds.
const APPEND_TIMEOUT: u32 = 10;
/// How long a follower may not know that what it has is committed. Nobody waits for that: readers ask the leader.
const COMMIT_TIMEOUT: Duration = Duration::from_millis(25);
/// Entries that are sent and written more slowly than this do not arrive in time.
const APPEND_BYTES_PER_SECOND_MIN: usize = 4 << 20;
/// Pauses after a node could not be reached, growing from the first to the last.
const BACKOFF_MS: [u64; 5] = [50, 100, 200, 400, 800];

/// Makes the connections of one group.
pub(super) struct Network {
    group: u64,
    peers: Peers,
    log: Bounded,
    transfers: Arc<Transfers>,
}

/// The connection of one group to one node.
pub(super) struct Connection {
    pub(super) group: u64,
    pub(super) target: u64,
    pub(super) peers: Peers,
    pub(super) log: Bounded,
    pub(super) transfers: Arc<Transfers>,
    /// Up to here the node has acknowledged entries on this connection.
    acknowledged: Arc<AtomicU64>,
}

impl Network {
    pub(super) fn new(group: u64, peers: Peers, log: Bounded, transfers: Arc<Transfers>) -> Self {
        Self { group, peers, log, transfers }
    }
}

impl RaftNetworkFactory<C> for Network {
    type Network = Connection;

    async fn new_client(&mut self, target: u64, node: &Member) -> Connection {
        if let Err(error) = self.peers.learn(target, &node.peer_address, Source::Hearsay) {
            tracing::error!(group = self.group, target, %error, "the member's address cannot be used");
        }
        Connection {
            group: self.group,
            target,
            peers: self.peers.clone(),
            log: self.log.clone(),
            transfers: self.transfers.clone(),
            acknowledged: Arc::default(),
        }
    }
}

impl Connection {
    /// Puts a request in line now; the future is the answer.
    fn send(
        &self,
        action: RPCTypes,
        lane: Lane,
        body: Result<Body, wire::Error>,
        timeout: Duration,
    ) -> impl Future<Output = Result<Body, RPCError<C>>> + Send + use<> {
        let (group, target) = (self.group, self.target);
        let me = self.peers.identity().node_id;
        let answer = body.map_err(|error| error.to_string()).and_then(|body| {
            let link = self.peers.link(target).map_err(|error| error.to_string())?;
            Ok(link.request(lane, group, body, timeout))
        });
        async move {
            match answer {
                Ok(answer) => answer.await.map_err(|error| failure(error, action, me, target)),
                Err(why) => Err(RPCError::Unreachable(Unreachable::from_string(why))),
            }
        }
    }

    pub(super) fn append(
        &self,
        lane: Lane,
        request: AppendEntriesRequest<C>,
        timeout: Duration,
    ) -> impl Future<Output = Result<AppendEntriesResponse<C>, RPCError<C>>> + Send + use<> {
        let previous = request.prev_log_id.as_ref().map_or(0, |log_id| log_id.index);
        let last = request.entries.last().map_or(previous, |entry| entry.log_id.index);
        let answer = self.send(RPCTypes::AppendEntries, lane, wire::append(request), timeout);
        let (group, target, peers) = (self.group, self.target, self.peers.clone());
        let acknowledged = self.acknowledged.clone();
        async move {
            let Body::AppendReply(reply) = answer.await? else { return Err(unexpected()) };
            let reply = wire::append_reply_back(reply).map_err(malformed)?;
            match &reply {
                AppendEntriesResponse::Success => {
                    acknowledged.fetch_max(last, Ordering::Relaxed);
                }
                // Entries that a node had acknowledged are not there any more.
                AppendEntriesResponse::Conflict if previous > 0 => {
                    let before = acknowledged.swap(0, Ordering::Relaxed);
                    if previous <= before {
                        tokio::spawn(async move { peers.recover(target, group, previous).await });
                    }
                }
                AppendEntriesResponse::HigherVote(higher) => not_mine(higher, &peers)?,
                AppendEntriesResponse::Conflict | AppendEntriesResponse::PartialSuccess(_) => {}
            }
            Ok(reply)
        }
    }

    async fn ask(&self, body: Body, option: &RPCOption) -> Result<VoteResponse<C>, RPCError<C>> {
        match self.send(RPCTypes::Vote, Lane::Control, Ok(body), option.soft_ttl()).await? {
            Body::VoteReply(reply) => wire::vote_reply_back(reply).map_err(malformed),
            _ => Err(unexpected()),
        }
    }
}

impl RaftNetworkV2<C> for Connection {
    type SnapshotData = SnapshotData;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<C>,
        option: RPCOption,
    ) -> Result<AppendEntriesResponse<C>, RPCError<C>> {
        self.append(Lane::Entries, request, option.soft_ttl()).await
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, Result<StreamAppendResult<C>, RPCError<C>>>, RPCError<C>>>
    where
        S: Stream<Item = AppendEntriesRequest<C>> + OptionalSend + Unpin + 'static,
    {
        let least = option.soft_ttl() * APPEND_TIMEOUT;
        let connection = &*self;
        // A heartbeat is a request without entries that comes alone. Where entries have been sent, all that
        // follows stays behind them.
        let mut lane = Lane::Control;
        // Every node reads the settings of the cluster in its own tables.
        let linger = if self.group == 0 { Duration::ZERO } else { COMMIT_TIMEOUT };
        let answers = pipeline::requests(input, linger)
            .map(move |(request, outdated)| {
                if !request.entries.is_empty() {
                    lane = Lane::Entries;
                }
                let first = request.prev_log_id;
                let last = request.entries.last().map(|entry| entry.log_id).or(first);
                let bytes: usize = request.entries.iter().map(bounded::weigh).sum();
                let timeout = least + Duration::from_secs(1) * (bytes / APPEND_BYTES_PER_SECOND_MIN) as u32;
                let answer = connection.append(lane, request, timeout);
                async move { Ok((answer.await?.into_stream_result(first, last), outdated)) }
            })
            .buffered(PIPELINE_DEPTH)
            .filter_map(|answer| {
                futures::future::ready(match answer {
                    Ok((Ok(_), outdated)) if outdated.get() => None,
                    Ok((result, _)) => Some(Ok(result)),
                    Err(error) => Some(Err(error)),
                })
            });
        let answers: BoxStream<'s, _> = Box::pin(answers);
        Box::pin(futures::future::ready(Ok(answers)))
    }

    async fn vote(
        &mut self,
        request: VoteRequest<C>,
        option: RPCOption,
    ) -> Result<VoteResponse<C>, RPCError<C>> {
        self.ask(wire::vote_request(request, false), &option).await
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<C>,
        option: RPCOption,
    ) -> Result<VoteResponse<C>, RPCError<C>> {
        self.ask(wire::vote_request(request, true), &option).await
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<C>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<C>, RPCError<C>> {
        let body = Ok(wire::transfer(&request));
        match self.send(RPCTypes::TransferLeader, Lane::Control, body, option.soft_ttl()).await? {
            Body::TransferReply(reply) => wire::transfer_reply_back(reply, &request).map_err(malformed),
            _ => Err(unexpected()),
        }
    }

    async fn full_snapshot(
        &mut self,
        vote: VoteOf<C>,
        snapshot: SnapshotOf<C, SnapshotData>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<C>, StreamingError<C>> {
        let (wanted, bytes) = (snapshot.meta.last_log_id, snapshot.snapshot.estimated_bytes());
        // No view stays pinned for a receiver that may be dead or busy.
        drop(snapshot);
        tokio::select! {
            vote = snapshot::fill(self, vote, wanted, bytes) => Ok(SnapshotResponse::new(vote)),
            closed = cancel => Err(StreamingError::Closed(closed)),
        }
    }

    fn backoff(&self) -> Option<Backoff> {
        let last = BACKOFF_MS[BACKOFF_MS.len() - 1];
        let pauses = BACKOFF_MS.into_iter().chain(std::iter::repeat(last));
        Some(Backoff::new(pauses.map(Duration::from_millis)))
    }
}

fn failure(error: LinkError, action: RPCTypes, me: u64, target: u64) -> RPCError<C> {
    match error {
        LinkError::Down { .. } | LinkError::Rejected { .. } => {
            RPCError::Unreachable(Unreachable::new(&error))
        }
        LinkError::Full { .. } => RPCError::Network(NetworkError::new(&error)),
        LinkError::Timeout { after, .. } => {
            RPCError::Timeout(Timeout { action, id: me, target, timeout: after })
        }
    }
}

/// A leader that hears of a later vote for its own number has not won it: another process uses the number, and
/// the library would take that one's leadership for its own.
fn not_mine(higher: &VoteOf<C>, peers: &Peers) -> Result<(), Unreachable<C>> {
    let me = peers.identity().node_id;
    if wire::vote_node(higher) != me {
        return Ok(());
    }
    Err(Unreachable::from_string(format!("another process was elected as node {me}")))
}

fn malformed(error: wire::Error) -> RPCError<C> {
    RPCError::Network(NetworkError::new(&error))
}

fn unexpected() -> RPCError<C> {
    RPCError::Network(NetworkError::from_string("the answer does not fit the request"))
}
