//! The contents of the source that no import copies. A cutover cannot be undone, so the operator
//! must accept each kind of them. The same holds for a kind that the source does not reveal.

use std::{collections::BTreeSet, fmt};

use anyhow::{Result, ensure};
use clap::ValueEnum;
use everlog_api::proto::OPERATOR_SERVICE;
use everlog_proto::api::{
    enums::v1::{ArchivalState, BatchOperationState, TaskQueueType},
    namespace::v1::NamespaceConfig,
    operatorservice::v1::{ListNexusEndpointsRequest, ListNexusEndpointsResponse},
    workflowservice::v1::*,
};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use tonic::Status;

use super::{
    settings,
    source::{DIVIDED, is_disabled, is_unsupported, try_call, unreadable},
    workers::{Queues, describe_queue},
};
use crate::{
    client::{Client, TIMEOUT},
    print_error,
};

const NAMES_MAX: usize = 20;
/// Number of task queues that are examined concurrently.
const CONCURRENCY: usize = 16;
/// Older servers do not know the status `Paused`, so the open ones are named by negation.
const CLOSED: &str = "('Completed', 'Failed', 'Canceled', 'Terminated', 'TimedOut')";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub(super) enum Kind {
    StandaloneActivities,
    StandaloneOperations,
    StandaloneResults,
    Batches,
    TaskQueueSettings,
    BuildIdRules,
    NexusEndpoints,
    WorkflowRules,
    Archive,
    HiddenWorkflows,
    SearchAttributes,
}

/// The finding for one kind.
pub(super) struct LeftBehind {
    pub kind: Kind,
    text: String,
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.to_possible_value().expect("no kind is skipped").get_name())
    }
}

impl fmt::Display for LeftBehind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.kind, self.text)
    }
}

/// `queues` are those of the open runs, since no server lists its task queues.
pub(super) async fn find(source: &Client, queues: &Queues) -> Result<Vec<LeftBehind>> {
    let config = settings::describe_namespace(source).await?.config.unwrap_or_default();
    let mut found = Vec::new();
    for &kind in Kind::value_variants() {
        let text = match names(source, queues, &config, kind).await {
            Ok(names) if names.is_empty() => continue,
            Ok(names) => format!("{}: {}", kind.description(), shortened(&names)),
            Err(status) if is_disabled(&status) && kind.is_optional() => continue,
            Err(status) if is_unsupported(&status) => {
                format!("not checked, since the source rejects the call: {}", status.message())
            }
            Err(status) => return Err(unreadable(status)),
        };
        found.push(LeftBehind { kind, text });
    }
    Ok(found)
}

/// Prints the findings whose kinds are not accepted, and fails if there is one.
pub(super) fn check(found: &[LeftBehind], accepted: &[Kind]) -> Result<()> {
    let mut kinds = Vec::new();
    for left in found.iter().filter(|left| !accepted.contains(&left.kind)) {
        print_error(&left.to_string());
        kinds.push(left.kind.to_string());
    }
    ensure!(
        kinds.is_empty(),
        "the source has more than an import copies; resolve that there, or add --leave-behind {}",
        kinds.join(",")
    );
    Ok(())
}

impl Kind {
    /// Whether a server that lacks the call to list this kind has none of it.
    fn is_optional(self) -> bool {
        !matches!(self, Kind::HiddenWorkflows | Kind::SearchAttributes)
    }

    fn description(self) -> &'static str {
        match self {
            Kind::StandaloneActivities => "these open standalone activities are not copied",
            Kind::StandaloneOperations => "these open standalone Nexus operations are not copied",
            Kind::StandaloneResults => {
                "these closed standalone activities and Nexus operations are not copied"
            }
            Kind::Batches => "these running batch operations do not continue here",
            Kind::TaskQueueSettings => {
                "the limits and weights of these task queues are not copied; set them after the cutover"
            }
            Kind::BuildIdRules => {
                "these task queues are versioned by build id, which Everlog rejects; use worker deployments"
            }
            Kind::NexusEndpoints => "these Nexus endpoints are not copied; create them here",
            Kind::WorkflowRules => "these workflow rules do not apply here",
            Kind::Archive => "these archives and their URIs are not copied; enable archival here",
            Kind::HiddenWorkflows | Kind::SearchAttributes => "these are not copied",
        }
    }
}

