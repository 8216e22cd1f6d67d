//! Activities on their way to workers: a backlog with one fault, polls on a silent node, and tasks
//! that exhaust the memory.
//!
//! The polls here take no leases, like those of the official SDKs. So only the nodes can return a task.

use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicUsize, Ordering},
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};
use everlog_cluster_tests::{
    api::{self, Api, NAMESPACE, duration, limited, with_deadline},
    unique::unique,
};
use everlog_proto::api::{
    command::v1::{Command, ScheduleActivityTaskCommandAttributes, command::Attributes},
    common::v1::{ActivityType, Payload, Payloads, RetryPolicy},
    enums::v1::CommandType,
    taskqueue::v1::TaskQueue,
    workflowservice::v1::{
        PollActivityTaskQueueRequest, PollActivityTaskQueueResponse, PollWorkflowTaskQueueRequest,
        RespondWorkflowTaskCompletedRequest,
    },
};
use everlog_raft_store::threads::lock;
use futures::future::select_all;
use parking_lot::Mutex;
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use tokio::{
    sync::watch,
    task::JoinSet,
    time::{sleep, timeout},
};
use tonic::{Code, Status, client::Grpc, transport::Channel};
use tonic_prost::ProstCodec;

use super::{LAPSE_WITHIN, keep_down, links_to_peers, victim};
use crate::{
    check::GivenUp,
    operator::Operator,
    plan::Step,
    trace,
    workload::{
        long::{LongWork, Repeats},
        start_unattended,
    },
    world::{
        TICK,
        machine::{Down, Machine},
        network::LinkFault,
    },
};

/// Of each of two workflows.
const ACTIVITIES: usize = 200;
const POLLS_PER_NODE: usize = 3;
/// The fault begins when workers have received this many tasks.
const FAULT_AFTER_TASKS: usize = 30;
const FAULT_LASTS: Duration = Duration::from_secs(6);
/// Longer than a long poll, and than any timeout of a call between nodes.
const LONG_PARTITION_LASTS: Duration = Duration::from_secs(70);
/// All tasks arrive within this time after a fault, which is far below their timeout.
const RECEIVED_WITHIN: Duration = Duration::from_secs(90);
const ACTIVITY_TIMEOUT: Duration = Duration::from_secs(3_600);
const POLL_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_PAUSE: Duration = Duration::from_millis(50);
/// The documented number of tasks that a node starts without a quorum.
const UNCONFIRMED_MAX: usize = 16;
/// The start of a task is replicated within this time. Until then a fault may repeat it.
const REPLICATED_WITHIN: Duration = Duration::from_millis(300);

const PARKED_POLLS: usize = 16;
/// A poll reaches its queue within this time.
const PARKED_WITHIN: Duration = Duration::from_secs(1);
/// Longer than an election.
const FAILOVER_WITHIN: Duration = Duration::from_secs(4);
/// Tasks pass the parked polls within this time, long before those end.
const BYPASSED_WITHIN: Duration = Duration::from_secs(20);

/// Together they exceed a namespace's share of the unread responses, at the least `memory_limit`.
const LARGE_TASKS: usize = 30;
const LARGE_INPUT_BYTES: usize = 2_000_000;
/// That of the SDKs. Large tasks are written and dispatched within it.
const LONG_POLL_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_PATH: &str = "/temporal.api.workflowservice.v1.WorkflowService/PollActivityTaskQueue";

/// The times at which workers have received each activity, by workflow id and activity id.
type Receipts = Mutex<BTreeMap<(String, String), Vec<Duration>>>;

pub(crate) async fn backlog(operator: &Operator, step: &Step) -> Result<()> {
    let victim = victim(&operator.world, step);
    let is_killed = StdRng::seed_from_u64(step.seed).random_ratio(1, 3);
    trace::note(format_args!(
        "{step}: {victim} is {}",
        if is_killed { "killed" } else { "cut off" }
    ));
    take_backlog(operator, victim, is_killed, FAULT_LASTS).await
}

/// Invariants: those of a backlog hold however long a node is cut off, and a worker that still reaches
/// the other nodes keeps its tasks.
pub(crate) async fn long_partition(operator: &Operator, step: &Step) -> Result<()> {
    let victim = victim(&operator.world, step);
    trace::note(format_args!("{step}: {victim} is cut off"));

    let work = LongWork::start(operator).await?;
    take_backlog(operator, victim, false, LONG_PARTITION_LASTS).await?;
    work.conclude(operator, Repeats::Unrecorded).await
}

