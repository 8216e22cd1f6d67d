//! Decides requests to a deployment. The order of the checks and the error messages are Temporal's
//! (service/worker/workerdeployment).

use std::collections::BTreeMap;

use everlog_proto::{
    api::{deployment::v1::VersionMetadata, enums::v1::VersionDrainageStatus},
    encode_ordered,
};
use everlog_state::{
    base::{reject::Reject, shared::Shared},
    deployment::{
        name::dotted_or_unversioned,
        record::{DeploymentRecord, apply},
        state::{DeploymentState, Drainage, Head, Metadata, PolledQueue, Ramp, Version},
    },
    schedule::state::Encoded,
};
use prost::Message;

use super::request::{
    DeploymentReply, DeploymentRequest, SetCurrent, SetRamping, not_found, token_bytes,
    version_not_found, workflow_not_found,
};
use crate::base::{context::DecisionContext, limits::Limits};

/// Maximum combined size of the metadata of a deployment's versions. Every node holds it in memory.
/// A change beyond it gets `RESOURCE_EXHAUSTED`.
pub const METADATA_BYTES_MAX: usize = 16 << 20;

type Decided = Result<DeploymentReply, Reject>;

/// A decision in progress: the state so far, and the records that produced it.
#[derive(Debug)]
pub struct DeploymentTransaction<'a> {
    pub ctx: &'a DecisionContext<'a>,
    pub state: DeploymentState,
    pub records: Vec<DeploymentRecord>,
}

/// Decides a request. A rejection adds no records. `exists` is false if the deployment was never
/// created or is deleted.
pub fn decide(
    tx: &mut DeploymentTransaction<'_>,
    exists: bool,
    request: &DeploymentRequest,
) -> Decided {
    let name = tx.state.key.name().to_owned();
    let needs = |missing: fn(&str) -> Reject| if exists { Ok(()) } else { Err(missing(&name)) };

    match request {
        DeploymentRequest::Create { request_id, identity, others } => {
            create(tx, exists, request_id, identity, *others)
        }
        DeploymentRequest::CreateVersion { build_id, request_id, identity, evicted } => {
            needs(not_found)?;
            create_version(tx, build_id, request_id, identity, evicted.as_deref())
        }
        DeploymentRequest::Polled { build_id, queue, others, evicted } => {
            polled(tx, exists, build_id, queue, *others, evicted.as_deref())
        }
        DeploymentRequest::SetCurrent(request) => {
            if !request.allow_no_pollers {
                needs(not_found)?;
            }
            set_current(tx, exists, request)
        }
        DeploymentRequest::SetRamping(request) => {
            if !request.allow_no_pollers {
                needs(not_found)?;
            }
            set_ramping(tx, exists, request)
        }
        DeploymentRequest::SetManager { manager, identity, conflict_token } => {
            needs(workflow_not_found)?;
            set_manager(tx, manager, identity, conflict_token)
        }
        DeploymentRequest::UpdateMetadata { build_id, upsert, remove, identity } => {
            let Some(mut version) = tx.state.versions.get(build_id).cloned() else {
                return Err(Reject::NotFound(format!(
                    "workflow not found for ID: temporal-sys-worker-deployment-version:{name}:{build_id}"
                )));
            };

            let metadata = Shared::from(merged(&version.metadata, upsert, remove)?);
            version.metadata = metadata.clone();
            version.last_modifier.clone_from(identity);
            check_metadata(tx, build_id, &version)?;

            tx.put_version(build_id, version);
            Ok(DeploymentReply::Metadata(metadata))
        }
        DeploymentRequest::DeleteVersion { build_id, skip_drainage, identity, is_polled } => {
            needs(workflow_not_found)?;
            delete_version(tx, build_id, *skip_drainage, identity, *is_polled)
        }
        DeploymentRequest::Delete => {
            if !exists {
                return Ok(DeploymentReply::Done);
            }
            if !tx.state.versions.is_empty() {
                return reject("deployment has versions, can't be deleted");
            }
            tx.record(DeploymentRecord::Deleted);
            Ok(DeploymentReply::Done)
        }
        DeploymentRequest::Describe => {
            needs(not_found)?;
            Ok(DeploymentReply::State(tx.state.clone().into()))
        }
        DeploymentRequest::Counted { build_id, are_open } => {
            counted(tx, build_id, *are_open);
            Ok(DeploymentReply::Done)
        }
        DeploymentRequest::Import { head, versions } => {
            replace(tx, (**head).clone(), versions);
            Ok(DeploymentReply::Done)
        }
        DeploymentRequest::Discard | DeploymentRequest::Purge => {
            if exists {
                replace(tx, fresh_head(tx.ctx), &BTreeMap::new());
                tx.record(DeploymentRecord::Deleted);
            }
            Ok(DeploymentReply::Done)
        }
    }
}

