//! The threads on which workflows run.
//!
//! Each run belongs to one thread, chosen by its id, which keeps it between its tasks. The threads are
//! plain ones: code of a workflow that reaches for an async runtime finds none, and panics. If a workflow
//! blocks its thread, the task fails, and the thread is left behind. Another one takes its place, and the jobs that
//! wait.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, mpsc};
use std::time::{Duration, Instant};

use everlog_proto::api::common::v1::Payloads;
use everlog_proto::api::failure::v1::Failure;
use everlog_proto::api::history::v1::HistoryEvent;
use everlog_proto::api::protocol::v1::Message;
use everlog_proto::api::query::v1::WorkflowQuery;
use tokio::sync::{Notify, oneshot};

use super::Registry;
use super::cache::{Cache, Capacity, Entry};
use crate::random::Random;
use crate::replay::TaskError;
use crate::replay::command::Command;
use crate::replay::history::{HistoryError, Step, steps};
use crate::replay::run::{Identity, Run, workflow_name};
use crate::replay::seq::Seq;
use crate::replay::state::LocalTask;
use crate::replay::update::Update;

/// How long a workflow may compute between two awaits.
const BLOCKED_MAX: Duration = Duration::from_secs(2);
/// So many threads are left behind at most. With one more the worker ends: its process has to be started anew.
pub(super) const LEFT_BEHIND_MAX: usize = 16;

/// Who handles a task and runs its local activities. A query, or the next attempt, may reach the same run meanwhile.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Handler(u64);

impl Handler {
    pub(super) fn new() -> Self {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        Self(NEXT.fetch_add(1, Ordering::Relaxed))
    }
}

/// A workflow task, as a thread gets it.
#[derive(Debug)]
pub(super) struct WorkflowJob {
    pub(super) handler: Handler,
    pub(super) identity: Identity,
    pub(super) received: Instant,
    pub(super) events: Vec<HistoryEvent>,
    pub(super) previous_started_id: i64,
    /// The task in hand; 0 if it is only a query.
    pub(super) started_id: i64,
    pub(super) queries: Vec<(String, WorkflowQuery)>,
    pub(super) updates: Vec<Update>,
    /// A query that is a task of its own.
    pub(super) only_query: Option<WorkflowQuery>,
}

/// What a thread makes of it.
#[derive(Debug)]
pub(super) enum Reply {
    /// The run is not in the cache, and the events do not begin at the beginning.
    NeedHistory(Box<WorkflowJob>),
    /// Local activities are to be started, or are running.
    Working {
        locals: Vec<LocalTask>,
        task_timeout: Duration,
    },
    Done(Done),
    /// The replay took longer than the task may. The next attempt goes on from there.
    Late,
    /// The run was given to another attempt, or lost with its thread, in the middle of this task.
    Gone,
    Answer(Result<Payloads, String>),
    Failed(TaskError),
}

/// The end of a task.
#[derive(Debug)]
pub(super) struct Done {
    pub(super) commands: Vec<Command>,
    /// The replies to updates that were rejected.
    pub(super) rejections: Vec<Message>,
    pub(super) answers: Vec<(String, Result<Payloads, String>)>,
    /// The workflow has closed.
    pub(super) closed: bool,
    /// Local activities are still running, so the task has to be followed by another one.
    pub(super) heartbeat: bool,
    /// The history does not name this crate yet.
    pub(super) first_of_sdk: bool,
}

/// The outcome of a local activity.
#[derive(Debug)]
pub(super) struct LocalDone {
    pub(super) seq: Seq,
    pub(super) attempt: u32,
    pub(super) result: Result<Option<Payloads>, Box<Failure>>,
}

enum Job {
    Advance(Box<WorkflowJob>, oneshot::Sender<Reply>),
    Local(String, Handler, LocalDone, oneshot::Sender<Reply>),
    /// Ends the task although local activities are running.
    Flush(String, Handler, oneshot::Sender<Reply>),
    Evict(String, Handler),
}

impl Job {
    fn run_id(&self) -> &str {
        match self {
            Job::Advance(job, _) => &job.identity.run_id,
            Job::Local(run_id, ..) | Job::Flush(run_id, ..) | Job::Evict(run_id, _) => run_id,
        }
    }
}

pub(super) struct Lanes {
    registry: Registry,
    lanes: Vec<Mutex<Arc<Lane>>>,
    /// Of each thread.
    capacity: Capacity,
    blocked: Arc<Blocked>,
}