async fn names(
    source: &Client,
    queues: &Queues,
    config: &NamespaceConfig,
    kind: Kind,
) -> Result<Vec<String>, Status> {
    let open = format!("ExecutionStatus NOT IN {CLOSED}");
    let closed = format!("ExecutionStatus IN {CLOSED}");
    match kind {
        Kind::StandaloneActivities => activities(source, &open).await,
        Kind::StandaloneOperations => operations(source, &open).await,
        Kind::StandaloneResults => {
            let activities = unless_disabled(activities(source, &closed).await)?;
            Ok([activities, unless_disabled(operations(source, &closed).await)?].concat())
        }
        Kind::Batches => running_batches(source).await,
        Kind::TaskQueueSettings => {
            let has_settings = async |name: &str, kind: TaskQueueType| {
                let config = describe_queue(source, name, kind).await?.config;
                Ok(config.is_some_and(|config| config != Default::default()))
            };
            queues_that(queues, has_settings).await
        }
        Kind::BuildIdRules => {
            let has_rules = async |name: &str, kind: TaskQueueType| {
                Ok(kind == TaskQueueType::Workflow && has_build_id_rules(source, name).await?)
            };
            queues_that(queues, has_rules).await
        }
        Kind::NexusEndpoints => endpoints(source).await,
        Kind::WorkflowRules => workflow_rules(source).await,
        Kind::Archive => {
            let datasets = [
                ("history", config.history_archival_state()),
                ("visibility", config.visibility_archival_state()),
            ];
            let enabled = datasets.iter().filter(|(_, state)| *state == ArchivalState::Enabled);
            Ok(enabled.map(|(name, _)| (*name).to_owned()).collect())
        }
        // These two are copied, provided that the source lists them.
        Kind::HiddenWorkflows => {
            let request = ListWorkflowExecutionsRequest {
                namespace: source.namespace.clone(),
                query: DIVIDED.into(),
                page_size: 1,
                ..Default::default()
            };
            let listed = try_call(source, "ListWorkflowExecutions", &request).await;
            listed.map(|_: ListWorkflowExecutionsResponse| Vec::new())
        }
        Kind::SearchAttributes => settings::search_attributes(source).await.map(|_| Vec::new()),
    }
}

fn shortened(names: &[String]) -> String {
    let shown = names.iter().take(NAMES_MAX).map(|name| format!("{name:?}"));
    let more = (names.len() > NAMES_MAX).then(|| "and more".to_owned());
    Vec::from_iter(shown.chain(more)).join(", ")
}

/// An empty answer if the source does not have the feature.
fn unless_disabled<T: Default>(answer: Result<T, Status>) -> Result<T, Status> {
    answer.or_else(|status| if is_disabled(&status) { Ok(T::default()) } else { Err(status) })
}

/// Reads pages until there are more names than are shown. `page` takes a page token, and returns
/// names and the next token.
async fn paged(
    page: impl AsyncFn(Vec<u8>) -> Result<(Vec<String>, Vec<u8>), Status>,
) -> Result<Vec<String>, Status> {
    let (mut names, mut token) = page(Vec::new()).await?;
    while !token.is_empty() && names.len() <= NAMES_MAX {
        let (more, next) = page(token).await?;
        names.extend(more);
        token = next;
    }
    Ok(names)
}

async fn activities(source: &Client, query: &str) -> Result<Vec<String>, Status> {
    paged(async |next_page_token| {
        let request = ListActivityExecutionsRequest {
            namespace: source.namespace.clone(),
            query: query.to_owned(),
            next_page_token,
            ..Default::default()
        };
        let page: ListActivityExecutionsResponse =
            try_call(source, "ListActivityExecutions", &request).await?;
        Ok((page.executions.into_iter().map(|it| it.activity_id).collect(), page.next_page_token))
    })
    .await
}

