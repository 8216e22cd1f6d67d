//! Groups of stuck work: read from a shard's index, its quarantines, its task queues and the
//! rejected calls, and merged over all shards.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use everlog_proto::inspect::v1::{Cause, Problem, SlotHolder, Wait};
use everlog_state::{
    base::{
        codec::Proto,
        rows::{self, Kind},
    },
    schedule::state::ScheduleKey,
};
use everlog_types::{
    id::{BlockId, NamespaceId},
    time::Time,
};
use serde::{Deserialize, Serialize};

use super::{queued, rejections::Rejection, schedule, worker};
use crate::{
    base::text::truncated,
    derived::{
        Version,
        problem::{
            self, Group,
            rows::{GroupCount, group_key},
        },
    },
    entity::{Entity, quarantine::Quarantine},
    queue::{QueueKey, QueueKind, Status},
    visibility::{PROBLEM, QUEUED_TASK, Stored, quoted, scan},
    workflow::read,
};

/// The `min_age` of a request that has none.
pub const MIN_AGE_DEFAULT: Duration = Duration::from_secs(10);
/// Maximum number of groups that are read for one cause of one namespace in a block. They are in
/// the order of their hashes, so all blocks read much the same ones.
const BLOCK_GROUPS_MAX: usize = 256;
/// Maximum number of groups of one cause in a result.
const GROUPS_PER_CAUSE_MAX: usize = 50;
/// The same for the groups of long-running activities, of which most are no problem.
const WORKERS_MAX: usize = 1_000;
/// Maximum size of the workflow types that a group names, and of the error in its detail.
const TEXT_BYTES_MAX: usize = 200;
/// A filter that lists workflow ids is dropped beyond this size.
const FILTER_BYTES_MAX: usize = 16 << 10;

/// The problems of a part of the cluster. Their `namespace` is still its id, and their waits have
/// no sentences yet.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Found {
    pub problems: Vec<Proto<Problem>>,
    pub is_truncated: bool,
}

