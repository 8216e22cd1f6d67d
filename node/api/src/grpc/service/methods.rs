//! The method table: each served method with its required role, its kind of admission, and its
//! handler. Other methods return `UNIMPLEMENTED`, which clients interpret as an older server.
//!
//! Only decoding and the call of the handler are generic. Admission works on trait objects, so it
//! is compiled once instead of once per method.

use std::{collections::HashMap, future::Future, pin::pin, sync::LazyLock};

use everlog_common::audit::on_behalf;
use everlog_types::access::Role;
use futures::future::BoxFuture;
use prost::Message;
use tonic::Status;

use super::{
    Method,
    scope::{Awaited, NamespaceRequest, admit, admit_across, authorize, authorize_in, resolve},
};
use crate::{
    admission::{reads, request::ApiRequest},
    auth::Requirement,
    call::{Across, Call, CallResult, Scope},
    checks::ids,
    lease::{self, Effect},
    methods::{
        activity, activity_execution, activity_operations, archival, batch, deployment, describe,
        disabled, event_log, history, inspect, legacy_versioning, namespace, nexus_endpoint,
        nexus_operation, nexus_task, operator, pause, poll, query, reset, schedule, start, system,
        task_queue, test_service, time_skipping, update, update_with_start, visibility, worker,
        workflow, workflow_task,
    },
    status,
};

pub(super) fn find(path: &str) -> Option<&'static Method> {
    BY_PATH.get(path).copied()
}

static BY_PATH: LazyLock<HashMap<&'static str, &'static Method>> =
    LazyLock::new(|| METHODS.iter().map(|method| (method.path, method)).collect());

/// The future that serves a call, or the error from decoding its request.
pub(super) type Dispatched = Result<BoxFuture<'static, CallResult>, Status>;

/// A decoded request and its handler, which takes a [`Scope`] or a [`Call`] as its context `C`.
struct Decoded<C, R, F> {
    request: R,
    handler: fn(C, R) -> F,
}

impl<C, R: Message + Default, F> Decoded<C, R, F> {
    fn new(call: &Call, handler: fn(C, R) -> F) -> Result<Box<Self>, Status> {
        let request = R::decode(call.message.clone()).map_err(|error| status::malformed(&error))?;
        Ok(Box::new(Decoded { request, handler }))
    }
}

/// A [`Decoded`] with its types erased.
trait Handler<C>: Send + Sync {
    fn run(self: Box<Self>, context: C) -> BoxFuture<'static, CallResult>;
}

impl<C, R: Send + Sync, F: Future<Output = CallResult> + Send + 'static> Handler<C>
    for Decoded<C, R, F>
{
    fn run(self: Box<Self>, context: C) -> BoxFuture<'static, CallResult> {
        Box::pin((self.handler)(context, self.request))
    }
}

/// A [`Handler`] whose request must be admitted to a namespace first.
trait ScopedHandler: Handler<Scope> {
    fn request(&self) -> &dyn ApiRequest;
}

impl<R: ApiRequest, F: Future<Output = CallResult> + Send + 'static> ScopedHandler
    for Decoded<Scope, R, F>
{
    fn request(&self) -> &dyn ApiRequest {
        &self.request
    }
}

/// Dispatches a call within a namespace.
fn scoped<R: ApiRequest + Message + Default, F: Future<Output = CallResult> + Send + 'static>(
    call: Call,
    handler: fn(Scope, R) -> F,
) -> Dispatched {
    let decoded = Decoded::new(&call, handler)?;
    Ok(run_scoped(call, decoded))
}

/// Dispatches a call about the whole cluster, which needs a cluster-wide role.
fn global<R: Message + Default + 'static, F: Future<Output = CallResult> + Send + 'static>(
    call: Call,
    handler: fn(Call, R) -> F,
) -> Dispatched {
    let decoded = Decoded::new(&call, handler)?;
    Ok(run_unscoped(call, String::new(), String::new(), decoded))
}

