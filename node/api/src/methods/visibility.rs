//! Lists and counts of workflows, and the paging that all visibility methods share.
//!
//! The legacy list methods have filters that the query language can express, so they are rewritten
//! as queries. Queries are not parsed here.

use everlog_engine::visibility::Row;
use everlog_proto::api::{
    enums::v1::WorkflowExecutionStatus,
    filter::v1::StartTimeFilter,
    workflow::v1::WorkflowExecutionInfo,
    workflowservice::v1::{
        CountWorkflowExecutionsRequest, CountWorkflowExecutionsResponse,
        ListClosedWorkflowExecutionsRequest, ListClosedWorkflowExecutionsResponse,
        ListOpenWorkflowExecutionsRequest, ListOpenWorkflowExecutionsResponse,
        ListWorkflowExecutionsRequest, ListWorkflowExecutionsResponse,
        ScanWorkflowExecutionsRequest, ScanWorkflowExecutionsResponse,
        list_closed_workflow_executions_request, list_open_workflow_executions_request,
    },
};
use everlog_types::time::Time;
use tonic::Status;

use crate::{
    backend::{ListKind, ListPage},
    call::{CallResult, Scope, encode},
    methods::search_attributes::set_registered_types,
    status,
};

pub(crate) async fn list(scope: Scope, request: ListWorkflowExecutionsRequest) -> CallResult {
    let (executions, next_page_token) =
        workflows(&scope, &request.query, request.page_size, &request.next_page_token).await?;
    Ok(encode(&ListWorkflowExecutionsResponse { executions, next_page_token }))
}

pub(crate) async fn scan(scope: Scope, request: ScanWorkflowExecutionsRequest) -> CallResult {
    let (executions, next_page_token) =
        workflows(&scope, &request.query, request.page_size, &request.next_page_token).await?;
    Ok(encode(&ScanWorkflowExecutionsResponse { executions, next_page_token }))
}

pub(crate) async fn list_open(
    scope: Scope,
    request: ListOpenWorkflowExecutionsRequest,
) -> CallResult {
    use list_open_workflow_executions_request::Filters;

    let mut terms = vec!["ExecutionStatus = 'Running'".to_owned()];
    terms.extend(time_terms("StartTime", request.start_time_filter.as_ref())?);
    if request.filters.is_some() {
        check_filter_allowed(&scope)?;
    }
    match &request.filters {
        Some(Filters::ExecutionFilter(filter)) => {
            terms.push(equals("WorkflowId", &filter.workflow_id))
        }
        Some(Filters::TypeFilter(filter)) => terms.push(equals("WorkflowType", &filter.name)),
        None => {}
    }

    let query = terms.join(" AND ");
    let (executions, next_page_token) =
        workflows(&scope, &query, request.maximum_page_size, &request.next_page_token).await?;
    Ok(encode(&ListOpenWorkflowExecutionsResponse { executions, next_page_token }))
}

pub(crate) async fn list_closed(
    scope: Scope,
    request: ListClosedWorkflowExecutionsRequest,
) -> CallResult {
    use list_closed_workflow_executions_request::Filters;

    let mut terms = vec!["ExecutionStatus != 'Running'".to_owned()];
    terms.extend(time_terms("CloseTime", request.start_time_filter.as_ref())?);
    if request.filters.is_some() {
        check_filter_allowed(&scope)?;
    }
    match &request.filters {
        Some(Filters::ExecutionFilter(filter)) => {
            terms.push(equals("WorkflowId", &filter.workflow_id))
        }
        Some(Filters::TypeFilter(filter)) => terms.push(equals("WorkflowType", &filter.name)),
        Some(Filters::StatusFilter(filter)) => match status_name(filter.status()) {
            Some(name) => terms.push(equals("ExecutionStatus", name)),
            None => {
                return Err(Status::invalid_argument(
                    "StatusFilter must be specified and must be not Running.",
                ));
            }
        },
        None => {}
    }

    let query = terms.join(" AND ");
    let (executions, next_page_token) =
        workflows(&scope, &query, request.maximum_page_size, &request.next_page_token).await?;
    Ok(encode(&ListClosedWorkflowExecutionsResponse { executions, next_page_token }))
}

pub(crate) async fn count(scope: Scope, request: CountWorkflowExecutionsRequest) -> CallResult {
    if selects_all_schedules(&request.query) {
        return Ok(encode(&count_rows(&scope, ListKind::Schedules, "").await?));
    }
    Ok(encode(&count_rows(&scope, ListKind::Workflows, &request.query).await?))
}

/// Whether a query selects Temporal's scheduler workflows, by which scripts count the schedules.
fn selects_all_schedules(query: &str) -> bool {
    const DIVISION: &str = "temporalnamespacedivision=temporalscheduler";
    const RUNNING: &str = "executionstatus=running";
    if !query.contains("TemporalScheduler") {
        return false;
    }

    let bare = query.replace([' ', '"', '\'', '`', '(', ')'], "").to_lowercase();
    [DIVISION, &format!("{DIVISION}and{RUNNING}"), &format!("{RUNNING}and{DIVISION}")]
        .contains(&&*bare)
}