fn replace(tx: &mut DeploymentTransaction<'_>, head: Head, versions: &BTreeMap<String, Version>) {
    tx.put_head_changed(head);

    let removed: Vec<String> =
        tx.state.versions.keys().filter(|it| !versions.contains_key(*it)).cloned().collect();
    for build_id in removed {
        tx.record(DeploymentRecord::VersionDeleted { build_id });
    }
    for (build_id, version) in versions {
        tx.put_version(build_id, version.clone());
    }
}

/// The metadata of a version after an update.
fn merged(metadata: &[u8], upsert: &VersionMetadata, remove: &[String]) -> Result<Encoded, Reject> {
    let mut metadata = Metadata::decode(metadata)
        .map_err(|error| Reject::Internal(format!("the stored metadata is invalid: {error}")))?;
    for (key, payload) in &upsert.entries {
        metadata.entries.insert(key.clone(), encode_ordered(payload));
    }
    for key in remove {
        metadata.entries.remove(key);
    }
    Ok(metadata.encode_to_vec().into())
}

/// Checks the size of the metadata. Temporal stores a version in one payload, so the blob size
/// limit applies.
fn check_metadata(
    tx: &DeploymentTransaction<'_>,
    build_id: &str,
    version: &Version,
) -> Result<(), Reject> {
    let had = tx.state.versions.get(build_id).map_or(0, Version::metadata_bytes);
    let bytes = version.metadata_bytes();
    if bytes <= had {
        return Ok(());
    }

    if bytes > tx.ctx.limits.blob_bytes_max {
        return Err(Reject::InvalidArgument("Blob data size exceeds limit.".into()));
    }
    if tx.state.metadata_bytes() - had + bytes > METADATA_BYTES_MAX {
        return full(format!(
            "the metadata of this deployment's versions would exceed {METADATA_BYTES_MAX} bytes"
        ));
    }
    Ok(())
}

fn full<T>(message: String) -> Result<T, Reject> {
    Err(Reject::DeploymentsFull(message))
}

fn reject<T>(message: impl Into<String>) -> Result<T, Reject> {
    Err(Reject::FailedPrecondition(message.into()))
}

fn create(
    tx: &mut DeploymentTransaction<'_>,
    exists: bool,
    request_id: &str,
    identity: &str,
    others: usize,
) -> Decided {
    if exists {
        let head = &tx.state.head;
        if head.create_request_id.as_deref() == Some(request_id) {
            return Ok(DeploymentReply::Created { conflict_token: head.conflict_token });
        }
        let by_polls =
            if head.create_request_id.is_none() { " (auto-created from worker polls)" } else { "" };
        let name = tx.state.key.name();
        return Err(Reject::AlreadyExists(format!(
            "Worker Deployment with name \"{name}\" already exists{by_polls}"
        )));
    }

    check_deployments(others, tx.ctx.limits)?;
    let last_modifier = identity.to_owned();
    tx.put_head(Head {
        create_request_id: Some(request_id.to_owned()),
        last_modifier,
        ..fresh_head(tx.ctx)
    });
    Ok(DeploymentReply::Created { conflict_token: tx.state.head.conflict_token })
}

fn fresh_head(ctx: &DecisionContext<'_>) -> Head {
    // Derived from the clock, so that a deleted and recreated deployment has different tokens.
    Head { create_time: ctx.now, conflict_token: ctx.now.0, ..Head::default() }
}

