//! Groups of stuck work: read from a shard's index, its quarantines and its task queues, and merged over all shards.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use everlog_proto::inspect::v1::{Cause, Problem, Wait};
use everlog_state::base::{
    codec::Proto,
    rows::{self, Kind},
};
use everlog_types::{
    id::{BlockId, NamespaceId},
    time::Time,
};
use serde::{Deserialize, Serialize};

use super::queued;
use crate::{
    derived::{
        Version,
        problem::{
            self, Group,
            rows::{GroupCount, group_key},
        },
    },
    entity::{Entity, quarantine::Quarantine},
    queue::{QueueKey, QueueKind, Status},
    visibility::{QUEUED_TASK, Stored, quoted, scan},
    workflow::read,
};

/// Maximum number of groups that are read for one cause of one namespace in a block. They are in the order of their
/// hashes, so all blocks read much the same ones.
const BLOCK_GROUPS_MAX: usize = 256;
/// Maximum number of groups of one cause in a result.
const GROUPS_PER_CAUSE_MAX: usize = 50;
/// A filter that lists workflow ids is dropped beyond this size.
const FILTER_BYTES_MAX: usize = 16 << 10;

/// The problems of a part of the cluster. Their `namespace` is still its id, and their waits have no sentences yet.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Found {
    pub problems: Vec<Proto<Problem>>,
    pub is_truncated: bool,
}

impl Found {
    /// Reads the problems in the states of runs. The cost depends on the number of groups, not of runs.
    pub fn in_index(stored: &dyn Stored, blocks: &[BlockId], namespace_ids: &BTreeSet<NamespaceId>) -> Found {
        let mut found = Found::default();
        let mut counts = BTreeMap::<(NamespaceId, Group), u64>::new();
        for &block in blocks {
            for namespace_id in scan::namespaces(stored, block, Kind::ProblemCount, namespace_ids) {
                for GroupCount { group, runs } in found.read_counts(stored, block, &namespace_id) {
                    *counts.entry((namespace_id.clone(), group)).or_default() += runs;
                }
            }
        }

        let mut counts: Vec<_> = counts.into_iter().collect();
        found.is_truncated |= keep_largest(&mut counts, |((id, group), runs)| (group.cause, *runs, id));
        let problem = |((namespace_id, group), runs)| with_oldest(stored, blocks, namespace_id, group, runs);
        found.problems.extend(counts.into_iter().map(problem).map(Proto));
        found
    }

    fn read_counts(
        &mut self,
        stored: &dyn Stored,
        block: BlockId,
        namespace_id: &NamespaceId,
    ) -> Vec<GroupCount> {
        let start = rows::namespace_start(block, Kind::ProblemCount, namespace_id);
        let mut counts = Vec::new();
        let mut scan = scan::with_prefix(stored, &start);
        let mut per_cause = BTreeMap::new();
        while let Some((key, row)) = scan.next() {
            if increment(&mut per_cause, key[start.len()]) > BLOCK_GROUPS_MAX {
                self.is_truncated = true;
                // Skips to the next cause.
                scan = stored.scan(rows::end_of(&key[..=start.len()]), rows::end_of(&start));
            } else {
                counts.extend(GroupCount::decode(&row));
            }
        }
        counts
    }

    pub fn add_quarantine(&mut self, quarantine: &Quarantine) {
        let (kind, namespace_id, id) = quarantine.entity.named();
        let workflow_id = matches!(quarantine.entity, Entity::Workflow(_)).then_some(id);
        self.problems.push(Proto(Problem {
            namespace: namespace_id.to_string(),
            cause: Cause::Quarantined.into(),
            detail: kind.to_owned(),
            count: 1,
            filter: workflow_id.as_ref().map(|id| format!("{ID_LIST}{})", quoted(id))).unwrap_or_default(),
            workflow_id: workflow_id.unwrap_or_default(),
            wait: Some(super::of_quarantine(quarantine)),
            ..Problem::default()
        }));
    }

    pub fn add_queue(&mut self, key: &QueueKey, Status { cause, state, oldest }: Status) {
        let Some(task) = oldest else { return };
        let detail = queued::name(key);
        let is_stored = key.kind != QueueKind::Nexus;
        let run = (is_stored && !task.key.task.is_standalone()).then_some(&task.key.run);

        self.problems.push(Proto(Problem {
            namespace: key.namespace_id.to_string(),
            cause: cause.into(),
            count: state.backlog,
            filter: if is_stored { format!("{QUEUED_TASK} = {}", quoted(&detail)) } else { String::new() },
            detail,
            workflow_id: run.map(|run| run.workflow.workflow_id.to_string()).unwrap_or_default(),
            run_id: run.map(|run| run.run_id.to_string()).unwrap_or_default(),
            wait: Some(Wait {
                cause: cause.into(),
                since: Some(task.queued_at.proto()),
                queue: Some(state),
                ..Wait::default()
            }),
            ..Problem::default()
        }));
    }

