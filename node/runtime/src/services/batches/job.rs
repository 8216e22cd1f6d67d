//! The sans-IO state machine of one batch.
//!
//! A batch alternates between two commits: it lists a page of targets and commits the page, then
//! operates on them and commits the counts. A new leader resumes with the committed page, so every
//! target is operated on at least once, even if the operation has meanwhile removed it from the
//! query's result.
//!
//! For a target without a run id, the page also has the run that was current. A repeated operation
//! searches the runs since that one for its request id, and so has its effect at most once.

use std::{collections::HashSet, sync::Arc, time::Duration};

use bytes::Bytes;
use everlog_api::backend::ListKind;
use everlog_engine::{
    cluster::{
        Cluster, Request,
        batches::{self, Batch, Page, Progress, Step},
        work::Work,
    },
    visibility::{Part, Purpose, Row},
};
use everlog_proto::api::enums::v1::ExecutionType;
use everlog_state::base::reject::Reject;
use everlog_types::id::{NamespaceId, SlotId};
use everlog_util::backoff::Backoff;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::services::visibility::ListQuery;

/// Maximum number of targets between two commits.
const PAGE_TARGETS_MAX: usize = 100;
/// The rate of a batch that sets none; the default of Temporal's `worker.BatcherRPS`.
const DEFAULT_OPERATIONS_PER_SECOND: f64 = 50.0;
/// Maximum time between two operations.
const INTERVAL_MAX: Duration = Duration::from_secs(60);
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(2));
/// Maximum number of targets that are remembered, so that one that a query finds twice counts once.
const SEEN_MAX: usize = 1 << 20;

/// Identifies one execution of a batch. A job id can be reused after its batch has been evicted.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct JobId {
    namespace_id: NamespaceId,
    job_id: String,
    run_id: String,
}

/// The batches to drive. Those of a soft-deleted namespace wait for its restore.
pub(super) fn running(cluster: &Cluster) -> Vec<JobId> {
    let id = |batch: &Arc<Batch>| JobId {
        namespace_id: batch.namespace_id.clone(),
        job_id: batch.job_id.clone(),
        run_id: batch.run_id.clone(),
    };
    let running = cluster.batches.values().filter(|batch| batch.is_running());
    running.filter(|batch| !cluster.suspended.contains(&batch.namespace_id)).map(id).collect()
}

/// The result of the previous [`Action`].
#[derive(Debug)]
pub(super) enum Input {
    /// At the start, and after a wait.
    Ready,
    Counted(i64),
    Listed(Part),
    /// The value of each row.
    Read(Vec<Option<Bytes>>),
    QueryFailed(Reject),
    /// Whether each operation succeeded, in the order of the page.
    Operated(Vec<bool>),
    Committed(Result<(), Reject>),
}

#[derive(Debug)]
pub(super) enum Action {
    Count(ListQuery),
    List {
        query: ListQuery,
        after: Vec<u8>,
        limit: usize,
    },
    /// Read these rows, given by slot and key.
    Read {
        namespace_id: NamespaceId,
        rows: Vec<(SlotId, Vec<u8>)>,
    },
    Operate {
        operations: Vec<Work>,
        interval: Duration,
    },
    Commit(Request),
    Wait(Duration),
    /// The batch has finished, was stopped, or has been taken over by another leader.
    Stop,
}

pub(super) struct Job {
    id: JobId,
    /// The state that the current page was planned from. Its cursor fences the commit against
    /// another leader.
    batch: Option<Arc<Batch>>,
    /// The number of targets, from counting until it is committed with the first page.
    total: Option<i64>,
    /// Hashes of the workflow id and run id.
    seen: HashSet<u64>,
    backoff: Backoff,
}

impl Job {
    pub(super) fn new(id: JobId) -> Job {
        Job { id, batch: None, total: None, seen: HashSet::new(), backoff: BACKOFF }
    }

    pub(super) fn step(&mut self, cluster: &Cluster, input: Input) -> Action {
        let Some(batch) = self.batch.clone() else { return self.plan(cluster) };
        match input {
            Input::Ready => self.plan(cluster),
            Input::Committed(Ok(())) => {
                self.backoff.reset();
                self.plan(cluster)
            }
            Input::Counted(total) => {
                self.total = Some(total);
                self.next_page(&batch)
            }
            Input::Listed(part) => self.commit_page(&batch, listed_page(&batch, part)),
            Input::Read(run_ids) => {
                let Some(mut page) = explicit_page(&batch) else { return self.fail() };
                let found = ids_without_run(&page).zip(run_ids);
                page.current_runs = found
                    .filter_map(|(id, run_id)| {
                        Some((id.clone(), String::from_utf8(run_id?.into()).ok()?))
                    })
                    .collect();
                self.commit_page(&batch, page)
            }
            Input::Operated(results) => self.commit_results(&batch, &results),
            // The query is invalid, and no retry will change that.
            Input::QueryFailed(Reject::InvalidArgument(_)) => self.fail(),
            Input::Committed(Err(Reject::NotFound(_))) => Action::Stop,
            Input::QueryFailed(_) | Input::Committed(Err(_)) => {
                Action::Wait(self.backoff.next_delay())
            }
        }
    }