fn check_deployments(others: usize, limits: &Limits) -> Result<(), Reject> {
    let limit = limits.deployments_max;
    if others >= limit {
        return full(format!("reached maximum deployments in namespace ({limit})"));
    }
    Ok(())
}

fn create_version(
    tx: &mut DeploymentTransaction<'_>,
    build_id: &str,
    request_id: &str,
    identity: &str,
    evicted: Option<&str>,
) -> Decided {
    if let Some(version) = tx.state.versions.get(build_id) {
        if version.create_request_id.as_deref() == Some(request_id) {
            return Ok(DeploymentReply::Done);
        }
        return Err(Reject::AlreadyExists(format!(
            "Worker Deployment Version \"{}\" already exists",
            tx.state.named(build_id).dotted()
        )));
    }

    ensure_version_capacity(tx, build_id, evicted)?;
    let version = Version {
        create_time: tx.ctx.now,
        create_request_id: Some(request_id.to_owned()),
        last_modifier: identity.to_owned(),
        ..Version::default()
    };
    tx.put_version(build_id, version);
    tx.put_head(Head { last_modifier: identity.to_owned(), ..tx.state.head.clone() });
    Ok(DeploymentReply::Done)
}

/// At the version limit, deletes the `evicted` version. Fails if there is none, or if it has been
/// used meanwhile.
fn ensure_version_capacity(
    tx: &mut DeploymentTransaction<'_>,
    build_id: &str,
    evicted: Option<&str>,
) -> Result<(), Reject> {
    let limit = tx.ctx.limits.versions_in_deployment_max;
    if tx.state.versions.len() < limit {
        return Ok(());
    }
    match evicted.filter(|it| tx.state.is_unused(it)).map(str::to_owned) {
        Some(build_id) => {
            tx.record(DeploymentRecord::VersionDeleted { build_id });
            Ok(())
        }
        None => full(format!(
            "cannot add version {} since maximum number of versions ({limit}) have been registered in the \
             deployment",
            tx.state.named(build_id).dotted()
        )),
    }
}

fn polled(
    tx: &mut DeploymentTransaction<'_>,
    exists: bool,
    build_id: &str,
    queue: &PolledQueue,
    others: usize,
    evicted: Option<&str>,
) -> Decided {
    if exists && tx.state.has_queue(build_id, queue) {
        return Ok(DeploymentReply::Done);
    }

    let limits = tx.ctx.limits;
    let known = if exists { tx.state.versions.get(build_id).cloned() } else { None };
    if known.as_ref().is_some_and(|version| version.queues.len() >= limits.queues_in_version_max) {
        return full(format!(
            "cannot add task queue {} since maximum number of task queues ({}) have been registered in deployment",
            queue.name, limits.queues_in_version_max
        ));
    }

    if !exists {
        check_deployments(others, limits)?;
        tx.put_head(fresh_head(tx.ctx));
    }

    let mut version = match known {
        Some(version) => version,
        None => {
            ensure_version_capacity(tx, build_id, evicted)?;
            Version { create_time: tx.ctx.now, ..Version::default() }
        }
    };
    version.queues.insert(queue.clone());
    tx.put_version(build_id, version);
    Ok(DeploymentReply::Done)
}

