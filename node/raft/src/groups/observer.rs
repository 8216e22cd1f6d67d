//! Observers: a node that is not a member of a group tracks its leader and members, and has none of
//! its rows.
//!
//! The voters send it notices. It treats the leader's vote as a heartbeat, and installs a new
//! membership as a snapshot without rows. So a former replica frees its disk space and still knows
//! how far the log had advanced. It keeps all of Raft's guarantees, also towards a node that missed
//! the change and requests its vote.
//!
//! An observer that becomes a member again reports a conflict for all entries, until it receives a
//! full snapshot.

use std::{sync::atomic::Ordering, time::Duration};

use everlog_common::clock;
use everlog_proto::cluster::{Notice, raft_message::Body};
use everlog_raft_store::SnapshotData;
use everlog_types::id::NodeId;
use futures::stream::{FuturesUnordered, select_all, unfold};
use futures::{FutureExt as _, StreamExt as _};
use openraft::async_runtime::WatchReceiver as _;
use openraft::raft::{AppendEntriesRequest, AppendError, AppendResult};
use openraft::type_config::alias::{LogIdOf, SnapshotMetaOf, SnapshotOf, VoteOf};
use tokio::sync::watch;

use super::control::Command;
use super::rejection::Rejection;
use super::{C, Group, Groups, Leadership, trust::Trust, wire};
use crate::transport::{LinkError, Peers, Priority};

const NOTICE_EVERY: Duration = Duration::from_millis(500);
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);
/// A leader reports that it has no quorum after this time without acknowledgements. Its observers
/// are then not ready.
const QUORUM_AGE_MAX: Duration = Duration::from_secs(2);

/// Sends notices to the observers of all groups. Group 0 has none. Never returns.
pub async fn inform_observers(groups: &Groups, peers: &Peers) {
    let mut answers = FuturesUnordered::new();
    let mut due = clock::ticks(NOTICE_EVERY);
    let changes = |group: &Group| {
        let id = group.id();
        let next = move |mut leadership: watch::Receiver<Leadership>| async move {
            leadership.changed().await.ok().map(|()| (id, leadership))
        };
        Box::pin(unfold(group.leadership(), next))
    };
    let mut changed = select_all(groups.iter().skip(1).map(changes));

    loop {
        let only = tokio::select! {
            _ = due.tick() => None,
            Some(id) = changed.next() => Some(id),
            Some((group, answer)) = answers.next() => {
                handle_answer(group, answer);
                continue;
            }
        };

        let nodes: Vec<NodeId> = groups.members().into_keys().collect();
        for group in groups.iter().skip(1).filter(|group| only.is_none_or(|id| id == group.id())) {
            let Some((notice, observers)) = notice_of(group, groups, &nodes) else { continue };
            for link in observers.into_iter().flat_map(|node| peers.link(node)) {
                let body = Body::Notice(notice.clone());
                let answer = link.request(Priority::Control, group.id(), body, ANSWER_TIMEOUT);
                answers.push(answer.map(move |answer| (group, answer)));
            }
        }
    }
}

/// Returns a group's notice and its observers among `nodes`, if it has any and this node is a
/// voter. Followers send notices too: an observer may reach the leader only through them.
fn notice_of(group: &Group, groups: &Groups, nodes: &[NodeId]) -> Option<(Notice, Vec<NodeId>)> {
    let members = group.raft().metrics().borrow_watched().membership_config.clone();
    let is_observer = |node: &NodeId| members.membership().get_node(&node.get()).is_none();
    let observers: Vec<NodeId> = nodes.iter().copied().filter(is_observer).collect();
    if observers.is_empty() || !group.voters().contains(&group.me()) {
        return None;
    }

    let position = groups.store().position(group.id().group());
    let header = wire::snapshot_header(&group.vote(), &position).ok();
    Some((Notice { header, has_quorum: group.has_quorum_within(QUORUM_AGE_MAX) }, observers))
}

