//! The findings of a dry run, besides the runs that would be rejected.

use anyhow::Result;
use everlog_proto::cluster::import_request::Change;

use super::{
    destination::{Destination, Outcome},
    settings,
    source::{Run, is_started},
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
