//! The cluster's own page, at `/everlog` on the port of the Web UI: one file, the JSON that it shows, and its actions.

use std::time::Duration;

use axum::{
    extract::{Path, RawQuery, State},
    response::{Html, IntoResponse},
    routing::{get, post},
};
use everlog_engine::cluster::Member;
use everlog_proto::cluster::{StatusRequest, admin_server::Admin as _};
use http::{HeaderMap, StatusCode, header};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::{
    admin::{
        backup::{BackupStatus, schedule},
        membership::{self, MemberRequest},
        service,
    },
    runtime::{
        context::NodeContext,
        rpc::{self, NodeMessage, NodeReply},
    },
    server::Node,
};
use everlog_api::{Frontend, status::of_reject};

/// A browser sends this header for no page of another site.
const ACTION_HEADER: &str = "x-everlog-action";
const NODE_TIMEOUT: Duration = Duration::from_secs(1);

/// The things that only the shells of a node know.
#[derive(Debug, Serialize, Deserialize)]
pub struct NodeOverview {
    pub backup: BackupStatus,
    /// Namespace, queue, and the tasks that wait there.
    without_workers: Vec<(String, String, u64)>,
    /// How far the machine's clock is ahead of the cluster's time.
    clock_ahead_ms: i64,
}

impl NodeOverview {
    pub fn collect(context: &NodeContext) -> NodeOverview {
        NodeOverview {
            backup: context.backups.status().clone(),
            without_workers: context.work_metrics.without_workers().clone(),
            clock_ahead_ms: (context.clock.machine_time().0 - context.clock.time().0) / 1_000_000,
        }
    }
}

pub fn routes(context: NodeContext, node: Node, frontend: &Frontend) -> axum::Router {
    let page = ([(header::X_FRAME_OPTIONS, "DENY")], Html(include_str!("console.html")));
    let api = axum::Router::new()
        .route("/everlog/cluster", get(cluster))
        .route("/everlog/{action}/{node}", post(act));
    frontend.for_operators(api.with_state((context, node))).route("/everlog", get(page))
}

async fn cluster(State((context, node)): State<(NodeContext, Node)>) -> impl IntoResponse {
    let cluster = context.cluster.borrow().clone();
    let nodes =
        futures::future::join_all(cluster.active_members().map(|it| member(&context, &node, it))).await;
    let shown = json!({
        "id": node.identity.cluster_id(), "me": context.me, "now": context.clock.time().proto().seconds,
        "feature_level": cluster.feature_level, "placement": cluster.placement, "nodes": nodes,
    });
    ([(header::CONTENT_TYPE, "application/json")], shown.to_string())
}

async fn member(context: &NodeContext, node: &Node, Member { info, state, .. }: &Member) -> Value {
    let status = match info.id == context.me {
        true => {
            node.admin.status(tonic::Request::new(StatusRequest {})).await.map(tonic::Response::into_inner)
        }
        false => context.peers.status(info.id).await,
    };
    let overview = match rpc::send_to_within(context, info.id, NodeMessage::Overview, NODE_TIMEOUT).await {
        Ok(NodeReply::Overview(overview)) => Some(overview),
        _ => None,
    };
    let status = status.ok().as_ref().map(service::status_json);
    json!({ "info": info, "state": membership::state_name(*state), "status": status, "overview": overview })
}

async fn act(
    State((context, node)): State<(NodeContext, Node)>,
    Path((action, member)): Path<(String, u64)>,
    RawQuery(query): RawQuery,
    headers: HeaderMap,
) -> Result<(), (StatusCode, String)> {
    if !headers.contains_key(ACTION_HEADER) {
        return Err((StatusCode::FORBIDDEN, format!("the header {ACTION_HEADER} is missing")));
    }
    let request = match &*action {
        "drain" => MemberRequest::Drain(member),
        "resume" => MemberRequest::Resume(member),
        "remove" => MemberRequest::Remove {
            node: member,
            allow_fewer_replicas: query.is_some_and(|query| query == "allow-fewer-replicas"),
        },
        "backup" => {
            let made =
                schedule::make_now(context, node.config.backup.clone(), node.config.encryption.clone()).await;
            return made.map_err(|error| (StatusCode::CONFLICT, format!("{error:#}")));
        }
        _ => return Err((StatusCode::NOT_FOUND, "there is no such action".to_owned())),
    };
    let answer = membership::answer(&context, request).await;
    answer.map(drop).map_err(|reject| (StatusCode::CONFLICT, of_reject(reject).message().to_owned()))
}