fn set_current(tx: &mut DeploymentTransaction<'_>, exists: bool, request: &SetCurrent) -> Decided {
    let before = tx.state.head.routing.clone();
    let previous = before.current.clone();
    if let Some(build_id) = &request.build_id {
        check_version(tx, build_id, request.allow_no_pollers)?;
    }
    check_manager(tx, &request.identity)?;

    let same = exists && previous == request.build_id;
    if same && (tx.state.head.last_modifier == request.identity || request.build_id.is_none()) {
        let conflict_token = tx.state.head.conflict_token;
        return Ok(DeploymentReply::Current { conflict_token, previous });
    }

    check_token(tx, &request.conflict_token)?;
    if let Some(build_id) = &request.build_id {
        check_queues(tx, build_id, &request.busy, "current")?;
    }
    create_missing(
        tx,
        exists,
        request.build_id.as_deref(),
        request.others,
        request.evicted.as_deref(),
    )?;

    let now = tx.ctx.now;
    let mut head = Head { last_modifier: request.identity.clone(), ..tx.state.head.clone() };
    if !same {
        let routing = &mut head.routing;
        routing.current.clone_from(&request.build_id);
        routing.current_changed = Some(now);
        routing.revision += 1;
        let was_ramping =
            routing.ramp.as_ref().is_some_and(|ramp| ramp.build_id == request.build_id);
        if was_ramping {
            end_ramp(tx.ctx, &mut head);
        }
    }
    tx.put_head_changed(head);

    if !same {
        if let Some(build_id) = &previous {
            drain(tx, build_id);
        }
        if let Some(build_id) = &request.build_id {
            activate(tx, build_id, |version| {
                version.current_since = Some(now);
                version.last_current = Some(now);
                version.drainage = Some(Drainage { status: 0, changed: now, checked: now });
            });
        }
    }
    Ok(DeploymentReply::Current { conflict_token: tx.state.head.conflict_token, previous })
}

fn set_ramping(tx: &mut DeploymentTransaction<'_>, exists: bool, request: &SetRamping) -> Decided {
    let before = tx.state.head.routing.clone();
    let previous = before.ramp.clone();
    let build_id = request.ramp.as_ref().and_then(|ramp| ramp.build_id.clone());
    if let Some(build_id) = &build_id {
        check_version(tx, build_id, request.allow_no_pollers)?;
    }
    check_manager(tx, &request.identity)?;

    let same = previous == request.ramp;
    if exists && same && (tx.state.head.last_modifier == request.identity || request.ramp.is_none())
    {
        let conflict_token = tx.state.head.conflict_token;
        return Ok(DeploymentReply::Ramping { conflict_token, previous });
    }

    if let Some(ramp) = &request.ramp
        && ramp.build_id == before.current
    {
        let version = ramp.build_id.as_ref().map(|build_id| tx.state.named(build_id));
        return reject(format!(
            "requested ramping version {} is already current",
            dotted_or_unversioned(version.as_ref())
        ));
    }
    check_token(tx, &request.conflict_token)?;
    if let Some(build_id) = &build_id {
        check_queues(tx, build_id, &request.busy, "ramping")?;
    }
    create_missing(tx, exists, build_id.as_deref(), request.others, request.evicted.as_deref())?;

    let now = tx.ctx.now;
    let mut head = Head { last_modifier: request.identity.clone(), ..tx.state.head.clone() };
    let moves = previous.as_ref().map(|ramp| &ramp.build_id)
        != request.ramp.as_ref().map(|ramp| &ramp.build_id);
    if !same {
        head.routing.revision += 1;
        match &request.ramp {
            None => end_ramp(tx.ctx, &mut head),
            Some(ramp) => {
                head.routing.ramp = Some(ramp.clone());
                head.routing.percentage_changed = Some(now);
                if moves {
                    head.routing.ramp_changed = Some(now);
                }
            }
        }
    }
    tx.put_head_changed(head);

    if moves {
        if let Some(Ramp { build_id: Some(build_id), .. }) = &previous {
            drain(tx, build_id);
        }
        if let Some(build_id) = &build_id {
            activate(tx, build_id, |version| {
                version.ramping_since = Some(now);
                version.drainage = None;
            });
        }
        if let (Some(Ramp { build_id: None, .. }), Some(current)) = (&request.ramp, &before.current)
        {
            clear_drainage(tx, current);
        }
    } else if !same && let Some(build_id) = &build_id {
        activate(tx, build_id, |_| ());
    }
    Ok(DeploymentReply::Ramping { conflict_token: tx.state.head.conflict_token, previous })
}

