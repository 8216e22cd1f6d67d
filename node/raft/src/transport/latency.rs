//! The measured latency of a peer, and what follows from it: the grace period of timeouts, and
//! whether it is a batched peer.
//!
//! A leader needs the acknowledgements of only a quorum. A *batched peer* is one that is not among
//! the fastest quorum of any group. It gets the same entries, but in one frame per [`BATCH_DELAY`],
//! which saves it most of its wake-ups and syncs. If a faster peer fails, commits wait at most that
//! long until the roles change.

use std::collections::BTreeSet;
use std::time::Duration;

use everlog_types::id::NodeId;
use parking_lot::Mutex;

/// Maximum time for which a request to a batched peer is held back.
pub(crate) const BATCH_DELAY: Duration = Duration::from_millis(10);

const SAMPLES: usize = 5;
/// TCP needs about this many round trips to deliver a segment that was lost twice.
const GRACE_ROUND_TRIPS: u32 = 8;
/// Maximum round trip to which timeouts adapt. A longer one is a fault, and not a distance.
const ROUND_TRIP_MAX: Duration = Duration::from_millis(400);
/// The latency of a peer that lags. It is worse than any that is measured, and better than being
/// unreachable.
const LAGGING: Duration = Duration::from_hours(24);

/// The latest times to a reply on one stream, oldest first.
#[derive(Debug, Default)]
pub(super) struct Samples(Mutex<[Duration; SAMPLES]>);

impl Samples {
    pub(super) fn record(&self, sample: Duration) {
        let mut samples = self.0.lock();
        samples.rotate_left(1);
        samples[SAMPLES - 1] = sample;
    }

    /// Makes the median that of a lagging peer, until most samples are new.
    pub(super) fn invalidate(&self) {
        self.0.lock().fill(LAGGING);
    }

    /// The grace period for these round trips. It uses the shortest, to leave out queueing and
    /// retransmissions.
    pub(super) fn grace(&self) -> Duration {
        GRACE_ROUND_TRIPS * self.0.lock().iter().copied().fold(ROUND_TRIP_MAX, Duration::min)
    }

    pub(super) fn median(&self) -> Duration {
        let mut samples = *self.0.lock();
        samples.sort_unstable();
        samples[SAMPLES / 2]
    }
}

/// Returns the peers that are in the fastest quorum of any of these sets of voters, if `me` is its
/// leader.
pub(super) fn fastest_quorums(
    me: NodeId,
    voters: &BTreeSet<Vec<NodeId>>,
    latency: impl Fn(NodeId) -> Duration,
) -> BTreeSet<NodeId> {
    let mut needed = BTreeSet::new();
    for voters in voters.iter().filter(|voters| voters.contains(&me)) {
        let mut others: Vec<_> =
            voters.iter().filter(|it| **it != me).map(|it| (latency(*it), *it)).collect();
        others.sort_unstable();
        needed.extend(others.into_iter().take(voters.len() / 2).map(|(_, node)| node));
    }
    needed
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_grace_follows_the_distance_and_not_a_stall() {
        let round_trips = Samples::default();
        let grace_after = |samples: &[u64]| {
            samples.iter().for_each(|millis| round_trips.record(Duration::from_millis(*millis)));
            round_trips.grace().as_millis()
        };

        assert_eq!(grace_after(&[1, 1, 1, 1, 1, 900, 900]), 8);
        assert_eq!(grace_after(&[80, 370, 81]), 640);
        assert_eq!(grace_after(&[5_000; 5]), 3_200);
        assert_eq!(grace_after(&[1]), 8);
    }

    #[test]
    fn a_peer_is_needed_if_any_quorum_waits_for_it() {
        // A higher id is faster.
        let needed = |voters: &[&[u64]]| {
            let voters = voters
                .iter()
                .map(|voters| voters.iter().copied().map(NodeId::new).collect())
                .collect();
            let needed = fastest_quorums(NodeId::new(1), &voters, |node| {
                Duration::from_millis(9 - node.get())
            });
            needed.into_iter().map(NodeId::get).collect::<Vec<_>>()
        };

        assert_eq!(needed(&[&[1, 2, 3]]), [3]);
        assert_eq!(needed(&[&[1, 2]]), [2]);
        assert_eq!(needed(&[&[1, 2, 3, 4, 5]]), [4, 5]);
        assert_eq!(needed(&[&[1, 2, 3], &[1, 3, 4], &[2, 4, 5]]), [3, 4]);
    }
}
