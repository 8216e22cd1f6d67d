//! Work whose timeouts are so long that none of them repairs the loss of a task. Two workers of the
//! Rust SDK run it, and so it has leases.
//!
//! Some tasks are *held*: the first worker receives them before any fault, and they last until the
//! work is concluded. Short ones keep starting beside them.

use std::{collections::BTreeMap, sync::Arc};

use anyhow::{Context as _, bail, ensure};
use everlog_client::prelude::*;
use everlog_cluster_tests::unique::unique;
use everlog_common::random;
use everlog_raft_store::threads::lock;
use parking_lot::Mutex;
use tokio::{
    sync::watch,
    task::{AbortHandle, JoinSet},
    time::{sleep, timeout},
};

use super::{connect, pairs::explain_open, run_worker};
use crate::{
    operator::Operator,
    plan::Action,
    trace,
    world::{TICK, relay::Relay},
};

/// The longest timeout of a workflow task that the server accepts by default.
const TASK_TIMEOUT: Duration = Duration::from_secs(120);
/// Of each workflow. One more than the SDK requests eagerly, so that polls bring some.
const ACTIVITIES: usize = 4;
const ATTEMPTS_MAX: u32 = 2;
const RETRY_AFTER: Duration = Duration::from_millis(100);

/// The clients that start short tasks.
const CLIENTS: usize = 2;
const SHORT_TASK_MAX: Duration = Duration::from_secs(2);
const CLIENT_PAUSE_MAX: Duration = Duration::from_secs(1);

/// The start of a task is committed within this time.
const RECORDED_WITHIN: Duration = Duration::from_secs(1);
/// Enough to notice a dead connection, to end a lease, and to do both once more.
const ENDS_WITHIN: Duration = Duration::from_secs(60);
/// An outage that is shorter cannot make a worker drop a workflow task, whose completion it repeats
/// for a minute.
const SHORT_OUTAGE_MAX: Duration = Duration::from_secs(55);

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
enum Kind {
    /// A local activity, whose receipts are those of its workflow task.
    Local,
    Unlimited,
    /// With [`ATTEMPTS_MAX`].
    Limited,
}

const KINDS: [Kind; 3] = [Kind::Local, Kind::Unlimited, Kind::Limited];
/// The tasks of one workflow of each kind.
const HELD_TASKS: usize = 1 + 2 * ACTIVITIES;

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Job {
    kind: Kind,
    /// `None` if its tasks are held.
    takes: Option<Duration>,
}

#[workflow]
async fn long_job(cx: &Cx, job: Job) -> Result<()> {
    if job.kind == Kind::Local {
        cx.local(long_task, job).await?;
        return Ok(());
    }

    let attempts = if job.kind == Kind::Limited { ATTEMPTS_MAX } else { 0 };
    let call = |_| cx.call(long_task, job).retry(Retry::new().initial(RETRY_AFTER).max(attempts));
    for outcome in cx.join_all((0..ACTIVITIES).map(call)).await {
        // Faults may use up limited attempts.
        if job.kind == Kind::Unlimited {
            outcome?;
        }
    }
    Ok(())
}

#[activity(start_to_close = "1h")]
async fn long_task(acx: &Acx, job: Job) -> Result<()> {
    let tasks = acx.dep::<Arc<Tasks>>();
    tasks.note_receipt(acx, job);
    match job.takes {
        Some(takes) => sleep(takes).await,
        None => tasks.ending().await,
    }
    Ok(())
}

/// The state that the workers share.
struct Tasks {
    /// The job of each task and the number of its receipts, by workflow id and activity id.
    receipts: Mutex<BTreeMap<(String, String), (Job, u32)>>,
    is_ending: watch::Sender<bool>,
}

impl Tasks {
    fn note_receipt(&self, acx: &Acx, job: Job) {
        let key = (acx.workflow_id().to_owned(), acx.activity_id().to_owned());
        lock(&self.receipts).entry(key).or_insert((job, 0)).1 += 1;
    }

    async fn ending(&self) {
        let _ = self.is_ending.subscribe().wait_for(|is_ending| *is_ending).await;
    }

    /// The number of held tasks that have at least this many receipts.
    fn held_with(&self, receipts_min: u32) -> usize {
        let receipts = lock(&self.receipts);
        receipts
            .values()
            .filter(|(job, count)| job.takes.is_none() && *count >= receipts_min)
            .count()
    }

    /// Invariants: no activity is received more often than its `maximum_attempts`, and a task is
    /// received again only if the faults explain it.
    fn check(&self, repeats: Repeats) -> anyhow::Result<()> {
        let receipts = lock(&self.receipts);
        for (task, &(job, count)) in receipts.iter() {
            ensure!(
                job.kind != Kind::Limited || count <= ATTEMPTS_MAX,
                "an activity exceeds its maximum of attempts: {task:?} has {count} receipts"
            );

            let may_repeat = match repeats {
                Repeats::None => false,
                Repeats::Unrecorded => job.takes.is_some() && job.kind != Kind::Limited,
                Repeats::Any => true,
            };
            ensure!(count == 1 || may_repeat, "a live worker's task is repeated: {task:?} {job:?}");
        }

        let repeated = receipts.values().filter(|(_, count)| *count > 1).count();
        trace::note(format_args!(
            "of {} tasks with leases, {repeated} were repeated",
            receipts.len()
        ));
        Ok(())
    }
}

/// The tasks that the faults may repeat.
#[derive(Clone, Copy)]
pub(crate) enum Repeats {
    None,
    /// Those whose start a failed leader may not have committed: neither a held one, nor one with
    /// limited attempts.
    Unrecorded,
    /// A worker has died, or may have seemed dead.
    Any,
}

/// The process of a worker.
pub(crate) struct WorkerProcess {
    pub(crate) relay: Relay,
    task: AbortHandle,
}

