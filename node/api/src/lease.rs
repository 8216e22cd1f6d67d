//! The calls with which workers take and renew [leases](everlog_engine::lease).
//!
//! Everlog's Rust SDK labels its calls with [`LEASE_HEADER`], and sends renewals of its own.
//!
//! The official SDKs know no leases. But they always poll their *control queue* for worker
//! commands, even when all their slots are busy, and name that queue in their other calls. So the
//! name identifies the worker, and each call that has it is a renewal. The node ends the poll of
//! that queue early while the worker is watched, and a live worker then polls again.

use std::{pin::Pin, sync::Arc};

use bytes::Bytes;
use everlog_engine::lease::{Lease, Renewal, Report, WorkerKey};
use everlog_proto::{
    api::{
        enums::v1::TaskQueueType, worker::v1::WorkerHeartbeat,
        workflowservice::v1::ShutdownWorkerRequest,
    },
    conventions::{LEASE_HEADER, LeaseLabel, LeaseReport, REPORTED_CALLS_MAX},
    prost::Message as _,
};
use futures::FutureExt as _;
use http::{HeaderMap, HeaderValue};
use tokio::sync::Notify;
use tonic::metadata::MetadataValue;
use xxhash_rust::xxh3::xxh3_64;

use crate::{
    admission::request::{ApiRequest, WorkerCall},
    backend::{Backend, LocalLeases, PollGroup},
    call::{CallResult, LEASE_PROVEN, Scope},
    checks::version::ON_CORE,
    delivery::DeliverySlot,
    route,
    shared::Shared,
};

/// The SDKs continue it with the namespace, and with a key that the workers of one client share.
const CONTROL_QUEUE_PREFIX: &str = "temporal-sys/worker-commands/";
/// This SDK stops polling its control queue when its workers begin to shut down, or are suspended.
const JAVA_SDK: &str = "temporal-java";
/// This SDK stops polling it when its workers have stopped waiting for their tasks, which by default
/// they do at once.
const GO_SDK: &str = "temporal-go";

/// The lease on a workflow task, for a call that names this control queue or none.
pub(crate) fn on_workflow_task(scope: &Scope, control_queue: &str) -> Option<Lease> {
    requested(scope, control_queue).filter(|_| scope.call.client.name != JAVA_SDK)
}

/// The lease on activities of these task queues.
///
/// An official SDK does not report that an attempt awaits a completion by token, so that attempt
/// would be retried when its worker ends. Only the user knows whether that can happen.
pub(crate) fn on_activities<'a>(
    scope: &Scope,
    control_queue: &str,
    queues: impl IntoIterator<Item = &'a str>,
) -> Option<Lease> {
    let is_enabled = |queue: &str| {
        let dynamic = &scope.call.shared.dynamic;
        let api = dynamic.of_queue(&scope.namespace.name, queue, TaskQueueType::Activity);
        api.retries_activities_of_dead_workers
    };
    requested(scope, control_queue)
        .filter(|lease| !lease.is_of_official_sdk() || queues.into_iter().all(is_enabled))
}

fn requested(scope: &Scope, control_queue: &str) -> Option<Lease> {
    let lease = match label(scope) {
        Some(LeaseLabel { worker, call }) => Lease::reported(worker, call),
        None => {
            let is_proven = scope.call.metadata.contains_key(LEASE_PROVEN);
            Lease::of_official_sdk(id_of_control_queue(control_queue)?, is_proven)
        }
    };
    let shared = &scope.call.shared;
    (has_leases(&shared.backend) && shared.api(&scope.namespace.name).worker_heartbeats)
        .then_some(lease)
}

/// On a clock that skips, the silence of a worker has no length.
fn has_leases(backend: &Backend) -> bool {
    backend.node.time_skipping().is_none()
}

fn label(scope: &Scope) -> Option<LeaseLabel> {
    LeaseLabel::parse(scope.call.metadata.get(LEASE_HEADER)?.to_str().ok()?)
}

fn id_of_control_queue(name: &str) -> Option<u64> {
    name.starts_with(CONTROL_QUEUE_PREFIX).then(|| xxh3_64(name.as_bytes()))
}

fn worker(scope: &Scope, id: u64) -> WorkerKey {
    WorkerKey { namespace_id: scope.namespace.id.clone(), id }
}

fn local(shared: &Shared) -> &LocalLeases {
    shared.backend.workers.leases()
}

/// The value of [`LEASE_HEADER`] in the response to a successful call, which shows the Rust SDK
/// that its renewals arrive.
pub(crate) fn confirmation(
    backend: &Backend,
    operation: &str,
    headers: &HeaderMap,
) -> Option<HeaderValue> {
    let is_confirmed = operation == "RecordWorkerHeartbeat" && has_leases(backend);
    is_confirmed.then(|| headers.get(LEASE_HEADER).cloned()).flatten()
}

/// The effect of a call on the leases of its worker.
pub(crate) enum Effect {
    None,
    /// The call is only a renewal, and has this response.
    Renewed(CallResult),
    Poll(OpenPoll),
}

