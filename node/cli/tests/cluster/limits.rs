//! Concurrency limits while a leader is killed every three seconds: a limit is never exceeded, and
//! no slot leaks.
//!
//! `EVERLOG_LIMITS_SECONDS=300 cargo x cluster limits_are_never_exceeded` is the long form, with a
//! thousand workers. It also requires 90 % utilization of the slots.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::{Duration, Instant, SystemTime},
};

use anyhow::{Context, Result, ensure};
use everlog_cluster_tests::{
    api::{Api, NAMESPACE, duration, limited, with_deadline},
    cluster::{Cluster, admin},
    wait,
};
use everlog_proto::api::{
    command::v1::{Command, StartTimerCommandAttributes, command::Attributes},
    common::v1::{ActivityType, Payload, SearchAttributes, WorkflowType},
    enums::v1::{CommandType, EventType, IndexedValueType, TaskQueueType},
    operatorservice::v1::AddSearchAttributesRequest,
    taskqueue::v1::TaskQueue,
    workflowservice::v1::*,
};
use parking_lot::Mutex;
use tokio::{task::JoinSet, time::sleep};

const KILL_EVERY: Duration = Duration::from_secs(3);
const DOWNTIME: Duration = Duration::from_millis(500);
const POLL_TIMEOUT: Duration = Duration::from_secs(20);
const PAUSE: Duration = Duration::from_millis(50);
/// Timeout for everything that must eventually succeed.
const TIMEOUT: Duration = Duration::from_secs(120);
/// Added to the work's duration for an attempt's timeout. A task lost with its node holds its slot
/// until then.
const SPARE: Duration = Duration::from_secs(3);
const LIMIT_ATTRIBUTE: &str = "EverlogConcurrencyLimit";
const USE_MIN: f64 = 0.9;

/// One limit, with its own queue, workers and work.
struct Case {
    api: Api,
    name: String,
    of_workflows: bool,
    limit: usize,
    /// How long each workflow or activity runs.
    work: Duration,
    seen: Mutex<Seen>,
}

#[derive(Default)]
struct Seen {
    started: usize,
    ended: BTreeSet<String>,
    /// When a worker first received a task of each workflow.
    begun: BTreeMap<String, Instant>,
    /// Intervals in which a workflow or attempt certainly held a slot.
    spans: Vec<(Instant, Instant)>,
    /// Attempts that timed out. Each blocked a slot until then.
    timed_out: i32,
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: run by `cargo x cluster`"]
async fn limits_are_never_exceeded_while_leaders_die() -> Result<()> {
    let long =
        std::env::var("EVERLOG_LIMITS_SECONDS").ok().map(|seconds| seconds.parse()).transpose();
    let long: Option<u64> = long.context("EVERLOG_LIMITS_SECONDS is not a number of seconds")?;
    let (limits, workers, work) = match long {
        Some(_) => (vec![1, 10, 100], 1_000_usize, Duration::from_secs(15)),
        None => (vec![1, 10], 80, Duration::from_millis(700)),
    };
    let mut cluster = Cluster::start().await?;
    let (mut cases, mut feeders, mut pollers) = (Vec::new(), JoinSet::new(), JoinSet::new());
    for (of_workflows, limit) in
        limits.into_iter().flat_map(|limit| [(false, limit), (true, limit)])
    {
        let name = format!("{}-{limit}", if of_workflows { "workflows" } else { "activities" });
        let case = Arc::new(Case {
            api: cluster.api()?,
            name,
            of_workflows,
            limit,
            work,
            seen: Mutex::default(),
        });
        case.set_up(&cluster).await?;
        cases.push(case);
    }
    let until = Instant::now() + Duration::from_secs(long.unwrap_or(9));
    for case in &cases {
        feeders.spawn(case.clone().feed(until));
        for worker in 0..workers.div_ceil(cases.len()) {
            pollers.spawn(case.clone().poll(worker));
        }
    }
    let mut kills = 0;
    while Instant::now() < until {
        sleep(KILL_EVERY - DOWNTIME).await;
        if let Ok((leader, _)) = cluster.busiest_leader().await {
            cluster.node(leader).kill();
            sleep(DOWNTIME).await;
            cluster.node(leader).start()?;
            kills += 1;
        }
    }
    println!("{kills} leaders were killed");
    cluster.wait_ready().await?;
    feeders.join_all().await.into_iter().collect::<Result<()>>()?;
    let deadline = Instant::now() + TIMEOUT;
    while let Some(case) = cases.iter().find(|case| case.open() > 0) {
        ensure!(Instant::now() < deadline, "{}: {} never got a slot", case.name, case.open());
        sleep(PAUSE).await;
    }
    pollers.shutdown().await;
    let measured: Vec<_> = cases.iter().map(|case| case.measure(until)).collect();
    for (case, (most, used)) in cases.iter().zip(measured) {
        ensure!(most <= case.limit, "{}: {most} ran at once", case.name);
        ensure!(long.is_none() || used >= USE_MIN, "{}: too few slots were in use", case.name);
    }
    admin::compare_replicas(&cluster).await?;
    cluster.passed()
}

/// A node loads the limits when it is polled. With a single activity only one node is polled, and
/// in two of three rounds the semaphore is on another.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: run by `cargo x cluster`"]
async fn a_restarted_node_grants_slots_without_being_polled() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    for round in 0..3 {
        if round > 0 {
            let ids: Vec<usize> = cluster.members().map(|node| node.id).collect();
            for id in ids {
                cluster.node(id).kill();
                cluster.node(id).start()?;
            }
            cluster.wait_ready().await?;
            cluster.wait_balanced().await?;
        }
        let case = Case {
            api: cluster.api()?,
            name: format!("alone-{round}"),
            of_workflows: false,
            limit: 1,
            work: Duration::ZERO,
            seen: Mutex::default(),
        };
        case.set_up(&cluster).await?;
        case.start(0).await?;
        wait::until("the activity has a slot", async || {
            if case.activity_task(0).await.is_err() {
                return Ok(false);
            }
            Ok(!case.seen.lock().ended.is_empty())
        })
        .await?;
    }
    cluster.passed()
}