impl WorkerProcess {
    async fn start(
        operator: &Operator,
        queue: &str,
        tasks: &Arc<Tasks>,
    ) -> anyhow::Result<WorkerProcess> {
        let relay = Relay::new(operator.host.clone());
        let client = connect(operator.world.deployed(), queue).transport(relay.transport()).await?;
        let worker = Worker::new(&client, queue).workflow(long_job).activity(long_task);
        let task = tokio::spawn(run_worker(worker.dep(Arc::clone(tasks)))).abort_handle();
        Ok(WorkerProcess { relay, task })
    }

    /// Ends the worker forever. If it is frozen instead of killed, its polls stay open.
    pub(crate) fn die(&self, is_frozen: bool) {
        trace::note(format_args!("a worker is {}", if is_frozen { "frozen" } else { "killed" }));
        if is_frozen {
            self.relay.set_frozen(true);
        } else {
            self.relay.reset();
        }
        self.task.abort();
    }
}

impl Drop for WorkerProcess {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Its clients and workers stop when it is dropped.
pub(crate) struct LongWork {
    /// The worker that has received the held tasks.
    pub(crate) holder: WorkerProcess,
    _other: WorkerProcess,
    client: Client,
    clients: JoinSet<anyhow::Result<()>>,
    tasks: Arc<Tasks>,
    began: Duration,
}

impl LongWork {
    /// Returns once the starts of the held tasks are committed. The cluster must be healthy.
    pub(crate) async fn start(operator: &Operator) -> anyhow::Result<LongWork> {
        let (queue, host, began) = (unique("long"), operator.host.clone(), trace::now());
        let client = connect(operator.world.deployed(), &queue);
        let client = client.transport(move |endpoint| host.channel(endpoint)).await?;
        let tasks =
            Arc::new(Tasks { receipts: Mutex::default(), is_ending: watch::Sender::new(false) });

        let holder = WorkerProcess::start(operator, &queue, &tasks).await?;
        let mut clients = JoinSet::new();
        for kind in KINDS {
            clients.spawn(run_job(client.clone(), Job { kind, takes: None }));
        }
        await_held(&tasks, 1).await.context("a task is not dispatched")?;

        let other = WorkerProcess::start(operator, &queue, &tasks).await?;
        for _ in 0..CLIENTS {
            clients.spawn(run_short_jobs(client.clone(), tasks.is_ending.subscribe()));
        }
        sleep(RECORDED_WITHIN).await;
        Ok(LongWork { holder, _other: other, client, clients, tasks, began })
    }

    /// Waits until each held task has been received a second time.
    pub(crate) async fn await_retries(&self) -> anyhow::Result<()> {
        await_held(&self.tasks, 2).await.context("a dead worker keeps its task")
    }

    /// Invariant: no task is stranded, so all workflows end soon after the held tasks do.
    pub(crate) async fn conclude(
        self,
        operator: &Operator,
        repeats: Repeats,
    ) -> anyhow::Result<()> {
        self.conclude_within(ENDS_WITHIN, operator, repeats).await
    }

    /// Like [`LongWork::conclude`], after all the faults that a plan may mix.
    ///
    /// In two cases, a workflow task may wait for its timeout: if its worker has dropped it in a long
    /// outage, and if it is lost for the fourth time in a row, which leaves it no lease. That takes
    /// lost packets, after which polls that no worker awaits stay open.
    pub(crate) async fn conclude_after_faults(self, operator: &Operator) -> anyhow::Result<()> {
        let has = |action| operator.world.plan.step(action).is_some();
        let may_time_out = trace::now() > self.began + SHORT_OUTAGE_MAX
            || has(Action::OneWayLoss)
            || has(Action::Firewall);
        let limit = if may_time_out { ENDS_WITHIN + 2 * TASK_TIMEOUT } else { ENDS_WITHIN };
        self.conclude_within(limit, operator, Repeats::Any).await
    }

    async fn conclude_within(
        mut self,
        limit: Duration,
        operator: &Operator,
        repeats: Repeats,
    ) -> anyhow::Result<()> {
        self.tasks.is_ending.send_replace(true);
        let all_ended = async {
            while let Some(ended) = self.clients.join_next().await {
                ended??;
            }
            anyhow::Ok(())
        };
        let Ok(outcome) = timeout(limit, all_ended).await else {
            let open = explain_open(&self.client, &operator.live_api()?).await;
            bail!("a task is stranded: {open}");
        };

        outcome?;
        self.tasks.check(repeats)
    }
}

/// Waits until each held task has this many receipts.
async fn await_held(tasks: &Tasks, receipts: u32) -> anyhow::Result<()> {
    let deadline = trace::now() + ENDS_WITHIN;
    loop {
        let missing = HELD_TASKS - tasks.held_with(receipts);
        if missing == 0 {
            return Ok(());
        }
        ensure!(trace::now() < deadline, "{missing} of {HELD_TASKS} tasks wait");
        sleep(TICK).await;
    }
}

async fn run_short_jobs(client: Client, is_ending: watch::Receiver<bool>) -> anyhow::Result<()> {
    while !*is_ending.borrow() {
        let kind = KINDS[random::seed() as usize % KINDS.len()];
        let takes = Some(random::between(Duration::ZERO, SHORT_TASK_MAX));
        run_job(client.clone(), Job { kind, takes }).await?;
        sleep(random::between(Duration::ZERO, CLIENT_PAUSE_MAX)).await;
    }
    Ok(())
}

async fn run_job(client: Client, job: Job) -> anyhow::Result<()> {
    let handle = client.start(long_job, job).id(unique("long")).task_timeout(TASK_TIMEOUT).await?;
    handle.result().await.context("a workflow with long timeouts fails")
}
