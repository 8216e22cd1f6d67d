//! Times out the activity attempts of workers that are known to be dead, so that their retry
//! policies apply at once, and returns their workflow tasks.
//!
//! Only an embedded node without a port knows that: all its workers have ended with its last
//! process. It is the only node, so its own tables are current. The search reads each open run
//! once, in the background.

use std::time::Duration;

use everlog_api::backend::ListKind;
use everlog_engine::{
    entity::EntityRequest,
    standalone::{
        self, Kind, Standalone, StandaloneKey, StandaloneRun,
        request::{AttemptRef, StandaloneRequest},
    },
    visibility::Row,
    workflow::request::{ActivityRef, Request},
};
use everlog_proto::{
    api::{
        enums::v1::TimeoutType,
        failure::v1::{Failure, TimeoutFailureInfo, failure::FailureInfo},
        workflowservice::v1::RespondActivityTaskFailedRequest,
    },
    conventions::is_left_open,
};
use everlog_raft_store::Tables;
use everlog_state::{
    base::{reject::Reject, rows},
    workflow::execution::{Activity, Execution},
};
use everlog_types::{
    key::{RunKey, WorkflowKey},
    time::Time,
};
use futures::future::join_all;

use super::visibility::{self, ListQuery};
use crate::drivers::{cluster, context::NodeContext, decoded::read_state, readers::Class};

const PAGE_RUNS: usize = 256;
const RETRY_AFTER: Duration = Duration::from_millis(500);
const OPEN_RUNS: [(ListKind, &str); 3] = [
    (ListKind::Workflows, "ExecutionStatus = 'Running'"),
    (ListKind::Workflows, "ExecutionStatus = 'Paused'"),
    (ListKind::Activities, "ExecutionStatus = 'Running'"),
];

/// Times out the attempts, and returns the workflow tasks, that were started `before`.
pub async fn time_out(context: NodeContext, before: Time) {
    while let Err(reject) = sweep(&context, before).await {
        tracing::debug!(?reject, "cannot search for the tasks of the last process; will retry");
        tokio::time::sleep(RETRY_AFTER).await;
    }
}

async fn sweep(context: &NodeContext, before: Time) -> Result<(), Reject> {
    cluster::refresh(context).await?;
    let cluster = context.cluster.borrow().clone();
    for namespace_id in cluster.namespaces.keys() {
        for (kind, text) in OPEN_RUNS {
            let query = ListQuery::new(kind, namespace_id, text);
            let mut next = Some(Vec::new());
            while let Some(after) = next {
                let page = visibility::list(context, &query, after, PAGE_RUNS).await?;
                next = page.read_to;

                let rows = page.rows.into_iter().filter_map(|found| Row::decode(&found.row).ok());
                let runs = rows.map(|row| {
                    WorkflowKey::new(&row.namespace_id, &row.workflow_id).run(&row.run_id)
                });
                let requests =
                    context.readers.run(Class::Scan, namespace_id, move |tables, _| match kind {
                        ListKind::Activities => Vec::from_iter(
                            runs.filter_map(|run| of_standalone(tables, run, before)),
                        ),
                        _ => runs.flat_map(|run| of_workflow(tables, &run, before)).collect(),
                    });
                submit(context, requests.await?).await?;
            }
        }
    }
    Ok(())
}

/// Ignores the runs that have closed meanwhile, or are quarantined.
async fn submit(context: &NodeContext, requests: Vec<EntityRequest>) -> Result<(), Reject> {
    let replies = join_all(requests.into_iter().map(|request| context.call(request))).await;
    for reject in replies.into_iter().filter_map(Result::err) {
        if matches!(reject, Reject::Unavailable(_)) {
            return Err(reject);
        }
        tracing::debug!(?reject, "left a task of the last process to its own timeout");
    }
    Ok(())
}

fn of_workflow(tables: &Tables, run: &RunKey, before: Time) -> Vec<EntityRequest> {
    let Ok(Some(state)) = read_state::<Execution>(tables, &rows::execution_key(run)) else {
        return Vec::new();
    };

    // A token names one attempt, so a retry that has started meanwhile is left alone.
    let orphans = state.activities.iter().filter(|(_, activity)| is_orphan(activity, before));
    let attempts = orphans
        .filter_map(|(scheduled_event_id, activity)| activity.token(run, *scheduled_event_id))
        .map(|token| Request::FailActivity {
            reference: ActivityRef::Token(token),
            request: timeout(),
        });

    let task = state.tasks.started.as_ref().map(|start| &start.task);
    let task = task.filter(|task| state.wall_time(task.time) < before);
    let task = task.map(|task| Request::ReturnTask(task.token(run.clone())));
    task.into_iter().chain(attempts).map(|request| (run.workflow.clone(), request).into()).collect()
}

fn of_standalone(tables: &Tables, run: RunKey, before: Time) -> Option<EntityRequest> {
    let key = StandaloneKey { kind: Kind::Activity, named: run.workflow.clone() };
    let state_key =
        everlog_state::standalone::rows::state_key(&StandaloneRun { kind: Kind::Activity, run });

    let state = read_state::<Standalone>(tables, &state_key).ok()??;
    let reference = AttemptRef::Token(standalone::activity::token(&state)?);
    let fail = || (key, StandaloneRequest::FailActivity { reference, request: timeout() }).into();
    is_orphan(&state.activity()?.activity, before).then(fail)
}

fn is_orphan(activity: &Activity, before: Time) -> bool {
    let Some(start) = activity.started.as_ref().filter(|start| start.time < before) else {
        return false;
    };
    // An attempt inherits the details of the previous one.
    let has_own_details = activity.heartbeat_time >= Some(start.time);
    let details = if has_own_details { activity.heartbeat_details.as_ref() } else { None };
    !details.is_some_and(|details| is_left_open(details))
}

/// A timeout and not an error, because the attempt may have had its effect.
fn timeout() -> Box<RespondActivityTaskFailedRequest> {
    let info =
        TimeoutFailureInfo { timeout_type: TimeoutType::StartToClose as i32, ..Default::default() };
    let failure = Failure {
        message: "the process that ran the attempt has ended".into(),
        failure_info: Some(FailureInfo::TimeoutFailureInfo(info)),
        ..Default::default()
    };
    Box::new(RespondActivityTaskFailedRequest { failure: Some(failure), ..Default::default() })
}
