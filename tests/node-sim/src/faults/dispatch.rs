//! A backlog of activities, and one fault while workers take it.

use std::{
    collections::BTreeMap,
    convert::Infallible,
    sync::Mutex,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};
use everlog_cluster_tests::{
    api::{self, Api, NAMESPACE, duration, limited, with_deadline},
    unique::unique,
};
use everlog_proto::api::{
    command::v1::{Command, ScheduleActivityTaskCommandAttributes, command::Attributes},
    common::v1::{ActivityType, RetryPolicy},
    enums::v1::CommandType,
    taskqueue::v1::TaskQueue,
    workflowservice::v1::{
        PollActivityTaskQueueRequest, PollWorkflowTaskQueueRequest,
        RespondWorkflowTaskCompletedRequest,
    },
};
use everlog_raft_store::threads::lock;
use futures::future::select_all;
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use tokio::time::{sleep, timeout};

use super::{keep_down, links_to_peers, victim};
use crate::{
    operator::Operator,
    plan::Step,
    trace,
    workload::start_unattended,
    world::{TICK, machine::Down, network::LinkFault},
};

/// Of each of two workflows.
const ACTIVITIES: usize = 200;
const POLLS_PER_NODE: usize = 3;
/// The fault begins when workers have received this many tasks.
const FAULT_AFTER_TASKS: usize = 30;
const FAULT_LASTS: Duration = Duration::from_secs(6);
/// All tasks arrive within this time, which is far below their timeout.
const RECEIVED_WITHIN: Duration = Duration::from_secs(90);
const ACTIVITY_TIMEOUT: Duration = Duration::from_secs(3_600);
const POLL_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_PAUSE: Duration = Duration::from_millis(50);
/// The documented number of tasks that a node starts without a quorum.
const UNCONFIRMED_MAX: usize = 16;
/// The start of a task is replicated within this time. Until then a fault may repeat it.
const REPLICATED_WITHIN: Duration = Duration::from_millis(300);

/// The times at which workers have received each activity, by workflow id and activity id.
type Receipts = Mutex<BTreeMap<(String, String), Vec<Duration>>>;

/// Invariants: no task waits for its timeout while its worker and that worker's node are alive and
/// connected. A fault repeats few tasks, and none that has a single attempt.
pub(crate) async fn backlog(operator: &Operator, step: &Step) -> Result<()> {
    let world = &operator.world;
    let victim = victim(world, step);
    let is_killed = StdRng::seed_from_u64(step.seed).random_ratio(1, 3);
    trace::note(format_args!(
        "{step}: {victim} is {}",
        if is_killed { "killed" } else { "cut off" }
    ));

    // The first workflow is in the shard of its queue.
    let queue = unique("backlog");
    let api = operator.live_api()?;
    for (workflow_id, attempts) in [(queue.clone(), 0), (unique("once"), 1)] {
        schedule(&api, &workflow_id, &queue, attempts).await?;
    }

    let polled = world.deployed().filter(|machine| !is_killed || machine.index != victim.index);
    let api = operator.api_of(polled.map(|machine| machine.index))?;
    let receipts = Receipts::default();
    let polls = api.nodes() * POLLS_PER_NODE;
    let workers = (0..polls).map(|poll| Box::pin(take_tasks(api.node(poll), &queue, &receipts)));

    let received = async |count: usize| {
        while lock(&receipts).len() < count {
            sleep(TICK).await;
        }
    };
    let with_fault = async {
        received(FAULT_AFTER_TASKS).await;
        let began = trace::now();
        if is_killed {
            keep_down(victim, Down::Killed, FAULT_LASTS).await;
        } else {
            world
                .network
                .during((LinkFault::Hold, links_to_peers(world, victim)), FAULT_LASTS)
                .await;
        }
        received(2 * ACTIVITIES).await;
        began
    };
    let began = tokio::select! {
        began = timeout(RECEIVED_WITHIN, with_fault) => began,
        (never, ..) = select_all(workers) => match never {},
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
    operator.repair().await
}

/// Starts a workflow that schedules its activities on a queue.
async fn schedule(api: &Api, workflow_id: &str, queue: &str, attempts: i32) -> Result<()> {
    let task_queue = |name: &str| Some(TaskQueue { name: name.into(), ..Default::default() });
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

    let command = |number: usize| Command {
        command_type: CommandType::ScheduleActivityTask.into(),
        attributes: Some(Attributes::ScheduleActivityTaskCommandAttributes(
            ScheduleActivityTaskCommandAttributes {
                activity_id: number.to_string(),
                activity_type: Some(ActivityType { name: "wait".into() }),
                task_queue: task_queue(queue),
                start_to_close_timeout: Some(duration(ACTIVITY_TIMEOUT)),
                retry_policy: Some(RetryPolicy {
                    maximum_attempts: attempts,
                    ..Default::default()
                }),
                ..Default::default()
            },
        )),
        ..Default::default()
    };
    let completion = RespondWorkflowTaskCompletedRequest {
        namespace: NAMESPACE.into(),
        task_token: task.task_token,
        commands: (0..ACTIVITIES).map(command).collect(),
        ..Default::default()
    };
    api.node(0).respond_workflow_task_completed(completion).await?;
    Ok(())
}

async fn take_tasks(mut node: api::Client, queue: &str, receipts: &Receipts) -> Infallible {
    let poll = PollActivityTaskQueueRequest {
        namespace: NAMESPACE.into(),
        task_queue: Some(TaskQueue { name: queue.into(), ..Default::default() }),
        ..Default::default()
    };

    loop {
        let polling = node.poll_activity_task_queue(with_deadline(poll.clone(), POLL_TIMEOUT));
        match limited(2 * POLL_TIMEOUT, polling).await.map(tonic::Response::into_inner) {
            Ok(task) if task.task_token.is_empty() => {}
            Ok(task) => {
                let workflow_id = task.workflow_execution.unwrap_or_default().workflow_id;
                let key = (workflow_id, task.activity_id);
                lock(receipts).entry(key).or_default().push(trace::now());
            }
            Err(_) => sleep(POLL_PAUSE).await,
        }
    }
}