async fn operations(source: &Client, query: &str) -> Result<Vec<String>, Status> {
    paged(async |next_page_token| {
        let request = ListNexusOperationExecutionsRequest {
            namespace: source.namespace.clone(),
            query: query.to_owned(),
            next_page_token,
            ..Default::default()
        };
        let page: ListNexusOperationExecutionsResponse =
            try_call(source, "ListNexusOperationExecutions", &request).await?;
        Ok((page.operations.into_iter().map(|it| it.operation_id).collect(), page.next_page_token))
    })
    .await
}

async fn running_batches(source: &Client) -> Result<Vec<String>, Status> {
    paged(async |next_page_token| {
        let namespace = source.namespace.clone();
        let request =
            ListBatchOperationsRequest { namespace, next_page_token, ..Default::default() };
        let page: ListBatchOperationsResponse =
            try_call(source, "ListBatchOperations", &request).await?;
        let batches = page.operation_info.into_iter();
        let running = batches.filter(|it| it.state() == BatchOperationState::Running);
        Ok((running.map(|it| it.job_id).collect(), page.next_page_token))
    })
    .await
}

/// Endpoints belong to the whole server, and a workflow of any namespace may call each of them.
async fn endpoints(source: &Client) -> Result<Vec<String>, Status> {
    paged(async |next_page_token| {
        let request = ListNexusEndpointsRequest { next_page_token, ..Default::default() };
        let page: ListNexusEndpointsResponse =
            source.call(OPERATOR_SERVICE, "ListNexusEndpoints", &request, TIMEOUT).await?;
        let names = page.endpoints.into_iter().map(|it| it.spec.unwrap_or_default().name);
        Ok((names.collect(), page.next_page_token))
    })
    .await
}

async fn workflow_rules(source: &Client) -> Result<Vec<String>, Status> {
    paged(async |next_page_token| {
        let namespace = source.namespace.clone();
        let request = ListWorkflowRulesRequest { namespace, next_page_token };
        let page: ListWorkflowRulesResponse =
            try_call(source, "ListWorkflowRules", &request).await?;
        let ids = page.rules.into_iter().map(|it| it.spec.unwrap_or_default().id);
        Ok((ids.collect(), page.next_page_token))
    })
    .await
}

/// The names of the task queues that have a property for any of their types.
async fn queues_that(
    queues: &Queues,
    have: impl AsyncFn(&str, TaskQueueType) -> Result<bool, Status>,
) -> Result<Vec<String>, Status> {
    let name_if = async |(name, kind): (&str, TaskQueueType)| {
        Ok::<_, Status>(have(name, kind).await?.then(|| name.to_owned()))
    };
    let answers = stream::iter(queues.all()).map(name_if).buffer_unordered(CONCURRENCY);
    let names: BTreeSet<Option<String>> = answers.try_collect().await?;
    Ok(names.into_iter().flatten().collect())
}

async fn has_build_id_rules(source: &Client, queue: &str) -> Result<bool, Status> {
    let namespace = source.namespace.clone();
    let task_queue = queue.to_owned();

    let request = GetWorkerVersioningRulesRequest {
        namespace: namespace.clone(),
        task_queue: task_queue.clone(),
    };
    let rules: GetWorkerVersioningRulesResponse =
        unless_disabled(try_call(source, "GetWorkerVersioningRules", &request).await)?;
    let request = GetWorkerBuildIdCompatibilityRequest { namespace, task_queue, max_sets: 1 };
    let sets: GetWorkerBuildIdCompatibilityResponse =
        unless_disabled(try_call(source, "GetWorkerBuildIdCompatibility", &request).await)?;

    let has_rules =
        !rules.assignment_rules.is_empty() || !rules.compatible_redirect_rules.is_empty();
    Ok(has_rules || !sets.major_version_sets.is_empty())
}