fn handle_answer(group: &Group, answer: Result<Body, LinkError>) {
    if let Ok(Body::AppendReply(reply)) = answer
        && let Ok(Err(AppendError::HigherVote(higher))) = wire::parse_append_reply(reply)
        && !higher.committed
        && group.current_leadership().is_me
    {
        // The observer has voted in a higher term, so only a new election can reach it.
        let last = group.raft().data_metrics().borrow_watched().last_log;
        let group = group.clone();
        // The group may hang on its disk. The next notice repeats this.
        tokio::spawn(tokio::time::timeout(ANSWER_TIMEOUT, async move {
            group.promise(higher, last).await
        }));
    }
}

/// Handles a notice. It may be outdated, and this node a member again.
pub(super) async fn handle_notice(group: &Group, notice: Notice) -> Result<Body, Rejection> {
    let (vote, position) = wire::parse_snapshot_header(notice.header)?;
    let is_of_leader =
        vote.committed && position.last_log_id.is_some_and(|last| last.leader_id <= vote.leader_id);
    if !is_of_leader || wire::vote_node(&vote) == group.me() || !excludes_me(group, &position) {
        return Err(Rejection::OutdatedNotice);
    }

    if notice.has_quorum && vote != group.vote() {
        let leader = wire::leader(&vote);
        group.control().send(Command::Noticed { group: group.id(), leader }).await;
    }

    group.check_history(&vote, position.last_log_id).await?;
    if vote != group.vote()
        && let rejection @ Err(AppendError::HigherVote(_)) = heartbeat(group, vote, None).await?
    {
        return Ok(wire::append_reply(rejection));
    }
    if notice.has_quorum {
        group.noticed();
    }

    let are_new = position.last_membership.log_id()
        > group.raft().metrics().borrow_watched().membership_config.log_id();
    if are_new || !group.is_observer() || group.trust() != Trust::Full {
        tokio::spawn(release(group.clone(), vote, position));
    }
    Ok(wire::append_reply(Ok(None)))
}

/// Whether the membership at `position` excludes this node, and this node knows no later one.
fn excludes_me(group: &Group, position: &SnapshotMetaOf<C>) -> bool {
    position.last_membership.membership().get_node(&group.me().get()).is_none()
        && *group.raft().metrics().borrow_watched().membership_config.log_id()
            <= position.last_log_id
}

/// Drops the rows, unless a leader has sent entries past that position: then this node is becoming
/// a replica again.
async fn release(group: Group, vote: VoteOf<C>, meta: SnapshotMetaOf<C>) {
    let Ok(mut leader_commit) = group.rows_lock().try_write() else { return };
    let is_later = meta.last_log_id.is_some_and(|last| last.index > *leader_commit.get_mut());
    // The heartbeat truncates a conflicting tail. The snapshot alone would truncate more than
    // openraft allows.
    if is_later
        && excludes_me(&group, &meta)
        && heartbeat(&group, vote, meta.last_log_id).await.is_ok()
    {
        let snapshot =
            SnapshotOf::<C, SnapshotData> { meta, snapshot: SnapshotData::metadata_only() };
        // This fails only if the group has stopped, which makes the node exit.
        let _ = group.raft().install_full_snapshot(vote, snapshot).await;
    }
}

/// Passes entries to a group, unless it is an observer.
pub(super) async fn append(
    group: &Group,
    request: AppendEntriesRequest<C>,
) -> Result<AppendResult<C>, Rejection> {
    let leader_commit = group.rows_lock().try_read().map_err(|_| Rejection::BeingRemoved)?;
    if !group.is_observer() {
        leader_commit.fetch_max(request.leader_commit.map_or(0, |it| it.index), Ordering::Relaxed);
        return group.raft().append_entries(request).await.map_err(Rejection::GroupStopped);
    }

    group.noticed();
    match (heartbeat(group, request.vote, None).await?, request.prev_log_id) {
        (Ok(_), Some(log_id)) => Ok(Err(AppendError::Conflict { log_id, hint: None })),
        (Ok(_), None) if !request.entries.is_empty() => Err(Rejection::NeedsSnapshot),
        (answer, _) => Ok(answer),
    }
}

async fn heartbeat(
    group: &Group,
    vote: VoteOf<C>,
    prev_log_id: Option<LogIdOf<C>>,
) -> Result<AppendResult<C>, Rejection> {
    let request =
        AppendEntriesRequest { vote, prev_log_id, entries: Vec::new(), leader_commit: None };
    group.raft().append_entries(request).await.map_err(Rejection::GroupStopped)
}
