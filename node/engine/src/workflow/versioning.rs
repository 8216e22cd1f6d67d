//! Worker Versioning of a run: overrides in the forms of the API, and descriptions.
//!
//! With each completed workflow task, the worker reports its version and the workflow's behavior:
//! pinned to that version, or auto-upgrading to the deployment's current one. An operator can
//! override this. Only history events change this part of the mutable state, except for the routing
//! revision.

pub mod validate;

use everlog_proto::api::workflow::v1::{
    DeploymentVersionTransition, VersioningOverride, WorkflowExecutionVersioningInfo,
};
use everlog_state::{
    deployment::name::dotted_or_unversioned,
    workflow::execution::{Execution, StartedTask},
};

use crate::deployment::WorkerVersion;

pub use everlog_state::workflow::versioning::{
    Inherited, Override, Versioning, options_updated, search_attributes, started, task_completed,
};

/// Converts an override in any of the API's forms to the newest one, which events use.
pub fn normalized_override(given: Option<&VersioningOverride>) -> Option<VersioningOverride> {
    Override::from_api(given).as_ref().map(Override::api)
}

/// The versioning info for descriptions. A task started by a worker of another version is reported
/// as a transition.
#[allow(deprecated, reason = "older clients read the version strings")]
pub fn described(
    execution: &Execution,
    task: Option<&StartedTask>,
) -> Option<WorkflowExecutionVersioningInfo> {
    let versioning = &execution.versioning;
    let moves_to = task
        .filter(|task| !versioning.is_pinned() && task.version.as_ref() != versioning.version());
    let is_plain = versioning.behavior == 0
        && versioning.revision == 0
        && versioning.manual_override.is_none()
        && versioning.used.is_empty();
    if is_plain && moves_to.is_none() {
        return None;
    }

    let transition = moves_to.map(|task| DeploymentVersionTransition {
        version: dotted_or_unversioned(task.version.as_ref()),
        deployment_version: task.version.as_ref().map(WorkerVersion::api),
    });
    Some(WorkflowExecutionVersioningInfo {
        behavior: versioning.behavior,
        version: versioning.version.as_ref().map(WorkerVersion::dotted).unwrap_or_default(),
        deployment_version: versioning.version.as_ref().map(WorkerVersion::api),
        versioning_override: versioning.manual_override.as_ref().map(Override::described),
        version_transition: transition,
        revision_number: moves_to.map_or(versioning.revision, |task| task.revision),
        continue_as_new_initial_versioning_behavior: versioning.began_as,
        ..WorkflowExecutionVersioningInfo::default()
    })
}

/// The deployment name for descriptions.
pub fn deployment_name(execution: &Execution) -> String {
    execution.versioning.deployment().to_owned()
}
