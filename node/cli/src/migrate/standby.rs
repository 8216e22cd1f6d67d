//! The standby copy of a namespace, and the passes that bring it up to date.
//!
//! The destination knows the revision of each open run, so a command keeps nothing, and can be
//! killed at any point. A pass describes every workflow that is open in the copy, and copies again
//! those that differ. Lists lag, so they only add to what the runs themselves name: their
//! successors and children, and the actions of schedules.

use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, BTreeSet, HashMap},
    time::{Duration, SystemTime},
};

use anyhow::{Context as _, Result};
use everlog_engine::workflow::decide::import::{is_timer_driven, namespace_of};
use everlog_proto::{
    api::{
        history::v1::{HistoryEvent, history_event::Attributes},
        workflowservice::v1::DescribeScheduleResponse,
    },
    cluster::{
        EndImportRequest, ImportedDeployment, ImportedEntity, SourceRevision,
        import_request::Change, imported_entity::Kind,
    },
};
use everlog_types::time::Time;
use futures::{StreamExt as _, TryStreamExt as _, stream};

use super::{
    destination::{Destination, Outcome},
    digests, settings,
    source::{self, Described, Run, close_time, successor},
    workers::Queues,
};
use crate::{client::Client, progress::Progress};

/// Number of workflows, schedules or deployments that are processed concurrently.
const CONCURRENCY: usize = 16;
/// The generations of new children that one step of a pass follows. The next pass continues.
const GENERATIONS_MAX: usize = 8;
/// A later list repeats the runs that closed this long before the last one that was listed.
const LIST_OVERLAP: Duration = Duration::from_secs(60);

/// Run ids by workflow id.
pub(super) type RunIds = BTreeMap<String, BTreeSet<String>>;

pub(super) struct Standby<'a> {
    source: &'a Client,
    destination: &'a Destination,
    /// The contents of the copy, by id. A description is `None` unless this command has imported
    /// it.
    workflows: RefCell<BTreeMap<String, Workflow>>,
    schedules: RefCell<BTreeMap<String, Option<DescribeScheduleResponse>>>,
    deployments: RefCell<BTreeMap<String, Option<ImportedDeployment>>>,
    /// The latest close time in the source's lists. `None` before the first list, which is of all
    /// runs.
    listed_until: Cell<Option<Time>>,
    pass: RefCell<Pass>,
    progress: RefCell<Progress>,
}

#[derive(Default)]
struct Workflow {
    open: Option<(String, SourceRevision)>,
    closed: BTreeSet<String>,
}

/// The results and observations of a pass.
#[derive(Default)]
pub(super) struct Pass {
    pub copied: usize,
    pub discarded: usize,
    /// The entities that cannot move, each with the reason.
    pub rejected: BTreeMap<String, String>,
    /// Evidence that clients or workers use the source, so that the copy may be of no single
    /// moment.
    pub changes: Vec<String>,
    /// A sentence for each activity that a worker may still complete at the source.
    pub started_activities: BTreeSet<String>,
    pub queues: Queues,
    /// The runs that exist at the source, but were not copied.
    pub missing: RunIds,
    /// The workflows that were copied.
    changed: BTreeSet<String>,
    began: Option<SystemTime>,
    /// Whether a change was made during the pass, or involved two workflows, one of which may have
    /// been read before it.
    may_be_torn: bool,
    /// The runs that are to be copied next.
    wanted: RunIds,
}

impl<'a> Standby<'a> {
    /// Reads what the copy contains.
    pub(super) async fn open(
        source: &'a Client,
        destination: &'a Destination,
    ) -> Result<Standby<'a>> {
        let mut workflows = BTreeMap::<String, Workflow>::new();
        for run in destination.list(Kind::Run, "").await?.0 {
            let workflow = workflows.entry(run.id).or_default();
            if run.is_open {
                workflow.open = Some((run.run_id, run.revision.unwrap_or_default()));
            } else {
                workflow.closed.insert(run.run_id);
            }
        }

