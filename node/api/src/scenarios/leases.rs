//! Leases: which calls take them, which renew them, and which polls are recalled.

use std::{pin::pin, time::Duration};

use everlog_engine::{
    cluster::StoredSettings,
    lease::{Inquiry, Lease, Renewal, Report, WorkerKey},
    workflow::request::Request,
};
use everlog_proto::{
    api::{
        taskqueue::v1::TaskQueue,
        worker::v1::{WorkerHeartbeat, WorkerHostInfo},
        workflowservice::v1::*,
    },
    conventions::{LEASE_HEADER, LeaseReport},
    prost::Message,
};
use everlog_state::base::token::{TaskToken, TokenTask};
use everlog_types::{id::NodeId, key::WorkflowKey};
use tokio::time::{Instant, timeout};
use xxhash_rust::xxh3::xxh3_64;

use crate::{
    backend::Place,
    call::LEASE_PROVEN,
    checks::dynamic_config::{Document, DynamicConfig},
    testing::{Fake, NAMESPACE, NAMESPACE_ID, RUN_ID, Server, signed},
};

const CONTROL_QUEUE: &str = "temporal-sys/worker-commands/default/process";
const MOMENT: Duration = Duration::from_millis(10);

fn serve(settings: &[(&str, &str)]) -> Server {
    let (config, _) = DynamicConfig::read(settings.iter().copied()).unwrap();
    Fake::default().serve_with(config).with("grpc-timeout", "60S")
}

fn official() -> Lease {
    Lease::of_official_sdk(xxh3_64(CONTROL_QUEUE.as_bytes()), false)
}

fn queue(name: &str) -> Option<TaskQueue> {
    Some(TaskQueue { name: name.into(), ..TaskQueue::default() })
}

fn activity_poll(name: &str, control_queue: &str) -> PollActivityTaskQueueRequest {
    PollActivityTaskQueueRequest {
        namespace: NAMESPACE.into(),
        task_queue: queue(name),
        worker_control_task_queue: control_queue.into(),
        ..Default::default()
    }
}

fn control_poll() -> PollNexusTaskQueueRequest {
    PollNexusTaskQueueRequest {
        namespace: NAMESPACE.into(),
        task_queue: queue(CONTROL_QUEUE),
        worker_instance_key: "first".into(),
        ..Default::default()
    }
}

/// The leases of a poll for a workflow task, and of polls of the activity queues `q` and `other`.
async fn leases_of_polls(server: Server) -> Vec<Option<Lease>> {
    let poll = PollWorkflowTaskQueueRequest {
        worker_control_task_queue: CONTROL_QUEUE.into(),
        ..super::workers::poll()
    };
    timeout(MOMENT, server.rejection("PollWorkflowTaskQueue", &poll)).await.unwrap_err();
    for name in ["q", "other"] {
        let poll = activity_poll(name, CONTROL_QUEUE);
        timeout(MOMENT, server.rejection("PollActivityTaskQueue", &poll)).await.unwrap_err();
    }
    server.fake.polls.lock().iter().map(|poll| poll.lease).collect()
}

/// The worker's last renewal, as a leader reads it.
fn inquire(server: &Server, id: u64, is_suspect: bool) -> Option<Renewal> {
    let worker = WorkerKey { namespace_id: NAMESPACE_ID.into(), id };
    let response = server.fake.leases.inquire(NodeId::new(1), vec![Inquiry { worker, is_suspect }]);
    response.workers.into_values().next().map(|last| last.renewal)
}

#[tokio::test(start_paused = true)]
async fn official_sdks_get_leases() {
    let lease = Some(official());
    assert_eq!(leases_of_polls(serve(&[])).await, [lease, None, None]);

    let of_queue = r#"[{"value": true, "constraints": {"taskQueueName": "q"}}]"#;
    let enabled = || serve(&[("matching.retryActivitiesOfDeadWorkers", of_queue)]);
    assert_eq!(leases_of_polls(enabled()).await, [lease, lease, None]);
    let java = enabled().with("client-name", "temporal-java");
    assert_eq!(leases_of_polls(java).await, [None, lease, None]);
}

