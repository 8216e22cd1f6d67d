//! The findings of a dry run, besides the runs that would be rejected.

use std::collections::BTreeSet;

use anyhow::Result;
use everlog_proto::{
    api::{
        enums::v1::{ArchivalState, TaskQueueType},
        workflowservice::v1::*,
    },
    cluster::import_request::Change,
};

use super::{
    destination::{Destination, Outcome},
    settings,
    source::{Run, call_optional, is_started},
    workers::{Queues, describe_queue},
};
use crate::{client::Client, output::Output};

/// The differences in the behaviour of a run that moves.
pub(super) fn of_run(run: &Run) -> Vec<String> {
    let started = run.description.pending_activities.iter().filter(|it| is_started(it));
    let differences = started.map(|activity| {
        format!(
            "{:?}, activity {:?}: it has started, which holds up the cutover. Its task token, which {:?} has \
             taken, is not valid here",
            run.execution.workflow_id, activity.activity_id, activity.last_worker_identity
        )
    });
    differences.collect()
}

/// The schedules and deployments that would be rejected.
pub(super) async fn rejections(
    source: &Client,
    destination: &Destination,
    output: Output,
) -> Result<Vec<String>> {
    let mut changes = Vec::new();
    for id in settings::schedule_ids(source).await? {
        if let Some(described) = settings::describe_schedule(source, &id).await? {
            let schedule = settings::read_schedule(source, &id, &described).await?;
            changes.push((format!("schedule {id:?}"), Change::Schedule(schedule)));
        }
    }
    let schedules = changes.len();
    for name in settings::deployment_names(source).await? {
        let deployment = settings::read_deployment(source, &name).await?;
        changes
            .extend(deployment.map(|it| (format!("deployment {name:?}"), Change::Deployment(it))));
    }

    let deployments = changes.len() - schedules;
    output.note(format!(
        "checked: settings and search attributes, schedules {schedules}, deployments {deployments}"
    ));

    let mut rejections = Vec::new();
    for (entity, change) in changes {
        if let Outcome::Rejected(why) = destination.import(change).await? {
            rejections.push(format!("{entity}: {why}"));
        }
    }
    Ok(rejections)
}

/// The features that the source uses, and that stay behind.
pub(super) async fn of_namespace(source: &Client, queues: &Queues) -> Result<Vec<String>> {
    let namespace = || source.namespace.clone();
    let mut differences = Vec::new();
    let mut unchecked = BTreeSet::new();

    let config = settings::describe_namespace(source).await?.config.unwrap_or_default();
    if [config.history_archival_state(), config.visibility_archival_state()]
        .contains(&ArchivalState::Enabled)
    {
        differences.push("archival: archived workflows and the URIs are not copied; enable it here after the cutover".into());
    }

    let query = "ExecutionStatus = 'Running'".to_owned();
    let request = CountActivityExecutionsRequest { namespace: namespace(), query: query.clone() };
    let activities: CountActivityExecutionsResponse =
        call_optional(source, "CountActivityExecutions", &request, &mut unchecked).await?;
    let request = CountNexusOperationExecutionsRequest { namespace: namespace(), query };
    let operations: CountNexusOperationExecutionsResponse =
        call_optional(source, "CountNexusOperationExecutions", &request, &mut unchecked).await?;
    for (count, what) in [
        (activities.count, "standalone activities"),
        (operations.count, "standalone Nexus operations"),
    ] {
        if count > 0 {
            differences.push(format!("{what}: they are not copied, and {count} are running"));
        }
    }

    for (name, kind) in queues.all() {
        if describe_queue(source, name, kind)
            .await?
            .config
            .is_some_and(|config| config != Default::default())
        {
            differences.push(format!(
                "task queue {name:?}: its limits and weights are not copied; set them after the cutover"
            ));
        }
        if kind == TaskQueueType::Workflow
            && has_build_id_rules(source, name, &mut unchecked).await?
        {
            differences.push(format!("task queue {name:?}: it is versioned by build id, which Everlog rejects; use worker deployments"));
        }
    }
    differences.extend(unchecked);
    Ok(differences)
}

async fn has_build_id_rules(
    source: &Client,
    queue: &str,
    unchecked: &mut BTreeSet<String>,
) -> Result<bool> {
    let namespace = source.namespace.clone();
    let task_queue = queue.to_owned();

    let request = GetWorkerVersioningRulesRequest {
        namespace: namespace.clone(),
        task_queue: task_queue.clone(),
    };
    let rules: GetWorkerVersioningRulesResponse =
        call_optional(source, "GetWorkerVersioningRules", &request, unchecked).await?;
    let request = GetWorkerBuildIdCompatibilityRequest { namespace, task_queue, max_sets: 1 };
    let sets: GetWorkerBuildIdCompatibilityResponse =
        call_optional(source, "GetWorkerBuildIdCompatibility", &request, unchecked).await?;

    let has_rules =
        !rules.assignment_rules.is_empty() || !rules.compatible_redirect_rules.is_empty();
    Ok(has_rules || !sets.major_version_sets.is_empty())
}
