//! Reads what a namespace has besides its runs: settings, schedules and deployments.

use anyhow::Result;
use everlog_api::proto::OPERATOR_SERVICE;
use everlog_proto::{
    api::{
        common::v1::{Payloads, WorkflowExecution},
        enums::v1::HistoryEventFilterType,
        failure::v1::Failure,
        history::v1::{HistoryEvent, history_event::Attributes},
        operatorservice::v1::{ListSearchAttributesRequest, ListSearchAttributesResponse},
        workflowservice::v1::*,
    },
    cluster::{ImportedDeployment, ImportedSchedule, PrepareImportRequest},
    encode_ordered,
};
use prost::Message as _;
use tonic::{Code, Status};

use super::source::{
    call, describe, find, history_page, is_disabled, successor, try_call, unreadable,
};
use crate::{
    client::{Client, TIMEOUT},
    print_error,
};

/// Maximum number of runs of a scheduled workflow that are read to find its result.
const CHAIN_RUNS_MAX: usize = 10_000;

pub(super) async fn describe_namespace(client: &Client) -> Result<DescribeNamespaceResponse> {
    let request =
        DescribeNamespaceRequest { namespace: client.namespace.clone(), ..Default::default() };
    call(client, "DescribeNamespace", &request).await
}

/// The request that gives the destination's `namespace` the settings and the search attributes of
/// the source.
pub(super) async fn preparation(client: &Client, namespace: &str) -> Result<PrepareImportRequest> {
    let source = describe_namespace(client).await?.encode_to_vec().into();

    let listed = match search_attributes(client).await {
        Err(status) if matches!(status.code(), Code::PermissionDenied | Code::Unimplemented) => {
            print_error(
                "the source does not list its search attributes; add them to the destination yourself",
            );
            Default::default()
        }
        listed => listed.map_err(unreadable)?,
    };

    let search_attributes = listed.custom_attributes.into_iter().collect();
    Ok(PrepareImportRequest {
        namespace: namespace.to_owned(),
        source,
        search_attributes,
        dry_run: false,
    })
}

pub(super) async fn search_attributes(
    client: &Client,
) -> Result<ListSearchAttributesResponse, Status> {
    let request = ListSearchAttributesRequest { namespace: client.namespace.clone() };
    client.call(OPERATOR_SERVICE, "ListSearchAttributes", &request, TIMEOUT).await
}

pub(super) async fn schedule_ids(client: &Client) -> Result<Vec<String>> {
    let mut request =
        ListSchedulesRequest { namespace: client.namespace.clone(), ..Default::default() };
    let mut ids = Vec::new();
    loop {
        let page: ListSchedulesResponse = call(client, "ListSchedules", &request).await?;
        ids.extend(page.schedules.into_iter().map(|entry| entry.schedule_id));

        request.next_page_token = page.next_page_token;
        if request.next_page_token.is_empty() {
            return Ok(ids);
        }
    }
}

pub(super) async fn describe_schedule(
    client: &Client,
    id: &str,
) -> Result<Option<DescribeScheduleResponse>> {
    let request =
        DescribeScheduleRequest { namespace: client.namespace.clone(), schedule_id: id.to_owned() };
    find(client, "DescribeSchedule", &request).await
}

/// Adds what the schedule tells its next workflow. No description has that, but the latest
/// workflow's history does.
pub(super) async fn read_schedule(
    client: &Client,
    id: &str,
    described: &DescribeScheduleResponse,
) -> Result<ImportedSchedule> {
    let info = described.info.clone().unwrap_or_default();
    let mut result: Option<Payloads> = None;
    let mut failure: Option<Failure> = None;

    if let Some(latest) =
        info.recent_actions.last().and_then(|action| action.start_workflow_result.as_ref())
    {
        let first = event(client, latest, HistoryEventFilterType::AllEvent).await?;
        if let Some(Attributes::WorkflowExecutionStartedEventAttributes(a)) =
            first.and_then(|it| it.attributes)
        {
            result = a.last_completion_result;
            failure = a.continued_failure;
        }

        // The copy itself sees the end of a running workflow.
        let is_running =
            info.running_workflows.iter().any(|it| it.workflow_id == latest.workflow_id);
        let last = if is_running { None } else { end_of_chain(client, latest.clone()).await? };
        match last.and_then(|it| it.attributes) {
            Some(Attributes::WorkflowExecutionCompletedEventAttributes(a)) => {
                result = a.result;
                failure = None;
            }
            Some(Attributes::WorkflowExecutionFailedEventAttributes(a)) => failure = a.failure,
            _ => {}
        }
    }

    Ok(ImportedSchedule {
        schedule_id: id.to_owned(),
        description: described.encode_to_vec().into(),
        last_result: result.map(|it| it.encode_to_vec().into()),
        last_failure: failure.map(|it| it.encode_to_vec().into()),
    })
}