        let (schedules, _) = destination.list(Kind::Schedule, "").await?;
        let (deployments, _) = destination.list(Kind::Deployment, "").await?;
        Ok(Standby {
            source,
            destination,
            workflows: RefCell::new(workflows),
            schedules: RefCell::new(schedules.into_iter().map(|it| (it.id, None)).collect()),
            deployments: RefCell::new(deployments.into_iter().map(|it| (it.id, None)).collect()),
            listed_until: Cell::default(),
            pass: RefCell::default(),
            progress: RefCell::new(Progress::new("copying histories", 0)),
        })
    }

    /// Updates every workflow. `missing` is that of the previous pass.
    pub(super) async fn pass(&self, missing: RunIds) -> Result<Pass> {
        self.update(missing, true).await
    }

    /// A pass that finds whatever the `previous` one has missed, provided that clients and workers
    /// had stopped.
    pub(super) async fn confirm(&self, previous: &Pass) -> Result<Pass> {
        let mut runs = previous.missing.clone();
        for id in &previous.changed {
            runs.entry(id.clone()).or_default();
        }
        self.update(runs, previous.may_be_torn).await
    }

    /// The queues that the current pass has seen so far.
    pub(super) fn queues(&self) -> Queues {
        self.pass.borrow().queues.clone()
    }

    /// Updates these workflows or all open ones, and adds all that is new.
    async fn update(&self, mut runs: RunIds, with_all_open: bool) -> Result<Pass> {
        self.pass.borrow_mut().began = Some(SystemTime::now());
        for (id, workflow) in self.workflows.borrow().iter() {
            if with_all_open && workflow.open.is_some() {
                runs.entry(id.clone()).or_default();
            }
        }
        self.copy_workflows(runs).await?;

        let listed = self.list().await?;
        self.copy_workflows(listed).await?;

        // Last, so that the copy has no scheduled workflow that its schedule does not know.
        self.copy_deployments().await?;
        self.copy_schedules().await?;
        self.copy_workflows(RunIds::new()).await?;
        Ok(self.pass.take())
    }

    /// The numbers of entities in the copy.
    pub(super) fn contents(&self) -> EndImportRequest {
        let workflows = self.workflows.borrow();
        EndImportRequest {
            open_runs: workflows.values().filter(|it| it.open.is_some()).count() as u64,
            closed_runs: workflows.values().map(|it| it.closed.len() as u64).sum(),
            schedules: self.schedules.borrow().len() as u64,
            deployments: self.deployments.borrow().len() as u64,
            ..Default::default()
        }
    }

    /// The digests of the schedules and deployments. A pass has read each of them.
    pub(super) fn digests(&self) -> Result<HashMap<u64, u64>> {
        let mut all = HashMap::new();
        for (id, copied) in self.schedules.borrow().iter() {
            let key = digests::key(Kind::Schedule, id);
            all.extend(copied.as_ref().map(|it| (key, digests::of_schedule(it))));
        }
        for copied in self.deployments.borrow().values().flatten() {
            let key = digests::key(Kind::Deployment, &copied.name);
            all.insert(key, digests::of_deployment(copied)?);
        }
        Ok(all)
    }

    /// Returns the size of the copied histories.
    pub(super) fn end_progress(&self) -> u64 {
        self.progress.replace(Progress::new("", 0)).bytes
    }

    fn has_run(&self, id: &str, run_id: &str) -> bool {
        let has = |it: &Workflow| {
            it.closed.contains(run_id) || it.open.as_ref().is_some_and(|(open, _)| open == run_id)
        };
        self.workflows.borrow().get(id).is_some_and(has)
    }

    /// The query for the open runs, and for those that have closed since the last list.
    fn recent_runs(&self) -> Option<String> {
        let since = (self.listed_until.get()? - LIST_OVERLAP).max(Time(0)).proto();
        // Older servers do not know the status `Paused`.
        let closed =
            "'Completed', 'Failed', 'Canceled', 'Terminated', 'ContinuedAsNew', 'TimedOut'";
        Some(format!("ExecutionStatus NOT IN ({closed}) OR CloseTime >= '{since}'"))
    }

    /// Returns the listed runs that the copy lacks. The first list also reveals the runs that the
    /// source has deleted.
    async fn list(&self) -> Result<RunIds> {
        let query = self.recent_runs();
        let listed = source::list_all(self.source, query.as_deref().unwrap_or_default()).await?;
        let closed = listed.iter().map(|run| run.end).filter(|end| *end != Time::NEVER);
        self.listed_until
            .set(Some(closed.fold(self.listed_until.get().unwrap_or_default(), Time::max)));

        let mut runs = RunIds::new();
        for run in listed {
            runs.entry(run.execution.workflow_id).or_default().insert(run.execution.run_id);
        }
        if query.is_none() {
            self.discard_deleted(&runs).await?;
        }

        let missing = &self.pass.borrow().missing;
        runs.retain(|id, run_ids| {
            run_ids.retain(|run_id| {
                !self.has_run(id, run_id) && !missing.get(id).is_some_and(|it| it.contains(run_id))
            });
            !run_ids.is_empty()
        });
        Ok(runs)
    }

    async fn discard_deleted(&self, listed: &RunIds) -> Result<()> {
        let mut unlisted = Vec::new();
        for (id, workflow) in self.workflows.borrow().iter() {
            let is_unlisted =
                |run_id: &&String| !listed.get(id).is_some_and(|it| it.contains(*run_id));
            unlisted.extend(
                workflow
                    .closed
                    .iter()
                    .filter(is_unlisted)
                    .map(|run_id| (id.clone(), run_id.clone())),
            );
        }

        for_each(unlisted, async |(id, run_id)| {
            if source::describe(self.source, &id, &run_id).await?.is_none() {
                self.discard_run(&id, &run_id).await?;
                self.pass.borrow_mut().discarded += 1;
            }
            Ok(())
        })
        .await
    }

    async fn discard_run(&self, id: &str, run_id: &str) -> Result<()> {
        self.destination.discard(Kind::Run, id, run_id).await?;
        if let Some(workflow) = self.workflows.borrow_mut().get_mut(id) {
            workflow.open.take_if(|(open, _)| open == run_id);
            workflow.closed.remove(run_id);
        }
        Ok(())
    }

    /// Updates these workflows, and then those that are wanted.
    async fn copy_workflows(&self, mut runs: RunIds) -> Result<()> {
        for _ in 0..GENERATIONS_MAX {
            for (id, run_ids) in self.take_wanted() {
                runs.entry(id).or_default().extend(run_ids);
            }
            let copy = async |(id, run_ids): (String, _)| {
                self.copy_workflow(&id, run_ids).await.with_context(|| format!("workflow {id:?}"))
            };
            for_each(std::mem::take(&mut runs), copy).await?;
        }

        for (id, run_ids) in self.take_wanted() {
            for run_id in run_ids {
                self.postpone(&id, &run_id);
            }
        }
        Ok(())
    }

    fn take_wanted(&self) -> RunIds {
        let mut wanted = std::mem::take(&mut self.pass.borrow_mut().wanted);
        wanted.retain(|id, run_ids| {
            run_ids.retain(|run_id| !self.has_run(id, run_id));
            !run_ids.is_empty()
        });
        wanted
    }

    /// Updates the open run of a workflow, and adds its latest run, the named ones, and their
    /// successors.
    async fn copy_workflow(&self, id: &str, mut run_ids: BTreeSet<String>) -> Result<()> {
        let open = self.workflows.borrow().get(id).and_then(|it| it.open.clone());
        run_ids.extend(open.as_ref().map(|(run_id, _)| run_id.clone()));

        // The destination takes the runs in the order in which they have closed.
        let mut queue = BTreeMap::new();
        let position = |run: &Described| (close_time(run.info()), run.execution.run_id.clone());
        let mut seen = BTreeSet::new();
        if let Some(latest) = source::describe(self.source, id, "").await? {
            seen.insert(latest.execution.run_id.clone());
            queue.insert(position(&latest), latest);
        }

        loop {
            for run_id in std::mem::take(&mut run_ids) {
                if !seen.insert(run_id.clone()) {
                    continue;
                }
                match source::describe(self.source, id, &run_id).await? {
                    Some(run) => drop(queue.insert(position(&run), run)),
                    None if self.has_run(id, &run_id) => {
                        self.discard_run(id, &run_id).await?;
                        let mut pass = self.pass.borrow_mut();
                        pass.discarded += 1;
                        pass.changes.push(format!("{id:?} was deleted"));
                    }
                    None => {}
                }
            }

            let Some((_, run)) = queue.pop_first() else { return Ok(()) };
            let copied = open.as_ref().filter(|(run_id, _)| *run_id == run.execution.run_id);
            run_ids = self.copy_run(run, copied.map(|(_, revision)| *revision)).await?;
            run_ids.retain(|run_id| !self.has_run(id, run_id));
        }
    }

    /// Copies a run unless the copy is current. `copied` is the revision of an open copy. Returns
    /// its successors.
    async fn copy_run(
        &self,
        described: Described,
        copied: Option<SourceRevision>,
    ) -> Result<BTreeSet<String>> {
        let id = &described.execution.workflow_id.clone();
        let run_id = &described.execution.run_id.clone();
        let revision = described.revision();
        let is_open = described.is_open();
        let is_scheduled = described.is_scheduled();
        self.pass.borrow_mut().queues.add(&described.response);
        self.pass.borrow_mut().started_activities.extend(described.started_activities());

        if described.has_started_task() {
            self.postpone(id, run_id);
            return Ok(BTreeSet::new());
        }
        if copied.map_or(self.has_run(id, run_id), |copied| is_open && copied == revision) {
            return Ok(BTreeSet::new());
        }

        if copied.is_some() {
            self.discard_run(id, run_id).await?;
        }
        if let Err(error) = described.check_length() {
            self.reject(id, run_id, error.to_string());
            return Ok(BTreeSet::new());
        }
        let Some(run) = described.read(self.source).await? else { return Ok(BTreeSet::new()) };
        self.progress.borrow_mut().advance(prost::Message::encoded_len(&run.history) as u64);

        match self.destination.import_run(&run, Some(revision)).await? {
            Outcome::Busy => self.postpone(id, run_id),
            Outcome::Rejected(why) => self.reject(id, run_id, why),
            Outcome::Changed | Outcome::Unchanged => {
                let mut workflows = self.workflows.borrow_mut();
                let workflow = workflows.entry(id.clone()).or_default();
                if is_open {
                    workflow.open = Some((run_id.clone(), revision));
                } else {
                    workflow.closed.insert(run_id.clone());
                }

                let known = copied.map_or(0, |copied| copied.history_length as usize);
                self.pass.borrow_mut().note_copy(&run, known, is_scheduled, &self.source.namespace);
            }
        }

        let reset =
            run.description.workflow_extended_info.as_ref().map(|info| info.reset_run_id.as_str());
        let successors = run.history.events.last().and_then(successor).into_iter().chain(reset);
        Ok(successors.filter(|it| !it.is_empty()).map(str::to_owned).collect())
    }

    /// Leaves a run to the next pass.
    fn postpone(&self, id: &str, run_id: &str) {
        let mut pass = self.pass.borrow_mut();
        pass.may_be_torn = true;
        pass.changes.push(format!("{id:?} has a workflow task or a message in flight"));
        pass.missing.entry(id.to_owned()).or_default().insert(run_id.to_owned());
    }

    fn reject(&self, id: &str, run_id: &str, why: String) {
        let mut pass = self.pass.borrow_mut();
        pass.rejected.insert(format!("{id:?}, run {run_id}"), why);
        pass.missing.entry(id.to_owned()).or_default().insert(run_id.to_owned());
    }

    async fn copy_schedules(&self) -> Result<()> {
        let mut ids: BTreeSet<String> = self.schedules.borrow().keys().cloned().collect();
        ids.extend(settings::schedule_ids(self.source).await?);
        for_each(ids, async |id| {
            self.copy_schedule(&id).await.with_context(|| format!("schedule {id:?}"))
        })
        .await
    }

    async fn copy_schedule(&self, id: &str) -> Result<()> {
        let Some(described) = settings::describe_schedule(self.source, id).await? else {
            self.schedules.borrow_mut().remove(id);
            return self.destination.discard(Kind::Schedule, id, "").await;
        };
        if self.schedules.borrow().get(id).is_some_and(|copied| copied.as_ref() == Some(&described))
        {
            return Ok(());
        }

        let info = described.info.clone().unwrap_or_default();
        let started: Vec<_> =
            info.recent_actions.iter().filter_map(|it| it.start_workflow_result.as_ref()).collect();
        let counted = self
            .schedules
            .borrow()
            .get(id)
            .and_then(|it| Some(it.as_ref()?.info.as_ref()?.action_count));
        let has_gap = counted
            .is_some_and(|counted| info.action_count - counted > started.len() as i64)
            && started.first().is_some_and(|it| !self.has_run(&it.workflow_id, &it.run_id));
        if has_gap {
            self.pass
                .borrow_mut()
                .changes
                .push(format!("the schedule {id:?} acts faster than its workflows are listed"));
        }
        for run in started.into_iter().chain(&info.running_workflows) {
            self.pass.borrow_mut().want(&run.workflow_id, &run.run_id);
        }

        let schedule = settings::read_schedule(self.source, id, &described).await?;
        if let Outcome::Rejected(why) = self.destination.import(Change::Schedule(schedule)).await? {
            self.pass.borrow_mut().rejected.insert(format!("schedule {id:?}"), why);
            self.schedules.borrow_mut().remove(id);
            return self.destination.discard(Kind::Schedule, id, "").await;
        }
        self.schedules.borrow_mut().insert(id.to_owned(), Some(described));
        Ok(())
    }

    async fn copy_deployments(&self) -> Result<()> {
        let mut names: BTreeSet<String> = self.deployments.borrow().keys().cloned().collect();
        names.extend(settings::deployment_names(self.source).await?);
        for_each(names, async |name| {
            self.copy_deployment(&name).await.with_context(|| format!("deployment {name:?}"))
        })
        .await
    }

    async fn copy_deployment(&self, name: &str) -> Result<()> {
        if let Some(read) = settings::read_deployment(self.source, name).await? {
            if self
                .deployments
                .borrow()
                .get(name)
                .is_some_and(|copied| copied.as_ref() == Some(&read))
            {
                return Ok(());
            }
            match self.destination.import(Change::Deployment(read.clone())).await? {
                Outcome::Rejected(why) => {
                    self.pass.borrow_mut().rejected.insert(format!("deployment {name:?}"), why)
                }
                _ => {
                    self.deployments.borrow_mut().insert(name.to_owned(), Some(read));
                    return Ok(());
                }
            };
        }

        self.deployments.borrow_mut().remove(name);
        self.destination.discard(Kind::Deployment, name, "").await
    }
}

