//! The sending side of a snapshot transfer.

use std::{io, sync::Arc, time::Duration};

use everlog_proto::cluster::{SnapshotChunk, SnapshotOffer, SnapshotReply};
use everlog_raft_store::{
    Gaps, SnapshotData,
    threads::{block_on, spawn_blocking},
};
use everlog_types::{
    id::{NodeId, ShardId},
    mutant::{self, Mutant},
};
use everlog_util::backoff::Backoff;
use futures::Stream;
use openraft::{
    RaftLogReader as _,
    errors::{RPCError, RaftError},
    raft::{AppendEntriesRequest, AppendError},
    storage::RaftLogStorage as _,
    type_config::alias::{LogIdOf, SnapshotOf, VoteOf},
};
use tokio::{
    sync::mpsc,
    task::JoinError,
    time::{Instant, error::Elapsed, sleep, sleep_until, timeout},
};
use tonic::{Request, Status, Streaming};

use super::{CHUNK_TIMEOUT, CHUNKS_AHEAD, RETAINED_FOR, Transfers};
use crate::{
    groups::{C, Group, connection::Connection, wire},
    transport::{self, Peers, Priority},
};

/// Interval of the empty chunks that a sender emits while it has no data.
const KEEP_ALIVE_EVERY: Duration = Duration::from_secs(5);
/// Interval at which a group that waits for the sending permit polls the member's position.
const PROBE_EVERY: Duration = Duration::from_secs(2);
const OFFER_TIMEOUT: Duration = Duration::from_secs(5);
/// The receiver may have to wait for a checkpoint, and for the end of an election.
const INSTALL_TIMEOUT: Duration = Duration::from_secs(120);
/// The backoff after a rejected offer. It is short, because an offer is cheap.
const REJECTED_BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(1));
/// The backoff after a failed transfer, which doubles it twice.
const FAILED_BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(60));
/// Short waits are normal.
const WARN_AFTER: Duration = Duration::from_secs(30);

