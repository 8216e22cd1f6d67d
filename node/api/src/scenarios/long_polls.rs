//! Long polls without a deadline, and across runs.

use std::{
    sync::atomic::{AtomicUsize, Ordering},
    time::Duration,
};

use everlog_engine::workflow::request::Request;
use everlog_proto::api::{
    common::v1::WorkflowExecution,
    enums::v1::{FastForwardPollingResult, WorkflowExecutionStatus},
    workflowservice::v1::*,
};
use everlog_types::id::NodeId;
use parking_lot::Mutex;
use tokio::time::timeout;

use crate::{
    backend::Place,
    checks::dynamic_config::DynamicConfig,
    testing::{Fake, NAMESPACE, RUN_ID, run, state},
};

#[tokio::test(start_paused = true)]
async fn a_long_poll_without_a_deadline_gets_its_full_time() {
    let request = PollActivityExecutionRequest {
        namespace: NAMESPACE.into(),
        activity_id: "a".into(),
        ..Default::default()
    };

    let server = Fake::default().serve();
    let poll_timeout = server.shared.api(NAMESPACE).activity_poll_timeout;
    let poll = server.rejection("PollActivityExecution", &request);
    assert_eq!(timeout(poll_timeout + Duration::from_secs(1), poll).await.unwrap(), "");

    let server =
        Fake { places: Mutex::new([Place::There(NodeId::new(2))].into()), ..Fake::default() }
            .serve();
    server.fake.forwards.lock().push_back(Ok(Default::default()));
    assert_eq!(server.rejection("PollActivityExecution", &request).await, "");
    assert!(server.fake.forward_timeouts.lock()[0] > poll_timeout);
}

#[tokio::test]
async fn a_poll_for_a_fast_forward_follows_the_named_run_to_its_successor() {
    let watches = AtomicUsize::new(0);
    let replies = move |request: &Request| {
        let Request::Watch { run_id, .. } = request else { panic!("the poll only watches") };
        assert_eq!(run_id, [RUN_ID, "next"][watches.fetch_add(1, Ordering::Relaxed)]);

        let mut execution = run(5, WorkflowExecutionStatus::Running);
        if run_id == RUN_ID {
            execution.status = WorkflowExecutionStatus::ContinuedAsNew as i32;
            execution.new_run_id = "next".into();
        } else {
            execution.skipping.is_reached = true;
        }
        let config = &mut execution.skipping.config.get_or_insert_default().0;
        config.fast_forward_config.get_or_insert_default().id = "f".into();
        Ok(state(execution))
    };
    let config = DynamicConfig::read([("frontend.WorkflowTimeSkippingEnabled", "true")]).unwrap().0;
    let server = Fake { replies: Box::new(replies), ..Fake::default() }.serve_with(config);

    let request = PollWorkflowExecutionTimeSkippingRequest {
        namespace: NAMESPACE.into(),
        workflow_execution: Some(WorkflowExecution {
            workflow_id: "w".into(),
            run_id: RUN_ID.into(),
        }),
        fast_forward_id: "f".into(),
    };
    let response: PollWorkflowExecutionTimeSkippingResponse =
        server.call("PollWorkflowExecutionTimeSkipping", &request).await.unwrap();
    assert_eq!(
        response.fast_forward_polling_result(),
        FastForwardPollingResult::FastForwardCompleted
    );
}