/// Invariants: no task waits for its timeout while its worker and that worker's node are alive and
/// connected. A fault repeats few tasks, and none that has a single attempt. A partition makes no node
/// give up a task.
async fn take_backlog(
    operator: &Operator,
    victim: &Machine,
    is_killed: bool,
    fault_lasts: Duration,
) -> Result<()> {
    let world = &operator.world;
    let given_up = GivenUp::measure(world)?;

    // The first workflow is in the shard of its queue.
    let queue = unique("backlog");
    let api = operator.live_api()?;
    for (workflow_id, attempts) in [(queue.clone(), 0), (unique("once"), 1)] {
        schedule(&api, &workflow_id, vec![activity(&queue, attempts); ACTIVITIES]).await?;
    }

    let polled = world.deployed().filter(|machine| !is_killed || machine.index != victim.index);
    let api = operator.api_of(polled.map(|machine| machine.index))?;
    let receipts = Receipts::default();
    let polls = api.nodes() * POLLS_PER_NODE;
    let workers = (0..polls).map(|poll| Box::pin(take_tasks(api.node(poll), &queue, &receipts)));

    let with_fault = async {
        received(&receipts, FAULT_AFTER_TASKS).await;
        let began = trace::now();
        if is_killed {
            keep_down(victim, Down::Killed, fault_lasts).await;
        } else {
            world
                .network
                .during((LinkFault::Hold, links_to_peers(world, victim)), fault_lasts)
                .await;
        }
        received(&receipts, 2 * ACTIVITIES).await;
        began
    };
    let began = tokio::select! {
        began = timeout(fault_lasts + RECEIVED_WITHIN, with_fault) => began,
        (never, ..) = select_all(workers) => never,
    };

    let receipts = std::mem::take(&mut *lock(&receipts));
    let missing = 2 * ACTIVITIES - receipts.len();
    let began =
        began.with_context(|| format!("tasks wait for their timeout: {missing} of them"))?;

    let repeated = Vec::from_iter(receipts.iter().filter(|(_, times)| times.len() > 1));
    let unreplicated = began.saturating_sub(REPLICATED_WITHIN)..began;
    let excused = repeated.iter().filter(|(_, times)| unreplicated.contains(&times[0])).count();
    trace::note(format_args!("{} tasks were repeated", repeated.len()));
    ensure!(
        repeated.iter().all(|((workflow_id, _), _)| *workflow_id == queue),
        "an activity with a single attempt was repeated"
    );
    ensure!(
        repeated.len() <= excused + UNCONFIRMED_MAX + polls,
        "one fault has repeated too much work: {} tasks",
        repeated.len()
    );
    operator.repair().await?;
    if is_killed { Ok(()) } else { given_up.check(world) }
}

/// Invariants: the polls on a node that has fallen silent get no task. All work finishes while that
/// node stays silent, workers keep their tasks, and no node gives one up.
pub(crate) async fn silent_node(operator: &Operator, step: &Step) -> Result<()> {
    let world = &operator.world;
    let victim = victim(world, step);
    trace::note(format_args!("{step}: {victim} falls silent"));
    let work = LongWork::start(operator).await?;
    let given_up = GivenUp::measure(world)?;

    let queue = unique("silent");
    let api = operator.api_of([victim.index])?;
    let mut parked = JoinSet::new();
    for _ in 0..PARKED_POLLS {
        let mut node = api.node(0);
        let poll = with_deadline(activity_poll(&queue), LONG_POLL_TIMEOUT);
        parked.spawn(async move { node.poll_activity_task_queue(poll).await });
    }
    sleep(PARKED_WITHIN).await;

    world.network.begin(victim.silence());
    let observed = sleep(LAPSE_WITHIN);
    sleep(FAILOVER_WITHIN).await;

    let others = world.deployed().map(|it| it.index).filter(|index| *index != victim.index);
    let api = operator.api_of(others)?;
    schedule(&api, &queue, vec![activity(&queue, 1); PARKED_POLLS]).await?;

    let receipts = Receipts::default();
    let workers =
        (0..api.nodes()).map(|node| Box::pin(take_tasks(api.node(node), &queue, &receipts)));
    let outcome = tokio::select! {
        outcome = timeout(BYPASSED_WITHIN, received(&receipts, PARKED_POLLS)) => outcome,
        (never, ..) = select_all(workers) => never,
    };
    outcome.context("a silent node swallows tasks")?;

    observed.await;
    work.conclude(operator, Repeats::Unrecorded).await?;
    world.network.end(&victim.silence());
    operator.repair().await?;
    given_up.check(world)
}

