//! A consistency check: replicas that applied the same entries must have written the same rows.
//!
//! Each node periodically compares the hashes of its writes, by span of entries, with those of the
//! others. The quorum is right, since clients were answered from it. A replica that has diverged
//! marks its own rows as damaged: its node restarts, and the shard is [refilled](super::refill).
//! The cause may be memory, a processor or a bug.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use everlog_proto::cluster::{GroupSpans, SpanHashesReply, SpanHashesRequest};
use everlog_raft_store::SpanHash;
use prometheus_client::metrics::counter::Counter;

use super::rejection::Divergence;
use super::{Group, Groups};
use crate::transport::Peers;
use everlog_common::metrics::Metrics;

/// Different releases may encode the same state differently, so they are not compared.
const RELEASE: &str = env!("CARGO_PKG_VERSION");

/// Returns this node's hashes.
pub(super) fn span_hashes(groups: &Groups, request: &SpanHashesRequest) -> SpanHashesReply {
    let since = request.since.iter().copied().chain(std::iter::repeat(0));
    let spans = groups.iter().zip(since).map(|(group, since)| {
        let found = groups.store().span_hashes(group.id().group(), since);
        GroupSpans {
            spans: found.spans.iter().map(|found| found.span).collect(),
            hashes: found.spans.iter().map(|found| found.hash).collect(),
            migrated_at: found.migrated_at,
        }
    });
    SpanHashesReply { groups: spans.collect(), release: RELEASE.to_owned() }
}

/// Compares the hashes once per `every`. Never returns.
pub async fn check_consistency(groups: Groups, peers: Peers, every: Duration, metrics: &Metrics) {
    let differences = Counter::<u64, AtomicU64>::default();
    let help = "Divergences between replicas that the consistency check has found";
    metrics.register(|registry| {
        registry.register("everlog_replica_divergences", help, differences.clone())
    });

    let me = peers.identity().node_id;
    let mut since = vec![0; groups.iter().count()];
    loop {
        tokio::time::sleep(every).await;

        let others = groups.members().into_keys().filter(|node| *node != me);
        let requests =
            others.map(|node| peers.span_hashes(node, SpanHashesRequest { since: since.clone() }));
        let answers: Vec<SpanHashesReply> = futures::future::join_all(requests)
            .await
            .into_iter()
            .flatten()
            .filter(|answer| answer.release == RELEASE)
            .collect();

        for (at, group) in groups.iter().enumerate() {
            let ours = groups.store().span_hashes(group.id().group(), since[at]);
            let theirs: Vec<BTreeMap<u64, u64>> =
                answers.iter().filter_map(|answer| spans(answer, at, ours.migrated_at)).collect();
            let comparison = compare(group, &ours.spans, &theirs);

            since[at] = comparison.since.unwrap_or(since[at]);
            if let Some((span, verdict)) = comparison.difference {
                differences.inc();
                report(group, span, verdict).await;
            }
        }
    }
}

/// The hashes of one group by span, if they are comparable with this node's.
fn spans(answer: &SpanHashesReply, at: usize, migrated_at: u64) -> Option<BTreeMap<u64, u64>> {
    let group = answer.groups.get(at).filter(|group| group.migrated_at == migrated_at)?;
    Some(group.spans.iter().copied().zip(group.hashes.iter().copied()).collect())
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Verdict {
    Same,
    /// A quorum of all voters has a different hash.
    Diverged,
    /// A quorum has this node's hash, and another member does not.
    PeerDiverged,
    Undecided,
}

fn decide(ours: u64, theirs: &[u64], voters: usize) -> Verdict {
    let count = |hash: u64| theirs.iter().filter(|their| **their == hash).count();
    if count(ours) == theirs.len() {
        return Verdict::Same;
    }
    if theirs.iter().any(|their| *their != ours && 2 * count(*their) > voters) {
        return Verdict::Diverged;
    }
    if 2 * (count(ours) + 1) > voters { Verdict::PeerDiverged } else { Verdict::Undecided }
}

#[derive(Debug, Default)]
struct Comparison {
    /// The first span that has not been compared with all voters.
    since: Option<u64>,
    /// The first span that differs.
    difference: Option<(u64, Verdict)>,
}

fn compare(group: &Group, ours: &[SpanHash], theirs: &[BTreeMap<u64, u64>]) -> Comparison {
    let voters = group.voters().len();
    let mut comparison = Comparison::default();
    for SpanHash { span, hash } in ours {
        let theirs: Vec<u64> = theirs.iter().filter_map(|their| their.get(span).copied()).collect();
        let verdict = decide(*hash, &theirs, voters);
        if verdict != Verdict::Same {
            comparison.difference = Some((*span, verdict));
            // Report it once, unless further members may still decide it.
            if verdict != Verdict::Undecided {
                comparison.since = Some(span + 1);
            }
            return comparison;
        }

        if theirs.len() + 1 >= voters && comparison.since.is_none_or(|since| since == *span) {
            comparison.since = Some(span + 1);
        }
    }
    comparison
}

async fn report(member: &Group, span: u64, verdict: Verdict) {
    let group = member.id();
    match verdict {
        Verdict::Same => {}
        Verdict::PeerDiverged => {
            tracing::error!(
                group = group.get(),
                span,
                "another replica's rows differ from those of a quorum"
            );
        }
        Verdict::Undecided => {
            tracing::error!(
                group = group.get(),
                span,
                "replicas have diverged, and no quorum agrees on the rows"
            );
        }
        Verdict::Diverged => member.condemn(Divergence::Rows { group, span }).await,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quorum_of_all_voters_is_right() {
        assert_eq!(decide(1, &[], 3), Verdict::Same);
        assert_eq!(decide(1, &[1, 1], 3), Verdict::Same);
        assert_eq!(decide(1, &[2, 2], 3), Verdict::Diverged);
        assert_eq!(decide(1, &[1, 2], 3), Verdict::PeerDiverged);
        assert_eq!(decide(1, &[2], 3), Verdict::Undecided);
        assert_eq!(decide(1, &[2, 3], 3), Verdict::Undecided);
        assert_eq!(decide(1, &[2, 2, 1], 5), Verdict::Undecided);
        assert_eq!(decide(1, &[2, 2, 2, 1], 5), Verdict::Diverged);
    }
}