    fn plan(&mut self, cluster: &Cluster) -> Action {
        let found = batches::find(cluster, &self.id.namespace_id, &self.id.job_id).ok();
        self.batch =
            found.filter(|batch| batch.is_running() && batch.run_id == self.id.run_id).cloned();
        self.total = None;

        let Some(batch) = self.batch.clone() else { return Action::Stop };
        match &batch.page {
            Some(page) => {
                let operations = Work::of_page(&batch, page);
                Action::Operate { operations, interval: interval(&batch) }
            }
            None if batch.total.is_none() => Action::Count(query(&batch)),
            None => self.next_page(&batch),
        }
    }

    fn next_page(&mut self, batch: &Batch) -> Action {
        if batch.targets.is_empty() {
            return Action::List {
                query: query(batch),
                after: batch.cursor.clone(),
                limit: PAGE_TARGETS_MAX,
            };
        }

        let Some(page) = explicit_page(batch) else { return self.fail() };
        let rows: Vec<_> = ids_without_run(&page).map(|id| Work::current_row(batch, id)).collect();
        if rows.is_empty() {
            return self.commit_page(batch, page);
        }
        Action::Read { namespace_id: batch.namespace_id.clone(), rows }
    }

    fn commit_page(&self, batch: &Batch, page: Page) -> Action {
        self.commit(batch, Progress::Page { page, total: self.total })
    }

    fn commit_results(&mut self, batch: &Batch, results: &[bool]) -> Action {
        // As in Temporal, a target counts as often as the request names it.
        let are_named = !batch.targets.is_empty();
        let mut completed = 0;
        let mut failed = 0;
        for ((id, run_id), has_succeeded) in
            batch.page.iter().flat_map(|page| &page.targets).zip(results)
        {
            let is_counted = are_named
                || self.seen.len() >= SEEN_MAX
                || self.seen.insert(xxh3_64_with_seed(id.as_bytes(), xxh3_64(run_id.as_bytes())));
            if !is_counted {
                continue;
            }
            if *has_succeeded {
                completed += 1;
            } else {
                failed += 1;
            }
        }
        self.commit(batch, Progress::Done { completed, failed })
    }

    fn fail(&self) -> Action {
        let JobId { namespace_id, job_id, .. } = self.id.clone();
        Action::Commit(Request::StopBatch { namespace_id, job_id })
    }

    fn commit(&self, batch: &Batch, what: Progress) -> Action {
        let JobId { namespace_id, job_id, run_id } = self.id.clone();
        Action::Commit(Request::StepBatch(Step {
            namespace_id,
            job_id,
            run_id,
            from: batch.cursor.clone(),
            what,
        }))
    }
}

/// `LIMIT` and `ORDER BY` are rejected, which fails the batch before it has touched anything.
fn query(batch: &Batch) -> ListQuery {
    let kind = match batches::target_type(&batch.request) {
        ExecutionType::Activity => ListKind::Activities,
        ExecutionType::NexusOperation => ListKind::Operations,
        _ => ListKind::Workflows,
    };
    ListQuery::new(kind, &batch.namespace_id, &batch.filter())
        .with(Purpose::Match, batch.start_time)
}

/// The next of the targets that the request names, or `None` if they cannot be read at the cursor.
fn explicit_page(batch: &Batch) -> Option<Page> {
    let (targets, to) = batch.next_targets(PAGE_TARGETS_MAX)?;
    Some(Page {
        ends: targets.len() < PAGE_TARGETS_MAX,
        targets: targets.into_iter().map(|target| (target.business_id, target.run_id)).collect(),
        to,
        ..Page::default()
    })
}

fn ids_without_run(page: &Page) -> impl Iterator<Item = &String> {
    page.targets.iter().filter(|(_, run_id)| run_id.is_empty()).map(|(id, _)| id)
}

fn listed_page(batch: &Batch, part: Part) -> Page {
    let executions =
        part.rows.iter().filter_map(|found| Row::decode(&found.row).ok()?.info().execution);
    let targets = executions.map(|execution| (execution.workflow_id, execution.run_id)).collect();
    Page {
        targets,
        ends: part.read_to.is_none(),
        to: part.read_to.unwrap_or_else(|| batch.cursor.clone()),
        ..Page::default()
    }
}