/// Dispatches a call about a namespace itself, which need not exist.
fn named<R: NamespaceRequest + 'static, F: Future<Output = CallResult> + Send + 'static>(
    call: Call,
    handler: fn(Call, R) -> F,
) -> Dispatched {
    let decoded = Decoded::new(&call, handler)?;
    let (name, id) = decoded.request.name_and_id();
    Ok(run_unscoped(call, name.to_owned(), id.to_owned(), decoded))
}

/// Dispatches a read of one namespace or, if the request names none, of all that the caller may
/// read.
fn across<R: NamespaceRequest + 'static, F: Future<Output = CallResult> + Send + 'static>(
    call: Call,
    handler: fn(Across, R) -> F,
) -> Dispatched {
    let decoded = Decoded::new(&call, handler)?;
    let name = decoded.request.name_and_id().0.to_owned();
    Ok(Box::pin(async move { decoded.run(admit_across(call, &name).await?).await }))
}

fn run_scoped(call: Call, handler: Box<dyn ScopedHandler>) -> BoxFuture<'static, CallResult> {
    Box::pin(async move {
        let audited = authorize(&call, handler.request()).await?;
        let mut scope = resolve(call, handler.request()).await?;
        let awaited = Awaited::of(&scope, handler.request());
        let open_poll = match lease::observe(&mut scope, handler.request()) {
            Effect::None => None,
            Effect::Renewed(response) => return response,
            Effect::Poll(poll) => Some(poll),
        };

        let outcome = pin!(async {
            let mut permits = admit(&mut scope, handler.request()).await?;
            disabled::check_enabled(&scope)?;

            let running = pin!(async {
                if let Some((source, bytes)) =
                    reads::demand(scope.call.operation, &scope.call.message)
                {
                    scope.reserve(source, bytes).await;
                }
                on_behalf(audited, run_until_revoked(scope, handler)).await
            });
            match permits.seats.take() {
                Some(seats) => seats.hold(running).await,
                None => running.await,
            }
        });
        let outcome = match open_poll {
            Some(poll) => poll.run(outcome).await,
            None => outcome.await,
        };
        outcome.inspect_err(|status| {
            if let Some(awaited) = awaited {
                awaited.failed(status);
            }
        })
    })
}

/// Runs a handler. If the call waits, it ends when its credential is revoked.
fn run_until_revoked(
    scope: Scope,
    handler: Box<dyn ScopedHandler>,
) -> BoxFuture<'static, CallResult> {
    if !(scope.call.caller.is_revocable() && handler.request().waits()) {
        return handler.run(scope);
    }

    let shared = scope.call.shared.clone();
    let caller = scope.call.caller.clone();
    let requirement = scope.call.requirement;
    let namespace = scope.namespace.clone();
    let wait = handler.run(scope);
    Box::pin(
        async move { shared.until_revoked(&caller, requirement, &namespace.name, wait).await? },
    )
}

fn run_unscoped(
    call: Call,
    name: String,
    id: String,
    handler: Box<dyn Handler<Call>>,
) -> BoxFuture<'static, CallResult> {
    Box::pin(async move {
        let audited = authorize_in(&call, &name, &id.as_str().into()).await?;
        if !call.forwarded {
            call.client.check()?;
            ids::check(
                call.path,
                &call.message,
                call.shared.dynamic.settings(&name).limits.id_bytes_max,
            )?;
        }
        on_behalf(audited, handler.run(call)).await
    })
}

const NOTHING: Requirement = Requirement::Nothing;
const ANY_ROLE: Requirement = Requirement::AnyRole;
const READ: Requirement = Requirement::Role(Role::Read);
const WORKER: Requirement = Requirement::Role(Role::Worker);
const WRITE: Requirement = Requirement::Role(Role::Write);
const ADMIN: Requirement = Requirement::Role(Role::Admin);

