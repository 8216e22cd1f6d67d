//! Validation of versioning overrides.

use everlog_engine::{
    deployment::{DeploymentKey, WorkerVersion},
    workflow::versioning,
};
use everlog_proto::api::{
    enums::v1::VersioningBehavior,
    workflow::v1::{
        VersioningOverride,
        versioning_override::{Override as ApiOverride, PinnedOverrideBehavior},
    },
};
use tonic::Status;

use crate::{call::Scope, methods::deployment::bad_version, status};

/// Validates an override, and checks that its version polls the workflow's queue.
pub(crate) fn check_override(
    scope: &Scope,
    given: Option<&VersioningOverride>,
    queue: &str,
) -> Result<(), Status> {
    check_override_fields(given)?;
    check_queue(scope, given, queue)
}

/// Checks that an override's version polls the workflow's queue.
pub(crate) fn check_queue(
    scope: &Scope,
    given: Option<&VersioningOverride>,
    queue: &str,
) -> Result<(), Status> {
    let checked = versioning::check_queue(given, queue, |version, polled| {
        let key = DeploymentKey::new(scope.namespace_id(), &version.deployment);
        let known = scope.call.shared.backend.versioning.deployment(&key);
        known.is_some_and(|state| state.has_queue(&version.build_id, polled))
    });
    checked.map_err(status::of_reject)
}

/// Returns whether an override pins a run to the version that it is currently on.
pub(crate) fn pins_current_version(given: Option<&VersioningOverride>) -> bool {
    let Some(ApiOverride::Pinned(pinned)) = given.and_then(|given| given.r#override.as_ref()) else {
        return false;
    };
    pinned.version.is_none() && pinned.behavior != PinnedOverrideBehavior::Unspecified as i32
}

/// Validates the fields of an override, without looking up its deployment.
#[allow(deprecated, reason = "older clients send the older form")]
pub(crate) fn check_override_fields(given: Option<&VersioningOverride>) -> Result<(), Status> {
    let Some(given) = given else { return Ok(()) };
    let invalid = |why: &str| Err(Status::invalid_argument(why));
    match &given.r#override {
        Some(ApiOverride::Pinned(pinned)) => {
            if pinned.version.is_none() {
                return invalid("must provide version if override is pinned.");
            }
            if pinned.behavior == PinnedOverrideBehavior::Unspecified as i32 {
                return invalid("must specify pinned override behavior if override is pinned.");
            }
            return Ok(());
        }
        Some(ApiOverride::OneTime(once)) if once.target_deployment_version.is_none() => {
            return invalid("must provide target deployment version if override is one-time.");
        }
        Some(ApiOverride::OneTime(_) | ApiOverride::AutoUpgrade(true)) => return Ok(()),
        Some(ApiOverride::AutoUpgrade(false)) => return invalid("auto-upgrade override must be true"),
        None => {}
    }
    match given.behavior() {
        VersioningBehavior::Unspecified => invalid("override behavior is required"),
        VersioningBehavior::AutoUpgrade if given.deployment.is_some() => {
            invalid("only provide deployment if behavior is 'PINNED'")
        }
        VersioningBehavior::AutoUpgrade if !given.pinned_version.is_empty() => {
            invalid("only provide pinned version if behavior is 'PINNED'")
        }
        VersioningBehavior::AutoUpgrade => Ok(()),
        VersioningBehavior::Pinned if given.deployment.is_some() => Ok(()),
        VersioningBehavior::Pinned if given.pinned_version.is_empty() => {
            invalid("must provide deployment (deprecated) or pinned version if behavior is 'PINNED'")
        }
        VersioningBehavior::Pinned if WorkerVersion::from_dotted(&given.pinned_version).is_none() => {
            Err(bad_version(&given.pinned_version))
        }
        VersioningBehavior::Pinned => Ok(()),
    }
}
