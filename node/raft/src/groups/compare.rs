//! Members that applied the same entries have written the same rows. Each of them looks whether that is so.
//!
//! What a majority has written is right, since clients were answered from it. A member that has written something else
//! is condemned by itself: its node ends, and the others fill it again after its next start. It does not matter
//! whether memory, a processor or a bug of ours was at fault.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use everlog_proto::cluster::{GroupSpans, SpanHashesReply, SpanHashesRequest};
use everlog_raft_store::SpanHash;
use prometheus_client::metrics::counter::Counter;

use super::{Group, Groups};
use crate::transport::Peers;
use everlog_common::metrics::Metrics;

/// Members of different releases may store the same thing in different bytes, so they are not compared.
const RELEASE: &str = env!("CARGO_PKG_VERSION");

/// What this member says of itself.
pub(super) fn span_hashes(groups: &Groups, request: &SpanHashesRequest) -> SpanHashesReply {
    let since = request.since.iter().copied().chain(std::iter::repeat(0));
    let spans = groups.iter().zip(since).map(|(group, since)| {
        let found = groups.store().span_hashes(group.id(), since);
        GroupSpans {
            spans: found.iter().map(|found| found.span).collect(),
            hashes: found.iter().map(|found| found.hash).collect(),
        }
    });
    SpanHashesReply { groups: spans.collect(), release: RELEASE.to_owned() }
}

/// Compares for ever.
pub async fn compare_rows(groups: Groups, peers: Peers, every: Duration, metrics: &Metrics) {
    let differences = Counter::<u64, AtomicU64>::default();
    let help = "Times that members were seen to have written different rows";
    metrics.register(|registry| registry.register("everlog_rows_differ", help, differences.clone()));
    let me = peers.identity().node_id;
    let mut since = vec![0; groups.iter().count()];
    loop {
        tokio::time::sleep(every).await;
        let others = groups.members().into_keys().filter(|node| *node != me);
        let asked = others.map(|node| peers.span_hashes(node, SpanHashesRequest { since: since.clone() }));
        let answers: Vec<SpanHashesReply> = futures::future::join_all(asked)
            .await
            .into_iter()
            .flatten()
            .filter(|answer| answer.release == RELEASE)
            .collect();
        for (at, group) in groups.iter().enumerate() {
            let theirs: Vec<BTreeMap<u64, u64>> =
                answers.iter().filter_map(|answer| spans(answer, at)).collect();
            let ours = groups.store().span_hashes(group.id(), since[at]);
            let looked = look(group, &ours, &theirs);
            since[at] = looked.since.unwrap_or(since[at]);
            if let Some((span, verdict)) = looked.difference {
                differences.inc();
                tell(group, span, verdict).await;
            }
        }
    }
}

fn spans(answer: &SpanHashesReply, at: usize) -> Option<BTreeMap<u64, u64>> {
    let group = answer.groups.get(at)?;
    Some(group.spans.iter().copied().zip(group.hashes.iter().copied()).collect())
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Verdict {
    Same,
    /// A majority of all voters has written something else.
    WrongHere,
    /// A majority has written the same as this member, and somebody has not.
    WrongElsewhere,
    Undecided,
}

fn judge(ours: u64, theirs: &[u64], voters: usize) -> Verdict {
    let count = |hash: u64| theirs.iter().filter(|their| **their == hash).count();
    if count(ours) == theirs.len() {
        return Verdict::Same;
    }
    if theirs.iter().any(|their| *their != ours && 2 * count(*their) > voters) {
        return Verdict::WrongHere;
    }
    if 2 * (count(ours) + 1) > voters { Verdict::WrongElsewhere } else { Verdict::Undecided }
}

#[derive(Debug, Default)]
struct Looked {
    /// What comes before was compared with everybody.
    since: Option<u64>,
    /// The first that was found.
    difference: Option<(u64, Verdict)>,
}

fn look(group: &Group, ours: &[SpanHash], theirs: &[BTreeMap<u64, u64>]) -> Looked {
    let voters = group.voters().len();
    let mut looked = Looked::default();
    for SpanHash { span, hash } in ours {
        let theirs: Vec<u64> = theirs.iter().filter_map(|their| their.get(span).copied()).collect();
        let verdict = judge(*hash, &theirs, voters);
        if verdict != Verdict::Same {
            looked.difference = Some((*span, verdict));
            // It is said once, unless more members may still tell who is right.
            if verdict != Verdict::Undecided {
                looked.since = Some(span + 1);
            }
            return looked;
        }
        if theirs.len() + 1 >= voters && looked.since.is_none_or(|since| since == *span) {
            looked.since = Some(span + 1);
        }
    }
    looked
}

async fn tell(member: &Group, span: u64, verdict: Verdict) {
    let group = member.id();
    match verdict {
        Verdict::Same => {}
        Verdict::WrongElsewhere => {
            tracing::error!(group, span, "a member has written other rows than this one and a majority");
        }
        Verdict::Undecided => {
            tracing::error!(
                group,
                span,
                "members have written different rows, and no majority tells which are right"
            );
        }
        Verdict::WrongHere => {
            member
                .condemn(format!("most members have written other rows in group {group}, span {span}"))
                .await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quorum_of_all_voters_is_right() {
        assert_eq!(judge(1, &[], 3), Verdict::Same);
        assert_eq!(judge(1, &[1, 1], 3), Verdict::Same);
        assert_eq!(judge(1, &[2, 2], 3), Verdict::WrongHere);
        assert_eq!(judge(1, &[1, 2], 3), Verdict::WrongElsewhere);
        assert_eq!(judge(1, &[2], 3), Verdict::Undecided);
        assert_eq!(judge(1, &[2, 3], 3), Verdict::Undecided);
        assert_eq!(judge(1, &[2, 2, 1], 5), Verdict::Undecided);
        assert_eq!(judge(1, &[2, 2, 2, 1], 5), Verdict::WrongHere);
    }
}
