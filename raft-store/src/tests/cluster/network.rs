//! Messages between the members: calls that travel for a while, are held back, or never arrive.
//!
//! A message that is held arrives when the way is free again, also when its sender has long given up. One to a
//! member that was started anew meanwhile is lost, as with its connection.

use std::{
    collections::{BTreeMap, BTreeSet},
    future::{Future, pending},
    sync::{Arc, Mutex},
    time::Duration,
};

use futures::{Stream, StreamExt as _};
use openraft::{
    OptionalSend, RPCTypes, RaftNetworkFactory, RaftNetworkV2,
    async_runtime::WatchReceiver as _,
    base::{BoxFuture, BoxStream},
    errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Timeout, Unreachable},
    network::RPCOption,
    raft::{
        AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, StreamAppendResult, VoteRequest,
        VoteResponse,
    },
    type_config::alias::{SnapshotOf, VoteOf},
};
use tokio::{
    sync::Notify,
    task::spawn_blocking,
    time::{sleep, timeout},
};

use super::{Raft, lock};
use crate::{Member, SnapshotData, Store, Types};

/// From whom to whom.
type Direction = (u64, u64);

const TRAVEL: Duration = Duration::from_millis(2);
/// As between nodes: requests with entries that are under way, and how much longer than a heartbeat they may take.
const PIPELINE_DEPTH: usize = 32;
const APPEND_TIMEOUT: u32 = 10;

/// All members see the same network.
#[derive(Clone, Default)]
pub(super) struct Network {
    state: Arc<Mutex<Links>>,
    /// Something arrived, or the network is another.
    changed: Arc<Notify>,
}

#[derive(Default)]
struct Links {
    members: BTreeMap<u64, (Raft, Arc<Store>)>,
    /// How often each has been started.
    starts: BTreeMap<u64, u64>,
    held: BTreeSet<Direction>,
    lost: BTreeSet<Direction>,
    slow: BTreeMap<Direction, Duration>,
    /// Messages arrive in the order in which they were sent: so many were, and so many have.
    sent: BTreeMap<Direction, u64>,
    arrived: BTreeMap<Direction, u64>,
}

impl Network {
    pub(super) fn seen_from(&self, me: u64) -> View {
        View { network: self.clone(), me }
    }

    pub(super) fn join(&self, id: u64, raft: Raft, store: Arc<Store>) {
        let mut state = lock(&self.state);
        state.members.insert(id, (raft, store));
        *state.starts.entry(id).or_default() += 1;
    }

    pub(super) fn leave(&self, id: u64) {
        lock(&self.state).members.remove(&id);
    }

    pub(super) fn hold(&self, directions: impl IntoIterator<Item = Direction>) {
        lock(&self.state).held.extend(directions);
    }

    pub(super) fn lose(&self, direction: Direction) {
        lock(&self.state).lost.insert(direction);
    }

    pub(super) fn slow(&self, directions: impl IntoIterator<Item = Direction>, takes: Duration) {
        lock(&self.state).slow.extend(directions.into_iter().map(|direction| (direction, takes)));
    }

    pub(super) fn heal(&self) {
        let mut state = lock(&self.state);
        state.held.clear();
        state.lost.clear();
        state.slow.clear();
        self.changed.notify_waiters();
    }

    /// A member that believes that it leads.
    pub(super) fn leader(&self) -> Option<Raft> {
        let state = lock(&self.state);
        let leads = |id: u64, raft: &Raft| raft.metrics().borrow_watched().current_leader == Some(id);
        state.members.iter().find(|(id, (raft, _))| leads(**id, raft)).map(|(_, (raft, _))| raft.clone())
    }

    /// Gives a message its place among those that go the same way.
    fn send(&self, way: Direction) -> u64 {
        let mut state = lock(&self.state);
        let sent = state.sent.entry(way).or_default();
        *sent += 1;
        *sent - 1
    }

    /// Returns when the message is there.
    async fn travel(&self, way: Direction, place: u64) {
        let takes = lock(&self.state).slow.get(&way).copied().unwrap_or(TRAVEL);
        sleep(takes).await;
        loop {
            let changed = self.changed.notified();
            if self.arrives(way, place) {
                break;
            }
            changed.await;
        }
        if lock(&self.state).lost.contains(&way) {
            pending::<()>().await;
        }
    }

    fn arrives(&self, way: Direction, place: u64) -> bool {
        let mut state = lock(&self.state);
        let arrives =
            !state.held.contains(&way) && state.arrived.get(&way).copied().unwrap_or_default() == place;
        if arrives {
            state.arrived.insert(way, place + 1);
            self.changed.notify_waiters();
        }
        arrives
    }

    fn member(&self, id: u64) -> Option<(u64, Raft, Arc<Store>)> {
        let state = lock(&self.state);
        let (raft, store) = state.members.get(&id)?;
        Some((state.starts[&id], raft.clone(), store.clone()))
    }
}

