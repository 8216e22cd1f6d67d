//! Compares an active namespace with its source.
//!
//! No pass can see a write that follows it, and a quiet source proves nothing. So after the
//! activation, which ends the downtime, every run that was open is compared with the revision at
//! which it was copied, and the settings, schedules and deployments with their [`digests`].

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet, HashMap},
};

use anyhow::{Context as _, Result, bail};
use everlog_engine::workflow::decide::import::is_timer_driven;
use everlog_proto::{
    api::{
        common::v1::WorkflowExecution,
        enums::v1::EventType,
        history::v1::{HistoryEvent, history_event::Attributes},
    },
    cluster::{SourceRevision, imported_entity::Kind},
};
use everlog_state::base::event::event_type;
use everlog_types::time::Time;

use super::{
    destination::{Destination, Outcome},
    digests, left_behind, settings,
    source::{self, Described, Listed},
    standby::{RunIds, for_each},
    workers::Queues,
};
use crate::{client::Client, print_error};

/// The identities with which a server closes the children of a run that has timed out, and the
/// workflows that a schedule replaces.
const SERVER_IDENTITIES: [&str; 2] = ["history-service", "temporal-scheduler"];

/// Such a run has no revision to compare.
const IMPORTED_LATE: &str =
    "it was imported after the cutover, and lacks whatever has happened at the source since";

const CHANGED: &str = "it was changed at the source after it was copied";

#[derive(Default)]
pub(super) struct Check {
    pub accepts_activities: bool,
    /// Import the workflows that this cluster lacks. That is safe only right after the activation:
    /// later, one may have completed and expired here.
    pub imports_new: bool,
    /// The runs that were left at the source on purpose.
    pub skipped: RunIds,
    /// The entities that were rejected and left there on purpose, by their names in messages.
    pub rejected: BTreeSet<String>,
    /// The other things that were left there on purpose.
    pub leaves: Vec<left_behind::Kind>,
    /// Those of the cutover. Empty if an earlier build has made it.
    pub digests: HashMap<u64, u64>,
}

/// Prints all that the source has and this cluster lacks, and fails if there is anything.
pub(super) async fn check(source: &Client, destination: &Destination, check: Check) -> Result<()> {
    let namespace = &destination.namespace;
    let compare = async {
        let (mut found, queues) = find(source, destination, &check).await?;
        found.extend(late_entities(source, destination, &check).await?);
        found.extend(late_settings(source, namespace, &check).await?);
        anyhow::Ok((found, left_behind::find(source, &queues).await?))
    };
    let (found, left) = compare.await.with_context(|| {
        format!("namespace {namespace} is active, but needs a --verify that can read the source")
    })?;
    let leaves_nothing = left_behind::check(&left, &check.leaves);
    if found.is_empty() {
        return leaves_nothing.with_context(|| format!("namespace {namespace} is active"));
    }

    for write in &found {
        print_error(write);
    }
    bail!(
        "namespace {namespace} is active, but lacks what is listed above. Stop whatever still uses the source. \
         Then read each item there, a run with `temporal workflow show`, and repeat its late calls on this cluster. \
         --verify compares them again, and also lists the writes that you have repeated"
    )
}

