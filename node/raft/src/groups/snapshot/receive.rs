//! The receiving side of a snapshot transfer.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use everlog_proto::cluster::{RowCondition, SnapshotChunk, SnapshotOffer, SnapshotReply};
use everlog_raft_store::{
    SnapshotData, SnapshotWriter,
    threads::{block_on, spawn_blocking},
};
use everlog_types::id::{NodeId, ShardId};
use futures::StreamExt as _;
use futures::stream::BoxStream;
use openraft::async_runtime::WatchReceiver as _;
use openraft::type_config::alias::{SnapshotOf, VoteOf};
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::{Status, Streaming};

use super::{CHUNK_TIMEOUT, CHUNKS_AHEAD, Incoming, Transfers};
use crate::groups::rejection::Rejection;
use crate::groups::trust::Trust;
use crate::groups::{C, Group, Groups, wire};

/// Maximum number of snapshots that a node receives concurrently. Other senders wait, without
/// pinning a view.
const RECEIVING_MAX: usize = 2;
/// Maximum wait of a complete snapshot for its group to have a leader.
const LEADER_TIMEOUT: Duration = Duration::from_secs(60);
const LEADER_POLL_EVERY: Duration = Duration::from_millis(50);
const LOG_PROGRESS_EVERY: Duration = Duration::from_secs(10);

type Replies = mpsc::UnboundedSender<Result<SnapshotReply, Status>>;

/// Answers an offer, and receives the snapshot if it is accepted. A complete snapshot is installed
/// even if its sender has disconnected.
pub(in crate::groups) fn receive(
    from: NodeId,
    groups: Groups,
    chunks: Streaming<SnapshotChunk>,
) -> BoxStream<'static, Result<SnapshotReply, Status>> {
    let (replies, outbound) = mpsc::unbounded_channel();
    tokio::spawn(async move {
        let last = run(from, &groups, chunks, &replies).await;
        let _ = replies.send(last);
    });
    UnboundedReceiverStream::new(outbound).boxed()
}

/// Returns the last reply.
async fn run(
    from: NodeId,
    groups: &Groups,
    mut chunks: Streaming<SnapshotChunk>,
    replies: &Replies,
) -> Result<SnapshotReply, Status> {
    let offer = next(&mut chunks).await?.and_then(|chunk| chunk.offer);
    let offer = offer.ok_or_else(|| Status::invalid_argument("the snapshot has no offer"))?;
    let shard =
        ShardId::from_group(offer.group).map_err(|error| Status::not_found(error.to_string()))?;
    let group = groups.get(shard).map_err(|error| Status::not_found(error.to_string()))?;
    if group.trust() == Trust::None {
        return Err(Status::unavailable(Rejection::Recovering.to_string()));
    }

    let (permit, writer) = match accept(groups, group, offer).await {
        Ok(accepted) => accepted,
        Err(declined) => {
            let rejection = declined.to_string();
            let receiving =
                groups.transfers.receiving.lock().get(&group.id()).and_then(|it| it.index);
            return Ok(SnapshotReply { rejection, receiving, ..position(groups, group).await? });
        }
    };

    let received = async {
        let _ = replies.send(Ok(position(groups, group).await?));
        let (vote, snapshot) = read(from, chunks, writer, &permit, offer).await?;
        if offer.is_refill {
            refill(group, snapshot).await
        } else {
            install(group, vote, snapshot).await
        }
    };
    let outcome = received.await;

    // Resume while the permit is held. Afterwards another refill could suspend the group, and this
    // call would end that suspension.
    if offer.is_refill {
        group.resume().await;
    }
    outcome?;
    position(groups, group).await
}

/// Receives the header and the rows. Returns the sender's vote with them.
async fn read(
    from: NodeId,
    mut chunks: Streaming<SnapshotChunk>,
    writer: SnapshotWriter,
    permit: &ReceivePermit,
    offer: SnapshotOffer,
) -> Result<(VoteOf<C>, SnapshotOf<C, SnapshotData>), Status> {
    // Empty chunks keep the stream alive until the header is ready.
    let mut header = None;
    while header.is_none() {
        header = next(&mut chunks)
            .await?
            .ok_or_else(|| Status::cancelled("the offer was withdrawn"))?
            .header;
    }
    let malformed = |error: wire::Error| Status::invalid_argument(error.to_string());
    let (vote, meta) = wire::parse_snapshot_header(header).map_err(malformed)?;

    let index = meta.last_log_id.map(|last| last.index);
    let incoming = Incoming { index, bytes: 0, expected_bytes: offer.bytes };
    permit.transfers.receiving.lock().insert(permit.group, incoming);
    let (snapshot, bytes) = write(chunks, writer, permit).await?;
    tracing::info!(
        group = permit.group.get(),
        from = from.get(),
        index,
        bytes,
        "snapshot received"
    );
    Ok((vote, SnapshotOf::<C, SnapshotData> { meta, snapshot }))
}