/// The failure of one attempt to catch a member up, or to refill it.
#[derive(Debug, thiserror::Error)]
enum SendError {
    #[error("it is not connected")]
    NotConnected,
    /// The member has declined the offer, with this text.
    #[error("{reason}")]
    Declined { reason: String },
    #[error("the member has not replied")]
    NoReply,
    #[error("the member has not responded in time")]
    Timeout(#[from] Elapsed),
    #[error("the member has closed the stream")]
    Closed(#[from] mpsc::error::SendError<SnapshotChunk>),
    #[error("the member has not installed it")]
    NotInstalled,
    #[error("it rejected entry {0}")]
    EntryRejected(u64),
    #[error("entry {0} is purged")]
    Purged(u64),
    #[error("the group has stopped")]
    Stopped,
    #[error("the group has no rows")]
    NoRows,
    #[error("the snapshot or the log cannot be read: {0}")]
    Read(#[from] io::Error),
    #[error(transparent)]
    Call(#[from] Status),
    #[error(transparent)]
    Append(#[from] RPCError<C>),
    #[error(transparent)]
    Transport(#[from] transport::Error),
    #[error(transparent)]
    Wire(#[from] wire::Error),
    #[error(transparent)]
    Raft(#[from] RaftError<C>),
    #[error(transparent)]
    Task(#[from] JoinError),
}

/// Catches a member up to at least `wanted`, retrying without limit. Returns the member's vote:
/// `vote` if it has acknowledged that, or a higher one.
pub(in crate::groups) async fn catch_up(
    connection: &mut Connection,
    transfers: &Arc<Transfers>,
    vote: VoteOf<C>,
    wanted: Option<LogIdOf<C>>,
    bytes: u64,
) -> VoteOf<C> {
    let group = connection.group;
    let target = connection.target;
    let mut catching_up = CatchUp { connection, transfers, vote, wanted, bytes, failures: 0 };

    let began = Instant::now();
    let mut backoff = REJECTED_BACKOFF;
    let mut is_logged = false;
    loop {
        match catching_up.attempt().await {
            Ok(Some(vote)) => return vote,
            Ok(None) => {}
            Err(error) => {
                // The transport already logs a member that is down.
                if !is_logged && began.elapsed() >= WARN_AFTER && catching_up.is_connected() {
                    let why = error.to_string();
                    tracing::warn!(
                        group = group.get(),
                        target = target.get(),
                        why,
                        "a lagging member is waiting for a snapshot"
                    );
                    is_logged = true;
                }
                sleep(backoff.next_delay()).await;
            }
        }
    }
}

/// A member whose rows of a group are to be replaced.
pub(in crate::groups) struct Refill {
    pub(in crate::groups) group: Group,
    pub(in crate::groups) target: NodeId,
    pub(in crate::groups) is_damaged: bool,
    /// That of this node's replica.
    pub(in crate::groups) migrated_at: u64,
}

/// Sends the snapshots one after another, unless this node is already sending one.
pub(in crate::groups) fn refill(transfers: &Arc<Transfers>, peers: &Peers, wanted: Vec<Refill>) {
    if wanted.is_empty() {
        return;
    }
    let Ok(permit) = transfers.sending.clone().try_acquire_owned() else { return };

    let (transfers, peers) = (transfers.clone(), peers.clone());
    tokio::spawn(async move {
        let _permit = permit;
        for refill in wanted {
            if let Err(error) = send_refill(&transfers, &peers, &refill).await {
                let why = error.to_string();
                tracing::warn!(
                    group = refill.group.id().get(),
                    target = refill.target.get(),
                    why,
                    "cannot refill a replica yet"
                );
            }
        }
    });
}

async fn send_refill(
    transfers: &Arc<Transfers>,
    peers: &Peers,
    refill: &Refill,
) -> Result<(), SendError> {
    let &Refill { ref group, target, is_damaged, migrated_at } = refill;
    // The leadership may have moved while earlier ones were sent.
    if !group.current_leadership().is_me {
        return Ok(());
    }

    let offer = SnapshotOffer {
        group: group.id().group(),
        bytes: group.estimated_bytes(),
        is_probe: false,
        is_refill: true,
        migrated_at,
    };
    let (mut transfer, reply) =
        timeout(OFFER_TIMEOUT, Transfer::offer(group.id(), target, peers, transfers, offer))
            .await??;
    if !reply.rejection.is_empty() {
        return Err(SendError::Declined { reason: reply.rejection });
    }
    // An intact replica may have the only good copy of a history that waits for its repair here.
    let gaps = if is_damaged { allowed_gaps(group, target) } else { Gaps::Lost };
    transfer.run(group.vote(), gaps).await.map(drop)
}

/// The quorum may need a voter, also to remove the absent replica for which a repair waits. A
/// learner must wait: it could take the place of that replica, whose copy would then be deleted.
fn allowed_gaps(group: &Group, receiver: NodeId) -> Gaps {
    if group.voters().contains(&receiver) { Gaps::LostOrPostponed } else { Gaps::Lost }
}

struct CatchUp<'a> {
    connection: &'a mut Connection,
    transfers: &'a Arc<Transfers>,
    vote: VoteOf<C>,
    wanted: Option<LogIdOf<C>>,
    /// The snapshot's size as far as it is known.
    bytes: u64,
    /// The number of failed transfers.
    failures: u32,
}

impl CatchUp<'_> {
    fn is_connected(&self) -> bool {
        self.connection.peers.up_for(self.connection.target, Duration::ZERO)
    }

    /// Makes one offer and acts on the reply. Returns the member's vote if no further attempt is
    /// needed.
    async fn attempt(&mut self) -> Result<Option<VoteOf<C>>, SendError> {
        if mutant::is(Mutant::SnapshotForDeadMember) {
            self.read_snapshot().await?;
        }
        if !self.is_connected() {
            return Err(SendError::NotConnected);
        }

        let group = self.connection.group;
        let target = self.connection.target;
        let transfers = self.transfers;
        let permit = timeout(PROBE_EVERY, transfers.sending.clone().acquire_owned())
            .await
            .ok()
            .map(|permit| permit.expect("the semaphore is never closed"));
        let offer = SnapshotOffer {
            group: group.group(),
            bytes: self.bytes,
            is_probe: permit.is_none(),
            ..SnapshotOffer::default()
        };
        let (mut transfer, reply) = timeout(
            OFFER_TIMEOUT,
            Transfer::offer(group, target, &self.connection.peers, transfers, offer),
        )
        .await??;

        if let Some(position) = self.reached_by_log(&reply).await? {
            drop((permit, transfer));
            return self.send_entries(position).await.map(Some);
        }
        if let Some(index) = reply.receiving {
            transfers.retain(group, target, index);
        }
        let Some(permit) = permit else { return Ok(None) };
        if !reply.rejection.is_empty() {
            return Err(SendError::Declined { reason: reply.rejection });
        }

        // A separate task is not cancelled when the leadership is lost.
        let vote = self.vote;
        let gaps = allowed_gaps(&transfers.group(group).ok_or(SendError::Stopped)?, target);
        let sending = tokio::spawn(async move {
            let _permit = permit;
            (transfer.run(vote, gaps).await, transfer.bytes)
        });
        let (outcome, bytes) = sending.await?;
        // With the real size, a member whose disk is too small rejects the next offer.
        self.bytes = self.bytes.max(bytes);

        let error = match outcome {
            Ok(reply) => match self.reached_by_log(&reply).await? {
                Some(position) => return self.send_entries(position).await.map(Some),
                None => SendError::NotInstalled,
            },
            Err(error) => error,
        };

        tracing::warn!(
            group = group.get(),
            target = target.get(),
            why = error.to_string(),
            "a snapshot failed, and will be sent again"
        );
        sleep(FAILED_BACKOFF.delay(2 * self.failures)).await;
        self.failures += 1;
        Ok(None)
    }

    /// Reads the group's whole snapshot, for the mutant that does so before it makes an offer.
    async fn read_snapshot(&self) -> Result<(), SendError> {
        let group = self.transfers.group(self.connection.group).ok_or(SendError::Stopped)?;
        let snapshot = group.raft().get_snapshot().await?.ok_or(SendError::NoRows)?;
        Ok(spawn_blocking(move || snapshot.snapshot.stream(Gaps::Lost, |_| Ok(()))).await??)
    }

    /// Returns the member's position if the log has every entry after it.
    async fn reached_by_log(&mut self, reply: &SnapshotReply) -> io::Result<Option<LogIdOf<C>>> {
        let Some(position) = reply.position.map(wire::parse_log_id) else { return Ok(None) };
        // The log must have that very entry, or begin right after it.
        let log = &mut self.connection.log;
        let own = log.try_get_log_entries(position.index..=position.index).await?.pop();
        let own = own.map(|entry| entry.log_id).or(log.get_log_state().await?.last_purged_log_id);
        let is_reached = Some(position) >= self.wanted || own == Some(position);
        Ok(is_reached.then_some(position))
    }

    /// Sends the entries between the member's position and the wanted one; if there are none, a
    /// heartbeat. All of them are committed.
    async fn send_entries(&mut self, position: LogIdOf<C>) -> Result<VoteOf<C>, SendError> {
        let connection = &mut *self.connection;
        let end = self.wanted.map_or(0, |wanted| wanted.index + 1);
        let mut previous = Some(position).min(self.wanted);
        loop {
            let next = previous.map_or(0, |previous| previous.index + 1);
            self.transfers.retain(connection.group, connection.target, position.index);
            let entries = connection.log.limited_get_log_entries(next, end).await?;
            if entries.first().map_or(end, |entry| entry.log_id.index) != next {
                return Err(SendError::Purged(next));
            }

            let last = entries.last().map(|entry| entry.log_id).or(previous);
            let request = AppendEntriesRequest {
                vote: self.vote,
                prev_log_id: previous,
                entries,
                leader_commit: last,
            };
            match connection.append(Priority::Entries, request, CHUNK_TIMEOUT).await? {
                Ok(matching) if matching == self.wanted => return Ok(self.vote),
                Ok(matching) if matching == last => previous = last,
                Err(AppendError::HigherVote(higher)) => return Ok(higher),
                _ => return Err(SendError::EntryRejected(next)),
            }
        }
    }
}

/// One call: an offer, and the snapshot if that is accepted.
struct Transfer {
    group: ShardId,
    target: NodeId,
    transfers: Arc<Transfers>,
    chunks: Option<mpsc::Sender<SnapshotChunk>>,
    replies: Streaming<SnapshotReply>,
    /// Bytes sent so far.
    bytes: u64,
}

impl Transfer {
    async fn offer(
        group: ShardId,
        target: NodeId,
        peers: &Peers,
        transfers: &Arc<Transfers>,
        offer: SnapshotOffer,
    ) -> Result<(Self, SnapshotReply), SendError> {
        let (chunks, outbound) = mpsc::channel(1);
        chunks.send(SnapshotChunk { offer: Some(offer), ..SnapshotChunk::default() }).await?;

        let mut request = Request::new(kept_alive(outbound));
        peers.address(&mut request, target)?;
        let mut replies = peers.snapshot_client(target)?.snapshot(request).await?.into_inner();
        let reply = replies.message().await?.ok_or(SendError::NoReply)?;

        let transfer = Self {
            group,
            target,
            transfers: transfers.clone(),
            chunks: Some(chunks),
            replies,
            bytes: 0,
        };
        Ok((transfer, reply))
    }

    /// Streams the group's current rows, and waits until they are installed.
    async fn run(&mut self, vote: VoteOf<C>, gaps: Gaps) -> Result<SnapshotReply, SendError> {
        let group = self.transfers.group(self.group).ok_or(SendError::Stopped)?;
        let snapshot = group.raft().get_snapshot().await?.ok_or(SendError::NoRows)?;
        let index = snapshot.meta.last_log_id.map_or(0, |last| last.index);

        tokio::select! {
            biased;
            never = keep_retained(self.transfers.clone(), self.group, self.target, index) => never,
            reply = self.send(vote, snapshot, gaps) => reply,
        }
    }

    async fn send(
        &mut self,
        vote: VoteOf<C>,
        snapshot: SnapshotOf<C, SnapshotData>,
        gaps: Gaps,
    ) -> Result<SnapshotReply, SendError> {
        let sent = self.stream(vote, snapshot, gaps).await;
        // Without the last chunk the receiver discards the snapshot. If it failed first, its reply
        // has the reason.
        let reply = timeout(INSTALL_TIMEOUT, self.replies.message());
        match sent {
            Ok(()) => reply.await??.ok_or(SendError::NoReply),
            Err(error @ SendError::Closed(_)) => Err(reply.await?.err().map_or(error, Into::into)),
            Err(error) => Err(error),
        }
    }

    async fn stream(
        &mut self,
        vote: VoteOf<C>,
        snapshot: SnapshotOf<C, SnapshotData>,
        gaps: Gaps,
    ) -> Result<(), SendError> {
        let chunks = self.chunks.take().expect("a transfer runs once");
        let header = Some(wire::snapshot_header(&vote, &snapshot.meta)?);
        timeout(CHUNK_TIMEOUT, chunks.send(SnapshotChunk { header, ..SnapshotChunk::default() }))
            .await??;

        let (queue, mut read) = mpsc::channel(CHUNKS_AHEAD);
        let reading = spawn_blocking(move || {
            snapshot
                .snapshot
                .stream(gaps, |data| block_on(queue.send(data)).map_err(io::Error::other))
        });

        let mut limiter = RateLimiter::new(self.transfers.bytes_per_second);
        while let Some(data) = read.recv().await {
            self.transfers.sent_bytes.inc_by(data.len() as u64);
            self.bytes += data.len() as u64;
            limiter.wait(data.len()).await;
            timeout(CHUNK_TIMEOUT, chunks.send(SnapshotChunk { data, ..SnapshotChunk::default() }))
                .await??;
        }
        reading.await?.map_err(SendError::Read)
    }
}

/// Keeps the entries after a snapshot in the log until this is dropped. A large shard sends no
/// chunk for minutes while it is scanned and while it is installed.
async fn keep_retained(transfers: Arc<Transfers>, group: ShardId, member: NodeId, after: u64) -> ! {
    loop {
        transfers.retain(group, member, after);
        sleep(RETAINED_FOR / 12).await;
    }
}

/// A rate limiter: a leaky bucket with a burst of [`RateLimiter::BURST`].
struct RateLimiter {
    bytes_per_second: u64,
    due: Instant,
}

impl RateLimiter {
    const BURST: Duration = Duration::from_millis(100);

    fn new(bytes_per_second: u64) -> Self {
        Self { bytes_per_second, due: Instant::now() }
    }

    async fn wait(&mut self, bytes: usize) {
        let behind = self.due.elapsed().saturating_sub(Self::BURST);
        self.due += behind + Duration::from_secs_f64(bytes as f64 / self.bytes_per_second as f64);
        sleep_until(self.due).await;
    }
}

/// Inserts empty chunks during pauses: the reader scans the shard first, and may skip many
/// tombstones.
fn kept_alive(chunks: mpsc::Receiver<SnapshotChunk>) -> impl Stream<Item = SnapshotChunk> + Send {
    futures::stream::unfold(chunks, |mut chunks| async move {
        let chunk = match timeout(KEEP_ALIVE_EVERY, chunks.recv()).await {
            Ok(chunk) => chunk?,
            Err(_) => SnapshotChunk::default(),
        };
        Some((chunk, chunks))
    })
}

#[cfg(test)]
mod tests {
    use futures::StreamExt as _;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_slow_reader_does_not_time_out() {
        let (queue, chunks) = mpsc::channel(1);
        tokio::spawn(async move {
            sleep(10 * CHUNK_TIMEOUT).await;
            queue
                .send(SnapshotChunk { data: "rows".into(), ..Default::default() })
                .await
                .expect("open");
        });
        let (mut sent, mut file) = (Box::pin(kept_alive(chunks)), Vec::new());
        while let Some(chunk) = timeout(CHUNK_TIMEOUT, sent.next()).await.expect("a sign of life") {
            file.extend(chunk.data);
        }
        assert_eq!(file, b"rows");
    }

    #[tokio::test(start_paused = true)]
    async fn the_rate_holds_also_after_a_pause() {
        let mut limiter = RateLimiter::new(1_000);
        sleep(Duration::from_secs(60)).await;
        let began = Instant::now();
        for _ in 0..21 {
            limiter.wait(500).await;
        }
        assert_eq!(began.elapsed().as_secs(), 10);
    }
}
