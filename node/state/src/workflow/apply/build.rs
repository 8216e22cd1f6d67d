//! Worker build ids and auto-reset points.

use everlog_proto::api::{
    enums::v1::VersioningBehavior, history::v1::WorkflowTaskCompletedEventAttributes,
    workflow::v1::ResetPointInfo,
};
use everlog_types::time::Time;

use crate::{base::codec::Proto, workflow::execution::Execution};

/// Maximum number of reset points per run; the oldest are dropped.
const RESET_POINTS_MAX: usize = 20;

/// Adds a reset point for the first task that each worker build completes.
#[allow(deprecated, reason = "workers without deployments send only a checksum or a stamp")]
pub(super) fn completed_task(
    execution: &mut Execution,
    attributes: &WorkflowTaskCompletedEventAttributes,
    event_id: i64,
    at: Time,
) {
    let build_id = match &attributes.deployment_version {
        Some(version) => &version.build_id,
        None => attributes.worker_version.as_ref().map_or("", |ctx| &ctx.build_id),
    };
    record_build(execution, attributes, build_id);

    let is_same = |known: &Proto<ResetPointInfo>| {
        known.binary_checksum == attributes.binary_checksum && known.build_id == build_id
    };
    if execution.builds.reset_points.iter().any(is_same) {
        return;
    }

    let point = ResetPointInfo {
        build_id: build_id.to_owned(),
        binary_checksum: attributes.binary_checksum.clone(),
        run_id: execution.run_id().to_owned(),
        first_workflow_task_completed_id: event_id,
        create_time: Some(at.proto()),
        expire_time: None,
        resettable: true,
    };
    let points = &mut execution.builds.reset_points;
    if points.len() == RESET_POINTS_MAX {
        points.remove(0);
    }
    points.push(Proto(point));
}

/// Records the build id. It is usually unchanged, and then this copy-on-write part of the state is not copied.
#[allow(deprecated, reason = "workers still send a stamp")]
fn record_build(
    execution: &mut Execution,
    attributes: &WorkflowTaskCompletedEventAttributes,
    build_id: &str,
) {
    let has_no_version = attributes.deployment_version.is_none() && !build_id.is_empty();
    if has_no_version && execution.builds.latest != build_id {
        execution.builds.latest = build_id.to_owned();
    }

    let is_unversioned = attributes.versioning_behavior == VersioningBehavior::Unspecified as i32;
    let of_build = match &attributes.worker_version {
        // The Go SDK sends a stamp beside its deployment options.
        Some(stamp) if !is_unversioned && stamp.use_versioning => {
            Some(format!("versioned:{}", stamp.build_id))
        }
        _ => (is_unversioned && has_no_version).then(|| format!("unversioned:{build_id}")),
    };

    for build in is_unversioned.then_some("unversioned").into_iter().chain(of_build.as_deref()) {
        if !execution.builds.all.iter().any(|known| known == build) {
            execution.builds.all.push(build.to_owned());
        }
    }
}