#[tokio::test(start_paused = true)]
async fn an_open_poll_gets_a_lease_when_the_setting_is_enabled() {
    let (server, request) = (serve(&[]), activity_poll("q", CONTROL_QUEUE));
    let mut poll = pin!(server.rejection("PollActivityTaskQueue", &request));
    timeout(MOMENT, &mut poll).await.unwrap_err();

    let of_file =
        Document::read([("matching.retryActivitiesOfDeadWorkers", "true")]).unwrap().values;
    server.shared.dynamic.install(&StoredSettings { of_file, ..Default::default() }.into());
    timeout(Duration::from_secs(1), &mut poll).await.unwrap_err();
    let leases: Vec<_> = server.fake.polls.lock().iter().map(|poll| poll.lease).collect();
    assert_eq!(leases, [None, Some(official())]);
}

#[tokio::test(start_paused = true)]
async fn labeled_calls_get_leases_unless_heartbeats_are_disabled() {
    let lease = Some(Lease::reported(0xab, 7));
    let labeled = |settings: &[(&str, &str)]| serve(settings).with(LEASE_HEADER, "ab-7");
    assert_eq!(leases_of_polls(labeled(&[])).await, [lease; 3]);
    assert_eq!(leases_of_polls(labeled(&[]).called_by_node()).await, [lease; 3]);
    let disabled = labeled(&[("frontend.WorkerHeartbeatsEnabled", "false")]);
    assert_eq!(leases_of_polls(disabled).await, [None; 3]);

    let server = labeled(&[]);
    let run = WorkflowKey::new(&NAMESPACE_ID.into(), "w").run(RUN_ID);
    let task = TokenTask::Workflow {
        scheduled_event_id: 2,
        started_event_id: 3,
        attempt: 1,
        nonce: 1,
        request_id: String::new(),
        start: Default::default(),
    };
    let completion = RespondWorkflowTaskCompletedRequest {
        task_token: signed(&TaskToken { run, task }),
        ..Default::default()
    };
    server.rejection("RespondWorkflowTaskCompleted", &completion).await;
    let requests = server.fake.requests.lock();
    let [Request::CompleteWorkflowTask { namespaces, .. }] = &requests[..] else { panic!() };
    assert_eq!([namespaces.lease, namespaces.activity_lease], [lease; 2]);
}

#[tokio::test]
async fn a_labeled_heartbeat_is_a_renewal_that_no_rate_limit_rejects() {
    let server = serve(&[("frontend.namespaceRPS", "1")]).with(LEASE_HEADER, "ab-0");
    let report = LeaseReport { next: 9, held: vec![8, 3], unanswered: vec![5] };
    let heartbeat =
        WorkerHeartbeat { unknown_fields: report.encode_to_vec(), ..Default::default() };
    let renewal = RecordWorkerHeartbeatRequest {
        namespace: NAMESPACE.into(),
        worker_heartbeat: vec![heartbeat],
        ..Default::default()
    };
    for _ in 0..20 {
        assert_eq!(server.rejection("RecordWorkerHeartbeat", &renewal).await, "");
    }

    let expected = Renewal::Report(Report::new(9, vec![3, 8], vec![5]));
    assert_eq!(inquire(&server, 0xab, false), Some(expected));
}

