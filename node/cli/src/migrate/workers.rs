//! Finds out whether workers still poll the source.
//!
//! A server lists a poller for minutes after its last poll, and an idle worker polls only once a
//! minute. So the list alone would clear a stopped worker only after that minute. A query does so
//! sooner: a live worker answers it.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, SystemTime},
};

use anyhow::Result;
use everlog_proto::api::{
    common::v1::WorkflowExecution,
    enums::v1::{TaskQueueType, WorkflowExecutionStatus},
    query::v1::WorkflowQuery,
    taskqueue::v1::{PollerInfo, TaskQueue},
    workflowservice::v1::{
        DescribeTaskQueueRequest, DescribeTaskQueueResponse, DescribeWorkflowExecutionResponse,
        QueryWorkflowRequest, QueryWorkflowResponse,
    },
};
use futures::{StreamExt as _, TryStreamExt as _, future::join_all, stream};
use tonic::{Code, Status};

use super::source::{try_call, unreadable};
use crate::client::Client;

/// Temporal's long poll, plus a margin.
const POLL_TIMEOUT: Duration = Duration::from_secs(70);
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// The runs that are queried for each queue and version. One may be sticky to a worker that has
/// stopped.
const PROBES_MAX: usize = 8;
/// Every SDK answers this query, if only with an error.
const PROBE_QUERY: &str = "__temporal_workflow_metadata";
const CONCURRENCY: usize = 64;

/// The task queues that open runs use.
#[derive(Clone, Default)]
pub(super) struct Queues {
    /// For each workflow task queue and build id, some runs that can be queried.
    workflows: BTreeMap<String, BTreeMap<String, Vec<WorkflowExecution>>>,
    activities: BTreeSet<String>,
}

impl Queues {
    /// Adds the queues of a run if it is open.
    pub(super) fn add(&mut self, run: &DescribeWorkflowExecutionResponse) {
        use WorkflowExecutionStatus::{Paused, Running};
        let open = run
            .workflow_execution_info
            .as_ref()
            .filter(|info| matches!(info.status(), Running | Paused));
        let queue = run.execution_config.as_ref().and_then(|config| config.task_queue.as_ref());
        let (Some(info), Some(queue)) = (open, queue) else { return };

        let version = info.versioning_info.as_ref().and_then(|it| it.deployment_version.as_ref());
        let versions = self.workflows.entry(queue.name.clone()).or_default();
        let probes =
            versions.entry(version.map(|it| it.build_id.clone()).unwrap_or_default()).or_default();
        if probes.len() < PROBES_MAX && info.status() == Running {
            probes.extend(info.execution.clone());
        }

        for activity in &run.pending_activities {
            let own =
                activity.activity_options.as_ref().and_then(|options| options.task_queue.as_ref());
            self.activities.insert(own.unwrap_or(queue).name.clone());
        }
    }

    pub(super) fn extend(&mut self, other: Queues) {
        self.workflows.extend(other.workflows);
        self.activities.extend(other.activities);
    }

    pub(super) fn all(&self) -> impl Iterator<Item = (&str, TaskQueueType)> {
        let workflows = self.workflows.keys().map(|name| (name.as_str(), TaskQueueType::Workflow));
        workflows.chain(self.activities.iter().map(|name| (name.as_str(), TaskQueueType::Activity)))
    }

    /// Whether probing these queues also probes the `other` ones.
    pub(super) fn covers(&self, other: &Queues) -> bool {
        let has_versions = |(queue, versions): (&String, &BTreeMap<String, _>)| {
            self.workflows
                .get(queue)
                .is_some_and(|own| versions.keys().all(|build_id| own.contains_key(build_id)))
        };
        self.activities.is_superset(&other.activities) && other.workflows.iter().all(has_versions)
    }

    /// The workers that have polled so recently that they may be waiting for a task, each with a
    /// queue.
    pub(super) async fn recent_workers(&self, client: &Client) -> Result<BTreeMap<String, String>> {
        let pollers = self.pollers(client).await?;
        Ok(pollers.into_iter().map(|it| (it.identity, it.queue)).collect())
    }