/// A thread, and the jobs that wait for it.
struct Lane {
    jobs: mpsc::Sender<Job>,
    /// A thread that takes the place of this one finds the jobs here.
    inbox: Arc<Mutex<mpsc::Receiver<Job>>>,
    work: Arc<Work>,
}

/// The runs that block a thread which was left behind.
#[derive(Default)]
struct Blocked {
    runs: Mutex<BTreeSet<String>>,
    are_too_many: Notify,
}

impl Blocked {
    fn runs(&self) -> MutexGuard<'_, BTreeSet<String>> {
        self.runs.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// What a thread works on.
#[derive(Default)]
struct Work(Mutex<WorkState>);

#[derive(Default)]
struct WorkState {
    /// The run, and when it was last polled.
    run: Option<(String, Instant)>,
    /// The thread will take no further job.
    is_left_behind: bool,
}

impl Work {
    fn state(&self) -> MutexGuard<'_, WorkState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn begin(&self, run_id: String) {
        self.state().run = Some((run_id, Instant::now()));
    }

    /// The workflow goes on from an await: what it did before does not count.
    fn goes_on(&self) {
        if let Some((_, since)) = &mut self.state().run {
            *since = Instant::now();
        }
    }

    /// False if another thread has taken the place of this one.
    fn end(&self) -> bool {
        let mut state = self.state();
        state.run = None;
        !state.is_left_behind
    }
}

impl WorkState {
    /// The run that blocks the thread, if one does.
    fn blocked_by(&self) -> Option<String> {
        self.run
            .as_ref()
            .filter(|(_, since)| since.elapsed() >= BLOCKED_MAX)
            .map(|(run_id, _)| run_id.clone())
    }
}

impl Lanes {
    pub(super) fn start(registry: Registry, threads: usize, cache: Capacity) -> std::io::Result<Self> {
        let mut lanes = Self {
            registry,
            lanes: Vec::new(),
            capacity: Capacity { runs: cache.runs.div_ceil(threads), bytes: cache.bytes / threads },
            blocked: Arc::default(),
        };
        for _ in 0..threads {
            let (jobs, inbox) = mpsc::channel();
            let lane = lanes.start_lane(jobs, Arc::new(Mutex::new(inbox)))?;
            lanes.lanes.push(Mutex::new(Arc::new(lane)));
        }
        Ok(lanes)
    }

    fn start_lane(
        &self,
        jobs: mpsc::Sender<Job>,
        inbox: Arc<Mutex<mpsc::Receiver<Job>>>,
    ) -> std::io::Result<Lane> {
        let lane = Lane { jobs, inbox, work: Arc::default() };
        let (registry, capacity, blocked) = (self.registry.clone(), self.capacity, Arc::clone(&self.blocked));
        let (inbox, work) = (Arc::clone(&lane.inbox), Arc::clone(&lane.work));
        // Runs cannot leave their thread, so the cache is made on it.
        std::thread::Builder::new().name("everlog-workflows".into()).spawn(move || {
            if let Some(run_id) = (Thread { registry, cache: Cache::new(capacity), work }).run(&inbox) {
                blocked.runs().remove(&run_id);
            }
        })?;
        Ok(lane)
    }

    /// Returns when more threads are blocked than can be replaced.
    pub(super) async fn are_blocked(&self) {
        self.blocked.are_too_many.notified().await;
    }

    pub(super) async fn advance(&self, job: Box<WorkflowJob>) -> Reply {
        let run_id = job.identity.run_id.clone();
        self.ask(&run_id, |reply| Job::Advance(job, reply)).await
    }

    pub(super) async fn local_done(&self, run_id: &str, handler: Handler, done: LocalDone) -> Reply {
        self.ask(run_id, |reply| Job::Local(run_id.to_owned(), handler, done, reply)).await
    }

    pub(super) async fn flush(&self, run_id: &str, handler: Handler) -> Reply {
        self.ask(run_id, |reply| Job::Flush(run_id.to_owned(), handler, reply)).await
    }

    /// Forgets a run, unless another handler is in the middle of a task with it. It leaves no trace.
    pub(super) fn evict(&self, run_id: &str, handler: Handler) {
        let _ = self.lane(run_id).jobs.send(Job::Evict(run_id.to_owned(), handler));
    }

