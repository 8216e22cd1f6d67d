//! Lists of worker deployments.

use std::sync::Arc;

use everlog_engine::deployment::{DeploymentKey, DeploymentState};
use everlog_proto::api::workflowservice::v1::*;

use crate::testing::{Fake, NAMESPACE, NAMESPACE_ID};

fn deployment(name: &str, changed_at: i64) -> Arc<DeploymentState> {
    let mut state = DeploymentState::fresh(DeploymentKey::new(&NAMESPACE_ID.into(), name));
    state.head.conflict_token = changed_at;
    Arc::new(state)
}

#[tokio::test]
async fn a_list_continues_after_a_deployment_that_was_deleted_or_changed() {
    let before =
        vec![deployment("d", 3), deployment("b", 2), deployment("c", 2), deployment("a", 1)];
    let deleted = vec![deployment("d", 3), deployment("c", 2), deployment("a", 1)];
    let changed =
        vec![deployment("b", 4), deployment("d", 3), deployment("c", 2), deployment("a", 1)];

    let server = Fake { deployments: before.clone().into(), ..Fake::default() }.serve();
    let mut request = ListWorkerDeploymentsRequest {
        namespace: NAMESPACE.into(),
        page_size: 2,
        ..Default::default()
    };
    let page: ListWorkerDeploymentsResponse =
        server.call("ListWorkerDeployments", &request).await.unwrap();
    request.next_page_token = page.next_page_token;

    for after in [before, deleted, changed] {
        *server.fake.deployments.lock() = after;
        let page: ListWorkerDeploymentsResponse =
            server.call("ListWorkerDeployments", &request).await.unwrap();
        let names: Vec<_> =
            page.worker_deployments.iter().map(|summary| summary.name.as_str()).collect();
        assert_eq!(names, ["c", "a"]);
    }
}
