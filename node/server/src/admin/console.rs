//! The cluster console, at `/everlog` on the port of the Web UI: its files, the status of the
//! nodes, and the actions on them. All else that it shows comes from the public API.

use std::{sync::Arc, thread::available_parallelism, time::Duration};

use axum::{
    extract::{Path, RawQuery, State},
    response::{IntoResponse, Redirect},
    routing::{get, post},
};
use everlog_api::{Frontend, status::of_reject};
use everlog_engine::cluster::{Member, Request};
use everlog_proto::cluster::{StatusRequest, admin_server::Admin as _};
use everlog_raft_store::platform;
use everlog_runtime::{
    admin::{
        membership::{self, plan::Change},
        service::{self, Admin},
    },
    drivers::{
        context::NodeContext,
        rpc::{Handlers, rpcs},
    },
    lifecycle::Node,
};
use everlog_types::id::NodeId;
use http::{HeaderMap, StatusCode, header};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::time::Instant;

use super::backup::{BackupStatus, Backups, schedule};
use crate::{ui, web};

/// CSRF protection: a browser does not send a custom header in a cross-site request.
const ACTION_HEADER: &str = "x-everlog-action";
/// Only the console's own files run, and no string is ever parsed as HTML (Trusted Types).
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
     base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; \
     trusted-types 'none'";
const NODE_TIMEOUT: Duration = Duration::from_secs(1);

macro_rules! files {
    ($($name:literal,)*) => { &[$(($name, include_str!(concat!("console/", $name)))),*] };
}

/// The names and contents of the console's files.
const FILES: &[(&str, &str)] = files![
    "index.html",
    "console.css",
    "icon.svg",
    "api.js",
    "chart.js",
    "format.js",
    "health.js",
    "main.js",
    "route.js",
    "steps.js",
    "widgets.js",
    "views/cluster.js",
    "views/limits.js",
    "views/login.js",
    "views/overview.js",
    "views/problems.js",
    "views/timeline.js",
    "views/top.js",
    "views/usage.js",
    "views/why.js",
    "views/workflows.js",
    "vendor/THIRD-PARTY.txt",
    "vendor/htm.mjs",
    "vendor/preact.mjs",
    "vendor/uPlot.iife.min.js",
    "vendor/uPlot.min.css",
];

/// The part of a node's status that only the console shows.
#[derive(Debug, Serialize, Deserialize)]
struct NodeOverview {
    backup: BackupStatus,
    /// How far the machine's clock is ahead of the cluster's time.
    clock_ahead_ms: i64,
    /// The cores that the process has recently used, and those that it may use. Not every system
    /// reports the first.
    cpu_used: Option<f64>,
    cpu_limit: usize,
    /// The memory that counts towards `memory_limit`, and that limit.
    memory_bytes: Option<u64>,
    memory_limit_bytes: u64,
}

/// Measures the use of the processor between two readings.
struct CpuMeter {
    read_at: Instant,
    total: Option<Duration>,
    cores: Option<f64>,
}

impl CpuMeter {
    /// The system counts in ticks of 10 ms, which would distort a shorter interval.
    const INTERVAL_MIN: Duration = Duration::from_secs(1);

    fn read(&mut self) -> Option<f64> {
        let interval = self.read_at.elapsed();
        if interval >= Self::INTERVAL_MIN {
            let total = platform::cpu_time();
            let used = total.zip(self.total).map(|(total, earlier)| total.saturating_sub(earlier));
            *self = CpuMeter {
                read_at: Instant::now(),
                total,
                cores: used.map(|used| used.div_duration_f64(interval)),
            };
        }
        self.cores
    }
}

#[derive(Debug, Serialize, Deserialize)]
struct GetOverview;

rpcs! { GetOverview => NodeOverview; }

#[derive(Clone)]
pub struct Console {
    pub context: NodeContext,
    pub admin: Admin,
    pub backups: Arc<Backups>,
}

