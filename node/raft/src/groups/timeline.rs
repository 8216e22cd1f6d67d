//! Timelines: histories of a cluster that must never be mixed.
//!
//! A cluster that continues under a [waiver](super::recovery) may lack writes that a directory elsewhere still has. Its
//! new entries reuse the indexes of those writes, so Raft would merge the two logs, or overwrite one with a snapshot.
//! So each waiver starts a new timeline, as a restore does in PostgreSQL, and nodes of different timelines reject each
//! other's calls.
//!
//! A node enters a newer timeline if that one [continues](Timeline::continues) its data. Otherwise the side with fewer
//! nodes recovers, which quarantines its data once the other side is known to hold every shard.

use std::collections::BTreeMap;

use everlog_proto::cluster::{GroupStatus, StatusReply};
use everlog_types::id::NodeId;

use super::Groups;
use crate::data_dir::{self, DataDir, Loss, Timeline};
use crate::transport::Peers;

/// The error for a directory that has diverged from the others.
pub(super) const OTHER_TIMELINE: &str = "it belongs to another timeline: either it or the other nodes \
     continued from copies of data directories that lack the writes of the other side";

/// Keeps a node that is not recovering in the timeline of the others, given their statuses.
pub fn follow_timeline(
    dir: &DataDir,
    groups: &Groups,
    peers: &Peers,
    others: &BTreeMap<NodeId, StatusReply>,
) -> Result<(), data_dir::Error> {
    if dir.loss().is_some() {
        return Ok(());
    }

    if let Some(newer) = LocalState::read(dir, groups).successor(others) {
        return dir.enter_timeline(newer, None);
    }
    if is_outnumbered(&dir.loss_and_timeline().1, others) {
        peers.identity().require_recovery(OTHER_TIMELINE);
    }
    Ok(())
}

/// This node's state at one moment, as far as timelines and recovery depend on it.
pub(super) struct LocalState {
    /// The token of this incarnation.
    pub(super) token: String,
    pub(super) loss: Option<Loss>,
    pub(super) timeline: Timeline,
    pub(super) groups: Vec<GroupStatus>,
}

impl LocalState {
    pub(super) fn read(dir: &DataDir, groups: &Groups) -> LocalState {
        let (loss, timeline) = dir.loss_and_timeline();
        LocalState { token: dir.incarnation().token, loss, timeline, groups: groups.statuses() }
    }

    /// Returns the newest timeline of another node that continues this node's data.
    pub(super) fn successor(&self, others: &BTreeMap<NodeId, StatusReply>) -> Option<Timeline> {
        let own = StatusReply {
            groups: self.groups.clone(),
            incarnation: self.token.clone(),
            loss: self.loss.as_ref().map(|loss| loss.report(&self.timeline)),
            timeline: Some(self.timeline.report()),
            ..StatusReply::default()
        };

        let newer = others.values().map(Timeline::of).filter(|theirs| theirs.term > self.timeline.term);
        newer.filter(|theirs| theirs.continues(&own)).max_by_key(|theirs| theirs.term)
    }
}

/// Whether more nodes are outside this node's timeline than in it. The newer timeline wins a tie.
fn is_outnumbered(own: &Timeline, others: &BTreeMap<NodeId, StatusReply>) -> bool {
    let active = others.values().filter(|status| status.loss.as_ref().is_none_or(|loss| loss.accepted));
    let (allies, rivals): (Vec<_>, Vec<_>) = active.partition(|status| own.continues(status));
    let newest = rivals.iter().map(|status| Timeline::of(status).term).max().unwrap_or_default();
    (rivals.len(), newest) > (allies.len() + 1, own.term)
}

#[cfg(test)]
mod tests {
    use everlog_proto::cluster::LogId;

    use super::*;

    fn second() -> Timeline {
        Timeline {
            term: 2_000,
            members: ["surveyed".to_owned()].into(),
            base: vec![(3, 1, 10)],
            ..Timeline::default()
        }
    }

    fn node(timeline: &Timeline, index: u64) -> StatusReply {
        let view =
            GroupStatus { last_log_id: Some(LogId { term: 3, node: 1, index }), ..GroupStatus::default() };
        StatusReply { timeline: Some(timeline.report()), groups: vec![view], ..StatusReply::default() }
    }

    #[test]
    fn a_timeline_continues_the_data_that_it_began_from_and_no_later_writes() {
        let first = Timeline::default();
        assert!(second().continues(&node(&first, 10)));
        assert!(!second().continues(&node(&first, 11)));
        assert!(second().continues(&StatusReply { incarnation: "surveyed".to_owned(), ..node(&first, 11) }));
        assert!(!second().continues(&node(&Timeline { term: 1_000, ..first }, 10)), "that is not its parent");
    }

    #[test]
    fn the_smaller_side_recovers() {
        let (first, second) = (Timeline::default(), second());
        let yields = |own: &Timeline, others: &[&Timeline]| {
            is_outnumbered(
                own,
                &(1..).map(NodeId::new).zip(others.iter().map(|timeline| node(timeline, 11))).collect(),
            )
        };
        assert!(yields(&first, &[&second, &second]) && !yields(&second, &[&first, &second]));
        assert!(yields(&second, &[&first, &first]) && !yields(&first, &[&first, &second]));
        assert!(yields(&first, &[&second]) && !yields(&second, &[&first]));
        assert!(!yields(&first, &[]));
    }
}