/// Creates the deployment and the version if they do not exist, as `allow_no_pollers` permits.
fn create_missing(
    tx: &mut DeploymentTransaction<'_>,
    exists: bool,
    build_id: Option<&str>,
    others: usize,
    evicted: Option<&str>,
) -> Result<(), Reject> {
    if !exists {
        check_deployments(others, tx.ctx.limits)?;
        tx.put_head(fresh_head(tx.ctx));
    }

    if let Some(build_id) = build_id
        && !tx.state.versions.contains_key(build_id)
    {
        ensure_version_capacity(tx, build_id, evicted)?;
        let version = Version { create_time: tx.ctx.now, ..Version::default() };
        tx.put_version(build_id, version);
    }
    Ok(())
}

fn end_ramp(ctx: &DecisionContext<'_>, head: &mut Head) {
    head.routing.ramp = None;
    head.routing.ramp_changed = Some(ctx.now);
    head.routing.percentage_changed = Some(ctx.now);
}

/// Starts draining a version, unless it is still current or ramping.
fn drain(tx: &mut DeploymentTransaction<'_>, build_id: &str) {
    if tx.state.is_current(build_id) || tx.state.is_ramping(build_id) {
        return;
    }

    let now = tx.ctx.now;
    let mut version = tx.routed_version(build_id);
    if version.current_since.take().is_some() {
        version.last_current = Some(now);
    }
    version.ramping_since = None;
    version.routing_changed = Some(now);
    version.last_deactivation = Some(now);
    let status = VersionDrainageStatus::Draining as i32;
    version.drainage = Some(Drainage { status, changed: now, checked: now });
    tx.put_version(build_id, version);
}

fn activate(tx: &mut DeploymentTransaction<'_>, build_id: &str, how: impl FnOnce(&mut Version)) {
    let now = tx.ctx.now;
    let mut version = tx.routed_version(build_id);
    version.routing_changed = Some(now);
    version.first_activation.get_or_insert(now);
    version.last_deactivation = None;
    if tx.state.is_ramping(build_id) {
        version.current_since = None;
    } else {
        version.ramping_since = None;
    }
    how(&mut version);
    tx.put_version(build_id, version);
}

/// Clears the drainage info of the current version, when a ramp to unversioned workers starts.
fn clear_drainage(tx: &mut DeploymentTransaction<'_>, build_id: &str) {
    let mut version = tx.routed_version(build_id);
    version.drainage = None;
    tx.put_version(build_id, version);
}

fn check_manager(tx: &DeploymentTransaction<'_>, identity: &str) -> Result<(), Reject> {
    let manager = &tx.state.head.manager;
    if manager.is_empty() || manager == identity {
        return Ok(());
    }
    reject(format!(
        "ManagerIdentity '{manager}' is set and does not match user identity '{identity}'; to proceed, set your \
         own identity as the ManagerIdentity, remove the ManagerIdentity, or wait for the other client to do so"
    ))
}

fn check_token(tx: &DeploymentTransaction<'_>, token: &[u8]) -> Result<(), Reject> {
    if token.is_empty() || token == token_bytes(tx.state.head.conflict_token) {
        return Ok(());
    }
    reject("conflict token mismatch")
}

fn check_version(
    tx: &DeploymentTransaction<'_>,
    build_id: &str,
    allow_no_pollers: bool,
) -> Result<(), Reject> {
    if allow_no_pollers || tx.state.versions.contains_key(build_id) {
        return Ok(());
    }
    Err(version_not_found(tx.state.key.name(), build_id))
}

/// Fails if active task queues of the current version are missing from the new one and would become
/// unversioned.
fn check_queues(
    tx: &DeploymentTransaction<'_>,
    build_id: &str,
    busy: &[PolledQueue],
    kind: &str,
) -> Result<(), Reject> {
    let state = &tx.state;
    let Some(current) = &state.head.routing.current else { return Ok(()) };
    let is_missing =
        |queue: &PolledQueue| state.has_queue(current, queue) && !state.has_queue(build_id, queue);
    if !busy.iter().any(is_missing) {
        return Ok(());
    }
    reject(format!(
        "proposed {kind} version '{}' is missing active task queues from the current version; these would become \
         unversioned if it is set as the {kind} version",
        state.named(build_id).colon()
    ))
}

