//! A panic in one decision, as the driver sees it.

use std::sync::Arc;

use everlog_proto::api::{
    common::v1::WorkflowType, taskqueue::v1::TaskQueue,
    workflowservice::v1::StartWorkflowExecutionRequest,
};
use everlog_state::{
    base::{entity::catch_panic, reject::Reject, rows::Row},
    workflow::execution::Execution,
};
use everlog_types::{
    id::{NamespaceId, SlotId},
    key::{RunKey, WorkflowKey},
    time::Time,
};

use crate::{
    base::limits::Limits,
    entity::{Entity, Part},
    shard::{Input, Output, Shard, StateReader},
    standalone::{Standalone, StandaloneRun},
    workflow::request::Request,
};

const BROKEN_RUN: &str = "00000000-0000-4000-8000-000000000001";

/// Empty tables that panic when a decision loads [`BROKEN_RUN`].
struct Panicking;

impl StateReader for Panicking {
    fn limits(&self, _: &NamespaceId) -> Arc<Limits> {
        Arc::default()
    }

    fn row(&self, _: &[u8]) -> Option<Vec<u8>> {
        None
    }

    fn first_rows(&self, _: Vec<u8>, _: Vec<u8>, _: usize) -> Vec<Row> {
        Vec::new()
    }

    fn last_row(&self, _: Vec<u8>, _: Vec<u8>) -> Option<Row> {
        None
    }

    fn execution(&self, run: &RunKey) -> Option<Arc<Execution>> {
        assert!(*run.run_id != *BROKEN_RUN, "a bug");
        None
    }

    fn standalone(&self, _: &StandaloneRun) -> Option<Arc<Standalone>> {
        None
    }
}

fn key(id: &str) -> WorkflowKey {
    WorkflowKey::new(&"n".into(), id)
}

fn start(call: u64, id: &str) -> Input {
    let start = StartWorkflowExecutionRequest {
        workflow_id: id.into(),
        workflow_type: Some(WorkflowType { name: "Type".into() }),
        task_queue: Some(TaskQueue { name: "q".into(), ..Default::default() }),
        ..Default::default()
    };
    Input::request(call, (key(id), Request::Start(Box::new(start))))
}

#[test]
fn a_decision_that_panics_is_abandoned_and_other_entities_continue() {
    let now = Time(1);
    let mut shard = Shard::new(SlotId::all().collect());
    let read = Input::request(3, (key("broken"), Request::Read { run_id: BROKEN_RUN.into() }));
    for input in
        [Input::BecomeLeader { term: 1, seed: 7 }, start(1, "another"), start(2, "broken"), read]
    {
        shard.handle(now, input, &Panicking);
    }

    let decided = catch_panic(|| {
        shard.end_tick(now, &Panicking);
        Ok::<(), !>(())
    });
    assert_eq!(decided, Err("panicked: a bug".to_owned()));
    assert_eq!(shard.abandon_decision(), Some(Entity::Workflow(key("broken"))));

    let outputs: Vec<Output> = std::iter::from_fn(|| shard.poll()).collect();
    assert!(
        matches!(&outputs[..], [Output::Reply { call: 1, reply: Err(Reject::Unavailable(_)) }]),
        "{outputs:?}"
    );
    assert_eq!(shard.wake_at(), None);
    shard.check_invariants();

    shard.handle(now, Input::BecomeLeader { term: 1, seed: 8 }, &Panicking);
    shard.handle(now, start(4, "another"), &Panicking);
    shard.end_tick(now, &Panicking);
    let Some(Output::Propose { entry, .. }) = shard.poll() else { panic!("the retry is proposed") };
    let changed: Vec<Entity> = entry.parts.iter().map(Part::entity).collect();
    assert_eq!(changed, [Entity::Workflow(key("another"))]);
    assert_eq!(shard.abandon_decision(), None);
}