async fn end_of_chain(client: &Client, mut run: WorkflowExecution) -> Result<Option<HistoryEvent>> {
    for _ in 0..CHAIN_RUNS_MAX {
        // Temporal would wait for the close event of an open run.
        if describe(client, &run.workflow_id, &run.run_id).await?.is_none_or(|it| it.is_open()) {
            break;
        }

        let close = event(client, &run, HistoryEventFilterType::CloseEvent).await?;
        match close.as_ref().and_then(successor) {
            Some(run_id) => run.run_id = run_id.to_owned(),
            None => return Ok(close),
        }
    }
    Ok(None)
}

/// The first event of a run that passes the filter.
async fn event(
    client: &Client,
    run: &WorkflowExecution,
    filter: HistoryEventFilterType,
) -> Result<Option<HistoryEvent>> {
    let request = GetWorkflowExecutionHistoryRequest {
        namespace: client.namespace.clone(),
        execution: Some(run.clone()),
        maximum_page_size: 1,
        history_event_filter_type: filter.into(),
        skip_archival: true,
        ..Default::default()
    };
    Ok(history_page(client, &request).await?.and_then(|(events, _)| events.into_iter().next()))
}

/// Empty if the source has no worker deployments as a feature.
pub(super) async fn deployment_names(client: &Client) -> Result<Vec<String>> {
    let mut request =
        ListWorkerDeploymentsRequest { namespace: client.namespace.clone(), ..Default::default() };
    let mut names = Vec::new();
    loop {
        let page: ListWorkerDeploymentsResponse =
            match try_call(client, "ListWorkerDeployments", &request).await {
                Err(status) if is_disabled(&status) => return Ok(names),
                page => page.map_err(unreadable)?,
            };
        names.extend(page.worker_deployments.into_iter().map(|it| it.name));

        request.next_page_token = page.next_page_token;
        if request.next_page_token.is_empty() {
            return Ok(names);
        }
    }
}

#[allow(deprecated, reason = "older servers read only the version string")]
pub(super) async fn read_deployment(
    client: &Client,
    name: &str,
) -> Result<Option<ImportedDeployment>> {
    let namespace = client.namespace.clone();
    let request = DescribeWorkerDeploymentRequest {
        namespace: namespace.clone(),
        deployment_name: name.to_owned(),
    };
    let described: Option<DescribeWorkerDeploymentResponse> =
        find(client, "DescribeWorkerDeployment", &request).await?;
    let Some(info) = described.and_then(|it| it.worker_deployment_info) else { return Ok(None) };

    let mut versions = Vec::new();
    for summary in &info.version_summaries {
        let request = DescribeWorkerDeploymentVersionRequest {
            namespace: namespace.clone(),
            version: if summary.deployment_version.is_some() {
                String::new()
            } else {
                summary.version.clone()
            },
            deployment_version: summary.deployment_version.clone(),
            ..Default::default()
        };
        let version: Option<DescribeWorkerDeploymentVersionResponse> =
            find(client, "DescribeWorkerDeploymentVersion", &request).await?;
        versions.extend(version.map(|it| encode_ordered(&it).into()));
    }
    Ok(Some(ImportedDeployment {
        name: name.to_owned(),
        description: info.encode_to_vec().into(),
        versions,
    }))
}