#[tokio::test(start_paused = true)]
async fn a_partitioned_node_rejects_renewals_and_holds_the_results_of_core() {
    let partitioned = || {
        let fake = Fake { is_partitioned: true, ..Fake::default() };
        *fake.places.lock() = [Place::Unknown].into();
        fake.serve_with(DynamicConfig::default()).with("grpc-timeout", "30S")
    };
    let renewal =
        RecordWorkerHeartbeatRequest { namespace: NAMESPACE.into(), ..Default::default() };
    let server = partitioned().with(LEASE_HEADER, "ab-0");
    assert!(server.rejection("RecordWorkerHeartbeat", &renewal).await.contains("partitioned"));

    let result = RespondActivityTaskCompletedByIdRequest {
        namespace: NAMESPACE.into(),
        workflow_id: "w".into(),
        activity_id: "a".into(),
        ..Default::default()
    };
    for (sdk, seconds) in [("temporal-python", 4), ("temporal-go", 0)] {
        let (server, began) = (partitioned().with("client-name", sdk), Instant::now());
        let error = server.rejection("RespondActivityTaskCompletedById", &result).await;
        assert!(error.contains("partitioned"), "{error}");
        assert_eq!(began.elapsed().as_secs(), seconds, "{sdk}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_inquiry_recalls_an_old_poll_of_the_control_queue() {
    let (server, request) = (serve(&[]), control_poll());
    let mut poll = pin!(server.rejection("PollNexusTaskQueue", &request));
    timeout(MOMENT, &mut poll).await.unwrap_err();
    assert_eq!(inquire(&server, official().worker, false), Some(Renewal::Plain));
    timeout(Duration::from_secs(2), &mut poll).await.unwrap_err();

    inquire(&server, official().worker, false);
    assert_eq!(timeout(MOMENT, poll).await.unwrap(), "");
}

#[tokio::test(start_paused = true)]
async fn the_polls_of_a_suspect_are_recalled_and_deliver_nothing() {
    let (server, request) = (serve(&[]), activity_poll("q", CONTROL_QUEUE));
    let mut poll = pin!(server.rejection("PollActivityTaskQueue", &request));
    timeout(MOMENT, &mut poll).await.unwrap_err();
    inquire(&server, official().worker, false);
    timeout(MOMENT, &mut poll).await.unwrap_err();

    inquire(&server, official().worker, true);
    assert_eq!(timeout(MOMENT, poll).await.unwrap(), "");
    assert_eq!(server.fake.abandoned.lock().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn only_the_first_poll_of_a_control_queue_recalls_the_polls_for_tasks() {
    for control_queue in ["", CONTROL_QUEUE] {
        let (server, request) = (serve(&[]), activity_poll("q", control_queue));
        for is_first in [true, false] {
            let mut poll = pin!(server.rejection("PollActivityTaskQueue", &request));
            timeout(MOMENT, &mut poll).await.unwrap_err();
            let control = control_poll();
            timeout(MOMENT, server.rejection("PollNexusTaskQueue", &control)).await.unwrap_err();
            assert_eq!(timeout(MOMENT, poll).await.is_ok(), is_first);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_lease_is_proven_after_a_poll_of_the_control_queue() {
    let server = serve(&[]);
    timeout(MOMENT, server.rejection("PollNexusTaskQueue", &control_poll())).await.unwrap_err();
    let proven = Lease { is_proven: true, ..official() };
    assert_eq!(leases_of_polls(server).await, [None, Some(proven), None, None]);

    let forwarded = serve(&[]).with(LEASE_PROVEN, "1").called_by_node();
    assert_eq!(leases_of_polls(forwarded).await, [Some(proven), None, None]);
}

#[tokio::test(start_paused = true)]
async fn a_worker_counts_as_renewing_while_it_backs_off_after_failed_polls() {
    let server = serve(&[]).with("grpc-timeout", "1S");
    for _ in 0..2 {
        assert_ne!(server.rejection("PollNexusTaskQueue", &control_poll()).await, "");
        tokio::time::sleep(Duration::from_secs(2)).await;
    }

    let worker = WorkerKey { namespace_id: NAMESPACE_ID.into(), id: official().worker };
    let inquiry = Inquiry { worker: worker.clone(), is_suspect: false };
    let response = server.fake.leases.inquire(NodeId::new(1), vec![inquiry]);
    assert_eq!(response.workers[&worker].age, Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn a_shutdown_can_waive_leases() {
    let host = WorkerHostInfo { worker_grouping_key: "process".into(), ..Default::default() };
    let heartbeat = WorkerHeartbeat { host_info: Some(host), ..Default::default() };
    for (sdk, queue, expected) in [
        ("temporal-go", "q", None),
        ("temporal-go", CONTROL_QUEUE, None),
        ("temporal-python", CONTROL_QUEUE, Some(Renewal::Waiver)),
        ("temporal-java", "q", Some(Renewal::Waiver)),
    ] {
        let server = serve(&[]).with("client-name", sdk);
        let request = ShutdownWorkerRequest {
            namespace: NAMESPACE.into(),
            task_queue: queue.into(),
            worker_heartbeat: Some(heartbeat.clone()),
            ..Default::default()
        };
        assert_eq!(server.rejection("ShutdownWorker", &request).await, "");
        assert_eq!(inquire(&server, official().worker, false), expected, "{sdk} {queue}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_poll_of_a_control_queue_outlasts_the_worker_whose_key_it_has() {
    let server = serve(&[]).with("client-name", "temporal-python");
    timeout(MOMENT, server.rejection("PollNexusTaskQueue", &control_poll())).await.unwrap_err();
    assert_eq!(server.fake.polls.lock()[0].worker_instance_key, "first/control");
}
