//! Rolling restarts under load repeat no activity, and no workflow task with its local activities.
//!
//! The workers speak the raw protocol and count the tasks that they get. They hold each task for a
//! while, as local activities would. No task fails, so every second receipt is the server's doing.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};
use everlog_cluster_tests::{
    api::{Answer, Api, NAMESPACE, duration, execution, with_deadline},
    cluster::{Cluster, NODES, STABLE_LEADERS},
    messages::{acceptance, response},
    wait,
};
use everlog_proto::api::{
    command::v1::{
        Command, RecordMarkerCommandAttributes, ScheduleActivityTaskCommandAttributes,
        command::Attributes,
    },
    common::v1::{ActivityType, WorkflowType},
    enums::v1::{CommandType, TaskQueueKind, UpdateWorkflowExecutionLifecycleStage as Stage},
    taskqueue::v1::{StickyExecutionAttributes, TaskQueue},
    update::v1::{Input, Meta, Request as UpdateRequest, WaitPolicy},
    workflowservice::v1::{
        PollActivityTaskQueueRequest, PollActivityTaskQueueResponse, PollWorkflowTaskQueueRequest,
        PollWorkflowTaskQueueResponse, RespondActivityTaskCompletedRequest,
        RespondWorkflowTaskCompletedRequest, StartWorkflowExecutionRequest,
        UpdateWorkflowExecutionRequest,
    },
};
use parking_lot::Mutex;
use tokio::{task::JoinSet, time::sleep};

const ROLLING_RESTARTS: usize = 10;
/// The workflow types: a chain of activities, the same on a sticky queue, a chain of local
/// activities with heartbeats, and a handler of updates.
const TYPES: [&str; 4] = ["activities", "sticky", "local", "updates"];
const WORKFLOWS_PER_TYPE: usize = 6;
const POLLERS_PER_QUEUE: usize = 12;
/// The times for which tasks are held, on both sides of the delay after which a start is recorded.
const HOLD_MILLIS: [u64; 5] = [0, 20, 80, 150, 400];
/// Far above the time for which a restart delays a response.
const TASK_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_TIMEOUT: Duration = Duration::from_secs(20);
const RETRY_PAUSE: Duration = Duration::from_millis(50);
const TERMINATE_LIMIT: Duration = Duration::from_secs(60);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: run by `cargo x cluster`"]
async fn rolling_restarts_repeat_no_task() -> Result<()> {
    let mut cluster = Cluster::start_with(&STABLE_LEADERS).await?;
    let load = Arc::new(Load { api: cluster.api()?, seen: Mutex::default() });
    let mut tasks = JoinSet::new();
    for node in 0..POLLERS_PER_QUEUE {
        tasks.spawn(load.clone().poll_workflow_tasks(node, queue()));
        tasks.spawn(load.clone().poll_workflow_tasks(node, sticky_queue()));
        tasks.spawn(load.clone().poll_activities(node));
    }
    for kind in TYPES {
        for number in 0..WORKFLOWS_PER_TYPE {
            let id = format!("{kind}-{number}");
            load.start(kind, &id).await?;
            if kind == "updates" {
                tasks.spawn(load.clone().send_updates(id));
            }
        }
    }

    load.await_progress().await?;
    for _ in 0..ROLLING_RESTARTS {
        for id in 1..=NODES {
            cluster.node(id).terminate(TERMINATE_LIMIT)?;
            cluster.node(id).start()?;
            cluster.wait_ready().await?;
        }
        load.await_progress().await?;
    }
    tasks.shutdown().await;

    let seen = std::mem::take(&mut *load.seen.lock());
    println!("{} tasks", seen.tasks.values().map(Vec::len).sum::<usize>());
    ensure!(seen.faults.is_empty(), "{:#?}", seen.faults);
    cluster.passed()
}

struct Load {
    api: Api,
    seen: Mutex<Seen>,
}

#[derive(Default)]
struct Seen {
    /// The names of the tasks that workers have got, by workflow id.
    tasks: BTreeMap<String, Vec<String>>,
    faults: Vec<String>,
}