    async fn ask(&self, run_id: &str, job: impl FnOnce(oneshot::Sender<Reply>) -> Job) -> Reply {
        let (sender, mut reply) = oneshot::channel();
        // A run that still blocks a thread would block the next one as well.
        if !self.is_blocked(run_id) && self.lane(run_id).jobs.send(job(sender)).is_ok() {
            loop {
                match tokio::time::timeout(BLOCKED_MAX, &mut reply).await {
                    Ok(Ok(reply)) => return reply,
                    Ok(Err(_)) => break,
                    Err(_) => self.replace_if_blocked(run_id),
                }
                if self.is_blocked(run_id) {
                    break;
                }
            }
        }
        Reply::Failed(match self.is_blocked(run_id) {
            true => TaskError::Blocked(BLOCKED_MAX),
            false => TaskError::Panicked("the thread of the workflow has ended".into()),
        })
    }

    fn is_blocked(&self, run_id: &str) -> bool {
        self.blocked.runs().contains(run_id)
    }

    /// Puts another thread into the place of a run's thread if that is blocked. It goes on with what waits.
    fn replace_if_blocked(&self, run_id: &str) {
        let mut lane = self.slot(run_id).lock().unwrap_or_else(PoisonError::into_inner);
        let (old, mut blocked) = (Arc::clone(&lane), self.blocked.runs());
        let mut state = old.work.state();
        let Some(culprit) = state.blocked_by() else { return };
        let fresh = match blocked.len() {
            LEFT_BEHIND_MAX.. => return self.blocked.are_too_many.notify_one(),
            _ => self.start_lane(lane.jobs.clone(), Arc::clone(&lane.inbox)),
        };
        match fresh {
            Ok(fresh) => {
                tracing::error!(run = culprit, "a workflow blocks its thread, which is replaced");
                state.is_left_behind = true;
                blocked.insert(culprit);
                *lane = Arc::new(fresh);
            }
            Err(error) => {
                tracing::error!(%error, "cannot start a thread");
                self.blocked.are_too_many.notify_one();
            }
        }
    }

    fn lane(&self, run_id: &str) -> Arc<Lane> {
        Arc::clone(&self.slot(run_id).lock().unwrap_or_else(PoisonError::into_inner))
    }

    fn slot(&self, run_id: &str) -> &Mutex<Arc<Lane>> {
        let at = Random::from_text(run_id).below(self.lanes.len() as u64);
        &self.lanes[at as usize]
    }
}

struct Thread {
    registry: Registry,
    cache: Cache,
    work: Arc<Work>,
}

impl Thread {
    /// Ends when the worker is gone, or another thread has taken this one's place: because of the run that is returned.
    fn run(mut self, inbox: &Mutex<mpsc::Receiver<Job>>) -> Option<String> {
        loop {
            let job = inbox.lock().unwrap_or_else(PoisonError::into_inner).recv().ok()?;
            let run_id = job.run_id().to_owned();
            self.work.begin(run_id.clone());
            // The asker may have given up; then nobody wants the answer.
            match job {
                Job::Advance(job, reply) => drop(reply.send(self.advance(job))),
                Job::Local(run_id, handler, done, reply) => {
                    drop(reply.send(self.local_done(run_id, handler, done)))
                }
                Job::Flush(run_id, handler, reply) => drop(reply.send(self.flush(run_id, handler))),
                Job::Evict(run_id, handler) if self.is_anothers(&run_id, handler) => {}
                Job::Evict(run_id, _) => drop(self.cache.take(&run_id)),
            }
            if !self.work.end() {
                return Some(run_id);
            }
        }
    }

    fn advance(&mut self, mut job: Box<WorkflowJob>) -> Reply {
        let run_id = job.identity.run_id.clone();
        // A query leaves the run to its task, and replays one of its own. A later attempt replaces it.
        let is_anothers = self.is_anothers(&run_id, job.handler);
        let cached = if is_anothers && job.only_query.is_some() { None } else { self.cache.take(&run_id) };
        let cached = cached.map(|entry| entry.run).filter(|run| !is_anothers && continues(run, &job));
        let starts_over = job.events.first().is_some_and(|event| event.event_id == 1);
        let mut run = match cached {
            Some(run) => run,
            None if starts_over => match self.new_run(&job) {
                Ok(run) => run,
                Err(error) => return Reply::Failed(error),
            },
            None => return Reply::NeedHistory(job),
        };
        let events = std::mem::take(&mut job.events);
        run.expect(std::mem::take(&mut job.updates));
        match live_through(run, events, &job) {
            Err(error) => Reply::Failed(error),
            Ok((run, false)) => {
                self.cache.put(run_id, run, Vec::new(), None);
                Reply::Late
            }
            Ok((run, true)) => match job.only_query.take() {
                Some(query) => {
                    let answer = run.query(&query.query_type, query.query_args.as_ref());
                    if !run.is_closed() && !is_anothers {
                        self.cache.put(run_id, run, Vec::new(), None);
                    }
                    Reply::Answer(answer)
                }
                None => self.settle(run_id, job.handler, run, std::mem::take(&mut job.queries)),
            },
        }
    }

