//! Many of the largest requests and responses at once, over gRPC with gzip and over HTTP. No leader
//! may change.

use std::time::Duration;

use anyhow::{Result, ensure};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use everlog_cluster_tests::{
    api::{Client, NAMESPACE, execution, with_deadline},
    cluster::Cluster,
    unique::Rng,
};
use everlog_launcher::Addresses;
use everlog_proto::api::{
    common::v1::{Payload, Payloads, WorkflowType},
    taskqueue::v1::TaskQueue,
    workflowservice::v1::{
        GetWorkflowExecutionHistoryRequest, SignalWorkflowExecutionRequest,
        StartWorkflowExecutionRequest,
    },
};
use futures::future::join_all;
use serde_json::json;
use tonic::codec::CompressionEncoding::Gzip;

/// Just below the default of `limit.blobSize.error`.
const PAYLOAD_BYTES: usize = (2 << 20) - 1_024;
const SIGNALS: usize = 3;
const READS: usize = 48;
const WRITES: usize = 12;
const TIMEOUT: Duration = Duration::from_secs(120);
const WORKFLOW: &str = "large";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: run by `cargo x cluster`"]
async fn no_caller_causes_an_election() -> Result<()> {
    let mut cluster = Cluster::stopped(&[])?;
    let http = Addresses::reserve(1)?.remove(0).api;
    cluster.node(1).arguments.push(format!("--set=api.http_listen={http}"));
    cluster.launch().await?;

    let node = cluster.api()?.node(0).send_compressed(Gzip).accept_compressed(Gzip);
    let mut random = Rng::new(1);
    let data = Vec::from_iter((0..PAYLOAD_BYTES).map(|_| random.below(256) as u8));
    let payload = Payload { data: data.clone(), ..Default::default() };
    let input = Payloads { payloads: vec![payload], ..Default::default() };
    start(node.clone(), WORKFLOW, None).await?;
    for _ in 0..SIGNALS {
        let signal = SignalWorkflowExecutionRequest {
            namespace: NAMESPACE.into(),
            workflow_execution: Some(execution(WORKFLOW, "")),
            signal_name: "large".into(),
            input: Some(input.clone()),
            ..Default::default()
        };
        node.clone().signal_workflow_execution(signal).await?;
    }
    let terms = cluster.total("everlog_raft_term", "").await?;

    let read = async |_| {
        let request = GetWorkflowExecutionHistoryRequest {
            namespace: NAMESPACE.into(),
            execution: Some(execution(WORKFLOW, "")),
            ..Default::default()
        };
        node.clone().get_workflow_execution_history(with_deadline(request, TIMEOUT)).await.is_ok()
    };
    expect_some("gRPC reads", join_all((0..READS).map(read)).await)?;

    let write = async |number: usize| {
        start(node.clone(), &format!("grpc-{number}"), Some(input.clone())).await.is_ok()
    };
    expect_some("gRPC writes", join_all((0..WRITES).map(write)).await)?;

    everlog_server::tls::prepare();
    let client =
        reqwest::Client::builder().tls_certs_only([]).no_proxy().timeout(TIMEOUT).build()?;
    let workflows = format!("http://{http}/api/v1/namespaces/{NAMESPACE}/workflows");
    let succeeds = async |request: reqwest::RequestBuilder| {
        let Ok(response) = request.send().await else { return false };
        response.status().is_success() && response.bytes().await.is_ok()
    };
    let read = |_| succeeds(client.get(format!("{workflows}/{WORKFLOW}/history")));
    expect_some("HTTP reads", join_all((0..READS).map(read)).await)?;

    let body = json!({
        "workflowType": { "name": "large" },
        "taskQueue": { "name": "large" },
        "input": { "payloads": [{ "data": STANDARD.encode(&data) }] },
    });
    let body = body.to_string();
    let write = |number| {
        let url = format!("{workflows}/http-{number}");
        succeeds(
            client
                .post(url)
                .header("content-type", "application/json+no-payload-shorthand")
                .body(body.clone()),
        )
    };
    expect_some("HTTP writes", join_all((0..WRITES).map(write)).await)?;

    ensure!(cluster.total("everlog_raft_term", "").await? == terms, "there was an election");
    cluster.passed()
}

async fn start(mut node: Client, workflow_id: &str, input: Option<Payloads>) -> Result<()> {
    let request = StartWorkflowExecutionRequest {
        namespace: NAMESPACE.into(),
        workflow_id: workflow_id.into(),
        workflow_type: Some(WorkflowType { name: "large".into() }),
        task_queue: Some(TaskQueue { name: "large".into(), ..Default::default() }),
        input,
        ..Default::default()
    };
    node.start_workflow_execution(with_deadline(request, TIMEOUT)).await?;
    Ok(())
}

/// A node may reject some of the calls, because of its memory.
fn expect_some(what: &str, outcomes: Vec<bool>) -> Result<()> {
    let succeeded = outcomes.iter().filter(|is_ok| **is_ok).count();
    println!("{what}: {succeeded} of {} succeeded", outcomes.len());
    ensure!(succeeded > 0, "all {what} have failed");
    Ok(())
}