    /// Joins equal groups, and keeps the largest of each cause.
    pub fn merge(parts: impl IntoIterator<Item = Found>) -> Found {
        let mut groups = BTreeMap::new();
        let mut is_truncated = false;
        for part in parts {
            is_truncated |= part.is_truncated;
            for Proto(new) in part.problems {
                let key = (
                    new.cause,
                    [&new.namespace, &new.workflow_type, &new.activity, &new.detail].map(String::clone),
                );
                let joined = match groups.remove(&key) {
                    Some(known) => join(new, known),
                    None => new,
                };
                groups.insert(key, joined);
            }
        }

        let mut problems: Vec<_> = groups.into_values().map(Proto).collect();
        is_truncated |= keep_largest(&mut problems, |it| (it.cause, it.count, &it.namespace));
        Found { problems, is_truncated }
    }

    /// Drops the groups that only wait for their turn, unless the oldest has done so for `min_age`.
    pub fn drop_recent(&mut self, now: Time, min_age: Duration) {
        let takes_turns =
            |cause| matches!(cause, Cause::Backlog | Cause::RateLimit | Cause::ConcurrencyLimit);
        self.problems.retain(|it| !takes_turns(it.cause()) || now.since(since(it)) >= min_age);
    }
}

/// The start of the filter of quarantined workflows. No attribute marks them, because their rows cannot be changed.
const ID_LIST: &str = "WorkflowId IN (";

fn join(one: Problem, other: Problem) -> Problem {
    let (mut older, newer) = if since(&one) <= since(&other) { (one, other) } else { (other, one) };
    older.count += newer.count;
    if older.cause() == Cause::Quarantined {
        let ids = older.filter.strip_suffix(')').zip(newer.filter.strip_prefix(ID_LIST));
        let filter = ids.map(|(first, rest)| format!("{first}, {rest}"));
        older.filter = filter.filter(|it| it.len() <= FILTER_BYTES_MAX).unwrap_or_default();
    }
    older
}

fn since(problem: &Problem) -> Time {
    problem.wait.as_ref().and_then(|wait| wait.since.as_ref()).map_or(Time::NEVER, Time::from_proto)
}

/// Keeps the largest groups of each cause, taking them from the namespaces in turn, and sorts them. `describe` returns
/// the cause, count and namespace of a group. Returns whether any was dropped.
fn keep_largest<T>(groups: &mut Vec<T>, describe: impl Fn(&T) -> (i32, u64, &str)) -> bool {
    let order = |group: &T| (describe(group).0, Reverse(describe(group).1));
    let all = groups.len();
    groups.sort_by_key(order);

    let mut turns = BTreeMap::new();
    let with_turn =
        |group: T| (increment(&mut turns, (describe(&group).0, describe(&group).2.to_owned())), group);
    let mut in_turn: Vec<_> = groups.drain(..).map(with_turn).collect();
    in_turn.sort_by_key(|(turn, _)| *turn);
    groups.extend(in_turn.into_iter().map(|(_, group)| group));

    let mut kept = BTreeMap::new();
    groups.retain(|group| increment(&mut kept, describe(group).0) <= GROUPS_PER_CAUSE_MAX);
    groups.sort_by_key(order);
    groups.len() < all
}

fn increment<K: Ord>(counts: &mut BTreeMap<K, usize>, key: K) -> usize {
    *counts.entry(key).and_modify(|count| *count += 1).or_insert(1)
}

fn with_oldest(
    stored: &dyn Stored,
    blocks: &[BlockId],
    namespace_id: NamespaceId,
    group: Group,
    count: u64,
) -> Problem {
    let first_of = |block: &BlockId| {
        let start = group_key(Kind::Problem, *block, &namespace_id, &group);
        Some(scan::with_prefix(stored, &start).next()?.0[start.len()..].to_vec())
    };
    let oldest = blocks
        .iter()
        .filter_map(first_of)
        .min()
        .and_then(|rest| rows::parse_ranked_run(&namespace_id, &rest));

    // The run may have gone on since its row was read.
    let wait = oldest.as_ref().and_then(|run| {
        let run = read::execution(stored, run)?;
        // During a rebuild, the run may be in the group of any version.
        let oldest = Version::ALL.iter().find_map(|version| problem::of(&run, *version).remove(&group))?;
        super::of_problem(&run, group.cause, oldest.event_id)
    });

    Problem {
        namespace: namespace_id.to_string(),
        filter: group.filter(),
        cause: group.cause,
        workflow_type: group.workflow_type,
        activity: group.activity,
        detail: group.detail,
        count,
        workflow_id: oldest.as_ref().map(|run| run.workflow.workflow_id.to_string()).unwrap_or_default(),
        run_id: oldest.map(|run| run.run_id.to_string()).unwrap_or_default(),
        wait,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_namespace_with_many_groups_hides_no_other() {
        let mut groups: Vec<_> =
            (2..100).map(|count| (count, "loud".to_owned())).chain([(1, "quiet".to_owned())]).collect();
        assert!(keep_largest(&mut groups, |(count, namespace)| (0, *count, namespace)));
        assert_eq!(
            (groups.len(), groups[0].0, groups[GROUPS_PER_CAUSE_MAX - 1].0),
            (GROUPS_PER_CAUSE_MAX, 99, 1)
        );
    }
}