    fn is_anothers(&self, run_id: &str, handler: Handler) -> bool {
        self.cache.handler(run_id).is_some_and(|busy| busy != handler)
    }

    fn take_own(&mut self, run_id: &str, handler: Handler) -> Option<Entry> {
        if self.cache.handler(run_id) == Some(handler) { self.cache.take(run_id) } else { None }
    }

    fn local_done(&mut self, run_id: String, handler: Handler, done: LocalDone) -> Reply {
        let Some(mut entry) = self.take_own(&run_id, handler) else { return Reply::Gone };
        match entry.run.resolve_local(done.seq, done.attempt, done.result) {
            Ok(()) => self.settle(run_id, handler, entry.run, entry.queries),
            Err(error) => Reply::Failed(error),
        }
    }

    fn flush(&mut self, run_id: String, handler: Handler) -> Reply {
        match self.take_own(&run_id, handler) {
            Some(entry) => self.finish(run_id, entry.run, entry.queries, Some(handler)),
            None => Reply::Gone,
        }
    }

    /// Goes on with local activities if there are any, and ends the task if there are none.
    fn settle(
        &mut self,
        run_id: String,
        handler: Handler,
        mut run: Run,
        queries: Vec<(String, WorkflowQuery)>,
    ) -> Reply {
        let locals = run.take_locals();
        if !run.has_locals() {
            return self.finish(run_id, run, queries, None);
        }
        let task_timeout = run.task_timeout();
        self.cache.put(run_id, run, queries, Some(handler));
        Reply::Working { locals, task_timeout }
    }

    fn finish(
        &mut self,
        run_id: String,
        mut run: Run,
        queries: Vec<(String, WorkflowQuery)>,
        goes_on: Option<Handler>,
    ) -> Reply {
        let heartbeat = goes_on.is_some();
        let commands = run.take_commands();
        let answer = |(id, query): (String, WorkflowQuery)| {
            let answer = run.query(&query.query_type, query.query_args.as_ref());
            (id, answer)
        };
        let answers = queries.into_iter().map(answer).collect();
        let closed = run.is_closed();
        let (rejections, first_of_sdk) = (run.take_rejections(), !run.sdk_recorded);
        // If the server forgets the task, this run has seen events that others will take the place of.
        if !closed && (heartbeat || !run.may_be_forgotten()) {
            self.cache.put(run_id, run, Vec::new(), goes_on);
        }
        Reply::Done(Done { commands, rejections, answers, closed, heartbeat, first_of_sdk })
    }

    fn new_run(&self, job: &WorkflowJob) -> Result<Run, TaskError> {
        let name = workflow_name(&job.events)?;
        let definition = self.registry.find_workflow(&name).ok_or(TaskError::UnknownWorkflow(name))?;
        let first = job.events.first().ok_or(HistoryError::Empty)?;
        let work = Arc::clone(&self.work);
        Ok(Run::new(definition, job.identity.clone(), first)?.before_poll(move || work.goes_on()))
    }
}

/// Whether the events of a task follow what a cached run has lived through.
fn continues(run: &Run, job: &WorkflowJob) -> bool {
    run.last_started_id() == job.previous_started_id
        && job.events.first().is_none_or(|event| event.event_id <= run.last_event_id() + 1)
}

/// Lives through the events of a task. False if it took so long that the task is given to somebody else: then the run
/// stands where the task begins.
fn live_through(
    mut run: Run,
    events: Vec<HistoryEvent>,
    job: &WorkflowJob,
) -> Result<(Run, bool), TaskError> {
    let mut steps = steps(events, run.last_event_id(), job.started_id)?;
    let live = match steps.back() {
        Some(Step::Opening(_)) if job.started_id > 0 => steps.pop_back(),
        _ => None,
    };
    run.advance(steps)?;
    if live.is_some() && job.received.elapsed() >= run.task_timeout() {
        return Ok((run, false));
    }
    run.advance(live.into_iter().collect())?;
    if job.started_id > 0 && run.last_started_id() != job.started_id {
        let message =
            format!("it ends before the workflow task that was started with event {}", job.started_id);
        return Err(HistoryError::Unreadable(message).into());
    }
    Ok((run, true))
}