impl Case {
    fn open(&self) -> usize {
        let seen = self.seen.lock();
        seen.started.saturating_sub(seen.ended.len())
    }

    fn queue(&self) -> Option<TaskQueue> {
        Some(TaskQueue { name: self.name.clone(), ..Default::default() })
    }

    /// Sets the limit or registers the search attribute, and waits until every node has applied
    /// that.
    async fn set_up(&self, cluster: &Cluster) -> Result<()> {
        let deadline = Instant::now() + TIMEOUT;
        if self.of_workflows {
            let request = AddSearchAttributesRequest {
                namespace: NAMESPACE.into(),
                search_attributes: [(LIMIT_ATTRIBUTE.into(), IndexedValueType::Int as i32)].into(),
            };
            let add = |node| {
                let (mut operator, request) = (self.api.operator(node), request.clone());
                async move { operator.add_search_attributes(request).await }
            };
            self.api.retry_at(0, deadline, add).await;
        } else {
            let request = &UpdateTaskQueueConfigRequest {
                namespace: NAMESPACE.into(),
                task_queue: self.name.clone(),
                task_queue_type: TaskQueueType::Activity as i32,
                set_fairness_weight_overrides: [(
                    "everlog.concurrencyLimit".into(),
                    self.limit as f32,
                )]
                .into(),
                ..Default::default()
            };
            self.api
                .read(0, deadline, |mut node| async move {
                    node.update_task_queue_config(request.clone()).await
                })
                .await?;
        }
        admin::compare_replicas(cluster).await.map(drop)
    }

    /// Keeps more work open than the limit admits.
    async fn feed(self: Arc<Self>, until: Instant) -> Result<()> {
        while Instant::now() < until {
            let wanted = (2 * self.limit + 1).saturating_sub(self.open());
            let first = self.seen.lock().started;
            self.seen.lock().started += wanted;
            futures::future::try_join_all((first..first + wanted).map(|number| self.start(number)))
                .await?;
            sleep(PAUSE).await;
        }
        Ok(())
    }

    async fn start(&self, number: usize) -> Result<()> {
        let (id, deadline) = (format!("{}-{number}", self.name), Instant::now() + TIMEOUT);
        if self.of_workflows {
            let limit = Payload {
                metadata: [("encoding".into(), b"json/plain".to_vec())].into(),
                data: self.limit.to_string().into_bytes(),
                ..Default::default()
            };
            let request = &StartWorkflowExecutionRequest {
                namespace: NAMESPACE.into(),
                workflow_id: id.clone(),
                request_id: id,
                workflow_type: Some(WorkflowType { name: self.name.clone() }),
                task_queue: self.queue(),
                workflow_task_timeout: Some(duration(SPARE)),
                search_attributes: Some(SearchAttributes {
                    indexed_fields: [(LIMIT_ATTRIBUTE.into(), limit)].into(),
                }),
                ..Default::default()
            };
            self.api
                .read(number, deadline, |mut node| async move {
                    node.start_workflow_execution(request.clone()).await
                })
                .await?;
        } else {
            let request = &StartActivityExecutionRequest {
                namespace: NAMESPACE.into(),
                activity_id: id.clone(),
                request_id: id,
                activity_type: Some(ActivityType { name: "work".into() }),
                task_queue: self.queue(),
                start_to_close_timeout: Some(duration(self.work + SPARE)),
                ..Default::default()
            };
            self.api
                .read(number, deadline, |mut node| async move {
                    node.start_activity_execution(request.clone()).await
                })
                .await?;
        }
        Ok(())
    }