/// Invariant: a task whose response a node drops for lack of memory returns to its queue, and is
/// received once.
pub(crate) async fn large_tasks(operator: &Operator, step: &Step) -> Result<()> {
    trace::note(step);
    let queue = unique("large");
    let api = operator.api_of([victim(&operator.world, step).index])?;

    let receipts = Receipts::default();
    let dropped = AtomicUsize::new(0);
    let is_reading = watch::Sender::new(false);
    let worker = async || loop {
        match poll_and_read_late(api.channel(0), &queue, is_reading.subscribe()).await {
            Ok(task) => note_receipt(&receipts, task),
            Err(status) => {
                let is_dropped = status.code() == Code::Unavailable;
                dropped.fetch_add(usize::from(is_dropped), Ordering::Relaxed);
                sleep(POLL_PAUSE).await;
            }
        }
    };
    let workers = (0..LARGE_TASKS).map(|_| Box::pin(worker()));

    let work = async {
        // Another connection, since the unread responses exhaust the window of the workers'.
        let api = operator.live_api()?;
        let payload = Payload { data: vec![0; LARGE_INPUT_BYTES], ..Default::default() };
        let input = Some(Payloads { payloads: vec![payload], ..Default::default() });
        let large = ScheduleActivityTaskCommandAttributes { input, ..activity(&queue, 1) };
        for _ in 0..LARGE_TASKS {
            schedule(&api, &unique("large"), vec![large.clone()]).await?;
        }

        sleep(FAULT_LASTS).await;
        is_reading.send_replace(true);
        let received = timeout(RECEIVED_WITHIN, received(&receipts, LARGE_TASKS)).await;
        received.context("large tasks wait for their timeout")
    };
    tokio::select! {
        outcome = work => outcome?,
        (never, ..) = select_all(workers) => never,
    }

    trace::note(format_args!("{} responses were dropped", dropped.load(Ordering::Relaxed)));
    let is_repeated = lock(&receipts).values().any(|times| times.len() > 1);
    ensure!(!is_repeated, "an activity with a single attempt was repeated");
    Ok(())
}

/// Polls for an activity, and leaves the response unread until `is_reading`.
async fn poll_and_read_late(
    channel: Channel,
    queue: &str,
    mut is_reading: watch::Receiver<bool>,
) -> Result<PollActivityTaskQueueResponse, Status> {
    let mut client = Grpc::new(channel);
    client.ready().await.map_err(|error| Status::from_error(error.into()))?;

    // Unlike a unary call, this returns as soon as the headers have arrived.
    let request = with_deadline(activity_poll(queue), LONG_POLL_TIMEOUT);
    let path = POLL_PATH.parse().expect("a valid path");
    let mut body =
        client.server_streaming(request, path, ProstCodec::default()).await?.into_inner();

    let _ = is_reading.wait_for(|is_reading| *is_reading).await;
    Ok(body.message().await?.unwrap_or_default())
}

async fn received(receipts: &Receipts, count: usize) {
    while lock(receipts).len() < count {
        sleep(TICK).await;
    }
}

fn task_queue(name: &str) -> Option<TaskQueue> {
    Some(TaskQueue { name: name.into(), ..Default::default() })
}

fn activity(queue: &str, attempts: i32) -> ScheduleActivityTaskCommandAttributes {
    ScheduleActivityTaskCommandAttributes {
        activity_type: Some(ActivityType { name: "wait".into() }),
        task_queue: task_queue(queue),
        start_to_close_timeout: Some(duration(ACTIVITY_TIMEOUT)),
        retry_policy: Some(RetryPolicy { maximum_attempts: attempts, ..Default::default() }),
        ..Default::default()
    }
}

/// Starts a workflow that schedules these activities, with their positions as ids.
async fn schedule(
    api: &Api,
    workflow_id: &str,
    activities: Vec<ScheduleActivityTaskCommandAttributes>,
) -> Result<()> {
    start_unattended(api, workflow_id).await?;
    let poll = PollWorkflowTaskQueueRequest {
        namespace: NAMESPACE.into(),
        task_queue: task_queue(workflow_id),
        ..Default::default()
    };
    let poll = async |mut node: api::Client| {
        node.poll_workflow_task_queue(with_deadline(poll.clone(), POLL_TIMEOUT)).await
    };
    let task = api.read(0, Instant::now() + RECEIVED_WITHIN, poll).await?;

    let command = |(number, activity): (usize, _)| Command {
        command_type: CommandType::ScheduleActivityTask.into(),
        attributes: Some(Attributes::ScheduleActivityTaskCommandAttributes(
            ScheduleActivityTaskCommandAttributes { activity_id: number.to_string(), ..activity },
        )),
        ..Default::default()
    };
    let completion = RespondWorkflowTaskCompletedRequest {
        namespace: NAMESPACE.into(),
        task_token: task.task_token,
        commands: activities.into_iter().enumerate().map(command).collect(),
        ..Default::default()
    };
    api.node(0).respond_workflow_task_completed(completion).await?;
    Ok(())
}

fn activity_poll(queue: &str) -> PollActivityTaskQueueRequest {
    PollActivityTaskQueueRequest {
        namespace: NAMESPACE.into(),
        task_queue: task_queue(queue),
        ..Default::default()
    }
}

async fn take_tasks(mut node: api::Client, queue: &str, receipts: &Receipts) -> ! {
    loop {
        let poll = node.poll_activity_task_queue(with_deadline(activity_poll(queue), POLL_TIMEOUT));
        match limited(2 * POLL_TIMEOUT, poll).await {
            Ok(task) => note_receipt(receipts, task.into_inner()),
            Err(_) => sleep(POLL_PAUSE).await,
        }
    }
}

fn note_receipt(receipts: &Receipts, task: PollActivityTaskQueueResponse) {
    if let Some(execution) = task.workflow_execution {
        let key = (execution.workflow_id, task.activity_id);
        lock(receipts).entry(key).or_default().push(trace::now());
    }
}