    /// Says for each worker that may be running why it seems to.
    pub(super) async fn live_workers(&self, client: &Client) -> Result<Vec<String>> {
        let began = SystemTime::now();
        let pollers = self.pollers(client).await?;
        let polled: BTreeSet<&str> =
            pollers.iter().filter(|it| it.is_for_workflows).map(|it| it.queue.as_str()).collect();

        let probe = async |queue: &str| {
            let runs = self.workflows[queue].values().flatten();
            (queue.to_owned(), join_all(runs.map(|run| probe(client, run))).await)
        };
        let probes: BTreeMap<String, Vec<Probe>> =
            stream::iter(polled).map(probe).buffer_unordered(CONCURRENCY).collect().await;

        let answered = probes.iter().filter(|(_, probes)| probes.contains(&Probe::Answered));
        let mut reasons: Vec<String> = answered
            .map(|(queue, _)| format!("a worker answers queries on the task queue {queue:?}"))
            .collect();
        if !reasons.is_empty() {
            return Ok(reasons);
        }

        // A process has one identity on all its queues.
        let is_silent = |queue: &str| {
            probes.get(queue).is_some_and(|probes| probes.contains(&Probe::Unanswered))
        };
        let stopped: BTreeSet<&str> = (pollers.iter())
            .filter(|it| it.is_for_workflows && is_silent(&it.queue))
            .map(|it| it.identity.as_str())
            .collect();

        for Poller { identity, queue, polled, .. } in self.pollers(client).await? {
            if polled > began || !stopped.contains(identity.as_str()) {
                let age = polled.elapsed().unwrap_or_default().as_secs();
                reasons.push(format!(
                    "the worker {identity:?} polled the task queue {queue:?} {age} s ago"
                ));
            }
        }
        Ok(reasons)
    }

    async fn pollers(&self, client: &Client) -> Result<Vec<Poller>> {
        let of_queue = async |(queue, kind): (&str, TaskQueueType)| {
            let recent = |info: PollerInfo| {
                let polled = SystemTime::try_from(info.last_access_time?).ok()?;
                let is_for_workflows = kind == TaskQueueType::Workflow;
                let poller = Poller {
                    identity: info.identity,
                    queue: queue.to_owned(),
                    is_for_workflows,
                    polled,
                };
                (polled.elapsed().unwrap_or_default() < POLL_TIMEOUT).then_some(poller)
            };
            anyhow::Ok(
                describe_queue(client, queue, kind)
                    .await
                    .map_err(unreadable)?
                    .pollers
                    .into_iter()
                    .filter_map(recent)
                    .collect::<Vec<_>>(),
            )
        };
        stream::iter(self.all()).map(of_queue).buffer_unordered(CONCURRENCY).try_concat().await
    }
}

struct Poller {
    identity: String,
    queue: String,
    is_for_workflows: bool,
    polled: SystemTime,
}

#[derive(PartialEq)]
enum Probe {
    Answered,
    Unanswered,
    /// The query did not reach the queue.
    Inconclusive,
}

async fn probe(client: &Client, run: &WorkflowExecution) -> Probe {
    let request = QueryWorkflowRequest {
        namespace: client.namespace.clone(),
        execution: Some(run.clone()),
        query: Some(WorkflowQuery { query_type: PROBE_QUERY.into(), ..Default::default() }),
        ..Default::default()
    };

    let query = try_call::<QueryWorkflowResponse>(client, "QueryWorkflow", &request);
    match tokio::time::timeout(PROBE_TIMEOUT, query).await {
        Err(_) => Probe::Unanswered,
        Ok(Ok(response)) if response.query_rejected.is_none() => Probe::Answered,
        // The worker has reported an error.
        Ok(Err(status)) if status.code() == Code::InvalidArgument => Probe::Answered,
        Ok(Err(status)) if status.message().contains("no poller") => Probe::Unanswered,
        Ok(_) => Probe::Inconclusive,
    }
}

pub(super) async fn describe_queue(
    client: &Client,
    name: &str,
    kind: TaskQueueType,
) -> Result<DescribeTaskQueueResponse, Status> {
    let request = DescribeTaskQueueRequest {
        namespace: client.namespace.clone(),
        task_queue: Some(TaskQueue { name: name.to_owned(), ..Default::default() }),
        task_queue_type: kind.into(),
        report_config: true,
        ..Default::default()
    };
    try_call(client, "DescribeTaskQueue", &request).await
}