impl Load {
    async fn start(&self, kind: &str, id: &str) -> Result<()> {
        let request = &StartWorkflowExecutionRequest {
            namespace: NAMESPACE.into(),
            workflow_id: id.into(),
            workflow_type: Some(WorkflowType { name: kind.into() }),
            task_queue: Some(queue()),
            workflow_task_timeout: Some(duration(TASK_TIMEOUT)),
            request_id: id.into(),
            ..Default::default()
        };
        self.api
            .read(0, deadline(), |mut node| async move {
                node.start_workflow_execution(request.clone()).await
            })
            .await?;
        Ok(())
    }

    /// Waits until each workflow has got another task.
    async fn await_progress(&self) -> Result<()> {
        let counts = || {
            let seen = self.seen.lock();
            BTreeMap::from_iter(seen.tasks.iter().map(|(id, tasks)| (id.clone(), tasks.len())))
        };
        let before = counts();
        wait::until("all workflows make progress", async || {
            let further = counts().iter().filter(|(id, it)| before.get(*id) < Some(*it)).count();
            Ok(further == TYPES.len() * WORKFLOWS_PER_TYPE)
        })
        .await
    }

    /// Counts a task, and holds it.
    async fn run(&self, workflow_id: &str, name: String) {
        let count = {
            let Seen { tasks, faults } = &mut *self.seen.lock();
            let tasks = tasks.entry(workflow_id.to_owned()).or_default();
            if tasks.contains(&name) {
                faults.push(format!("{workflow_id}: {name} was repeated"));
            }
            tasks.push(name);
            tasks.len()
        };
        sleep(Duration::from_millis(HOLD_MILLIS[count % HOLD_MILLIS.len()])).await;
    }

    /// The response to a completion, unless it was lost.
    fn accepted<T>(&self, workflow_id: &str, answer: Answer<T>) -> Option<T> {
        match answer {
            Answer::Done(response) => return Some(response),
            Answer::Rejected(why) => self.seen.lock().faults.push(format!("{workflow_id}: {why}")),
            Answer::Unknown(..) => {}
        }
        None
    }

    async fn poll_workflow_tasks(self: Arc<Self>, mut node: usize, queue: TaskQueue) {
        let request = PollWorkflowTaskQueueRequest {
            namespace: NAMESPACE.into(),
            task_queue: Some(queue),
            ..Default::default()
        };
        loop {
            let poll = with_deadline(request.clone(), POLL_TIMEOUT);
            let polled = self.api.node(node).poll_workflow_task_queue(poll).await;
            let mut next =
                polled.ok().map(|it| it.into_inner()).filter(|it| !it.task_token.is_empty());
            if next.is_none() {
                sleep(RETRY_PAUSE).await;
            }
            while let Some(task) = next {
                next = self.complete_workflow_task(node, task).await;
            }
            node += 1;
        }
    }

    /// Returns the next task, if it comes with the response.
    async fn complete_workflow_task(
        &self,
        node: usize,
        task: PollWorkflowTaskQueueResponse,
    ) -> Option<PollWorkflowTaskQueueResponse> {
        let id = task.workflow_execution.clone().unwrap_or_default().workflow_id;
        self.run(&id, format!("the task after event {}", task.previous_started_event_id)).await;

        let request = &completion(task);
        let answer = self.api.retry(node, deadline(), |mut node| async move {
            node.respond_workflow_task_completed(request.clone()).await
        });
        let completed = self.accepted(&id, answer.await)?;
        for activity in completed.activity_tasks {
            self.complete_activity(node, activity).await;
        }
        completed.workflow_task
    }

    async fn poll_activities(self: Arc<Self>, mut node: usize) {
        let request = PollActivityTaskQueueRequest {
            namespace: NAMESPACE.into(),
            task_queue: Some(queue()),
            ..Default::default()
        };
        loop {
            let poll = with_deadline(request.clone(), POLL_TIMEOUT);
            let polled = self.api.node(node).poll_activity_task_queue(poll).await;
            match polled.ok().map(|it| it.into_inner()).filter(|it| !it.task_token.is_empty()) {
                Some(task) => self.complete_activity(node, task).await,
                None => sleep(RETRY_PAUSE).await,
            }
            node += 1;
        }
    }