/// The late writes, and the task queues of the runs that are open at the source.
async fn find(
    source: &Client,
    destination: &Destination,
    check: &Check,
) -> Result<(BTreeSet<String>, Queues)> {
    let (own, _) = destination.list(Kind::Run, "").await?;
    let own_ids: BTreeSet<&str> = own.iter().map(|run| run.id.as_str()).collect();
    let mut listed: BTreeMap<_, _> = (source::list_all(source, "").await?.into_iter())
        .map(|run| ((run.execution.workflow_id.clone(), run.execution.run_id.clone()), run))
        .collect();

    let found = RefCell::new(BTreeSet::new());
    let queues = RefCell::new(Queues::default());
    let mut copies = Vec::new();
    for run in &own {
        let at_source = listed.remove(&(run.id.clone(), run.run_id.clone()));
        let Some(revision) = run.revision else {
            found.borrow_mut().extend(at_source.map(|it| format!("{it}: {IMPORTED_LATE}")));
            continue;
        };
        let was_closed =
            |it: &Listed| it.end != Time::NEVER && it.history_length == revision.history_length;
        // The source deletes closed runs, but a list may also lack an open one for a while.
        if at_source.map_or(run.is_open, |it| !was_closed(&it)) {
            copies.push((run, revision));
        }
    }

    for_each(copies, async |(run, revision)| {
        let write = match source::describe(source, &run.id, &run.run_id).await? {
            Some(described) => {
                queues.borrow_mut().add(&described.response);
                late_write(source, described, revision, check).await?
            }
            None => Some("it was deleted at the source".into()),
        };
        found
            .borrow_mut()
            .extend(write.map(|it| format!("{:?}, run {}: {it}", run.id, run.run_id)));
        Ok(())
    })
    .await?;

    for_each(listed.into_values(), async |run| {
        let may_import = check.imports_new && !own_ids.contains(run.execution.workflow_id.as_str());
        let write = late_start(source, destination, &run, may_import, check).await?;
        found.borrow_mut().extend(write.map(|it| format!("{run}: {it}")));
        Ok(())
    })
    .await?;
    Ok((found.into_inner(), queues.into_inner()))
}

/// Describes the schedules and deployments that were created, changed or deleted at the source.
async fn late_entities(
    source: &Client,
    destination: &Destination,
    check: &Check,
) -> Result<Vec<String>> {
    let kinds = [
        (Kind::Schedule, "schedule", settings::schedule_ids(source).await?),
        (Kind::Deployment, "deployment", settings::deployment_names(source).await?),
    ];

    let found = RefCell::new(Vec::new());
    for (kind, noun, listed) in kinds {
        let own = ids_here(destination, kind).await?;
        let ids: BTreeSet<String> = own.iter().cloned().chain(listed).collect();
        for_each(ids, async |id: String| {
            let entity = format!("{noun} {id:?}");
            let copied = check.digests.get(&digests::key(kind, &id));
            let is_here = own.contains(&id);
            if copied.is_none() && (is_here || check.rejected.contains(&entity)) {
                return Ok(());
            }

            // A list may still have one that has been deleted.
            let at_source = digests::read(source, kind, &id).await?;
            let why = match copied {
                _ if at_source.is_empty() => is_here.then_some("it was deleted at the source"),
                None => Some("it is only at the source: it was created late, or was rejected"),
                Some(copied) => (!at_source.contains(copied)).then_some(CHANGED),
            };
            found.borrow_mut().extend(why.map(|why| format!("{entity}: {why}")));
            Ok(())
        })
        .await?;
    }
    Ok(found.into_inner())
}

/// Describes the settings of the namespace that were changed at the source.
async fn late_settings(source: &Client, namespace: &str, check: &Check) -> Result<Vec<String>> {
    let all = digests::of_settings(&settings::preparation(source, namespace).await?)?;
    let changed =
        all.iter().filter(|it| check.digests.get(&it.key).is_some_and(|was| *was != it.digest));
    Ok(changed.map(|it| format!("the namespace ({}): {CHANGED}", it.name)).collect())
}

async fn ids_here(destination: &Destination, kind: Kind) -> Result<BTreeSet<String>> {
    let (entities, _) = destination.list(kind, "").await?;
    Ok(entities.into_iter().map(|entity| entity.id).collect())
}