/// Accounts for a call that a worker has sent to this node. That precedes admission, because a
/// worker whose calls are queued or throttled is alive.
pub(crate) fn observe(scope: &mut Scope, request: &dyn ApiRequest) -> Effect {
    let Some(call) = request.worker_call().filter(|_| !scope.call.forwarded) else {
        return Effect::None;
    };
    if let WorkerCall::TaskPoll { control_queue, .. } | WorkerCall::Completion { control_queue } =
        call
        && let Some(id) = id_of_control_queue(control_queue)
        && local(&scope.call.shared).renew(worker(scope, id), Renewal::Incidental)
    {
        scope.call.metadata.insert(LEASE_PROVEN, MetadataValue::from_static("1"));
    }

    let scope = &*scope;
    let leases = local(&scope.call.shared);
    let open = |group, worker: WorkerKey| {
        Effect::Poll(OpenPoll {
            recall: leases.recall_signal(group, &worker),
            delivery_slot: scope.call.delivery_slot.clone(),
            renews: matches!(group, PollGroup::Control)
                .then(|| (scope.call.shared.clone(), worker)),
        })
    };
    let unnamed = |identity: &str| worker(scope, xxh3_64(identity.as_bytes()));

    match call {
        WorkerCall::Heartbeat(heartbeats) => {
            let Some(label) = label(scope) else { return Effect::None };
            let renewal = report(heartbeats).map_or(Renewal::Plain, Renewal::Report);
            leases.renew(worker(scope, label.worker), renewal);
            // No leader can read the renewals of a node that is cut off.
            let partitioned = scope.call.shared.backend.node.partitioned().now_or_never();
            Effect::Renewed(partitioned.map_or(Ok(Bytes::new()), |()| Err(route::partitioned())))
        }
        WorkerCall::TaskPoll { control_queue, identity } => {
            match label(scope).map(|it| it.worker).or_else(|| id_of_control_queue(control_queue)) {
                Some(id) => open(PollGroup::Tasks, worker(scope, id)),
                None => open(PollGroup::Unnamed, unnamed(identity)),
            }
        }
        WorkerCall::NexusPoll { queue, identity } => {
            let Some(id) = id_of_control_queue(queue) else { return Effect::None };
            let worker = worker(scope, id);
            // The polls that are open lack the proof, or even the name of the control queue.
            if !leases.renew(worker.clone(), Renewal::Plain) {
                leases.recall(PollGroup::Tasks, &worker);
                leases.recall(PollGroup::Unnamed, &unnamed(identity));
            }
            open(PollGroup::Control, worker)
        }
        WorkerCall::Completion { .. } => Effect::None,
    }
}

fn report(heartbeats: &[WorkerHeartbeat]) -> Option<Report> {
    let LeaseReport { next, held, unanswered } =
        LeaseReport::decode(heartbeats.first()?.unknown_fields.as_slice()).ok()?;
    (held.len().max(unanswered.len()) <= REPORTED_CALLS_MAX)
        .then(|| Report::new(next, held, unanswered))
}

/// A poll that can be recalled.
pub(crate) struct OpenPoll {
    recall: Arc<Notify>,
    delivery_slot: Option<DeliverySlot>,
    /// Set if it polls a control queue.
    renews: Option<(Arc<Shared>, WorkerKey)>,
}

impl OpenPoll {
    pub(crate) async fn run(self, poll: Pin<&mut impl Future<Output = CallResult>>) -> CallResult {
        let response = tokio::select! {
            biased;
            response = poll => response,
            () = self.recall.notified() => {
                // A task may have been started for it already.
                if let Some(slot) = &self.delivery_slot {
                    slot.abandon();
                }
                Ok(Bytes::new())
            }
        };

        if let (Err(_), Some((shared, worker))) = (&response, self.renews) {
            local(&shared).fail_poll(&worker);
        }
        response
    }
}

/// Waives the leases of a worker that stops polling its control queue. The tasks that it still
/// holds then await their completion by token, or are about to finish. Only the Go SDK may have
/// abandoned them, so its leases lapse.
pub(crate) fn observe_shutdown(scope: &Scope, request: &ShutdownWorkerRequest) {
    let of_java = || {
        let heartbeat = request.worker_heartbeat.as_ref()?;
        let host = heartbeat.host_info.as_ref().filter(|_| scope.call.client.name == JAVA_SDK)?;
        let (namespace, key) = (&scope.namespace.name, &host.worker_grouping_key);
        id_of_control_queue(&format!("{CONTROL_QUEUE_PREFIX}{namespace}/{key}"))
    };
    if let Some(id) = id_of_control_queue(&request.task_queue).or_else(of_java) {
        let (leases, worker) = (local(&scope.call.shared), worker(scope, id));
        if scope.call.client.name != GO_SDK {
            leases.renew(worker.clone(), Renewal::Waiver);
        }
        leases.recall(PollGroup::Control, &worker);
        // A worker whose client is replaced polls on, with the name of another control queue.
        leases.recall(PollGroup::Tasks, &worker);
    }
}

/// The key by which `ShutdownWorker` completes the polls of a queue.
///
/// The SDKs on Temporal's Core poll the control queue with the instance key of their first worker.
/// That poll has to go on while this worker finishes its tasks, and for the other workers.
pub(crate) fn shutdown_key(scope: &Scope, queue: &str, instance_key: &str) -> String {
    let is_shared = queue.starts_with(CONTROL_QUEUE_PREFIX)
        && !instance_key.is_empty()
        && ON_CORE.contains(&scope.call.client.name.as_str());
    if is_shared { format!("{instance_key}/control") } else { instance_key.to_owned() }
}