    async fn complete_activity(&self, node: usize, task: PollActivityTaskQueueResponse) {
        let id = task.workflow_execution.unwrap_or_default().workflow_id;
        self.run(&id, format!("activity {}", task.activity_id)).await;

        let request = &RespondActivityTaskCompletedRequest {
            namespace: NAMESPACE.into(),
            task_token: task.task_token,
            ..Default::default()
        };
        let answer = self.api.retry(node, deadline(), |mut node| async move {
            node.respond_activity_task_completed(request.clone()).await
        });
        self.accepted(&id, answer.await);
    }

    async fn send_updates(self: Arc<Self>, id: String) {
        for number in 0..usize::MAX {
            let request = &UpdateWorkflowExecutionRequest {
                namespace: NAMESPACE.into(),
                workflow_execution: Some(execution(&id, "")),
                wait_policy: Some(WaitPolicy { lifecycle_stage: Stage::Completed as i32 }),
                request: Some(UpdateRequest {
                    meta: Some(Meta { update_id: number.to_string(), ..Default::default() }),
                    input: Some(Input { name: "change".into(), ..Default::default() }),
                    ..Default::default()
                }),
                ..Default::default()
            };
            let answer = self.api.retry(number, deadline(), |mut node| async move {
                node.update_workflow_execution(request.clone()).await
            });
            self.accepted(&id, answer.await);
            sleep(RETRY_PAUSE).await;
        }
    }
}

/// The response to a task, by the type of its workflow.
fn completion(task: PollWorkflowTaskQueueResponse) -> RespondWorkflowTaskCompletedRequest {
    let mut request = RespondWorkflowTaskCompletedRequest {
        namespace: NAMESPACE.into(),
        task_token: task.task_token,
        ..Default::default()
    };
    // In every other step, the next task or the activity comes with the response.
    let is_direct = |step_events: i64| task.started_event_id / step_events % 2 == 0;

    match task.workflow_type.unwrap_or_default().name.as_str() {
        "updates" => {
            for update in &task.messages {
                let id = &update.protocol_instance_id;
                request.messages.extend([acceptance(id), response(id, 1)]);
            }
        }
        "local" => {
            let marker =
                RecordMarkerCommandAttributes { marker_name: "local".into(), ..Default::default() };
            request.commands.push(Command {
                command_type: CommandType::RecordMarker as i32,
                attributes: Some(Attributes::RecordMarkerCommandAttributes(marker)),
                ..Default::default()
            });
            request.force_create_new_workflow_task = true;
            request.return_new_workflow_task = is_direct(4);
        }
        kind => {
            let activity = ScheduleActivityTaskCommandAttributes {
                activity_id: task.started_event_id.to_string(),
                activity_type: Some(ActivityType { name: "work".into() }),
                task_queue: Some(queue()),
                start_to_close_timeout: Some(duration(TASK_TIMEOUT)),
                request_eager_execution: is_direct(6),
                ..Default::default()
            };
            request.commands.push(Command {
                command_type: CommandType::ScheduleActivityTask as i32,
                attributes: Some(Attributes::ScheduleActivityTaskCommandAttributes(activity)),
                ..Default::default()
            });
            request.sticky_attributes = (kind == "sticky").then(|| StickyExecutionAttributes {
                worker_task_queue: Some(sticky_queue()),
                schedule_to_start_timeout: Some(duration(Duration::from_secs(5))),
            });
        }
    }
    request
}

fn queue() -> TaskQueue {
    TaskQueue { name: "repeats".into(), ..Default::default() }
}

fn sticky_queue() -> TaskQueue {
    TaskQueue {
        name: "repeats-sticky".into(),
        kind: TaskQueueKind::Sticky as i32,
        normal_name: queue().name,
    }
}

fn deadline() -> Instant {
    Instant::now() + TASK_TIMEOUT
}
