//! The pool of workflow threads, with deadlock detection.
//!
//! Each run is assigned to one thread by a hash of its run id, and is cached there between tasks.
//! The threads have no async runtime, so workflow code that needs one panics. If a workflow blocks
//! its thread, its task fails and the thread is abandoned; a new thread takes over the job queue.

use std::collections::BTreeSet;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use everlog_proto::api::common::v1::Payloads;
use everlog_proto::api::failure::v1::Failure;
use everlog_proto::api::history::v1::HistoryEvent;
use everlog_proto::api::protocol::v1::Message;
use everlog_proto::api::query::v1::WorkflowQuery;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};

use super::Registry;
use super::cache::{Cache, Capacity, Entry, Handler};
use super::problems::Problems;
use crate::failure;
use crate::random::Random;
use crate::replay::TaskError;
use crate::replay::command::Command;
use crate::replay::history::{HistoryError, Step, steps};
use crate::replay::info::Identity;
use crate::replay::run::{Run, workflow_name};
use crate::replay::seq::Seq;
use crate::replay::state::LocalTask;
use crate::replay::update::Update;

/// Deadlock detection timeout: the maximum time a workflow may compute between two awaits.
const BLOCKED_MAX: Duration = Duration::from_secs(2);
/// Maximum number of abandoned threads. Beyond it the worker stops, and its process must be
/// restarted.
pub(super) const ABANDONED_MAX: usize = 16;

/// A workflow task, as sent to a workflow thread.
#[derive(Debug)]
pub(super) struct WorkflowJob {
    pub(super) handler: Handler,
    pub(super) identity: Identity,
    pub(super) received: Instant,
    pub(super) events: Vec<HistoryEvent>,
    pub(super) previous_started_id: i64,
    /// The started event id of the task; 0 for a query-only task.
    pub(super) started_id: i64,
    pub(super) queries: Vec<(String, WorkflowQuery)>,
    pub(super) updates: Vec<Update>,
    /// The query of a query-only task.
    pub(super) only_query: Option<WorkflowQuery>,
}

/// A workflow thread's response to a job.
#[derive(Debug)]
pub(super) enum Reply {
    /// Cache miss with a partial history: the full history must be fetched.
    NeedHistory(Box<WorkflowJob>),
    /// Local activities are to be started, or are running.
    Working {
        locals: Vec<LocalTask>,
        task_timeout: Duration,
        /// The time after the start of the task at which a timer needs it to be completed.
        next_timer: Option<Duration>,
    },
    Done(Done),
    /// The replay exceeded the workflow task timeout. The run is cached for the next attempt.
    Late,
    /// During this task, the run was taken over by another attempt or lost with its thread.
    Gone,
    Answer(Result<Payloads, String>),
    Failed(TaskError),
}

/// The result of a workflow task.
#[derive(Debug)]
pub(super) struct Done {
    pub(super) commands: Vec<Command>,
    /// Rejection messages for updates.
    pub(super) rejections: Vec<Message>,
    pub(super) answers: Vec<(String, Result<Payloads, String>)>,
    /// The workflow has closed.
    pub(super) closed: bool,
    /// Local activities are still running, so a new task must be forced (workflow task heartbeat).
    pub(super) heartbeat: bool,
    /// The task has left no trace in the cache, so the server may discard it.
    pub(super) may_be_discarded: bool,
    /// The history does not record this crate's SDK name yet.
    pub(super) first_of_sdk: bool,
    pub(super) sdk_flags: Vec<u32>,
    /// See [`Workflow::PINNED`](crate::workflow::Workflow::PINNED).
    pub(super) is_pinned: Option<bool>,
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
    /// Completes the task although local activities are still running.
    Flush(String, Handler, oneshot::Sender<Reply>),
    Evict(String, Handler),
    /// Does nothing. Its sender is dropped once all earlier jobs are done.
    Barrier(mpsc::Sender<()>),
}

impl Job {
    fn run_id(&self) -> &str {
        match self {
            Job::Advance(job, _) => &job.identity.run_id,
            Job::Local(run_id, ..) | Job::Flush(run_id, ..) | Job::Evict(run_id, _) => run_id,
            Job::Barrier(_) => "",
        }
    }
}

