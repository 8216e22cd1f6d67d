//! Digests of the settings, schedules and deployments that a cutover has copied.
//!
//! Users change the copies afterwards, so the destination keeps these, and the source is compared
//! with them. They leave out what a server changes on its own. They are stored: another input to a
//! hash would report a change in every namespace that has been cut over.

use std::collections::BTreeMap;

use anyhow::Result;
use everlog_engine::schedule::decide::PAUSED_BY_WORKFLOW;
use everlog_proto::{
    api::{
        deployment::v1::{WorkerDeploymentInfo, WorkerDeploymentVersionInfo},
        namespace::v1::{NamespaceConfig, NamespaceInfo},
        schedule::v1::{ScheduleInfo, ScheduleState},
        workflowservice::v1::{
            DescribeNamespaceResponse, DescribeScheduleResponse,
            DescribeWorkerDeploymentVersionResponse,
        },
    },
    cluster::{ImportedDeployment, PrepareImportRequest, imported_entity::Kind},
    encode_ordered,
};
use prost::Message as _;

use super::settings;
use crate::client::Client;

/// The key of the digest of a schedule or a deployment.
pub(super) fn key(kind: Kind, id: &str) -> u64 {
    hash([kind.as_str_name(), id])
}

/// A group of a namespace's settings.
pub(super) struct Setting {
    pub name: &'static str,
    pub key: u64,
    pub digest: u64,
}

pub(super) fn of_settings(request: &PrepareImportRequest) -> Result<[Setting; 3]> {
    let described = DescribeNamespaceResponse::decode(&request.source[..])?;
    let NamespaceInfo { description, owner_email, data, .. } =
        described.namespace_info.unwrap_or_default();
    let info = NamespaceInfo { description, owner_email, data, ..Default::default() };
    let config = NamespaceConfig {
        custom_search_attribute_aliases: Default::default(),
        ..described.config.unwrap_or_default()
    };
    let attributes = BTreeMap::from_iter(&request.search_attributes);
    let attributes = attributes.into_iter().map(|(name, kind)| format!("{kind} {name}"));

    Ok([
        Setting {
            name: "description, owner or data",
            key: 0,
            digest: hash([encode_ordered(&info)]),
        },
        Setting {
            name: "retention, archival or bad binaries",
            key: 1,
            digest: hash([encode_ordered(&config)]),
        },
        Setting { name: "search attributes", key: 2, digest: hash(attributes) },
    ])
}

/// The update time stands for the notes, the remaining actions and the search attributes, which the
/// server changes too.
pub(super) fn of_schedule(described: &DescribeScheduleResponse) -> u64 {
    let mut schedule = described.schedule.clone().unwrap_or_default();
    let paused = schedule.state.is_some_and(|state| state.paused);
    schedule.state = Some(ScheduleState { paused, ..Default::default() });

    let ScheduleInfo { create_time, update_time, .. } = described.info.clone().unwrap_or_default();
    let times = ScheduleInfo { create_time, update_time, ..Default::default() };
    hash([encode_ordered(&schedule), times.encode_to_vec()])
}

/// The server drains versions on its own, so only their names and metadata count.
#[allow(deprecated, reason = "older servers write only the version string")]
pub(super) fn of_deployment(deployment: &ImportedDeployment) -> Result<u64> {
    let mut parts = Vec::new();
    for bytes in &deployment.versions {
        let described = DescribeWorkerDeploymentVersionResponse::decode(&bytes[..])?;
        let WorkerDeploymentVersionInfo { version, deployment_version, metadata, .. } =
            described.worker_deployment_version_info.unwrap_or_default();
        parts.push(encode_ordered(&WorkerDeploymentVersionInfo {
            version,
            deployment_version,
            metadata,
            ..Default::default()
        }));
    }
    parts.sort();

    let info = WorkerDeploymentInfo::decode(&deployment.description[..])?;
    parts.push(info.routing_config.unwrap_or_default().encode_to_vec());
    parts.push(info.manager_identity.into_bytes());
    Ok(hash(parts))
}

/// The digests that a schedule or a deployment may have had, if nobody has changed it since. Empty
/// if the source does not have it.
pub(super) async fn read(source: &Client, kind: Kind, id: &str) -> Result<Vec<u64>> {
    if kind == Kind::Deployment {
        return settings::read_deployment(source, id).await?.iter().map(of_deployment).collect();
    }
    Ok(settings::describe_schedule(source, id).await?.map(of_unchanged).unwrap_or_default())
}

/// The source's workflows time out without workers, which may have paused their schedule.
fn of_unchanged(mut described: DescribeScheduleResponse) -> Vec<u64> {
    let now = of_schedule(&described);
    let state = described.schedule.get_or_insert_default().state.get_or_insert_default();
    state.paused &= !state.notes.starts_with(PAUSED_BY_WORKFLOW);
    vec![now, of_schedule(&described)]
}

fn hash(parts: impl IntoIterator<Item = impl AsRef<[u8]>>) -> u64 {
    let mut context = ring::digest::Context::new(&ring::digest::SHA256);
    for part in parts {
        context.update(&(part.as_ref().len() as u64).to_be_bytes());
        context.update(part.as_ref());
    }
    let digest = context.finish();
    u64::from_be_bytes(*digest.as_ref().first_chunk().expect("it has 32 bytes"))
}

#[cfg(test)]
mod tests {
    use everlog_proto::api::schedule::v1::Schedule;

    use super::*;

    fn described(paused: bool, notes: &str, remaining_actions: i64) -> DescribeScheduleResponse {
        let state =
            ScheduleState { paused, notes: notes.into(), limited_actions: true, remaining_actions };
        DescribeScheduleResponse {
            schedule: Some(Schedule { state: Some(state), ..Default::default() }),
            info: Some(ScheduleInfo { action_count: 9 - remaining_actions, ..Default::default() }),
            ..Default::default()
        }
    }

    #[test]
    fn a_schedule_is_changed_only_by_its_users() {
        let running = described(false, "", 9);
        let failed = described(true, "paused due to workflow timeout: report", 8);
        for (copied, now, is_same) in [
            (&running, described(false, "", 2), true),
            (&running, failed.clone(), true),
            (&failed, failed.clone(), true),
            (&running, described(true, "for the holidays", 9), false),
            (&failed, described(false, "repaired", 8), false),
        ] {
            assert_eq!(of_unchanged(now).contains(&of_schedule(copied)), is_same);
        }
    }
}
