//! `everlog why`, `problems`, `limits` and `usage` on three nodes, with a workflow in each state.

use std::{collections::BTreeSet, time::Duration};

use anyhow::{Context, Result, anyhow, ensure};
use everlog_cluster_tests::{
    api::{self, Api, NAMESPACE},
    cluster::{Cluster, STABLE_LEADERS, admin},
    wait::until,
};
use everlog_proto::{api::workflowservice::v1::*, inspect::v1::*};
use serde_json::{Value, json};

/// Each workflow, its cause, and a part of its sentence. A workflow's task queue has the name of
/// the workflow.
const EXPECTED: [(&str, Cause, &str); 16] = [
    ("timer", Cause::Timer, "timer \"nap\", which fires in 23h"),
    ("signal", Cause::Signal, "a signal"),
    ("delayed", Cause::StartDelay, "starts in 23h"),
    ("running", Cause::ActivityRunning, "on worker \"tester\""),
    ("parent", Cause::NoPollers, "In \"grandchild\""),
    ("unpolled", Cause::NoPollers, "\"unpolled\", which no worker polls"),
    ("pinned", Cause::VersionWithoutWorkers, "version \"shop.v1\""),
    ("second", Cause::Backlog, "position 2 of 2"),
    ("throttled", Cause::RateLimit, "rate limit of 0/s"),
    ("waiter", Cause::ConcurrencyLimit, "position 1 of 1; its one slot is held by \"signal\""),
    ("limited", Cause::ConcurrencyLimit, "\"queue:limited\""),
    ("failing", Cause::ActivityFailing, "attempt 40, which starts in 23h"),
    ("failing", Cause::ActivityFailing, "Last error: Declined: card 39 was declined"),
    ("broken", Cause::WorkflowTaskFailing, "Last error: division by zero"),
    ("paused", Cause::Paused, "by \"tester\". Reason: audit"),
    ("quarantined", Cause::Quarantined, "requested by an operator"),
];
const DAY: &str = "86400s";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: run by `cargo x cluster`"]
async fn why_names_the_cause_of_each_wait() -> Result<()> {
    // Only the owner of a queue knows its workers, so a busy machine must not cause an election.
    let [election_min, election_max] = STABLE_LEADERS;
    let pause = "dynamic.\"frontend.WorkflowPauseEnabled\"=true";
    let mut cluster =
        Cluster::start_with(&["raft.shards=3", election_min, election_max, pause]).await?;
    let api = cluster.api()?;
    wait_in_own_state(&api).await?;
    wait_for_workers(&api).await?;
    fail(&api).await?;
    run(&api, "quarantined", &[]).await?;
    admin::run(&cluster, &["quarantine", "add", "--workflow", "quarantined"]).await?;

    let addresses: Vec<_> = cluster.running().map(|node| node.addresses.api.clone()).collect();
    for (address, expected) in addresses.iter().cycle().zip(EXPECTED) {
        check_why(address, expected).await?;
    }
    check_problems(&api, &addresses[1]).await?;
    let limits: ListConcurrencyLimitsResponse = command(&addresses[2], &["limits"]).await?;
    let limits: Vec<_> = limits
        .limits
        .iter()
        .map(|it| (&*it.name, it.slots, it.holder_count, it.waiter_count))
        .collect();
    ensure!(limits == [("key:account", 1, 1, 1), ("queue:limited", 1, 1, 1)], "{limits:?}");

    let usage: GetUsageResponse = command(&addresses[0], &["usage", "-n", NAMESPACE]).await?;
    let orders = &usage.namespaces[0].workflow_types[0];
    ensure!(orders.open_workflows == list(&api, "").await?.len() as u64, "{usage:?}");
    ensure!(usage.nodes.iter().filter(|node| node.free_bytes > 0).count() == 3, "{usage:?}");

    let peer = cluster.node(2).addresses.peer.clone();
    admin::everlog(&["config", "set", "frontend.namespaceRPS", "1000", "--peer", &peer]).await?;
    let advice = admin::everlog(&["why", "unpolled", "--address", &addresses[1]]).await?;
    ensure!(advice.contains("throttled (frontend.namespaceRPS is 1000)"), "{advice}");

    // A new owner of a queue has not seen its workers.
    cluster.node(1).kill();
    for expected in EXPECTED
        .into_iter()
        .filter(|(_, cause, _)| !matches!(cause, Cause::Backlog | Cause::RateLimit))
    {
        check_why(&addresses[1], expected).await?;
    }
    cluster.passed()
}