pub(super) struct ThreadPool {
    registry: Registry,
    problems: Problems,
    /// See [`Worker::lockstep`](super::Worker::lockstep).
    is_lockstep: bool,
    threads: Vec<Mutex<Arc<ThreadHandle>>>,
    /// The cache capacity of each thread.
    capacity: Capacity,
    blocked: Arc<Blocked>,
}

/// A handle to one workflow thread and its job queue.
struct ThreadHandle {
    jobs: mpsc::Sender<Job>,
    /// Shared, so that a replacement thread can take over the queue.
    inbox: Arc<Mutex<mpsc::Receiver<Job>>>,
    work: Arc<Work>,
}

/// The runs that are blocking abandoned threads.
#[derive(Default)]
struct Blocked {
    runs: Mutex<BTreeSet<String>>,
    limit_reached: Notify,
}

/// A thread's current job, for deadlock detection.
#[derive(Default)]
struct Work(Mutex<WorkState>);

#[derive(Default)]
struct WorkState {
    /// The run, and when it was last polled.
    run: Option<(String, Instant)>,
    /// The thread was replaced and must take no further job.
    is_abandoned: bool,
}

impl Work {
    fn begin(&self, run_id: String) {
        self.0.lock().run = Some((run_id, Instant::now()));
    }

    /// Restarts the deadlock timer when the workflow resumes from an await.
    fn reset_timer(&self) {
        if let Some((_, since)) = &mut self.0.lock().run {
            *since = Instant::now();
        }
    }