fn interval(batch: &Batch) -> Duration {
    let requested = f64::from(batch.request.max_operations_per_second);
    let rate = if requested > 0.0 { requested } else { DEFAULT_OPERATIONS_PER_SECOND };
    Duration::try_from_secs_f64(1.0 / rate).unwrap_or(INTERVAL_MAX).min(INTERVAL_MAX)
}

#[cfg(test)]
mod tests {
    use everlog_engine::{
        base::{context::DecisionContext, limits::Limits},
        cluster,
    };
    use everlog_proto::api::{common::v1::Execution, enums::v1::BatchOperationState as State};
    use everlog_state::base::codec::Proto;
    use everlog_types::time::Time;

    use super::*;

    /// A cluster with one running batch, on these workflows or else on a query.
    fn cluster_with_batch(workflows: impl IntoIterator<Item = usize>) -> Cluster {
        let target = |number| Execution {
            business_id: format!("w{number}"),
            run_id: "r".into(),
            ..Default::default()
        };
        let targets: Vec<_> = workflows.into_iter().map(target).collect();
        let batch = Batch {
            request_bytes: 0,
            namespace_id: "namespace".into(),
            job_id: "job".into(),
            run_id: "run".into(),
            start_request_id: "request".into(),
            state: State::Running as i32,
            start_time: Time(1),
            close_time: None,
            total: Some(targets.len() as i64).filter(|total| *total > 0),
            request: Proto::default(),
            targets: targets.into_iter().collect(),
            completed: 0,
            failed: 0,
            cursor: Vec::new(),
            page: None,
            keep_until: None,
            is_cursor_a_count: false,
        };
        let mut cluster = Cluster::initial(1);
        everlog_state::cluster::rows::apply(&mut cluster, &cluster::Record::Batch(Box::new(batch)));
        cluster
    }

    fn job(cluster: &Cluster) -> Job {
        Job::new(running(cluster).remove(0))
    }

    fn commit(cluster: &mut Cluster, action: Action) -> Input {
        let Action::Commit(request) = action else { panic!("expected a commit, got {action:?}") };
        let decided = cluster::decide(
            cluster,
            &request,
            &DecisionContext::new(Time(2), 0, &Limits::default()),
        );
        Input::Committed(decided.map(|(records, _)| {
            records
                .iter()
                .for_each(|record| drop(everlog_state::cluster::rows::apply(cluster, record)));
        }))
    }

    fn outcome(cluster: &Cluster) -> (State, i64, i64) {
        let batch = batches::find(cluster, &"namespace".into(), "job").unwrap();
        (State::try_from(batch.state).unwrap(), batch.completed, batch.failed)
    }

    /// Runs a job until it stops, or crashes after `steps` actions. Operations on `w7` fail.
    fn run(cluster: &mut Cluster, steps: usize, operated: &mut HashSet<String>) {
        let (mut job, mut input) = (job(cluster), Input::Ready);
        for _ in 0..steps {
            input = match job.step(cluster, input) {
                Action::Stop => return,
                Action::Operate { operations, .. } => {
                    let ids =
                        operations.iter().map(|work| work.target.workflow.workflow_id.to_string());
                    operated.extend(ids.clone());
                    Input::Operated(ids.map(|id| id != "w7").collect())
                }
                action => commit(cluster, action),
            };
        }
    }

    #[test]
    fn a_new_leader_finishes_the_batch_wherever_the_old_one_crashed() {
        for steps in 0..9 {
            let (mut cluster, mut operated) = (cluster_with_batch(0..250), HashSet::new());
            run(&mut cluster, steps, &mut operated);
            run(&mut cluster, usize::MAX, &mut operated);
            assert_eq!(
                (outcome(&cluster), operated.len()),
                ((State::Completed, 249, 1), 250),
                "after {steps}"
            );
        }
    }

    #[test]
    fn the_targets_may_end_with_a_page() {
        for count in PAGE_TARGETS_MAX - 1..=PAGE_TARGETS_MAX + 1 {
            let mut cluster = cluster_with_batch(0..count);
            let mut operated = HashSet::new();
            run(&mut cluster, usize::MAX, &mut operated);
            assert_eq!(outcome(&cluster), (State::Completed, count as i64 - 1, 1));
            assert_eq!(operated.len(), count);
        }
    }

    #[test]
    fn a_batch_of_format_20_continues_after_its_count_of_targets() {
        let mut cluster = cluster_with_batch(0..350);
        let mut batch = Batch::clone(cluster.batches.values().next().unwrap());
        batch.is_cursor_a_count = true;
        batch.cursor = 100_u64.to_be_bytes().to_vec();
        batch.completed = 100;
        batches::put(&mut cluster, batch);

        let mut operated = HashSet::new();
        run(&mut cluster, usize::MAX, &mut operated);
        assert_eq!(outcome(&cluster), (State::Completed, 350, 0));
        assert_eq!(operated, (100..350).map(|number| format!("w{number}")).collect());
    }