/// The causes that no run's own state shows.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: run by `cargo x cluster`"]
async fn why_names_rejections_closes_schedules_and_an_outage() -> Result<()> {
    let [election_min, election_max] = STABLE_LEADERS;
    let mut cluster = Cluster::start_with(&["raft.shards=3", election_min, election_max]).await?;
    let api = cluster.api()?;
    let address = cluster.node(3).addresses.api.clone();

    start(&api, "oversized", json!({})).await?;
    let too_large =
        request(json!({ "cause": "WORKFLOW_TASK_FAILED_CAUSE_GRPC_MESSAGE_TOO_LARGE" }));
    let task_token = take(&api, "oversized").await?;
    api.node(0)
        .respond_workflow_task_failed(RespondWorkflowTaskFailedRequest { task_token, ..too_large })
        .await?;
    check_why(&address, ("oversized", Cause::Unspecified, "Reason: GrpcMessageTooLarge")).await?;

    let schedule = json!({ "spec": { "interval": [{ "interval": "1s" }] }, "action": { "startWorkflow": workflow("report") } });
    let create: CreateScheduleRequest =
        request(json!({ "scheduleId": "often", "requestId": "1", "schedule": schedule }));
    api.node(0).create_schedule(create).await?;
    let blocked = await_problem(&address, Cause::ScheduleBlocked).await?;
    ensure!(blocked.schedule_id == "often", "{blocked:?}");
    let text = admin::everlog(&["why", "--schedule", "often", "--address", &address]).await?;
    ensure!(
        text.contains("The schedule has skipped") && text.contains("which no worker polls"),
        "{text}"
    );
    admin::rejected(
        admin::everlog(&["why", "--schedule", "never", "--address", &address]).await,
        "not found",
    )?;

    start(&api, "quota", json!({ "workflowTaskTimeout": "1s" })).await?;
    let peer = cluster.node(2).addresses.peer.clone();
    admin::everlog(&["config", "set", "quota.storedBytes", "1000", "--peer", &peer]).await?;
    let details = json!({ "payloads": [{ "data": "AAAA".repeat(500_000) }] });
    let marker = json!({
        "commandType": "COMMAND_TYPE_RECORD_MARKER",
        "recordMarkerCommandAttributes": { "markerName": "large", "details": { "data": details } },
    });
    for _ in 0..3 {
        ensure!(complete(&api, "quota", std::slice::from_ref(&marker)).await.is_err());
    }
    check_why(&address, ("quota", Cause::CallRejected, "quota.storedBytes is 1000")).await?;
    ensure!(await_problem(&address, Cause::CallRejected).await?.workflow_id == "quota");
    let text = admin::everlog(&["problems", "--address", &address]).await?;
    ensure!(!text.contains("did not respond"), "{text}");
    let is_counted =
        async || Ok(cluster.total("everlog_problems", "cause=\"CALL_REJECTED\"").await? == 1);
    until("the problem is a metric", is_counted).await?;

    cluster.node(1).kill();
    cluster.node(2).kill();
    let error = admin::everlog(&["problems", "--address", &address])
        .await
        .err()
        .context("it succeeds")?
        .to_string();
    ensure!(error.contains("incomplete") && !error.contains("No problems"), "{error}");
    let error = admin::everlog(&["why", "quota", "--address", &address])
        .await
        .err()
        .context("it succeeds")?
        .to_string();
    ensure!(error.contains("cluster status"), "{error}");
    cluster.node(1).start()?;
    cluster.node(2).start()?;
    cluster.wait_ready().await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: run by `cargo x cluster`"]
async fn why_names_a_worker_that_has_gone_and_one_that_holds_all_slots() -> Result<()> {
    let [election_min, election_max] = STABLE_LEADERS;
    let mut cluster = Cluster::start_with(&["raft.shards=3", election_min, election_max]).await?;
    let api = cluster.api()?;
    let address = cluster.node(1).addresses.api.clone();

    for id in ["orphan", "hung"] {
        run(&api, id, &[activity("1", id)]).await?;
        take_activity(api.clone(), id).await?;
    }
    run(&api, "behind", &[activity("1", "hung")]).await?;
    // The worker of "orphan" has a free slot when it is killed.
    ensure!(
        tokio::time::timeout(Duration::from_secs(2), take_activity(api.clone(), "orphan"))
            .await
            .is_err()
    );

    check_why(&address, ("orphan", Cause::WorkerGone, "has probably stopped")).await?;
    let gone = await_problem(&address, Cause::WorkerGone).await?;
    ensure!(
        gone.detail == "tester on activity:orphan" && list(&api, &gone.filter).await? == ["orphan"],
        "{gone:?}"
    );
    check_why(&address, ("behind", Cause::Backlog, "the oldest is \"Charge\" of \"hung\"")).await?;
    check_why(&address, ("hung", Cause::ActivityRunning, "on worker \"tester\"")).await?;
    cluster.passed()
}

async fn await_problem(address: &str, cause: Cause) -> Result<Problem> {
    let mut found = None;
    until(cause.as_str_name(), async || {
        let listed: ListProblemsResponse =
            command(address, &["problems", "--min-age", "0s"]).await?;
        found = listed.problems.into_iter().find(|it| it.cause() == cause);
        Ok(found.is_some())
    })
    .await?;
    found.context("it was found")
}

async fn wait_in_own_state(api: &Api) -> Result<()> {
    let attributes =
        json!({ "searchAttributes": { "EverlogConcurrencyKey": "INDEXED_VALUE_TYPE_KEYWORD" } });
    let attributes: everlog_proto::api::operatorservice::v1::AddSearchAttributesRequest =
        request(attributes);
    api.operator(0).add_search_attributes(attributes).await?;
    // In base64, `json/plain` and `"account"`.
    let key = json!({ "metadata": { "encoding": "anNvbi9wbGFpbg==" }, "data": "ImFjY291bnQi" });
    let with_key =
        json!({ "searchAttributes": { "indexedFields": { "EverlogConcurrencyKey": key } } });
    start(api, "signal", with_key.clone()).await?;
    complete(api, "signal", &[]).await?;
    start(api, "waiter", with_key).await?;

    let timer = json!({ "timerId": "nap", "startToFireTimeout": DAY });
    run(
        api,
        "timer",
        &[json!({ "commandType": "COMMAND_TYPE_START_TIMER", "startTimerCommandAttributes": timer })],
    )
    .await?;
    start(api, "delayed", json!({ "workflowStartDelay": DAY })).await?;
    start(api, "paused", json!({})).await?;
    let pause: PauseWorkflowExecutionRequest =
        request(json!({ "workflowId": "paused", "identity": "tester", "reason": "audit" }));
    api.node(0).pause_workflow_execution(pause).await?;

    start(api, "parent", json!({})).await?;
    for (parent, child) in [("parent", "child"), ("child", "grandchild")] {
        let command = json!({
            "commandType": "COMMAND_TYPE_START_CHILD_WORKFLOW_EXECUTION",
            "startChildWorkflowExecutionCommandAttributes": workflow(child),
        });
        complete(api, parent, &[command]).await?;
        complete(api, parent, &[]).await?;
    }
    Ok(())
}

async fn wait_for_workers(api: &Api) -> Result<()> {
    run(api, "unpolled", &[activity("1", "unpolled")]).await?;
    run(api, "running", &[activity("1", "busy")]).await?;
    take_activity(api.clone(), "busy").await?;
    for id in ["first", "second"] {
        run(api, id, &[activity("1", "busy")]).await?;
    }

    for (queue, field, limit) in [
        ("throttled", "updateQueueRateLimit", json!({ "rateLimit": { "requestsPerSecond": 0 } })),
        ("limited", "setFairnessWeightOverrides", json!({ "everlog.concurrencyLimit": 1 })),
    ] {
        let config: UpdateTaskQueueConfigRequest = request(
            json!({ "taskQueue": queue, "taskQueueType": "TASK_QUEUE_TYPE_ACTIVITY", field: limit }),
        );
        // The node that answers has applied the change.
        for node in 0..api.nodes() {
            api.node(node).update_task_queue_config(config.clone()).await?;
        }
        run(api, queue, &[activity("1", queue), activity("2", queue)]).await?;
        for _ in 0..2 {
            tokio::spawn(take_activity(api.clone(), queue));
        }
    }

    // A worker registers its version, and stops.
    let version = json!({ "deploymentName": "shop", "buildId": "v1" });
    let mut options = version.clone();
    options["workerVersioningMode"] = "WORKER_VERSIONING_MODE_VERSIONED".into();
    let poll: PollWorkflowTaskQueueRequest =
        request(json!({ "taskQueue": { "name": "pinned" }, "deploymentOptions": options }));
    let pinned =
        json!({ "pinned": { "behavior": "PINNED_OVERRIDE_BEHAVIOR_PINNED", "version": version } });
    until("the version is known", async || {
        let polled = api
            .node(0)
            .poll_workflow_task_queue(api::with_deadline(poll.clone(), Duration::from_secs(3)))
            .await;
        Ok(polled.is_ok()
            && start(api, "pinned", json!({ "versioningOverride": pinned })).await.is_ok())
    })
    .await
}

async fn fail(api: &Api) -> Result<()> {
    run(api, "failing", &[activity("1", "failing")]).await?;
    for attempt in 1..40 {
        let task_token = take_activity(api.clone(), "failing").await?;
        let info = json!({ "type": "Declined", "nextRetryDelay": if attempt < 39 { "0.001s" } else { DAY } });
        let failure = json!({ "message": format!("card {attempt} was declined"), "applicationFailureInfo": info });
        let failed = RespondActivityTaskFailedRequest {
            task_token,
            ..request(json!({ "failure": failure }))
        };
        api.node(attempt).respond_activity_task_failed(failed).await?;
    }
    start(api, "broken", json!({})).await?;
    let (task_token, failure) =
        (take(api, "broken").await?, json!({ "failure": { "message": "division by zero" } }));
    api.node(0)
        .respond_workflow_task_failed(RespondWorkflowTaskFailedRequest {
            task_token,
            ..request(failure)
        })
        .await?;
    Ok(())
}

async fn check_why(address: &str, (id, cause, text): (&str, Cause, &str)) -> Result<()> {
    let mut last = None;
    let holds = until(id, async || {
        last = command::<ExplainWorkflowResponse>(address, &["why", id]).await?.explanation;
        Ok(last.as_ref().is_some_and(|it| it.cause() == cause && it.summary.contains(text)))
    });
    holds.await.with_context(|| format!("expected {cause:?} and {text:?}: {last:#?}"))
}

/// Each stuck workflow is selected by the filter of a group with its cause, and no other workflow
/// is.
async fn check_problems(api: &Api, address: &str) -> Result<()> {
    let mut found = BTreeSet::new();
    for problem in
        command::<ListProblemsResponse>(address, &["problems", "--min-age", "0s"]).await?.problems
    {
        let ids = list(api, &problem.filter).await?;
        ensure!(ids.contains(&problem.workflow_id), "{ids:?}: {problem:?}");
        // The retry of the failed task is in a queue too.
        if problem.detail != "workflow:broken" {
            found.extend(ids.into_iter().map(|id| (id, problem.cause())));
        }
    }
    let stuck =
        EXPECTED.into_iter().filter(|(id, cause, _)| *cause <= Cause::Backlog && *id != "parent");
    let stuck = stuck.chain([("first", Cause::Backlog, ""), ("grandchild", Cause::NoPollers, "")]);
    ensure!(found == stuck.map(|(id, cause, _)| (id.to_owned(), cause)).collect(), "{found:?}");
    ensure!(
        list(api, "TemporalReportedProblems = 'category=ActivityTaskFailed'").await? == ["failing"]
    );

    let describe: DescribeWorkflowExecutionRequest =
        request(json!({ "execution": { "workflowId": "waiter" } }));
    let info = api
        .node(0)
        .describe_workflow_execution(describe)
        .await?
        .into_inner()
        .workflow_execution_info;
    let attributes = info.and_then(|it| it.search_attributes).unwrap_or_default().indexed_fields;
    ensure!(
        attributes["TemporalReportedProblems"].data
            == br#"["category=WaitingForConcurrencyLimit","cause=key:account"]"#
    );
    Ok(())
}

pub(super) async fn command<M: prost::Name + Default>(
    address: &str,
    arguments: &[&str],
) -> Result<M> {
    let output = admin::everlog(&[arguments, &["--json", "--address", address]].concat()).await?;
    everlog_proto::json::from_str(&output).map_err(|error| anyhow!("{error}: {output}"))
}

pub(super) async fn list(api: &Api, query: &str) -> Result<Vec<String>> {
    let list: ListWorkflowExecutionsRequest = request(json!({ "query": query }));
    let runs = api.node(2).list_workflow_executions(list).await?.into_inner().executions;
    Ok(runs.into_iter().filter_map(|it| Some(it.execution?.workflow_id)).collect())
}

fn request<M: prost::Name + Default>(mut fields: Value) -> M {
    fields["namespace"] = NAMESPACE.into();
    everlog_proto::json::from_str(&fields.to_string()).expect("a valid request")
}

fn workflow(id: &str) -> Value {
    json!({ "workflowId": id, "workflowType": { "name": "Order" }, "taskQueue": { "name": id } })
}

fn activity(id: &str, queue: &str) -> Value {
    json!({
        "commandType": "COMMAND_TYPE_SCHEDULE_ACTIVITY_TASK",
        "scheduleActivityTaskCommandAttributes": {
            "activityId": id, "activityType": { "name": "Charge" },
            "taskQueue": { "name": queue }, "startToCloseTimeout": DAY,
        },
    })
}

async fn start(api: &Api, id: &str, options: Value) -> Result<()> {
    let fields = [workflow(id), options]
        .iter()
        .filter_map(Value::as_object)
        .flat_map(Clone::clone)
        .collect();
    api.node(0).start_workflow_execution(request::<StartWorkflowExecutionRequest>(fields)).await?;
    Ok(())
}

/// Starts a workflow, and completes its first task.
async fn run(api: &Api, id: &str, commands: &[Value]) -> Result<()> {
    start(api, id, json!({})).await?;
    complete(api, id, commands).await
}

async fn complete(api: &Api, id: &str, commands: &[Value]) -> Result<()> {
    let task_token = take(api, id).await?;
    let completed = RespondWorkflowTaskCompletedRequest {
        task_token,
        ..request(json!({ "commands": commands }))
    };
    api.node(1).respond_workflow_task_completed(completed).await?;
    Ok(())
}

async fn take(api: &Api, queue: &str) -> Result<Vec<u8>> {
    let poll: PollWorkflowTaskQueueRequest = request(json!({ "taskQueue": { "name": queue } }));
    let task = api
        .node(1)
        .poll_workflow_task_queue(api::with_deadline(poll, Duration::from_secs(60)))
        .await?;
    Ok(task.into_inner().task_token)
}

async fn take_activity(api: Api, queue: &str) -> Result<Vec<u8>> {
    let poll: PollActivityTaskQueueRequest =
        request(json!({ "taskQueue": { "name": queue }, "identity": "tester" }));
    loop {
        let task = api
            .node(2)
            .poll_activity_task_queue(api::with_deadline(poll.clone(), Duration::from_secs(60)))
            .await?;
        if !task.get_ref().task_token.is_empty() {
            return Ok(task.into_inner().task_token);
        }
    }
}