/// How one member reaches the others.
pub(super) struct View {
    network: Network,
    me: u64,
}

pub(super) struct Connection {
    network: Network,
    me: u64,
    to: u64,
}

impl RaftNetworkFactory<Types> for View {
    type Network = Connection;

    async fn new_client(&mut self, to: u64, _: &Member) -> Connection {
        Connection { network: self.network.clone(), me: self.me, to }
    }
}

impl Connection {
    /// Sends a message now; the future is the answer.
    fn ask<A, Asked, Ask>(
        &self,
        action: RPCTypes,
        limit: Duration,
        ask: Ask,
    ) -> impl Future<Output = Result<A, RPCError<Types>>> + Send + use<A, Asked, Ask>
    where
        A: Send + 'static,
        Asked: Future<Output = Option<A>> + Send + 'static,
        Ask: FnOnce(Raft, Arc<Store>) -> Asked + Send + 'static,
    {
        let (network, me, to) = (self.network.clone(), self.me, self.to);
        let sent = network.member(to).map(|(starts, ..)| starts);
        let place = network.send((me, to));
        let journey = tokio::spawn(async move {
            network.travel((me, to), place).await;
            let (starts, raft, store) = network.member(to)?;
            if Some(starts) != sent {
                return None;
            }
            let answer = ask(raft, store).await?;
            let place = network.send((to, me));
            network.travel((to, me), place).await;
            Some(answer)
        });
        async move {
            match timeout(limit, journey).await {
                Ok(Ok(Some(answer))) => Ok(answer),
                Ok(_) => Err(RPCError::Unreachable(Unreachable::from_string("nobody answers"))),
                Err(_) => Err(RPCError::Timeout(Timeout { action, id: me, target: to, timeout: limit })),
            }
        }
    }

    fn append(
        &self,
        request: AppendEntriesRequest<Types>,
        limit: Duration,
    ) -> impl Future<Output = Result<AppendEntriesResponse<Types>, RPCError<Types>>> + Send + use<> {
        let append = |raft: Raft, _| async move { raft.append_entries(request).await.ok() };
        self.ask(RPCTypes::AppendEntries, limit, append)
    }
}

impl RaftNetworkV2<Types> for Connection {
    type SnapshotData = SnapshotData;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Types>,
        option: RPCOption,
    ) -> Result<AppendEntriesResponse<Types>, RPCError<Types>> {
        self.append(request, option.soft_ttl()).await
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<
        's,
        Result<BoxStream<'s, Result<StreamAppendResult<Types>, RPCError<Types>>>, RPCError<Types>>,
    >
    where
        S: Stream<Item = AppendEntriesRequest<Types>> + OptionalSend + Unpin + 'static,
    {
        let limit = option.soft_ttl() * APPEND_TIMEOUT;
        let connection = &*self;
        let answers = input
            .map(move |request| {
                let first = request.prev_log_id;
                let last = request.entries.last().map(|entry| entry.log_id).or(first);
                let answer = connection.append(request, limit);
                async move { Ok(answer.await?.into_stream_result(first, last)) }
            })
            .buffered(PIPELINE_DEPTH);
        let answers: BoxStream<'s, _> = Box::pin(answers);
        Box::pin(futures::future::ready(Ok(answers)))
    }

    async fn vote(
        &mut self,
        request: VoteRequest<Types>,
        option: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        let vote = |raft: Raft, _| async move { raft.vote(request).await.ok() };
        self.ask(RPCTypes::Vote, option.soft_ttl(), vote).await
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<Types>,
        option: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        let vote = |raft: Raft, _| async move { raft.pre_vote(request).await.ok() };
        self.ask(RPCTypes::Vote, option.soft_ttl(), vote).await
    }

    async fn full_snapshot(
        &mut self,
        vote: VoteOf<Types>,
        snapshot: SnapshotOf<Types, SnapshotData>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        let lost = |why: String| StreamingError::Network(NetworkError::from_string(why));
        let (meta, data) = (snapshot.meta, snapshot.snapshot);
        let read = spawn_blocking(move || crate::tests::snapshots::chunks(&data));
        let pieces =
            read.await.map_err(|died| lost(died.to_string()))?.map_err(|error| lost(error.to_string()))?;
        let install = move |raft: Raft, store: Arc<Store>| async move {
            let receive = move || {
                let mut file = store.receive_snapshot(0).ok()?;
                pieces.iter().try_for_each(|piece| file.write(piece)).ok()?;
                file.finish().ok()
            };
            let received = spawn_blocking(receive).await.ok()??;
            let snapshot = SnapshotOf::<Types, SnapshotData> { meta, snapshot: received };
            raft.install_full_snapshot(vote, snapshot).await.ok()
        };
        let sent = self.ask(RPCTypes::InstallSnapshot, option.soft_ttl(), install);
        tokio::select! {
            sent = sent => sent.map_err(|error| lost(error.to_string())),
            closed = cancel => Err(StreamingError::Closed(closed)),
        }
    }
}
