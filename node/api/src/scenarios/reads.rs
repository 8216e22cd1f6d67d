//! The memory that reads reserve.

use std::time::Duration;

use everlog_proto::api::workflowservice::v1::*;
use prost::Message as _;
use tokio::time::timeout;

use crate::{
    admission::reads::{ReadSlot, Source, demand},
    testing::{Fake, NAMESPACE, NAMESPACE_ID},
};

#[tokio::test(start_paused = true)]
async fn a_list_reads_only_once_it_has_its_memory_and_releases_it_afterwards() {
    let server = Fake::default().serve();
    let request =
        ListWorkflowExecutionsRequest { namespace: NAMESPACE.into(), ..Default::default() };
    let list = || server.call::<ListWorkflowExecutionsResponse>("ListWorkflowExecutions", &request);
    let slot = ReadSlot::default();
    let exhaust = |source| {
        let reserving =
            server.shared.admission.reads.reserve(&slot, NAMESPACE_ID, source, usize::MAX);
        timeout(Duration::from_secs(60), reserving)
    };

    exhaust(Source::AllShards).await.unwrap();
    let mut waiting = Box::pin(list());
    assert!(timeout(Duration::from_secs(60), &mut waiting).await.is_err());
    assert!(server.fake.queries.lock().is_empty());

    exhaust(Source::Archive).await.unwrap();
    waiting.await.unwrap();
    exhaust(Source::AllShards).await.unwrap();
}

#[test]
fn a_count_reserves_for_its_groups_and_its_query() {
    let bytes = |query: &str| {
        let request = CountWorkflowExecutionsRequest { query: query.into(), ..Default::default() };
        demand("CountWorkflowExecutions", &request.encode_to_vec()).unwrap().1
    };
    assert!(bytes("WorkflowId = 'a'") < 1 << 20);
    assert!(bytes("Group By WorkflowId") > 8 << 20);
    assert!(bytes(&format!("WorkflowId = '{}'", "a".repeat(1 << 20))) > 8 << 20);
}
