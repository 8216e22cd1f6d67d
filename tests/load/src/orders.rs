//! Small workflows with eight search attributes, and searches among them.

use everlog_client::{
    api::{
        common::v1::{SearchAttributes, WorkflowExecution},
        enums::v1::IndexedValueType,
        operatorservice::v1::AddSearchAttributesRequest,
        workflowservice::v1::{
            ListWorkflowExecutionsRequest, StartWorkflowExecutionRequest,
            TerminateWorkflowExecutionRequest,
        },
    },
    prelude::*,
};
use everlog_load_driver::{Outcome, Plan};

use crate::{
    bulk::{self, json},
    repeat,
};

/// The first orders have values that no other has, so a search for those finds as many at any size.
const RARE_ORDERS: u64 = 20;
const PAGE_WORKFLOWS: i32 = 100;

/// Starts the orders from the number `first` on. One in `open_every` stays open.
///
/// The others are terminated, which needs no worker. A timeout would be a failure, and the node would
/// write each run again when it stops reporting that, an hour later.
pub(crate) async fn start(
    client: &Client,
    plan: Plan,
    first: u64,
    open_every: u64,
    payload_bytes: usize,
) -> anyhow::Result<Outcome> {
    let types = attributes(0).map(|(name, kind, _)| (name.to_owned(), kind as i32));
    let namespace = client.namespace().to_owned();
    let request = AddSearchAttributesRequest { namespace, search_attributes: types.into() };
    match client.operator_service().add_search_attributes(request).await {
        Err(status) if status.code() != tonic::Code::AlreadyExists => return Err(status.into()),
        _ => {}
    }

    let client = client.clone();
    repeat(plan, move |number| {
        let number = first + number;
        let fields = attributes(number).map(|(name, _, value)| (name.to_owned(), json(value)));
        let stays_open = (number + 1).is_multiple_of(open_every);
        let request = StartWorkflowExecutionRequest {
            workflow_id: format!("order-{number}"),
            search_attributes: Some(SearchAttributes { indexed_fields: fields.into() }),
            ..bulk::start_request(&client, payload_bytes)
        };
        let mut service = client.service();
        async move {
            let namespace = request.namespace.clone();
            let workflow_id = request.workflow_id.clone();
            let run_id = service.start_workflow_execution(request).await?.into_inner().run_id;
            if stays_open {
                return Ok(());
            }

            let terminate = TerminateWorkflowExecutionRequest {
                namespace,
                workflow_execution: Some(WorkflowExecution { workflow_id, run_id }),
                ..Default::default()
            };
            match service.terminate_workflow_execution(terminate).await {
                // An earlier attempt of the call has closed the run.
                Err(status) if status.code() != tonic::Code::NotFound => Err(status.into()),
                _ => Ok(()),
            }
        }
    })
    .await
}

/// The name, the type and the JSON value of each attribute of an order.
fn attributes(number: u64) -> [(&'static str, IndexedValueType, String); 8] {
    use IndexedValueType::{Bool, Datetime, Double, Int, Keyword, KeywordList, Text};

    let is_rare = number < RARE_ORDERS;
    let title =
        if is_rare { "a refund".into() } else { format!("an order of {} items", number % 50) };
    let amount = if is_rare { 9_500 } else { number % 800 };
    let year = if is_rare { 2019 } else { 2030 };
    let tag = if is_rare { "fraud" } else { "web" };
    let region = if number.is_multiple_of(2) { "eu" } else { "us" };
    [
        ("Title", Text, format!("{title:?}")),
        ("Customer", Keyword, format!("\"c-{:08}\"", number / 4)),
        ("Region", Keyword, format!("{region:?}")),
        ("OrderNumber", Int, number.to_string()),
        ("Amount", Double, format!("{amount}.5")),
        ("Flagged", Bool, is_rare.to_string()),
        ("DueAt", Datetime, format!("\"{year}-03-01T00:00:00Z\"")),
        ("Tags", KeywordList, format!("[{tag:?}]")),
    ]
}

/// Lists until it has as many workflows as there are rare orders, or all that match.
pub(crate) async fn list(client: &Client, plan: Plan, query: &str) -> anyhow::Result<Outcome> {
    let service = client.service();
    let first_page = ListWorkflowExecutionsRequest {
        namespace: client.namespace().to_owned(),
        query: query.to_owned(),
        page_size: PAGE_WORKFLOWS,
        ..Default::default()
    };
    repeat(plan, move |_| {
        let mut service = service.clone();
        let mut request = first_page.clone();
        async move {
            let mut found = 0;
            loop {
                let page = service.list_workflow_executions(request.clone()).await?.into_inner();
                found += page.executions.len() as u64;
                request.next_page_token = page.next_page_token;
                if found >= RARE_ORDERS || request.next_page_token.is_empty() {
                    anyhow::ensure!(found > 0, "no workflow matches");
                    return Ok(());
                }
            }
        }
    })
    .await
}

pub(crate) async fn count(client: &Client, plan: Plan, query: &str) -> anyhow::Result<Outcome> {
    let client = client.clone();
    let query = query.to_owned();
    repeat(plan, move |_| {
        let client = client.clone();
        let query = query.clone();
        async move { Ok(client.count(&query).await.map(drop)?) }
    })
    .await
}