pub fn register(
    handlers: &mut Handlers,
    node: &Node,
    context: &NodeContext,
    backups: &Arc<Backups>,
) {
    let cpu = Arc::new(Mutex::new(CpuMeter {
        read_at: Instant::now(),
        total: platform::cpu_time(),
        cores: None,
    }));
    let state = (context.clone(), backups.clone(), cpu, node.memory.budget.limit_bytes);
    handlers.add(&state, async |(context, backups, cpu, memory_limit_bytes), GetOverview| {
        Ok(NodeOverview {
            backup: backups.status().clone(),
            clock_ahead_ms: (context.clock.machine_time().0 - context.clock.time().0) / 1_000_000,
            cpu_used: cpu.lock().read(),
            cpu_limit: available_parallelism().map_or(1, usize::from),
            memory_bytes: platform::resident_memory().map(|memory| memory.anonymous_bytes),
            memory_limit_bytes,
        })
    });
}

pub fn routes(console: Console, frontend: &Frontend) -> axum::Router {
    let api = axum::Router::new()
        .route("/everlog/cluster", get(cluster))
        .route("/everlog/{action}/{node}", post(run_action));
    let mut routes = web::for_operators(frontend, api.with_state(console));

    for &(name, content) in FILES {
        let headers = [
            (header::CONTENT_TYPE, ui::content_type(name)),
            (header::CONTENT_SECURITY_POLICY, POLICY),
            (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
            (header::CACHE_CONTROL, "no-cache"),
        ];
        let path =
            if name == "index.html" { ui::CONSOLE.to_owned() } else { format!("/everlog/{name}") };
        routes = routes.route(&path, get((headers, content)));
    }
    routes.route("/everlog/", get(Redirect::permanent(ui::CONSOLE)))
}

async fn cluster(State(Console { context, admin, .. }): State<Console>) -> impl IntoResponse {
    let cluster = context.cluster.borrow().clone();
    let nodes =
        futures::future::join_all(cluster.active_members().map(|it| member(&context, &admin, it)))
            .await;
    let shown = json!({
        "id": admin.identity.cluster_id(), "me": context.me(), "now": context.clock.time().proto().seconds,
        "feature_level": cluster.feature_level, "placement": cluster.placement, "nodes": nodes,
    });
    ([(header::CONTENT_TYPE, "application/json")], shown.to_string())
}

async fn member(
    context: &NodeContext,
    admin: &Admin,
    Member { info, state, .. }: &Member,
) -> Value {
    let status = if info.id == context.me() {
        admin.status(tonic::Request::new(StatusRequest {})).await.map(tonic::Response::into_inner)
    } else {
        context.peers.status(info.id).await
    };
    let overview = context.rpc.call_within(info.id, GetOverview, NODE_TIMEOUT).await.ok();

    let problems = status.iter().flat_map(|status| &status.problems);
    let checks: Vec<Value> = problems.map(|it| json!([it.check, it.message])).collect();
    let status = status.ok().as_ref().map(service::status_json);
    let state = membership::state_name(*state);
    json!({ "info": info, "state": state, "status": status, "checks": checks, "overview": overview })
}

async fn run_action(
    State(Console { context, backups, .. }): State<Console>,
    Path((action, node)): Path<(String, NodeId)>,
    RawQuery(query): RawQuery,
    headers: HeaderMap,
) -> Result<(), (StatusCode, String)> {
    if !headers.contains_key(ACTION_HEADER) {
        return Err((StatusCode::FORBIDDEN, format!("the header {ACTION_HEADER} is missing")));
    }
    if ui::is_read_only() {
        let why = "actions are disabled by TEMPORAL_DISABLE_WRITE_ACTIONS";
        return Err((StatusCode::METHOD_NOT_ALLOWED, why.to_owned()));
    }

    let changed = match &*action {
        "drain" => membership::change(&context, Change::Drain(node)).await,
        "resume" => membership::commit(&context, Request::Resume { node }).await,
        "remove" => {
            let allow_fewer_replicas = query.is_some_and(|query| query == "allow-fewer-replicas");
            membership::change(&context, Change::Remove { node, allow_fewer_replicas }).await
        }
        "backup" => {
            return schedule::take_now(backups)
                .await
                .map_err(|error| (StatusCode::CONFLICT, format!("{error:#}")));
        }
        _ => return Err((StatusCode::NOT_FOUND, "unknown action".to_owned())),
    };
    changed
        .map(drop)
        .map_err(|reject| (StatusCode::CONFLICT, of_reject(reject).message().to_owned()))
}