macro_rules! methods {
    ($($service:literal: $($name:literal => $requirement:ident $dispatch:ident $handler:path,)*;)*) => {
        static METHODS: &[Method] = &[$($(Method {
            path: concat!("/", $service, "/", $name),
            operation: $name,
            requirement: $requirement,
            run: |call| $dispatch(call, $handler),
        },)*)*];
    };
}

methods! {
    "temporal.api.workflowservice.v1.WorkflowService":
        "GetSystemInfo" => NOTHING global system::system_info,
        "GetClusterInfo" => ANY_ROLE global system::cluster_info,
        "RegisterNamespace" => ADMIN named namespace::register,
        "DescribeNamespace" => READ named namespace::describe,
        "ListNamespaces" => ANY_ROLE global namespace::list,
        "UpdateNamespace" => ADMIN named namespace::update,
        "DeprecateNamespace" => ADMIN named namespace::deprecate,
        "StartWorkflowExecution" => WRITE scoped start::start,
        "SignalWithStartWorkflowExecution" => WRITE scoped start::signal_with_start,
        "SignalWorkflowExecution" => WRITE scoped workflow::signal,
        "RequestCancelWorkflowExecution" => WRITE scoped workflow::cancel,
        "TerminateWorkflowExecution" => WRITE scoped workflow::terminate,
        "DeleteWorkflowExecution" => WRITE scoped workflow::delete,
        "ResetStickyTaskQueue" => WORKER scoped workflow::reset_sticky,
        "ResetWorkflowExecution" => WRITE scoped reset::reset,
        "UpdateWorkflowExecutionOptions" => WRITE scoped reset::update_options,
        "QueryWorkflow" => READ scoped query::query,
        "RespondQueryTaskCompleted" => WORKER scoped query::respond,
        "UpdateWorkflowExecution" => WRITE scoped update::update,
        "PollWorkflowExecutionUpdate" => READ scoped update::poll,
        "ExecuteMultiOperation" => WRITE scoped update_with_start::execute,
        "DescribeWorkflowExecution" => READ scoped describe::describe,
        "GetWorkflowExecutionHistory" => READ scoped history::forward,
        "GetWorkflowExecutionHistoryReverse" => READ scoped history::reverse,
        "PollWorkflowTaskQueue" => WORKER scoped poll::workflow_task,
        "PollActivityTaskQueue" => WORKER scoped poll::activity_task,
        "RespondWorkflowTaskCompleted" => WORKER scoped workflow_task::completed,
        "RespondWorkflowTaskFailed" => WORKER scoped workflow_task::failed,
        "RecordActivityTaskHeartbeat" => WORKER scoped activity::heartbeat,
        "RecordActivityTaskHeartbeatById" => WORKER scoped activity::heartbeat_by_id,
        "RespondActivityTaskCompleted" => WORKER scoped activity::completed,
        "RespondActivityTaskCompletedById" => WORKER scoped activity::completed_by_id,
        "RespondActivityTaskFailed" => WORKER scoped activity::failed,
        "RespondActivityTaskFailedById" => WORKER scoped activity::failed_by_id,
        "RespondActivityTaskCanceled" => WORKER scoped activity::canceled,
        "RespondActivityTaskCanceledById" => WORKER scoped activity::canceled_by_id,
        "PauseActivity" => WRITE scoped activity_operations::pause,
        "UnpauseActivity" => WRITE scoped activity_operations::unpause,
        "ResetActivity" => WRITE scoped activity_operations::reset,
        "UpdateActivityOptions" => WRITE scoped activity_operations::update_options,
        "PauseActivityExecution" => WRITE scoped activity_operations::pause_execution,
        "UnpauseActivityExecution" => WRITE scoped activity_operations::unpause_execution,
        "ResetActivityExecution" => WRITE scoped activity_operations::reset_execution,
        "UpdateActivityExecutionOptions" => WRITE scoped activity_operations::update_execution_options,
        "StartActivityExecution" => WRITE scoped activity_execution::start,
        "DescribeActivityExecution" => READ scoped activity_execution::describe,
        "PollActivityExecution" => READ scoped activity_execution::poll,
        "ListActivityExecutions" => READ scoped activity_execution::list,
        "CountActivityExecutions" => READ scoped activity_execution::count,
        "RequestCancelActivityExecution" => WRITE scoped activity_execution::cancel,
        "TerminateActivityExecution" => WRITE scoped activity_execution::terminate,
        "DeleteActivityExecution" => WRITE scoped activity_execution::delete,
        "StartNexusOperationExecution" => WRITE scoped nexus_operation::start,
        "DescribeNexusOperationExecution" => READ scoped nexus_operation::describe,
        "PollNexusOperationExecution" => READ scoped nexus_operation::poll,
        "ListNexusOperationExecutions" => READ scoped nexus_operation::list,
        "CountNexusOperationExecutions" => READ scoped nexus_operation::count,
        "RequestCancelNexusOperationExecution" => WRITE scoped nexus_operation::cancel,
        "TerminateNexusOperationExecution" => WRITE scoped nexus_operation::terminate,
        "DeleteNexusOperationExecution" => WRITE scoped nexus_operation::delete,
        "DescribeTaskQueue" => READ scoped task_queue::describe,
        "UpdateTaskQueueConfig" => WRITE scoped task_queue::configure,
        "ListTaskQueuePartitions" => READ scoped task_queue::partitions,
        "ShutdownWorker" => WORKER scoped task_queue::shutdown_worker,
        "RecordWorkerHeartbeat" => WORKER scoped worker::heartbeat,
        "ListWorkers" => READ scoped worker::list,
        "CountWorkers" => READ scoped worker::count,
        "DescribeWorker" => READ scoped worker::describe,
        "StartBatchOperation" => WRITE scoped batch::start,
        "StopBatchOperation" => WRITE scoped batch::stop,
        "DescribeBatchOperation" => READ scoped batch::describe,
        "ListBatchOperations" => READ scoped batch::list,
        "CreateWorkflowRule" => WRITE scoped disabled::create_rule,
        "DescribeWorkflowRule" => READ scoped disabled::describe_rule,
        "DeleteWorkflowRule" => WRITE scoped disabled::delete_rule,
        "ListWorkflowRules" => READ scoped disabled::list_rules,
        "TriggerWorkflowRule" => WRITE scoped disabled::trigger_rule,
        "PollWorkflowExecutionTimeSkipping" => READ scoped time_skipping::poll,
        "FetchWorkerConfig" => READ scoped disabled::fetch_worker_config,
        "UpdateWorkerConfig" => WRITE scoped disabled::update_worker_config,
        "ListArchivedWorkflowExecutions" => READ scoped archival::list,
        "PauseWorkflowExecution" => WRITE scoped pause::pause,
        "UnpauseWorkflowExecution" => WRITE scoped pause::unpause,
        "ListWorkflowExecutions" => READ scoped visibility::list,
        "ScanWorkflowExecutions" => READ scoped visibility::scan,
        "ListOpenWorkflowExecutions" => READ scoped visibility::list_open,
        "ListClosedWorkflowExecutions" => READ scoped visibility::list_closed,
        "CountWorkflowExecutions" => READ scoped visibility::count,
        "CreateSchedule" => WRITE scoped schedule::create,
        "DescribeSchedule" => READ scoped schedule::describe,
        "UpdateSchedule" => WRITE scoped schedule::update,
        "PatchSchedule" => WRITE scoped schedule::patch,
        "DeleteSchedule" => WRITE scoped schedule::delete,
        "ListSchedules" => READ scoped schedule::list,
        "CountSchedules" => READ scoped schedule::count,
        "ListScheduleMatchingTimes" => READ scoped schedule::matching_times,
        "PollNexusTaskQueue" => WORKER scoped poll::nexus_task,
        "RespondNexusTaskCompleted" => WORKER scoped nexus_task::completed,
        "RespondNexusTaskFailed" => WORKER scoped nexus_task::failed,
        "GetSearchAttributes" => ANY_ROLE global operator::get_search_attributes,
        "CreateWorkerDeployment" => WRITE scoped deployment::create,
        "DescribeWorkerDeployment" => READ scoped deployment::describe,
        "ListWorkerDeployments" => READ scoped deployment::list,
        "DeleteWorkerDeployment" => WRITE scoped deployment::delete,
        "SetWorkerDeploymentManager" => WRITE scoped deployment::set_manager,
        "SetWorkerDeploymentCurrentVersion" => WRITE scoped deployment::set_current,
        "SetWorkerDeploymentRampingVersion" => WRITE scoped deployment::set_ramping,
        "CreateWorkerDeploymentVersion" => WRITE scoped deployment::create_version,
        "DescribeWorkerDeploymentVersion" => READ scoped deployment::describe_version,
        "DeleteWorkerDeploymentVersion" => WRITE scoped deployment::delete_version,
        "UpdateWorkerDeploymentVersionMetadata" => WRITE scoped deployment::update_metadata,
        "UpdateWorkerDeploymentVersionComputeConfig" => WRITE scoped deployment::update_compute,
        "ValidateWorkerDeploymentVersionComputeConfig" => READ scoped deployment::validate_compute,
        "UpdateWorkerBuildIdCompatibility" => WRITE scoped legacy_versioning::update_sets,
        "GetWorkerBuildIdCompatibility" => READ scoped legacy_versioning::get_sets,
        "UpdateWorkerVersioningRules" => WRITE scoped legacy_versioning::update_rules,
        "GetWorkerVersioningRules" => READ scoped legacy_versioning::get_rules,
        "GetWorkerTaskReachability" => READ scoped legacy_versioning::task_reachability,
        "DescribeDeployment" => READ scoped legacy_versioning::describe_deployment,
        "ListDeployments" => READ scoped legacy_versioning::list_deployments,
        "GetDeploymentReachability" => READ scoped legacy_versioning::deployment_reachability,
        "GetCurrentDeployment" => READ scoped legacy_versioning::current_deployment,
        "SetCurrentDeployment" => WRITE scoped legacy_versioning::set_current_deployment,
    ;
    "temporal.api.operatorservice.v1.OperatorService":
        "ListSearchAttributes" => READ named operator::list_search_attributes,
        "AddSearchAttributes" => ADMIN named operator::add_search_attributes,
        "RemoveSearchAttributes" => ADMIN named operator::remove_search_attributes,
        "ListClusters" => READ global operator::list_clusters,
        "DeleteNamespace" => ADMIN named namespace::delete,
        "SoftDeleteNamespace" => ADMIN named namespace::soft_delete,
        "RestoreNamespace" => ADMIN named namespace::restore,
        "DescribeNamespaceRestore" => READ named namespace::describe_restore,
        "AddOrUpdateRemoteCluster" => ADMIN global disabled::add_remote_cluster,
        "RemoveRemoteCluster" => ADMIN global disabled::remove_remote_cluster,
        "CreateNexusEndpoint" => ADMIN global nexus_endpoint::create,
        "UpdateNexusEndpoint" => ADMIN global nexus_endpoint::update,
        "DeleteNexusEndpoint" => ADMIN global nexus_endpoint::delete,
        "GetNexusEndpoint" => READ global nexus_endpoint::get,
        "ListNexusEndpoints" => READ global nexus_endpoint::list,
    ;
    "everlog.events.v1.EventService":
        "UpdateEventLog" => ADMIN scoped event_log::update,
        "ReadEvents" => READ scoped event_log::read,
        "StreamEvents" => READ scoped event_log::read,
    ;
    "everlog.inspect.v1.InspectService":
        "ExplainWorkflow" => ANY_ROLE across inspect::waits::explain,
        "ListProblems" => ANY_ROLE across inspect::waits::problems,
        "ListConcurrencyLimits" => ANY_ROLE across inspect::waits::limits,
        "GetTop" => ANY_ROLE across inspect::load::top,
        "GetTimeSeries" => READ global inspect::load::time_series,
        "GetUsage" => ANY_ROLE across inspect::usage::usage,
        "ListLargestHistories" => ANY_ROLE across inspect::usage::largest_histories,
        "ReplayWorkflow" => READ scoped inspect::replay::replay,
    ;
    "temporal.api.testservice.v1.TestService":
        "LockTimeSkipping" => ADMIN global test_service::lock,
        "UnlockTimeSkipping" => ADMIN global test_service::unlock,
        "Sleep" => ADMIN global test_service::sleep,
        "SleepUntil" => ADMIN global test_service::sleep_until,
        "UnlockTimeSkippingWithSleep" => ADMIN global test_service::sleep_unlocked,
        "GetCurrentTime" => READ global test_service::current_time,
    ;
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use everlog_proto::PUBLIC_DESCRIPTORS;

    use super::*;

    /// The subset of `FileDescriptorSet` that names methods.
    #[derive(Clone, PartialEq, Message)]
    struct Files {
        #[prost(message, repeated, tag = "1")]
        file: Vec<File>,
    }

    #[derive(Clone, PartialEq, Message)]
    struct File {
        #[prost(string, tag = "2")]
        package: String,
        #[prost(message, repeated, tag = "6")]
        service: Vec<Service>,
    }

    #[derive(Clone, PartialEq, Message)]
    struct Service {
        #[prost(string, tag = "1")]
        name: String,
        #[prost(message, repeated, tag = "2")]
        method: Vec<Named>,
    }

    #[derive(Clone, PartialEq, Message)]
    struct Named {
        #[prost(string, tag = "1")]
        name: String,
    }

    /// Returns the paths of all methods of the API.
    fn known() -> BTreeSet<String> {
        let mut known = BTreeSet::new();
        for file in Files::decode(PUBLIC_DESCRIPTORS).unwrap().file {
            for service in file.service {
                for method in service.method {
                    known.insert(format!("/{}.{}/{}", file.package, service.name, method.name));
                }
            }
        }
        known
    }

    #[test]
    fn every_served_method_exists_in_the_api() {
        let known = known();
        for method in METHODS {
            assert!(known.contains(method.path), "{}", method.path);
        }
        assert_eq!(BY_PATH.len(), METHODS.len(), "no method is served twice");
        assert!(
            find("/temporal.api.workflowservice.v1.WorkflowService/StartBatchOperations").is_none()
        );
    }

    const GUIDE: &str =
        include_str!(concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/compatibility.md"));

    /// Returns the count and the paths of the methods that the guide lists for a service. The list
    /// follows a line such as "`the.Service` has 12 methods:".
    fn documented_methods(service: &str) -> (&'static str, Vec<String>) {
        let (_, rest) = GUIDE.split_once(&format!("`{service}` has ")).expect("a list exists");
        let (count, rest) = rest.split_once(" methods:\n\n").expect("a count precedes the list");
        let list = rest.split_once("\n\n").map_or(rest, |(list, _)| list);

        let names = list.split('`').skip(1).step_by(2);
        (count, names.map(|name| format!("/{service}/{name}")).collect())
    }

    #[test]
    fn the_documentation_lists_the_served_methods() {
        for service in [
            crate::proto::WORKFLOW_SERVICE,
            crate::proto::OPERATOR_SERVICE,
            crate::proto::TEST_SERVICE,
        ] {
            let (count, documented) = documented_methods(service);
            let all: BTreeSet<String> = known()
                .into_iter()
                .filter(|path| path.starts_with(&format!("/{service}/")))
                .collect();
            assert_eq!(
                documented.iter().cloned().collect::<BTreeSet<_>>(),
                all,
                "{service}: every method"
            );
            assert_eq!(documented.len(), all.len(), "{service}: each method once");
            for path in &documented {
                assert!(find(path).is_some(), "{path} is not served");
            }
            assert_eq!(count, all.len().to_string(), "{service}");
        }
    }
}
