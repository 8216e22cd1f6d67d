//! Scenarios that store, serve and delete many workflows. Starts and deletions are raw gRPC calls,
//! which leave most of the machine to the server.

use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::Instant,
};

use anyhow::ensure;
use everlog_client::{
    api::{
        common::v1::{Payload, Payloads, WorkflowType},
        taskqueue::v1::TaskQueue,
        workflowservice::v1::{
            DeleteWorkflowExecutionRequest, ListWorkflowExecutionsRequest,
            StartWorkflowExecutionRequest,
        },
    },
    new_id,
    prelude::*,
};
use everlog_load_driver::{Outcome, Plan, STALL_TIMEOUT, fresh_payload};
use tokio::{task::JoinSet, time::sleep};

use crate::repeat;

const POLL_EVERY: Duration = Duration::from_millis(200);
const REPORT_EVERY: Duration = Duration::from_secs(10);
const PAGE_WORKFLOWS: i32 = 500;

/// Executions of [`accept`], including repeated ones.
static ACCEPTED: AtomicU64 = AtomicU64::new(0);

#[workflow]
pub(crate) async fn accept(_cx: &Cx, _text: String) -> Result<()> {
    ACCEPTED.fetch_add(1, Ordering::Relaxed);
    Ok(())
}

pub(crate) fn json(text: String) -> Payload {
    Payload {
        metadata: [("encoding".to_owned(), b"json/plain".to_vec())].into(),
        data: text.into_bytes(),
        ..Payload::default()
    }
}

/// A [`fresh_payload`] as the only argument of a call.
pub(crate) fn fresh_input(bytes: usize) -> Payloads {
    let payload = json(format!("\"{}\"", fresh_payload(bytes)));
    Payloads { payloads: vec![payload], ..Default::default() }
}

/// A start of [`accept`] on the client's task queue, with a new id.
pub(crate) fn start_request(
    client: &Client,
    payload_bytes: usize,
) -> StartWorkflowExecutionRequest {
    StartWorkflowExecutionRequest {
        namespace: client.namespace().to_owned(),
        workflow_id: new_id(),
        request_id: new_id(),
        workflow_type: Some(WorkflowType { name: "accept".to_owned() }),
        task_queue: Some(TaskQueue { name: client.queue().to_owned(), ..TaskQueue::default() }),
        input: Some(fresh_input(payload_bytes)),
        ..Default::default()
    }
}

/// Starts [`accept`], and does not wait for a worker.
pub(crate) async fn start(
    client: &Client,
    plan: Plan,
    payload_bytes: usize,
) -> anyhow::Result<Outcome> {
    let client = client.clone();
    repeat(plan, move |_| {
        let request = start_request(&client, payload_bytes);
        let mut service = client.service();
        async move { Ok(service.start_workflow_execution(request).await.map(drop)?) }
    })
    .await
}

/// Waits until this process's worker has run so many workflows, and the namespace has no open one.
pub(crate) async fn serve(client: &Client, workflows: u64) -> anyhow::Result<Outcome> {
    let began = Instant::now();
    let (mut served, mut progressed, mut reported) = (0, began, began);
    while served < workflows || client.count("ExecutionStatus = 'Running'").await? > 0 {
        sleep(POLL_EVERY).await;
        let now = ACCEPTED.load(Ordering::Relaxed);
        if now > served {
            (served, progressed) = (now, Instant::now());
        }
        ensure!(
            progressed.elapsed() < STALL_TIMEOUT,
            "the worker gets no more tasks after {served}"
        );
        if reported.elapsed() >= REPORT_EVERY {
            reported = Instant::now();
            println!("progress: {served} served");
        }
    }
    Ok(Outcome { workflows, took: began.elapsed(), ..Outcome::default() })
}

/// Deletes all workflows of the namespace, open or closed.
pub(crate) async fn delete_all(client: &Client) -> anyhow::Result<Outcome> {
    let (began, namespace) = (Instant::now(), client.namespace());
    let (mut workflows, mut next_page_token) = (0, Default::default());
    loop {
        let request = ListWorkflowExecutionsRequest {
            namespace: namespace.to_owned(),
            page_size: PAGE_WORKFLOWS,
            next_page_token,
            ..Default::default()
        };
        let page = client.service().list_workflow_executions(request).await?.into_inner();
        let mut deletions = JoinSet::new();
        for info in page.executions {
            let (mut service, namespace) = (client.service(), namespace.to_owned());
            let request =
                DeleteWorkflowExecutionRequest { namespace, workflow_execution: info.execution };
            deletions.spawn(async move { service.delete_workflow_execution(request).await });
        }
        for deleted in deletions.join_all().await {
            match deleted {
                Ok(_) => workflows += 1,
                // Its retention has expired meanwhile.
                Err(status) if status.code() == tonic::Code::NotFound => {}
                Err(status) => return Err(status.into()),
            }
        }
        next_page_token = page.next_page_token;
        if next_page_token.is_empty() && client.count("").await? == 0 {
            return Ok(Outcome { workflows, took: began.elapsed(), ..Outcome::default() });
        }
    }
}