impl Pass {
    fn want(&mut self, id: &str, run_id: &str) {
        if !id.is_empty() && !run_id.is_empty() {
            self.wanted.entry(id.to_owned()).or_default().insert(run_id.to_owned());
        }
    }

    /// Follows the children in the events after the `known` ones, and notes whether a timer can
    /// have caused those.
    fn note_copy(&mut self, run: &Run, known: usize, is_scheduled: bool, namespace: &str) {
        let events = run.history.events.get(known..).unwrap_or_default();
        let mut is_quiet = true;
        for event in events {
            is_quiet &= match &event.attributes {
                Some(Attributes::WorkflowExecutionStartedEventAttributes(a)) => {
                    is_scheduled || !a.continued_execution_run_id.is_empty()
                }
                // The source then closes the children.
                Some(Attributes::WorkflowExecutionTimedOutEventAttributes(_)) => {
                    run.description.pending_children.is_empty()
                }
                _ => is_timer_driven(event),
            };

            if let Some(Attributes::ChildWorkflowExecutionStartedEventAttributes(a)) =
                &event.attributes
                && ["", namespace].contains(&a.namespace.as_str())
                && let Some(child) = &a.workflow_execution
            {
                self.want(&child.workflow_id, &child.run_id);
            }
        }

        self.copied += 1;
        self.changed.insert(run.execution.workflow_id.clone());
        self.may_be_torn |= !run.description.pending_children.is_empty()
            || events.iter().any(involves_another_workflow);
        if !is_quiet {
            let time = events.last().and_then(|event| SystemTime::try_from(event.event_time?).ok());
            self.may_be_torn |= time >= self.began;
            self.changes.push(format!("{:?} has advanced", run.execution.workflow_id));
        }
    }
}