    async fn poll(self: Arc<Self>, mut node: usize) {
        loop {
            let polled = if self.of_workflows {
                self.workflow_task(node).await
            } else {
                self.activity_task(node).await
            };
            if polled.is_err() {
                node += 1;
                sleep(PAUSE).await;
            }
        }
    }

    async fn activity_task(&self, node: usize) -> Result<()> {
        let request = PollActivityTaskQueueRequest {
            namespace: NAMESPACE.into(),
            task_queue: self.queue(),
            ..Default::default()
        };
        let mut client = self.api.node(node);
        let task = limited(
            POLL_TIMEOUT,
            client.poll_activity_task_queue(with_deadline(request, POLL_TIMEOUT)),
        )
        .await?
        .into_inner();
        let Some(started) = task.started_time else { return Ok(()) };
        let begun = Instant::now();
        self.seen.lock().timed_out += task.attempt - 1;
        sleep(self.work).await;
        let ended = Instant::now();
        // After a stall the attempt may have timed out and lost its slot. Allow for clock skew
        // between nodes.
        if SystemTime::now() < SystemTime::try_from(started)? + self.work + SPARE / 2 {
            self.seen.lock().spans.push((begun, ended));
        }
        self.seen.lock().ended.insert(task.activity_id);
        let request = &RespondActivityTaskCompletedRequest {
            namespace: NAMESPACE.into(),
            task_token: task.task_token,
            ..Default::default()
        };
        self.api
            .retry(node, ended + TIMEOUT, |mut node| async move {
                node.respond_activity_task_completed(request.clone()).await
            })
            .await;
        Ok(())
    }

    /// Runs one task of a workflow that sleeps and then completes.
    async fn workflow_task(&self, node: usize) -> Result<()> {
        let request = PollWorkflowTaskQueueRequest {
            namespace: NAMESPACE.into(),
            task_queue: self.queue(),
            ..Default::default()
        };
        let mut client = self.api.node(node);
        let task = limited(
            POLL_TIMEOUT,
            client.poll_workflow_task_queue(with_deadline(request, POLL_TIMEOUT)),
        )
        .await?
        .into_inner();
        let (Some(run), Some(history)) = (task.workflow_execution, task.history) else {
            return Ok(());
        };
        let now = Instant::now();
        let begun = *self.seen.lock().begun.entry(run.workflow_id.clone()).or_insert(now);
        let (kind, attributes) =
            if history.events.iter().any(|event| event.event_type() == EventType::TimerFired) {
                let mut seen = self.seen.lock();
                if seen.ended.insert(run.workflow_id) {
                    seen.spans.push((begun, now));
                }
                (
                    CommandType::CompleteWorkflowExecution,
                    Attributes::CompleteWorkflowExecutionCommandAttributes(Default::default()),
                )
            } else {
                let timer = StartTimerCommandAttributes {
                    timer_id: "work".into(),
                    start_to_fire_timeout: Some(duration(self.work)),
                };
                (CommandType::StartTimer, Attributes::StartTimerCommandAttributes(timer))
            };
        let request = &RespondWorkflowTaskCompletedRequest {
            namespace: NAMESPACE.into(),
            task_token: task.task_token,
            commands: vec![Command {
                command_type: kind as i32,
                attributes: Some(attributes),
                ..Default::default()
            }],
            ..Default::default()
        };
        self.api
            .retry(node, now + TIMEOUT, |mut node| async move {
                node.respond_workflow_task_completed(request.clone()).await
            })
            .await;
        Ok(())
    }

    /// The peak concurrency, and the utilization of the slots from the first task to `until`.
    fn measure(&self, until: Instant) -> (usize, f64) {
        let spans = self.seen.lock().spans.clone();
        let running_at = |at: Instant| {
            spans.iter().filter(|(begun, ended)| (*begun..*ended).contains(&at)).count()
        };
        let most = spans.iter().map(|(begun, _)| running_at(*begun)).max().unwrap_or(0);
        let first = spans.iter().map(|(begun, _)| *begun).min().unwrap_or(until);
        let busy: Duration =
            spans.iter().map(|(begun, ended)| (*ended).min(until).duration_since(*begun)).sum();
        let used = busy.div_duration_f64(until.duration_since(first)) / self.limit as f64;
        println!(
            "{}: {} ran, at most {most} at once, {:.0} % of the slots in use, {} attempts timed out",
            self.name,
            spans.len(),
            100.0 * used,
            self.seen.lock().timed_out
        );
        (most, used)
    }
}
