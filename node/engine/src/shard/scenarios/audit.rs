//! The reply to a call that changes nothing waits for its audit event.

use everlog_state::base::audit::{AuditEvent, AuditedCall, variant};
use everlog_types::{id::SlotId, key::WorkflowKey, time::Time};

use super::signal;
use crate::{
    entity::EntityRequest,
    shard::{Input, Output, Shard},
    testing::MemoryTables,
};

/// Decides two signals to a missing workflow, of which call 1 is audited. Returns the rejections
/// that each of the inputs then releases.
fn rejections_after<const N: usize>(inputs: [Input; N]) -> [String; N] {
    let tables = MemoryTables::default();
    let mut shard = Shard::new(SlotId::all().collect());
    let request = || EntityRequest::Workflow(WorkflowKey::new(&"ns".into(), "order"), signal(1));
    let audited = Box::new(AuditedCall { event: AuditEvent::default(), is_routine: false });
    for input in [
        Input::BecomeLeader { term: 1, seed: 7 },
        Input::AuditedRequest { call: 1, request: request(), audited },
        Input::Request { call: 2, request: request() },
    ] {
        shard.handle(Time(1), input, &tables);
    }

    inputs.map(|input| {
        shard.end_tick(Time(1), &tables);
        shard.handle(Time(1), input, &tables);
        let rejections = std::iter::from_fn(|| shard.poll()).filter_map(|output| match output {
            Output::Reply { call, reply: Err(it) } => Some(format!("{call} {}", variant(&it))),
            _ => None,
        });
        Vec::from_iter(rejections).join(", ")
    })
}

#[test]
fn only_an_audited_call_waits_for_the_commit() {
    assert_eq!(
        rejections_after([Input::ReadReady { read: 1 }, Input::Committed { proposal: 1 }]),
        ["2 NotFound", "1 NotFound"]
    );
    assert_eq!(
        rejections_after([Input::Committed { proposal: 1 }, Input::ReadReady { read: 1 }]),
        ["", "1 NotFound, 2 NotFound"]
    );
}

#[test]
fn an_audited_call_is_answered_without_a_quorum() {
    assert_eq!(rejections_after([Input::ReadFailed { read: 1 }]), ["1 Unavailable, 2 Unavailable"]);
    assert_eq!(
        rejections_after([Input::ReadReady { read: 1 }, Input::Lost { proposal: 1 }]),
        ["2 NotFound", "1 Unavailable"]
    );
}
