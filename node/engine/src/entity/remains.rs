//! The contents of a deleted namespace, for its purge.
//!
//! They are found by their primary rows, since no list shows a closed schedule or a ticket. All
//! other rows of a namespace are deleted with one of these, except for its audit records, which
//! outlive it.

use everlog_state::{
    base::rows::{self, Kind},
    semaphore::{SemaphoreSlot, Ticket},
    standalone,
    workflow::import_marks::ImportMark,
};
use everlog_types::{
    id::{BlockId, NamespaceId},
    key::{RunKey, StandaloneKind, WorkflowKey},
};

use crate::{
    deployment::DeploymentKey,
    schedule::ScheduleKey,
    standalone::{StandaloneKey, StandaloneRun},
    visibility::Stored,
};

/// Something that a namespace still stores.
#[derive(Clone, Debug, PartialEq)]
pub enum Remains {
    Run(RunKey),
    Schedule(ScheduleKey),
    Standalone(StandaloneRun),
    Deployment(DeploymentKey),
    Ticket(Ticket),
    /// The draft of a reset.
    Draft,
    EventLog(BlockId),
    ImportMark(ImportMark),
}

/// The kind of [`Remains`] that the rows with a prefix hold.
#[derive(Clone, Copy)]
enum Holds {
    Runs,
    Schedules,
    Standalones(StandaloneKind),
    Deployments,
    Tickets,
    Drafts,
    EventLog(BlockId),
    ImportMarks(BlockId),
}

/// Up to `limit` remains in these blocks whose row keys follow `after`, each with that key, in key
/// order.
pub fn find(
    stored: &impl Stored,
    blocks: &[BlockId],
    namespace_id: &NamespaceId,
    after: &[u8],
    limit: usize,
) -> Vec<(Vec<u8>, Remains)> {
    let mut all = Vec::from_iter(blocks.iter().flat_map(|it| prefixes(stored, *it, namespace_id)));
    all.sort_by(|(own, _), (other, _)| own.cmp(other));

    let first = [after, &[0]].concat();
    let in_prefix = |(prefix, holds): (Vec<u8>, Holds)| {
        let (skipped, to) = (prefix.len(), rows::end_of(&prefix));
        let from = prefix.max(first.clone());
        let found = (from < to).then(|| stored.scan(from, to)).into_iter().flatten();
        found.filter_map(move |(key, value)| {
            let remains = holds.parse(namespace_id, &key[skipped..], &value)?;
            Some((key, remains))
        })
    };
    all.into_iter().flat_map(in_prefix).take(limit).collect()
}

fn prefixes(
    stored: &impl Stored,
    block: BlockId,
    namespace_id: &NamespaceId,
) -> Vec<(Vec<u8>, Holds)> {
    let of_block = |kind| rows::namespace_start(block, kind, namespace_id);
    let mut prefixes = vec![
        (of_block(Kind::Deployment), Holds::Deployments),
        (of_block(Kind::Semaphore), Holds::Tickets),
        (of_block(Kind::Draft), Holds::Drafts),
        (of_block(Kind::EventLogHead), Holds::EventLog(block)),
        (of_block(Kind::ImportMark), Holds::ImportMarks(block)),
    ];

    // Every state is charged to a counter of its block. One seek thus spares four in each slot.
    let counters = of_block(Kind::Usage);
    if stored.scan(counters.clone(), rows::end_of(&counters)).next().is_none() {
        return prefixes;
    }

    for slot in block.slots() {
        let [activities, operations] =
            standalone::rows::namespace_starts(slot, Kind::Standalone, namespace_id);
        prefixes.extend([
            (rows::namespace_start(slot, Kind::Schedule, namespace_id), Holds::Schedules),
            (rows::namespace_start(slot, Kind::Execution, namespace_id), Holds::Runs),
            (activities, Holds::Standalones(StandaloneKind::Activity)),
            (operations, Holds::Standalones(StandaloneKind::Operation)),
        ]);
    }
    prefixes
}

impl Holds {
    /// `tail` is the part of a row's key that follows the namespace.
    fn parse(self, namespace_id: &NamespaceId, tail: &[u8], value: &[u8]) -> Option<Remains> {
        let (id, rest) = rows::take_text(tail).unwrap_or_default();
        let run_id = || Some(rows::take_text(rest)?.0);
        Some(match self {
            Holds::Runs => Remains::Run(WorkflowKey::new(namespace_id, id).run(run_id()?)),
            Holds::Schedules => Remains::Schedule(ScheduleKey::new(namespace_id, id)),
            Holds::Standalones(kind) => {
                Remains::Standalone(StandaloneKey::new(kind, namespace_id, id).run(run_id()?))
            }
            // The rows of its versions follow the head of a deployment.
            Holds::Deployments if !rest.is_empty() => return None,
            Holds::Deployments => Remains::Deployment(DeploymentKey::new(namespace_id, id)),
            Holds::Tickets => Remains::Ticket(SemaphoreSlot::decode(value).ok()?.ticket),
            Holds::Drafts => Remains::Draft,
            Holds::EventLog(block) => Remains::EventLog(block),
            Holds::ImportMarks(block) => Remains::ImportMark(ImportMark {
                namespace_id: namespace_id.clone(),
                block,
                hashes: tail.try_into().ok()?,
            }),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        base::limits::Limits, schedule::request::ScheduleRequest, testing::Scenario,
        workflow::request::Request,
    };

    #[test]
    fn no_row_is_left_once_all_remains_are_deleted() {
        let mut scenario = Scenario::new(Limits::default());
        let lines = "start open; start closed; terminate closed; schedule job every=60s; \
                     schedule deleted every=60s; unschedule deleted";
        lines.split(';').for_each(|line| scenario.step(line));
        let namespace_id = scenario.key("open").namespace_id;
        let blocks = Vec::from_iter(BlockId::all());
        assert_eq!(find(&scenario.tables, &blocks, &"other".into(), &[], usize::MAX), []);

        let all = find(&scenario.tables, &blocks, &namespace_id, &[], usize::MAX);
        assert_eq!(all.len(), 4, "{all:?}");
        assert_eq!(find(&scenario.tables, &blocks, &namespace_id, &all[0].0, 2), all[1..3]);

        for (_, remains) in all {
            let deleted = match remains {
                Remains::Run(run) => {
                    let delete = Request::Delete { run_id: run.run_id.to_string() };
                    scenario.request(&run.workflow.workflow_id, delete)
                }
                Remains::Schedule(key) => {
                    scenario.request_schedule(key.schedule_id(), ScheduleRequest::Purge)
                }
                other => panic!("{other:?}"),
            };
            deleted.unwrap();
        }

        let mut named = Vec::new();
        rows::push_text(&mut named, &namespace_id);
        let is_own = |key: &&Vec<u8>| key.windows(named.len()).any(|it| it == named);
        assert_eq!(scenario.tables.rows().keys().find(is_own), None);
    }
}