fn involves_another_workflow(event: &HistoryEvent) -> bool {
    match &event.attributes {
        Some(Attributes::WorkflowExecutionSignaledEventAttributes(a)) => {
            a.external_workflow_execution.is_some()
        }
        Some(Attributes::WorkflowExecutionCancelRequestedEventAttributes(a)) => {
            a.external_workflow_execution.is_some()
        }
        _ => namespace_of(&mut event.clone()).is_some(),
    }
}

/// Removes the whole copy, and activates the empty namespace. Returns the numbers of runs,
/// schedules and deployments.
///
/// A run that is not a copy stays. That is an error, which is returned after the activation.
pub(super) async fn discard(destination: &Destination) -> Result<[usize; 3]> {
    let kept = RefCell::new(Vec::new());
    let discard = async |entity: ImportedEntity| {
        let id = entity.id.clone();
        if let Outcome::Rejected(why) = destination.import(Change::Discard(entity)).await? {
            kept.borrow_mut().push(format!("{id:?}: {why}"));
        }
        Ok(())
    };

    let mut counts = [0; 3];
    for (kind, count) in [Kind::Run, Kind::Schedule, Kind::Deployment].into_iter().zip(&mut counts)
    {
        let (entities, is_standby) = destination.list(kind, "").await?;
        anyhow::ensure!(
            is_standby || entities.is_empty(),
            "namespace {} is not in standby, so there is nothing to discard",
            destination.namespace
        );

        *count = entities.len();
        for_each(entities, &discard).await?;
    }

    destination.end(EndImportRequest { is_discarded: true, ..Default::default() }).await?;

    let kept = kept.take();
    anyhow::ensure!(kept.is_empty(), "the namespace is active, but not empty: {}", kept.join("; "));
    Ok(counts)
}

pub(super) async fn for_each<T>(
    items: impl IntoIterator<Item = T>,
    work: impl AsyncFn(T) -> Result<()>,
) -> Result<()> {
    stream::iter(items).map(|item| work(item)).buffer_unordered(CONCURRENCY).try_collect().await
}