/// Counts the matching rows. The responses for all kinds have the same fields as the one for
/// workflows.
pub(crate) async fn count_rows(
    scope: &Scope,
    kind: ListKind,
    query: &str,
) -> Result<CountWorkflowExecutionsResponse, Status> {
    Ok(scope
        .call
        .shared
        .backend
        .visibility
        .count(kind, scope.namespace_id(), query)
        .await?
        .response())
}

/// The number of rows of a page. A size that is not positive, or too large, selects the limit.
pub(super) fn page_rows(scope: &Scope, page_size: i32) -> usize {
    let max = scope.call.shared.api(&scope.namespace.name).visibility_page_rows_max.max(1);
    usize::try_from(page_size).ok().filter(|rows| *rows > 0).map_or(max, |rows| rows.min(max))
}

/// Returns one page of matching rows.
pub(crate) async fn list_rows(
    scope: &Scope,
    kind: ListKind,
    query: &str,
    page_size: i32,
    token: &[u8],
) -> Result<ListPage, Status> {
    let rows = page_rows(scope, page_size);
    Ok(scope
        .call
        .shared
        .backend
        .visibility
        .list(kind, scope.namespace_id(), query, rows, token)
        .await?)
}

async fn workflows(
    scope: &Scope,
    query: &str,
    page_size: i32,
    token: &[u8],
) -> Result<(Vec<WorkflowExecutionInfo>, Vec<u8>), Status> {
    let page = list_rows(scope, ListKind::Workflows, query, page_size, token).await?;
    Ok((infos(scope, &page.rows), page.next_page_token))
}

pub(super) fn infos(scope: &Scope, rows: &[Row]) -> Vec<WorkflowExecutionInfo> {
    let mut infos: Vec<_> = rows.iter().map(Row::info).collect();
    set_registered_types(
        scope,
        infos.iter_mut().filter_map(|info| info.search_attributes.as_mut()),
    );
    infos
}

pub(crate) fn check_filter_allowed(scope: &Scope) -> Result<(), Status> {
    if scope.call.shared.api(&scope.namespace.name).list_by_filter_disabled {
        let rejected = everlog_state::base::reject::Reject::PermissionDenied(
            "List is disabled on this namespace.".to_owned(),
        );
        return Err(status::of_reject(rejected));
    }
    Ok(())
}

/// Converts a time filter to query terms, one for each end that is set.
fn time_terms(field: &str, filter: Option<&StartTimeFilter>) -> Result<Vec<String>, Status> {
    let Some(filter) = filter else { return Ok(Vec::new()) };
    let earliest = filter.earliest_time.as_ref().map(Time::from_proto);
    let latest = filter.latest_time.as_ref().map(Time::from_proto);
    if let (Some(earliest), Some(latest)) = (earliest, latest)
        && earliest > latest
    {
        return Err(Status::invalid_argument(
            "EarliestTime in StartTimeFilter should not be larger than LatestTime.",
        ));
    }

    let term = |operator: &str, moment: Option<Time>| {
        moment.map(|moment| format!("{field} {operator} '{}'", rfc3339(moment)))
    };
    Ok(term(">=", earliest).into_iter().chain(term("<=", latest)).collect())
}

fn rfc3339(moment: Time) -> String {
    moment.proto().to_string()
}

/// Returns an equality term, with `text` escaped.
fn equals(field: &str, text: &str) -> String {
    format!("{field} = '{}'", text.replace('\\', "\\\\").replace('\'', "''"))
}

/// Returns the name of a status in queries, or `None` if it is not a closed status.
fn status_name(status: WorkflowExecutionStatus) -> Option<&'static str> {
    use WorkflowExecutionStatus::*;
    match status {
        Completed => Some("Completed"),
        Failed => Some("Failed"),
        Canceled => Some("Canceled"),
        Terminated => Some("Terminated"),
        ContinuedAsNew => Some("ContinuedAsNew"),
        TimedOut => Some("TimedOut"),
        Unspecified | Running | Paused => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quotes_are_escaped() {
        assert_eq!(equals("WorkflowId", "it's"), "WorkflowId = 'it''s'");
    }

    #[test]
    fn a_time_filter_is_one_term_for_each_end() {
        let at = |seconds| Some(prost_types::Timestamp { seconds, nanos: 5_000_000 });
        let filter = |earliest_time, latest_time| StartTimeFilter { earliest_time, latest_time };
        let terms = time_terms("StartTime", Some(&filter(at(0), at(60)))).unwrap();
        assert_eq!(
            terms,
            ["StartTime >= '1970-01-01T00:00:00.005Z'", "StartTime <= '1970-01-01T00:01:00.005Z'"]
        );
        assert_eq!(time_terms("StartTime", Some(&filter(None, None))).unwrap(), [""; 0]);
        assert!(time_terms("StartTime", Some(&filter(at(2), at(1)))).is_err());
    }
}