/// One of the [`RECEIVING_MAX`] permits, released on drop.
struct ReceivePermit {
    transfers: Arc<Transfers>,
    group: ShardId,
}

impl ReceivePermit {
    fn take(transfers: &Arc<Transfers>, group: ShardId) -> Option<ReceivePermit> {
        let mut receiving = transfers.receiving.lock();
        if receiving.len() >= RECEIVING_MAX || receiving.contains_key(&group) {
            return None;
        }

        receiving.insert(group, Incoming::default());
        Some(ReceivePermit { transfers: transfers.clone(), group })
    }

    fn count(&self, bytes: u64) {
        self.transfers.received_bytes.inc_by(bytes);
        let mut receiving = self.transfers.receiving.lock();
        receiving.get_mut(&self.group).expect("a permit has an entry until it is dropped").bytes +=
            bytes;
    }
}

impl Drop for ReceivePermit {
    fn drop(&mut self) {
        self.transfers.receiving.lock().remove(&self.group);
    }
}

/// The reason why this node does not accept an offer. The sender logs it, and offers again.
#[derive(Debug, thiserror::Error)]
enum Declined {
    #[error("nothing was offered")]
    Probe,
    #[error("its rows are intact")]
    Intact,
    #[error("it is receiving other snapshots")]
    Busy,
    #[error("it was the leader until recently")]
    RecentLeader,
    #[error(transparent)]
    Store(#[from] std::io::Error),
    #[error(transparent)]
    Task(#[from] tokio::task::JoinError),
}

/// Accepts an offer, or returns the reason for rejecting it.
async fn accept(
    groups: &Groups,
    group: &Group,
    offer: SnapshotOffer,
) -> Result<(ReceivePermit, SnapshotWriter), Declined> {
    if offer.is_probe {
        return Err(Declined::Probe);
    }

    if offer.is_refill
        && groups.row_condition(group) == RowCondition::Intact
        && groups.store().migrated_at(offer.group) == offer.migrated_at
    {
        return Err(Declined::Intact);
    }

    let permit = ReceivePermit::take(&groups.transfers, group.id()).ok_or(Declined::Busy)?;
    let store = groups.store.clone();
    let writer = spawn_blocking(move || store.receive_snapshot(offer.group, offer.bytes)).await??;

    // The rows must not pass the snapshot, which the sender takes after this reply.
    if offer.is_refill && !group.suspend().await {
        return Err(Declined::RecentLeader);
    }
    Ok((permit, writer))
}

/// Returns the last entry that the group has applied, once that is durable in the log or in an
/// installed snapshot.
async fn position(groups: &Groups, group: &Group) -> Result<SnapshotReply, Status> {
    let applied = groups.store().position(group.id().group()).last_log_id;
    // An observer has an applied index, but not the rows.
    let applied = if group.is_observer() { None } else { applied };

    groups.sync_log().await.map_err(|error| Status::unavailable(error.to_string()))?;
    Ok(SnapshotReply { position: applied.as_ref().map(wire::log_id), ..SnapshotReply::default() })
}

/// Writes the chunks on a thread that may block. Returns the snapshot, and its size in transfer.
async fn write(
    mut chunks: Streaming<SnapshotChunk>,
    mut writer: SnapshotWriter,
    permit: &ReceivePermit,
) -> Result<(SnapshotData, u64), Status> {
    let (queue, mut received) = mpsc::channel::<Bytes>(CHUNKS_AHEAD);
    let writing = spawn_blocking(move || {
        while let Some(data) = block_on(received.recv()) {
            writer.write(&data)?;
        }
        writer.finish()
    });

    let mut bytes = 0;
    let mut logged = Instant::now();
    // The writer detects an incomplete snapshot, however the stream ends.
    while let Ok(Some(SnapshotChunk { data, .. })) = next(&mut chunks).await {
        bytes += data.len() as u64;
        permit.count(data.len() as u64);
        if logged.elapsed() >= LOG_PROGRESS_EVERY {
            logged = Instant::now();
            tracing::info!(
                group = permit.group.get(),
                progress = permit.transfers.progress(),
                "receiving a snapshot"
            );
        }
        if !data.is_empty() && queue.send(data).await.is_err() {
            break;
        }
    }

    drop(queue);
    let written = writing.await.map_err(|error| Status::internal(error.to_string()))?;
    Ok((
        written.map_err(|error| Status::aborted(format!("cannot store the snapshot: {error}")))?,
        bytes,
    ))
}

/// Installs a snapshot under the vote of the latest leader: its sender, or a successor.
async fn install(
    group: &Group,
    sent: VoteOf<C>,
    snapshot: SnapshotOf<C, SnapshotData>,
) -> Result<(), Status> {
    let last = snapshot.meta.last_log_id;
    let began = Instant::now();
    while began.elapsed() < LEADER_TIMEOUT {
        if group.trust() == Trust::None {
            return Err(Status::unavailable(Rejection::Recovering.to_string()));
        }

        let vote = std::cmp::max_by_key(sent, group.vote(), wire::vote_order);
        group
            .check_history(&sent, last)
            .await
            .map_err(|divergence| Status::failed_precondition(divergence.to_string()))?;
        let logged = group.raft().data_metrics().borrow_watched().last_log;
        let is_sent_by_successor = vote != sent
            && logged >= last
            && logged.is_some_and(|logged| logged.leader_id == vote.leader_id);
        if is_sent_by_successor && !group.is_observer() {
            return Ok(());
        }

        // The sender may have applied entries of a successor that this node does not know yet.
        let is_leader = vote.committed && last.is_some_and(|last| last.leader_id <= vote.leader_id);
        if is_leader && wire::vote_node(&vote) != group.me() {
            let _rows_stay = group.rows_lock().read().await;
            let reply = group.raft().install_full_snapshot(vote, snapshot.clone()).await;
            let reply = reply
                .map_err(|error| Status::unavailable(format!("the group has stopped: {error}")))?;
            if reply.vote == vote {
                return Ok(());
            }
        }

        tokio::time::sleep(LEADER_POLL_EVERY).await;
    }
    Err(Status::unavailable("cannot install the snapshot: the group has no leader"))
}

/// Replaces the rows of a suspended group, once its log has reached the snapshot.
async fn refill(group: &Group, snapshot: SnapshotOf<C, SnapshotData>) -> Result<(), Status> {
    let last = snapshot.meta.last_log_id;
    let began = Instant::now();
    while began.elapsed() < LEADER_TIMEOUT
        && group.raft().data_metrics().borrow_watched().last_applied < last
    {
        tokio::time::sleep(LEADER_POLL_EVERY).await;
    }

    if !group.refill(snapshot).await {
        return Err(Status::aborted("the snapshot does not fit the log"));
    }
    tracing::info!(group = group.id().get(), "the rows of a shard are replaced with the leader's");
    Ok(())
}

async fn next(chunks: &mut Streaming<SnapshotChunk>) -> Result<Option<SnapshotChunk>, Status> {
    tokio::time::timeout(CHUNK_TIMEOUT, chunks.message()).await.map_err(|_| {
        Status::deadline_exceeded("timed out waiting for the sender of the snapshot")
    })?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_receives_two_snapshots_at_once_and_one_of_each_group() {
        let transfers = Arc::new(Transfers::new(1, &Default::default()));
        let first = ReceivePermit::take(&transfers, ShardId::new(1));
        assert!(first.is_some() && ReceivePermit::take(&transfers, ShardId::new(1)).is_none());
        let second = ReceivePermit::take(&transfers, ShardId::new(2));
        assert!(second.is_some() && ReceivePermit::take(&transfers, ShardId::new(3)).is_none());
        drop(first);
        assert!(ReceivePermit::take(&transfers, ShardId::new(3)).is_some());
    }

    #[test]
    fn progress_counts_finished_snapshots_and_those_in_flight() {
        let transfers = Arc::new(Transfers::new(1, &Default::default()));
        let [first, second] =
            [1, 2].map(|group| ReceivePermit::take(&transfers, ShardId::new(group)).unwrap());
        assert_eq!(transfers.progress(), None);
        transfers
            .receiving
            .lock()
            .insert(ShardId::new(2), Incoming { expected_bytes: 9_000_000, ..Incoming::default() });
        first.count(5_000_000);
        second.count(2_000_000);
        drop(first);
        assert_eq!(
            transfers.progress().unwrap(),
            "7 MB of snapshots received, shard 2 is at 2 of about 9 MB"
        );
    }
}