fn set_manager(
    tx: &mut DeploymentTransaction<'_>,
    manager: &str,
    identity: &str,
    conflict_token: &[u8],
) -> Decided {
    let previous = tx.state.head.manager.clone();
    if previous != manager || tx.state.head.last_modifier != identity {
        if previous != manager {
            check_token(tx, conflict_token)?;
        }
        let head = Head {
            manager: manager.to_owned(),
            last_modifier: identity.to_owned(),
            ..tx.state.head.clone()
        };
        tx.put_head_changed(head);
    }
    Ok(DeploymentReply::Manager { conflict_token: tx.state.head.conflict_token, previous })
}

fn delete_version(
    tx: &mut DeploymentTransaction<'_>,
    build_id: &str,
    skip_drainage: bool,
    identity: &str,
    is_polled: bool,
) -> Decided {
    let Some(version) = tx.state.versions.get(build_id).cloned() else {
        return Ok(DeploymentReply::Done);
    };
    let name = tx.state.named(build_id).colon();
    if tx.state.is_current(build_id) || tx.state.is_ramping(build_id) {
        return reject(format!(
            "version '{name}' cannot be deleted since it is current or ramping"
        ));
    }
    check_manager(tx, identity)?;
    if !skip_drainage && version.drainage_status() == VersionDrainageStatus::Draining {
        return reject(format!("version '{name}' cannot be deleted since it is draining"));
    }
    if is_polled {
        return reject(format!("version '{name}' cannot be deleted since it has active pollers"));
    }

    tx.record(DeploymentRecord::VersionDeleted { build_id: build_id.to_owned() });
    tx.put_head(Head { last_modifier: identity.to_owned(), ..tx.state.head.clone() });
    Ok(DeploymentReply::Done)
}

/// Updates the drainage status from a count of pinned workflows. Ignored if the version has been
/// reactivated meanwhile.
fn counted(tx: &mut DeploymentTransaction<'_>, build_id: &str, are_open: bool) {
    let Some(mut version) = tx.state.versions.get(build_id).cloned() else { return };
    let now = tx.ctx.now;
    let drained = VersionDrainageStatus::Drained as i32;
    let has_drainage = version.drainage.as_ref().is_some_and(|drainage| drainage.status != 0);
    let is_active = tx.state.is_current(build_id) || tx.state.is_ramping(build_id);
    // An override can pin a workflow to a version that was never active.
    if !has_drainage && (is_active || !are_open) {
        return;
    }

    let drainage =
        version.drainage.get_or_insert(Drainage { status: 0, changed: now, checked: now });
    drainage.checked = now;
    let status = if are_open { VersionDrainageStatus::Draining as i32 } else { drained };
    if drainage.status != status {
        drainage.status = status;
        drainage.changed = now;
    }
    tx.put_version(build_id, version);
}

impl<'a> DeploymentTransaction<'a> {
    pub fn new(ctx: &'a DecisionContext<'a>, state: DeploymentState) -> DeploymentTransaction<'a> {
        DeploymentTransaction { ctx, state, records: Vec::new() }
    }

    /// A copy of a version that is current or ramping, or was so before this request.
    fn routed_version(&self, build_id: &str) -> Version {
        self.state.versions.get(build_id).expect("tasks are routed to an existing version").clone()
    }

    fn record(&mut self, record: DeploymentRecord) {
        apply(&mut self.state, &record);
        self.records.push(record);
    }

    fn put_head(&mut self, head: Head) {
        if self.state.head != head {
            self.record(DeploymentRecord::Head(Box::new(head)));
        }
    }

    /// Writes the head with a new conflict token.
    fn put_head_changed(&mut self, mut head: Head) {
        // Greater than all earlier tokens, including those of a deleted deployment with this name.
        head.conflict_token = self.ctx.now.0.max(head.conflict_token + 1);
        self.put_head(head);
    }

    fn put_version(&mut self, build_id: &str, version: Version) {
        self.record(DeploymentRecord::Version {
            build_id: build_id.to_owned(),
            version: Box::new(version),
        });
    }
}

/// The error of read-only calls for a version that does not exist.
pub fn no_version() -> Reject {
    Reject::NotFound("Worker Deployment Version not found".to_owned())
}
