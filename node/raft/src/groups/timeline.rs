//! Timelines: histories of a cluster that must never be mixed.
//!
//! A cluster that goes on under a [waiver](super::recovery) may lack writes that a directory elsewhere still has. Its
//! new entries take the indexes of those writes, so Raft would merge the two logs, or overwrite one with a snapshot. So
//! each waiver begins a new timeline, as a restore does in PostgreSQL, and nodes of different timelines reject each
//! other's calls.
//!
//! A node enters a newer timeline if that one [continues](Timeline::continues) its data. Otherwise the side with fewer
//! nodes recovers, which quarantines its data once the other side is known to hold every shard.

use std::collections::BTreeMap;

use everlog_proto::cluster::StatusReply;

use super::Groups;
use crate::data_dir::{self, DataDir, Timeline};
use crate::transport::Peers;

/// The reason why a directory cannot go on with the others.
pub(super) const OTHER_TIMELINE: &str = "it belongs to another timeline: nodes have gone on from copies of their data directories that lack its writes, or \
     the other way round";

/// Keeps a node that is not recovering in the timeline of the others, given their statuses.
pub fn follow_timeline(
    dir: &DataDir,
    groups: &Groups,
    peers: &Peers,
    others: &BTreeMap<u64, StatusReply>,
) -> Result<(), data_dir::Error> {
    if dir.loss().is_some() {
        return Ok(());
    }
    if let Some(newer) = successor(dir, groups, others) {
        return dir.enter_timeline(newer, None);
    }
    if is_outnumbered(&dir.standing().1, others) {
        peers.identity().doubt(OTHER_TIMELINE);
    }
    Ok(())
}

/// The newest timeline of other nodes that continues this node's data.
pub(super) fn successor(
    dir: &DataDir,
    groups: &Groups,
    others: &BTreeMap<u64, StatusReply>,
) -> Option<Timeline> {
    let (loss, timeline) = dir.standing();
    let newer = others.values().map(Timeline::of).filter(|theirs| theirs.term > timeline.term);
    let own = || StatusReply {
        groups: groups.statuses(),
        start: dir.start().token,
        loss: loss.as_ref().map(|loss| loss.report(&timeline)),
        timeline: Some(timeline.report()),
        ..StatusReply::default()
    };
    newer.filter(|theirs| theirs.continues(&own())).max_by_key(|theirs| theirs.term)
}

/// Whether more nodes are outside this node's timeline than in it. The newer timeline wins a tie.
fn is_outnumbered(own: &Timeline, others: &BTreeMap<u64, StatusReply>) -> bool {
    let active = others.values().filter(|status| status.loss.as_ref().is_none_or(|loss| loss.accepted));
    let (allies, rivals): (Vec<_>, Vec<_>) = active.partition(|status| own.continues(status));
    let newest = rivals.iter().map(|status| Timeline::of(status).term).max().unwrap_or_default();
    (rivals.len(), newest) > (allies.len() + 1, own.term)
}

#[cfg(test)]
mod tests {
    use everlog_proto::cluster::{GroupStatus, LogId};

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
        assert!(second().continues(&StatusReply { start: "surveyed".to_owned(), ..node(&first, 11) }));
        assert!(!second().continues(&node(&Timeline { term: 1_000, ..first }, 10)), "that is not its parent");
    }

    #[test]
    fn the_smaller_side_gives_way() {
        let (first, second) = (Timeline::default(), second());
        let gives_way = |own: &Timeline, others: &[&Timeline]| {
            is_outnumbered(own, &(1..).zip(others.iter().map(|timeline| node(timeline, 11))).collect())
        };
        assert!(gives_way(&first, &[&second, &second]) && !gives_way(&second, &[&first, &second]));
        assert!(gives_way(&second, &[&first, &first]) && !gives_way(&first, &[&first, &second]));
        assert!(gives_way(&first, &[&second]) && !gives_way(&second, &[&first]));
        assert!(!gives_way(&first, &[]));
    }
}