impl Found {
    /// Reads the problems in the states of runs, with those of the `rejections` that explain
    /// something. The cost depends on the number of groups, not of runs.
    pub fn in_index(
        stored: &dyn Stored,
        blocks: &[BlockId],
        namespace_ids: &BTreeSet<NamespaceId>,
        rejections: &[Rejection],
    ) -> Found {
        let mut found = Found::default();
        let mut counts = BTreeMap::<(NamespaceId, Group), u64>::new();
        for &block in blocks {
            for namespace_id in scan::namespaces(stored, block, Kind::ProblemCount, namespace_ids) {
                for GroupCount { group, runs } in found.read_counts(stored, block, &namespace_id) {
                    *counts.entry((namespace_id.clone(), group)).or_default() += runs;
                }
            }
        }

        for rejection in rejections {
            for group in found.add_rejection(stored, rejection) {
                let key = (rejection.workflow.namespace_id.clone(), group);
                counts.entry(key).and_modify(|runs| *runs = runs.saturating_sub(1));
            }
        }

        let mut counts: Vec<_> = counts.into_iter().filter(|(_, runs)| *runs > 0).collect();
        found.is_truncated |=
            keep_largest(&mut counts, |((id, group), runs)| (group.cause, *runs, id));
        let problem =
            |((namespace_id, group), runs)| with_oldest(stored, blocks, namespace_id, group, runs);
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

    /// Returns the groups of timeouts that the workflow is in only because of the rejection.
    fn add_rejection(&mut self, stored: &dyn Stored, rejection: &Rejection) -> Vec<Group> {
        let workflow = &rejection.workflow;
        let run_id =
            stored.get(&rows::current_key(workflow)).and_then(|id| String::from_utf8(id).ok());
        let Some(run) = run_id.and_then(|id| read::execution(stored, &workflow.clone().run(&id)))
        else {
            return Vec::new();
        };
        let Some(wait) = rejection.wait(&run) else { return Vec::new() };

        self.problems.push(Proto(Problem {
            namespace: workflow.namespace_id.to_string(),
            cause: wait.cause,
            workflow_type: run.workflow_type().to_owned(),
            detail: rejection.method.clone(),
            count: 1,
            filter: format!("{ID_LIST}{})", quoted(&workflow.workflow_id)),
            workflow_id: workflow.workflow_id.to_string(),
            run_id: run.run_id().to_owned(),
            wait: Some(wait),
            ..Problem::default()
        }));

        let groups = problem::of(&run, Version::LATEST).into_keys();
        groups
            .filter(|group| {
                rejection.explains(
                    &run,
                    Cause::try_from(group.cause).unwrap_or_default(),
                    &group.activity,
                )
            })
            .collect()
    }

    pub fn add_quarantine(&mut self, quarantine: &Quarantine) {
        let (kind, namespace_id, id) = quarantine.entity.named();
        let workflow_id = matches!(quarantine.entity, Entity::Workflow(_)).then_some(id);
        self.problems.push(Proto(Problem {
            namespace: namespace_id.to_string(),
            cause: Cause::Quarantined.into(),
            detail: kind.to_owned(),
            count: 1,
            filter: workflow_id
                .as_ref()
                .map(|id| format!("{ID_LIST}{})", quoted(id)))
                .unwrap_or_default(),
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
            filter: if is_stored {
                format!("{QUEUED_TASK} = {}", quoted(&detail))
            } else {
                String::new()
            },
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
                // An outage of a dependency is the same for all types of workflows.
                let is_of_dependency = matches!(
                    new.cause(),
                    Cause::CallRejected
                        | Cause::ActivityFailing
                        | Cause::LocalActivityFailing
                        | Cause::NexusOperationFailing
                );
                let workflow_type = if is_of_dependency { "" } else { &new.workflow_type };
                let key = (
                    new.cause,
                    [&new.namespace, workflow_type, &new.activity, &new.detail].map(str::to_owned),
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

    /// Drops the groups that are usually transient, unless the oldest has lasted for `min_age`.
    pub fn drop_recent(&mut self, now: Time, min_age: Duration) {
        use Cause::*;
        let is_transient = |cause| {
            matches!(
                cause,
                CallRejected
                    | Backlog
                    | RateLimit
                    | ConcurrencyLimit
                    | CancellationPending
                    | UpdateUnfinished
                    | ScheduleBlocked
            )
        };
        self.problems.retain(|it| !is_transient(it.cause()) || now.since(since(it)) >= min_age);
    }

    /// The waits of the groups of long-running activities, with their namespaces, for
    /// [`worker::assess`].
    pub fn long_running(&mut self) -> impl Iterator<Item = (NamespaceId, &mut Wait)> {
        let groups = self.problems.iter_mut().filter(|it| it.cause() == Cause::ActivityRunning);
        groups.filter_map(|Proto(it)| Some((it.namespace.as_str().into(), it.wait.as_mut()?)))
    }

    /// The groups of long-running activities in a namespace.
    pub fn holders(&self, namespace_id: &str) -> Vec<SlotHolder> {
        let holder = |group: &Proto<Problem>| {
            let wait = group.wait.as_ref()?;
            Some(SlotHolder {
                worker: wait.worker.clone(),
                count: group.count,
                workflow_id: group.workflow_id.clone(),
                activity_type: wait.name.clone(),
                since: wait.since,
            })
        };
        let groups = self
            .problems
            .iter()
            .filter(|it| it.cause() == Cause::ActivityRunning && it.namespace == namespace_id);
        groups.filter_map(holder).collect()
    }

    /// Makes the merged groups into problems, once their workers are assessed.
    pub fn conclude(mut self) -> Found {
        for place in 0..self.problems.len() {
            let problem = &self.problems[place];
            if problem.wait.as_ref().is_some_and(worker::lacks_slot) {
                let holders = self.holders(&problem.namespace);
                worker::add_holders(
                    self.problems[place].0.wait.as_mut().expect("it lacks a slot"),
                    &holders,
                );
            }
        }

        for Proto(problem) in &mut self.problems {
            let Some(wait) = &problem.wait else { continue };
            problem.cause = wait.cause;
            if let Some(worker) = &wait.worker {
                problem.activity = String::new();
                problem.detail = format!("{} on activity:{}", worker.identity, worker.task_queue);
            } else if (Cause::CallRejected..=Cause::WorkflowFailing).contains(&wait.cause())
                || wait.cause() == Cause::WorkflowFailed
            {
                problem.detail =
                    truncated(wait.error.trim().lines().next().unwrap_or_default(), TEXT_BYTES_MAX);
            }
        }

        self.problems.retain(|it| it.cause() != Cause::ActivityRunning);
        self.is_truncated |=
            keep_largest(&mut self.problems, |it| (it.cause, it.count, &it.namespace));
        self
    }
}

/// The start of a filter for workflows that no attribute marks: quarantined ones, and those with a
/// rejected call.
const ID_LIST: &str = "WorkflowId IN (";

fn join(one: Problem, other: Problem) -> Problem {
    let (mut older, newer) = if since(&one) <= since(&other) { (one, other) } else { (other, one) };
    older.count += newer.count;

    if older.workflow_type != newer.workflow_type {
        let types: BTreeSet<_> =
            older.workflow_type.split(", ").chain(newer.workflow_type.split(", ")).collect();
        older.workflow_type = truncated(&Vec::from_iter(types).join(", "), TEXT_BYTES_MAX);
    }
    if older.filter != newer.filter {
        older.filter = union(&older.filter, &newer.filter)
            .filter(|it| it.len() <= FILTER_BYTES_MAX)
            .unwrap_or_default();
    }
    older
}

/// The filter that selects what either selects. `None` if one is empty.
fn union(one: &str, other: &str) -> Option<String> {
    if one.is_empty() || other.is_empty() {
        return None;
    }
    if let Some((first, rest)) = one.strip_suffix(')').zip(other.strip_prefix(ID_LIST)) {
        return Some(format!("{first}, {rest}"));
    }

    let is_separator = |c: char| !c.is_ascii_alphanumeric();
    let words = one.split(is_separator).chain(other.split(is_separator));
    let groups: BTreeSet<_> =
        words.filter(|word| !["", PROBLEM, "IN"].contains(word)).map(quoted).collect();
    Some(format!("{PROBLEM} IN ({})", Vec::from_iter(groups).join(", ")))
}

fn since(problem: &Problem) -> Time {
    problem.wait.as_ref().and_then(|wait| wait.since.as_ref()).map_or(Time::NEVER, Time::from_proto)
}

/// Keeps the largest groups of each cause, taking them from the namespaces in turn, and sorts them.
/// `describe` returns the cause, count and namespace of a group. Returns whether any was dropped.
fn keep_largest<T>(groups: &mut Vec<T>, describe: impl Fn(&T) -> (i32, u64, &str)) -> bool {
    let order = |group: &T| (describe(group).0, Reverse(describe(group).1));
    let all = groups.len();
    groups.sort_by_key(order);

    let mut turns = BTreeMap::new();
    let with_turn = |group: T| {
        (increment(&mut turns, (describe(&group).0, describe(&group).2.to_owned())), group)
    };
    let mut in_turn: Vec<_> = groups.drain(..).map(with_turn).collect();
    in_turn.sort_by_key(|(turn, _)| *turn);
    groups.extend(in_turn.into_iter().map(|(_, group)| group));

    let mut kept = BTreeMap::new();
    let kept_max = |cause| {
        if cause == Cause::ActivityRunning as i32 { WORKERS_MAX } else { GROUPS_PER_CAUSE_MAX }
    };
    groups.retain(|group| increment(&mut kept, describe(group).0) <= kept_max(describe(group).0));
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

    if let Some(oldest) = oldest.as_ref().filter(|oldest| oldest.run_id.is_empty()) {
        let key = ScheduleKey::new(&namespace_id, &oldest.workflow.workflow_id);
        let wait = schedule::read(stored, &key).map(|state| schedule::wait(&state).wait.0);
        return Problem {
            namespace: namespace_id.to_string(),
            cause: group.cause,
            detail: group.detail,
            count,
            schedule_id: key.schedule_id().to_owned(),
            wait: wait.filter(|wait| wait.cause == group.cause),
            ..Problem::default()
        };
    }

    // The run may have gone on since its row was read.
    let wait = oldest.as_ref().and_then(|run| {
        let run = read::execution(stored, run)?;
        // During a rebuild, the run may be in the group of any version.
        let oldest =
            Version::ALL.iter().find_map(|version| problem::of(&run, *version).remove(&group))?;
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
        workflow_id: oldest
            .as_ref()
            .map(|run| run.workflow.workflow_id.to_string())
            .unwrap_or_default(),
        run_id: oldest.map(|run| run.run_id.to_string()).unwrap_or_default(),
        wait,
        ..Problem::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_namespace_with_many_groups_hides_no_other() {
        let mut groups: Vec<_> = (2..100)
            .map(|count| (count, "loud".to_owned()))
            .chain([(1, "quiet".to_owned())])
            .collect();
        assert!(keep_largest(&mut groups, |(count, namespace)| (0, *count, namespace)));
        assert_eq!(
            (groups.len(), groups[0].0, groups[GROUPS_PER_CAUSE_MAX - 1].0),
            (GROUPS_PER_CAUSE_MAX, 99, 1)
        );
    }
}