/// Describes the first thing that a client or a worker has done to a run after its `known` revision.
async fn late_write(
    source: &Client,
    described: Described,
    known: SourceRevision,
    check: &Check,
) -> Result<Option<String>> {
    // Neither of these is in the history yet, nor are the signals that wait for the task.
    let in_flight = if described.has_started_task() {
        Some("a worker has its workflow task at the source".to_owned())
    } else if !check.accepts_activities {
        let started = described.started_activities().next();
        started
            .map(|activity| format!("at the source, {activity}"))
            .or(late_attempt(&described, known))
    } else {
        None
    };
    if described.revision().history_length == known.history_length {
        return Ok(in_flight);
    }

    let events = described.read(source).await?.map(|run| run.history.events).unwrap_or_default();
    let is_late = |event: &&HistoryEvent| match event_type(event) {
        // It is written with the timeout of the last attempt, which a worker had taken.
        EventType::ActivityTaskStarted => !check.accepts_activities,
        _ => !is_by_server(event),
    };
    let late = events.iter().skip(known.history_length as usize).find(is_late);
    Ok(late.map(describe_event).or(in_flight))
}

/// An attempt that has failed or timed out, and is retried, leaves no event.
fn late_attempt(described: &Described, known: SourceRevision) -> Option<String> {
    let failed = described.revision().failed_attempts;
    let is_late = failed > 0 && failed != known.failed_attempts;
    is_late.then(|| {
        "the attempts of its activities have changed at the source; a worker may have run one"
            .into()
    })
}

/// Describes a run that only the source has, and imports it if that is allowed.
async fn late_start(
    source: &Client,
    destination: &Destination,
    listed: &Listed,
    may_import: bool,
    check: &Check,
) -> Result<Option<String>> {
    let execution @ WorkflowExecution { workflow_id, run_id } = &listed.execution;
    if check.skipped.get(workflow_id).is_some_and(|run_ids| run_ids.contains(run_id)) {
        return Ok(None);
    }
    let Some(described) = source::describe(source, workflow_id, run_id).await? else {
        return Ok(None);
    };

    // This cluster starts its own scheduled workflows, children, retries and cron runs.
    let extended = described.response.workflow_extended_info.as_ref();
    let is_reset = extended.is_some_and(|info| info.last_reset_time.is_some());
    let is_successor = !["", run_id].contains(&described.info().first_run_id.as_str());
    if !is_reset && (listed.is_scheduled || listed.parent.is_some() || is_successor) {
        let started = SourceRevision { history_length: 1, ..SourceRevision::default() };
        return late_write(source, described, started, check).await;
    }

    if !may_import {
        return Ok(Some("it is only at the source: it was started or reset late, was rejected, or has expired here".into()));
    }
    match destination.import_run(&source::read(source, execution).await?, None).await? {
        Outcome::Changed | Outcome::Unchanged => Ok(Some(IMPORTED_LATE.into())),
        Outcome::Busy => Ok(Some("it was started late, and is too busy to import".into())),
        Outcome::Rejected(why) => {
            Ok(Some(format!("it was started late, and cannot be imported: {why}")))
        }
    }
}

/// Whether the source writes an event on its own, as this cluster does for its copy.
fn is_by_server(event: &HistoryEvent) -> bool {
    let identity = match &event.attributes {
        Some(Attributes::WorkflowExecutionTerminatedEventAttributes(a)) => &a.identity,
        Some(Attributes::WorkflowExecutionCancelRequestedEventAttributes(a)) => &a.identity,
        // The child shows who has done this.
        Some(Attributes::ChildWorkflowExecutionTerminatedEventAttributes(_)) => return true,
        _ => return is_timer_driven(event),
    };
    SERVER_IDENTITIES.iter().any(|server| identity.starts_with(server))
}

fn describe_event(event: &HistoryEvent) -> String {
    let what = match &event.attributes {
        Some(Attributes::WorkflowExecutionSignaledEventAttributes(signal)) => {
            format!("the signal {:?}", signal.signal_name)
        }
        _ => format!("{:?}", event_type(event)),
    };
    format!("event {}, {what}, was written at the source after the run was copied", event.event_id)
}
