//! Converts another server's description of a deployment. It is untrusted input.

use std::collections::BTreeMap;

use everlog_proto::{
    api::{
        deployment::v1::{RoutingConfig, WorkerDeploymentInfo, WorkerDeploymentVersion},
        workflowservice::v1::DescribeWorkerDeploymentVersionResponse,
    },
    encode_ordered,
};
use everlog_state::{
    base::reject::Reject,
    deployment::{
        WorkerVersion,
        state::{Drainage, Head, PolledQueue, Ramp, Routing, Version},
    },
    schedule::state::Encoded,
};
use everlog_types::time::Time;
use prost_types::Timestamp;

use super::{decide::METADATA_BYTES_MAX, request::DeploymentRequest};
use crate::base::limits::Limits;

/// The request that makes a deployment equal to the described one.
pub fn request(
    info: &WorkerDeploymentInfo,
    described: &[DescribeWorkerDeploymentVersionResponse],
    limits: &Limits,
    now: Time,
) -> Result<DeploymentRequest, Reject> {
    let routing = routing(&info.routing_config.clone().unwrap_or_default());
    let ramping = routing.ramp.as_ref().and_then(|ramp| ramp.build_id.as_ref());

    let mut versions = BTreeMap::new();
    for described in described {
        let (build_id, mut version) =
            version(described, now).ok_or_else(|| invalid("a version has no build id"))?;
        let is_current = routing.current.as_ref() == Some(&build_id);
        version.current_since = is_current.then(|| version.current_since.unwrap_or(now));
        version.ramping_since =
            (ramping == Some(&build_id)).then(|| version.ramping_since.unwrap_or(now));
        versions.insert(build_id, version);
    }
    if routing.current.iter().chain(ramping).any(|build_id| !versions.contains_key(build_id)) {
        return Err(invalid("it routes to a version that it does not have"));
    }

    let head = Head {
        create_time: time(info.create_time).unwrap_or(now),
        routing,
        last_modifier: info.last_modifier_identity.clone(),
        manager: info.manager_identity.clone(),
        ..Head::default()
    };
    check_limits(&info.name, &head, &versions, limits)?;
    Ok(DeploymentRequest::Import { head: Box::new(head), versions })
}

fn check_limits(
    name: &str,
    head: &Head,
    versions: &BTreeMap<String, Version>,
    limits: &Limits,
) -> Result<(), Reject> {
    let queues = versions.values().flat_map(|version| &version.queues).map(|queue| &queue.name);
    let identities = versions
        .values()
        .map(|version| &version.last_modifier)
        .chain([&head.last_modifier, &head.manager]);
    let longest = versions
        .keys()
        .chain(queues)
        .chain(identities)
        .map(String::len)
        .fold(name.len(), usize::max);
    // The API allows an identity twice the length of an id.
    if name.is_empty() || longest / 2 > limits.id_bytes_max {
        return Err(invalid("a name in it is empty or too long"));
    }

    if versions.len() > limits.versions_in_deployment_max {
        return Err(invalid("it has more versions than matching.maxVersionsInDeployment allows"));
    }
    if versions.values().any(|version| version.queues.len() > limits.queues_in_version_max) {
        return Err(invalid(
            "a version has more queues than matching.maxTaskQueuesInDeploymentVersion allows",
        ));
    }
    if versions.values().map(Version::metadata_bytes).sum::<usize>() > METADATA_BYTES_MAX {
        return Err(invalid("the metadata of its versions is too large"));
    }
    Ok(())
}

#[allow(deprecated, reason = "older servers write only the version strings")]
fn routing(config: &RoutingConfig) -> Routing {
    let current = build_id(config.current_deployment_version.as_ref(), &config.current_version);
    let ramping = build_id(config.ramping_deployment_version.as_ref(), &config.ramping_version);
    let percentage = config.ramping_version_percentage;
    let is_ramping = ramping != current
        && (ramping.is_some() || percentage > 0.0)
        && (0.0..=100.0).contains(&percentage);

    Routing {
        current,
        current_changed: time(config.current_version_changed_time),
        ramp: is_ramping.then_some(Ramp { build_id: ramping, percentage }),
        ramp_changed: time(config.ramping_version_changed_time),
        percentage_changed: time(config.ramping_version_percentage_changed_time),
        revision: config.revision_number.clamp(0, i64::MAX / 2),
    }
}

#[allow(
    deprecated,
    reason = "older servers write only the version string, and have the queues in the info"
)]
fn version(
    described: &DescribeWorkerDeploymentVersionResponse,
    now: Time,
) -> Option<(String, Version)> {
    let info = described.worker_deployment_version_info.as_ref()?;
    let queues = (described.version_task_queues.iter().map(|it| (&it.name, it.r#type)))
        .chain(info.task_queue_infos.iter().map(|it| (&it.name, it.r#type)));
    let metadata = Encoded::from(info.metadata.as_ref().map(encode_ordered).unwrap_or_default());
    let drainage = info.drainage_info.as_ref().map(|drainage| Drainage {
        status: drainage.status,
        changed: time(drainage.last_changed_time).unwrap_or(now),
        checked: time(drainage.last_checked_time).unwrap_or(now),
    });

    let version = Version {
        create_time: time(info.create_time).unwrap_or(now),
        create_request_id: None,
        routing_changed: time(info.routing_changed_time),
        current_since: time(info.current_since_time),
        ramping_since: time(info.ramping_since_time),
        first_activation: time(info.first_activation_time),
        last_current: time(info.last_current_time),
        last_deactivation: time(info.last_deactivation_time),
        drainage,
        queues: queues.map(|(name, kind)| PolledQueue { name: name.clone(), kind }).collect(),
        metadata: metadata.into(),
        last_modifier: info.last_modifier_identity.clone(),
    };
    Some((build_id(info.deployment_version.as_ref(), &info.version)?, version))
}

/// `None` for unversioned workers.
fn build_id(version: Option<&WorkerDeploymentVersion>, dotted: &str) -> Option<String> {
    let version =
        version.map(WorkerVersion::from_api).or_else(|| WorkerVersion::from_dotted(dotted))?;
    Some(version.build_id).filter(|build_id| !build_id.is_empty())
}

fn time(time: Option<Timestamp>) -> Option<Time> {
    time.as_ref().map(Time::from_proto).filter(|time| time.0 > 0)
}

fn invalid(why: &str) -> Reject {
    Reject::InvalidArgument(why.to_owned())
}