    /// Finishes the job. Returns false if this thread has been replaced.
    fn end(&self) -> bool {
        let mut state = self.0.lock();
        state.run = None;
        !state.is_abandoned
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

impl ThreadPool {
    pub(super) fn start(
        registry: Registry,
        problems: Problems,
        is_lockstep: bool,
        threads: usize,
        cache: Capacity,
    ) -> std::io::Result<Self> {
        let mut pool = Self {
            registry,
            problems,
            is_lockstep,
            threads: Vec::new(),
            capacity: Capacity { runs: cache.runs.div_ceil(threads), bytes: cache.bytes / threads },
            blocked: Arc::default(),
        };

        for _ in 0..threads {
            let (jobs, inbox) = mpsc::channel();
            let thread = pool.spawn_thread(jobs, Arc::new(Mutex::new(inbox)))?;
            pool.threads.push(Mutex::new(Arc::new(thread)));
        }
        Ok(pool)
    }

    fn spawn_thread(
        &self,
        jobs: mpsc::Sender<Job>,
        inbox: Arc<Mutex<mpsc::Receiver<Job>>>,
    ) -> std::io::Result<ThreadHandle> {
        let thread = ThreadHandle { jobs, inbox, work: Arc::default() };
        let registry = self.registry.clone();
        let problems = self.problems.clone();
        let capacity = self.capacity;
        let blocked = Arc::clone(&self.blocked);
        let inbox = Arc::clone(&thread.inbox);
        let work = Arc::clone(&thread.work);

        // Runs are not `Send`, so the cache is created on its thread.
        std::thread::Builder::new().name("everlog-workflows".into()).spawn(move || {
            let thread = Thread { registry, problems, cache: Cache::new(capacity), work };
            if let Some(run_id) = thread.run(&inbox) {
                blocked.runs.lock().remove(&run_id);
            }
        })?;

        self.keep_lockstep(&thread);
        Ok(thread)
    }

    /// Queues a job on its run's thread. Returns false if that has exited.
    fn send(&self, job: Job) -> bool {
        let thread = self.thread(job.run_id());
        let is_sent = thread.jobs.send(job).is_ok();
        self.keep_lockstep(&thread);
        is_sent
    }

    fn keep_lockstep(&self, thread: &ThreadHandle) {
        if self.is_lockstep {
            let (barrier, passed) = mpsc::channel();
            let _ = thread.jobs.send(Job::Barrier(barrier));
            let _ = passed.recv();
        }
    }

    /// Waits until more threads are blocked than can be replaced.
    pub(super) async fn wait_too_many_blocked(&self) {
        self.blocked.limit_reached.notified().await;
    }

    pub(super) async fn advance(&self, job: Box<WorkflowJob>) -> Reply {
        let run_id = job.identity.run_id.clone();
        self.submit(&run_id, |reply| Job::Advance(job, reply)).await
    }

    pub(super) async fn local_done(
        &self,
        run_id: &str,
        handler: Handler,
        done: LocalDone,
    ) -> Reply {
        self.submit(run_id, |reply| Job::Local(run_id.to_owned(), handler, done, reply)).await
    }

    pub(super) async fn flush(&self, run_id: &str, handler: Handler) -> Reply {
        self.submit(run_id, |reply| Job::Flush(run_id.to_owned(), handler, reply)).await
    }

    /// Evicts a run, unless another handler has a task in flight on it.
    pub(super) fn evict(&self, run_id: &str, handler: Handler) {
        self.send(Job::Evict(run_id.to_owned(), handler));
    }

    async fn submit(&self, run_id: &str, job: impl FnOnce(oneshot::Sender<Reply>) -> Job) -> Reply {
        let (sender, mut reply) = oneshot::channel();
        // A run that still blocks a thread would block the next one as well.
        if !self.is_blocked(run_id) && self.send(job(sender)) {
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

        if self.is_blocked(run_id) {
            Reply::Failed(TaskError::Blocked(BLOCKED_MAX))
        } else {
            Reply::Failed(TaskError::Panicked("the workflow thread has exited".into()))
        }
    }

    fn is_blocked(&self, run_id: &str) -> bool {
        self.blocked.runs.lock().contains(run_id)
    }

    /// Replaces the run's thread if it is blocked. The new thread continues with the queued jobs.
    fn replace_if_blocked(&self, run_id: &str) {
        let mut thread = self.slot(run_id).lock();
        let old = Arc::clone(&thread);
        let mut blocked = self.blocked.runs.lock();
        let mut state = old.work.0.lock();
        let Some(culprit) = state.blocked_by() else { return };

        if blocked.len() >= ABANDONED_MAX {
            self.blocked.limit_reached.notify_one();
            return;
        }

        match self.spawn_thread(thread.jobs.clone(), Arc::clone(&thread.inbox)) {
            Ok(fresh) => {
                tracing::error!(run = culprit, "a workflow blocks its thread, which is replaced");
                state.is_abandoned = true;
                blocked.insert(culprit);
                *thread = Arc::new(fresh);
            }
            Err(error) => {
                tracing::error!(%error, "cannot start a thread");
                self.blocked.limit_reached.notify_one();
            }
        }
    }

    fn thread(&self, run_id: &str) -> Arc<ThreadHandle> {
        Arc::clone(&self.slot(run_id).lock())
    }

    fn slot(&self, run_id: &str) -> &Mutex<Arc<ThreadHandle>> {
        let at = Random::from_text(run_id).below(self.threads.len() as u64);
        &self.threads[at as usize]
    }
}

struct Thread {
    registry: Registry,
    problems: Problems,
    cache: Cache,
    work: Arc<Work>,
}

impl Thread {
    /// Processes jobs until the worker is dropped (`None`) or this thread is replaced (the id of
    /// the blocking run).
    fn run(mut self, inbox: &Mutex<mpsc::Receiver<Job>>) -> Option<String> {
        loop {
            let job = inbox.lock().recv().ok()?;
            let run_id = job.run_id().to_owned();
            self.work.begin(run_id.clone());

            match job {
                Job::Advance(job, reply) => respond(reply, || self.advance(job)),
                Job::Local(run_id, handler, done, reply) => {
                    respond(reply, || self.local_done(run_id, handler, done))
                }
                Job::Flush(run_id, handler, reply) => {
                    respond(reply, || self.flush(run_id, handler))
                }
                Job::Evict(run_id, handler) if self.is_held_by_other(&run_id, handler) => {}
                // A run catches the panics of its destructors.
                Job::Evict(run_id, _) => drop(self.cache.take(&run_id)),
                Job::Barrier(barrier) => drop(barrier),
            }

            if !self.work.end() {
                return Some(run_id);
            }
        }
    }

    fn advance(&mut self, mut job: Box<WorkflowJob>) -> Reply {
        let run_id = job.identity.run_id.clone();
        // If another handler has the run, a query replays its own copy, while a later attempt
        // replaces the run.
        let is_held_by_other = self.is_held_by_other(&run_id, job.handler);
        if is_held_by_other && job.only_query.is_none() {
            drop(self.cache.take(&run_id));
        }
        let entry = if is_held_by_other { None } else { self.cache.take(&run_id) };

        let first_event_id = job.events.first().map(|event| event.event_id);
        let cached =
            entry.and_then(|entry| entry.run.resume(job.previous_started_id, first_event_id));
        let mut run = match cached {
            Some(run) => run,
            None if first_event_id == Some(1) => match self.new_run(&job) {
                Ok(run) => run,
                Err(error) => return Reply::Failed(error),
            },
            None => return Reply::NeedHistory(job),
        };

        let events = std::mem::take(&mut job.events);
        run.expect(std::mem::take(&mut job.updates));
        let (run, is_in_time) = match apply_task(run, events, &job) {
            Ok(applied) => applied,
            Err(error) => return Reply::Failed(error),
        };
        if !is_in_time {
            self.cache.put(run_id, run, Vec::new(), None);
            return Reply::Late;
        }

        let Some(query) = job.only_query else {
            return self.run_locals_or_finish(run_id, job.handler, run, job.queries);
        };
        let answer = run.query(&query.query_type, query.query_args.as_ref());
        if !run.is_closed() && !is_held_by_other {
            self.cache.put(run_id, run, Vec::new(), None);
        }
        Reply::Answer(answer)
    }

    fn is_held_by_other(&self, run_id: &str, handler: Handler) -> bool {
        self.cache.handler(run_id).is_some_and(|busy| busy != handler)
    }

    fn take_own(&mut self, run_id: &str, handler: Handler) -> Option<Entry> {
        if self.cache.handler(run_id) == Some(handler) { self.cache.take(run_id) } else { None }
    }

    fn local_done(&mut self, run_id: String, handler: Handler, done: LocalDone) -> Reply {
        let Some(mut entry) = self.take_own(&run_id, handler) else { return Reply::Gone };
        match entry.run.resolve_local(done.seq, done.attempt, done.result) {
            Ok(()) => self.run_locals_or_finish(run_id, handler, entry.run, entry.queries),
            Err(error) => Reply::Failed(error),
        }
    }

    fn flush(&mut self, run_id: String, handler: Handler) -> Reply {
        match self.take_own(&run_id, handler) {
            Some(entry) => self.finish(run_id, entry.run, entry.queries, Some(handler)),
            None => Reply::Gone,
        }
    }

    /// Returns the local activities to run if any are pending, and otherwise finishes the task.
    fn run_locals_or_finish(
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
        let next_timer = run.next_timer();
        self.cache.put(run_id, run, queries, Some(handler));
        Reply::Working { locals, task_timeout, next_timer }
    }

    fn finish(
        &mut self,
        run_id: String,
        mut run: Run,
        queries: Vec<(String, WorkflowQuery)>,
        continuing: Option<Handler>,
    ) -> Reply {
        let heartbeat = continuing.is_some();
        let commands = run.take_commands();
        let answer = |(id, query): (String, WorkflowQuery)| {
            let answer = run.query(&query.query_type, query.query_args.as_ref());
            (id, answer)
        };
        let answers = queries.into_iter().map(answer).collect();

        let closed = run.is_closed();
        let is_pinned = run.is_pinned();
        let rejections = run.take_rejections();
        let first_of_sdk = !run.sdk_recorded;
        let sdk_flags = run.sdk_flags();

        // If the server discards a speculative task, it reuses event ids that this run has already
        // seen.
        let may_be_discarded = !heartbeat && run.may_be_discarded();
        if !closed && (!may_be_discarded || run.rewind()) {
            self.cache.put(run_id, run, Vec::new(), continuing);
        }

        Reply::Done(Done {
            commands,
            rejections,
            answers,
            closed,
            heartbeat,
            may_be_discarded,
            first_of_sdk,
            sdk_flags,
            is_pinned,
        })
    }

    fn new_run(&self, job: &WorkflowJob) -> Result<Run, TaskError> {
        let name = workflow_name(&job.events)?;
        let definition =
            self.registry.find_workflow(&name).ok_or(TaskError::UnknownWorkflow(name))?;
        let first = job.events.first().ok_or(HistoryError::Empty)?;

        let problems = self.problems.clone();
        let name = definition.name;
        let id = job.identity.workflow_id.clone();
        let report = move |severity, problem: &str| {
            problems.report(
                severity,
                &format!("code of {name}"),
                &format!("workflow {id:?} {problem}"),
            );
        };

        let work = Arc::clone(&self.work);
        let run = Run::new(definition, job.identity.clone(), first)?;
        Ok(run.on_problem(report).before_poll(move || work.reset_timer()))
    }
}

/// Runs a job and sends its reply. A panic fails only this task: a job takes its run out of the
/// cache, so the unwinding drops that run and no other.
fn respond(sender: oneshot::Sender<Reply>, job: impl FnOnce() -> Reply) {
    let reply = catch_unwind(AssertUnwindSafe(job)).unwrap_or_else(|panic| {
        Reply::Failed(TaskError::Panicked(failure::panic_message(&*panic)))
    });
    // The requester may have gone away.
    let _ = sender.send(reply);
}

/// Applies the events of a task. Returns false if the replay exceeded the task timeout; the run
/// then stops just before the live step.
fn apply_task(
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
        let message = format!(
            "it ends before the workflow task that was started with event {}",
            job.started_id
        );
        return Err(HistoryError::Unreadable(message).into());
    }
    Ok((run, true))
}

#[cfg(test)]
mod tests {
    use everlog_proto::api::common::v1::WorkflowType;
    use everlog_proto::api::history::v1::WorkflowExecutionStartedEventAttributes;
    use everlog_proto::api::history::v1::history_event::Attributes;

    use super::{
        Arc, Capacity, Handler, HistoryEvent, Identity, Instant, Problems, Registry, Reply,
        TaskError, ThreadPool, WorkflowJob,
    };
    use crate::prelude::*;

    #[workflow]
    async fn returns(_cx: &Cx) -> Result<()> {
        Ok(())
    }

    /// The first task of a run, after these events.
    fn first_task(events: Vec<Attributes>) -> Box<WorkflowJob> {
        let started = WorkflowExecutionStartedEventAttributes {
            workflow_type: Some(WorkflowType { name: "returns".into() }),
            ..Default::default()
        };
        let mut all = vec![Attributes::WorkflowExecutionStartedEventAttributes(started)];
        all.extend(events);
        all.push(Attributes::WorkflowTaskStartedEventAttributes(Default::default()));

        let event = |(event_id, attributes)| HistoryEvent {
            event_id,
            attributes: Some(attributes),
            ..Default::default()
        };
        Box::new(WorkflowJob {
            handler: Handler::new(),
            identity: Identity {
                namespace: "test".into(),
                workflow_id: "w".into(),
                run_id: "run".into(),
            },
            received: Instant::now(),
            started_id: all.len() as i64,
            events: (1..).zip(all).map(event).collect(),
            previous_started_id: 0,
            queries: Vec::new(),
            updates: Vec::new(),
            only_query: None,
        })
    }

    #[tokio::test]
    async fn a_panic_outside_of_workflow_code_fails_only_its_task() {
        let registry = Registry::new();
        registry.workflow(returns);
        let mut problems = Problems::default();
        problems.on_error = Some(Arc::new(|_| panic!("a broken callback")));
        let capacity = Capacity { runs: 1, bytes: 1 };
        let pool = ThreadPool::start(registry, problems, false, 1, capacity).unwrap();

        let unread = Attributes::WorkflowExecutionSignaledEventAttributes(Default::default());
        let reply = pool.advance(first_task(vec![unread])).await;
        assert!(
            matches!(&reply, Reply::Failed(TaskError::Panicked(text)) if text.contains("broken")),
            "{reply:?}"
        );

        let reply = pool.advance(first_task(Vec::new())).await;
        assert!(matches!(reply, Reply::Done(_)), "{reply:?}");
    }
}