    #[test]
    fn a_cursor_that_is_not_at_a_target_fails_the_batch() {
        let inside_a_target = 1_u64.to_be_bytes().to_vec();
        let beyond_the_end = 1_000_u64.to_be_bytes().to_vec();
        for cursor in [inside_a_target, beyond_the_end, vec![0]] {
            let mut cluster = cluster_with_batch(0..3);
            let batch = cluster.batches.values_mut().next().unwrap();
            Arc::make_mut(batch).cursor = cursor;

            let action = job(&cluster).step(&cluster, Input::Ready);
            assert!(matches!(action, Action::Commit(Request::StopBatch { .. })), "{action:?}");
        }
    }

    #[test]
    fn a_batch_waits_while_its_namespace_is_soft_deleted() {
        let mut cluster = cluster_with_batch(0..1);
        assert_eq!(running(&cluster).len(), 1);
        Arc::make_mut(&mut cluster.suspended).insert("namespace".into());
        assert!(running(&cluster).is_empty());
    }

    #[test]
    fn a_target_counts_as_often_as_it_is_named() {
        for steps in 0..6 {
            let mut cluster = cluster_with_batch((0..60).chain(0..60));
            run(&mut cluster, steps, &mut HashSet::new());
            if !running(&cluster).is_empty() {
                run(&mut cluster, usize::MAX, &mut HashSet::new());
            }
            assert_eq!(outcome(&cluster), (State::Completed, 118, 2), "after {steps}");
        }
    }

    #[test]
    fn a_target_that_a_query_finds_twice_counts_once() {
        let mut cluster = cluster_with_batch([]);
        let mut batch = Batch::clone(cluster.batches.values().next().unwrap());
        let targets = ["w7", "w1", "w7"].map(|id| (id.to_owned(), "r".to_owned())).into();
        batch.total = Some(3);
        batch.page = Some(Page { targets, ends: true, ..Page::default() });
        batches::put(&mut cluster, batch);

        run(&mut cluster, usize::MAX, &mut HashSet::new());
        assert_eq!(outcome(&cluster), (State::Completed, 1, 1));
    }

    #[test]
    fn a_deposed_leader_is_fenced_by_the_cursor() {
        let mut cluster = cluster_with_batch(0..250);
        let mut deposed = job(&cluster);
        let stale = deposed.step(&cluster, Input::Ready);
        run(&mut cluster, 3, &mut HashSet::new());
        let rejected = commit(&mut cluster, stale);
        assert!(matches!(deposed.step(&cluster, rejected), Action::Stop));
        assert_eq!(outcome(&cluster), (State::Running, 99, 1));
    }

    #[test]
    fn a_query_is_counted_and_then_listed_from_the_cursor() {
        let mut cluster = cluster_with_batch([]);
        let mut job = job(&cluster);
        assert!(matches!(job.step(&cluster, Input::Ready), Action::Count(_)));
        assert!(
            matches!(job.step(&cluster, Input::Counted(5)), Action::List { after, .. } if after.is_empty())
        );
        let page =
            job.step(&cluster, Input::Listed(Part { rows: Vec::new(), read_to: Some(vec![9]) }));
        let committed = commit(&mut cluster, page);
        assert!(matches!(job.step(&cluster, committed), Action::Operate { .. }));
        let done = job.step(&cluster, Input::Operated(Vec::new()));
        let committed = commit(&mut cluster, done);
        assert!(
            matches!(job.step(&cluster, committed), Action::List { after, .. } if after == [9])
        );
    }

    #[test]
    fn transient_errors_back_off_and_an_invalid_query_fails_the_batch() {
        let mut cluster = cluster_with_batch([]);
        let mut job = job(&cluster);
        for expected in [50, 100, 200, 400, 800, 1_600, 2_000, 2_000] {
            job.step(&cluster, Input::Ready);
            let action = job.step(&cluster, Input::QueryFailed(Reject::Unavailable(String::new())));
            assert!(
                matches!(action, Action::Wait(backoff) if backoff.as_millis() == expected),
                "{action:?}"
            );
        }
        job.step(&cluster, Input::Ready);
        let stop = job.step(&cluster, Input::QueryFailed(Reject::InvalidArgument(String::new())));
        let committed = commit(&mut cluster, stop);
        assert!(matches!(job.step(&cluster, committed), Action::Stop));
        assert_eq!(outcome(&cluster), (State::Failed, 0, 0));
    }
}
