//! The methods that are served, each with the role that it needs. Every other method of the API is answered
//! UNIMPLEMENTED, which clients take for an older server.

use std::{collections::HashMap, future::Future, sync::LazyLock};

use everlog_engine::base::access::Role;

use super::{
    Method,
    admission::{ApiRequest, NamespaceRequest, admit, authorize, authorize_in},
};
use crate::{
    auth::Need,
    call::{Answer, Call, Scope},
    grpc::wire,
    methods::{
        activity, activity_execution, activity_operations, batch, deployment, describe, event_log, history,
        namespace, nexus_endpoint, nexus_operation, nexus_task, off, older_versioning, operator, pause, poll,
        query, reset, schedule, start, system, task_queue, test_service, time_skipping, update,
        update_with_start, visibility, worker, workflow, workflow_task,
    },
};
use everlog_common::audit::on_behalf;

pub(super) fn find(path: &str) -> Option<&'static Method> {
    BY_PATH.get(path).copied()
}

static BY_PATH: LazyLock<HashMap<&'static str, &'static Method>> =
    LazyLock::new(|| METHODS.iter().map(|method| (method.path, method)).collect());

/// A call about a namespace: decoded, admitted, handled.
async fn scoped<R: ApiRequest, Handled: Future<Output = Answer> + Send>(
    call: Call,
    handler: impl FnOnce(Scope, R) -> Handled + Send,
) -> Answer {
    let request = R::decode(call.message.clone()).map_err(|error| wire::malformed(&error))?;
    let attempt = authorize(&call, &request).await?;
    // Dropped with the call, which is what counts it.
    let (scope, _waiting) = admit(call, &request).await?;
    off::check_switches(&scope)?;
    on_behalf(attempt, handler(scope, request)).await
}

/// A call about the server: decoded and handled. It needs its role in the whole cluster.
async fn open<R: prost::Message + Default, Handled: Future<Output = Answer> + Send>(
    call: Call,
    handler: impl FnOnce(Call, R) -> Handled + Send,
) -> Answer {
    unadmitted(call, |_| ("", ""), handler).await
}

/// A call about a namespace itself, which need not exist.
async fn named<R: NamespaceRequest, Handled: Future<Output = Answer> + Send>(
    call: Call,
    handler: impl FnOnce(Call, R) -> Handled + Send,
) -> Answer {
    unadmitted(call, R::name_and_id, handler).await
}

async fn unadmitted<R: prost::Message + Default, Handled: Future<Output = Answer> + Send>(
    call: Call,
    name_and_id: fn(&R) -> (&str, &str),
    handler: impl FnOnce(Call, R) -> Handled + Send,
) -> Answer {
    let request = R::decode(call.message.clone()).map_err(|error| wire::malformed(&error))?;
    let (name, id) = name_and_id(&request);
    let attempt = authorize_in(&call, name, id).await?;
    if !call.forwarded {
        call.client.check()?;
    }
    on_behalf(attempt, handler(call, request)).await
}

const NOTHING: Need = Need::Nothing;
const ANY_ROLE: Need = Need::AnyRole;
const READ: Need = Need::Role(Role::Read);
const WORKER: Need = Need::Role(Role::Worker);
const WRITE: Need = Need::Role(Role::Write);
const ADMIN: Need = Need::Role(Role::Admin);

macro_rules! methods {
    ($($service:literal: $($name:literal => $need:ident $way:ident $handler:path,)*;)*) => {
        static METHODS: &[Method] = &[$($(Method {
            path: concat!("/", $service, "/", $name),
            operation: $name,
            need: $need,
            run: |call| Box::pin($way(call, $handler)),
        }),*),*];
    };
}

methods! {
    "temporal.api.workflowservice.v1.WorkflowService":
        "GetSystemInfo" => NOTHING open system::system_info,
        "GetClusterInfo" => ANY_ROLE open system::cluster_info,
        "RegisterNamespace" => ADMIN named namespace::register,
        "DescribeNamespace" => READ named namespace::describe,
        "ListNamespaces" => ANY_ROLE open namespace::list,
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
        "CreateWorkflowRule" => WRITE scoped off::create_rule,
        "DescribeWorkflowRule" => READ scoped off::describe_rule,
        "DeleteWorkflowRule" => WRITE scoped off::delete_rule,
        "ListWorkflowRules" => READ scoped off::list_rules,
        "TriggerWorkflowRule" => WRITE scoped off::trigger_rule,
        "PollWorkflowExecutionTimeSkipping" => READ scoped time_skipping::poll,
        "FetchWorkerConfig" => READ scoped off::fetch_worker_config,
        "UpdateWorkerConfig" => WRITE scoped off::update_worker_config,
        "ListArchivedWorkflowExecutions" => READ scoped off::list_archived,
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
        "GetSearchAttributes" => ANY_ROLE open operator::get_search_attributes,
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
        "UpdateWorkerBuildIdCompatibility" => WRITE scoped older_versioning::update_sets,
        "GetWorkerBuildIdCompatibility" => READ scoped older_versioning::get_sets,
        "UpdateWorkerVersioningRules" => WRITE scoped older_versioning::update_rules,
        "GetWorkerVersioningRules" => READ scoped older_versioning::get_rules,
        "GetWorkerTaskReachability" => READ scoped older_versioning::task_reachability,
        "DescribeDeployment" => READ scoped older_versioning::describe_deployment,
        "ListDeployments" => READ scoped older_versioning::list_deployments,
        "GetDeploymentReachability" => READ scoped older_versioning::deployment_reachability,
        "GetCurrentDeployment" => READ scoped older_versioning::current_deployment,
        "SetCurrentDeployment" => WRITE scoped older_versioning::set_current_deployment,
    ;
    "temporal.api.operatorservice.v1.OperatorService":
        "ListSearchAttributes" => READ named operator::list_search_attributes,
        "AddSearchAttributes" => ADMIN named operator::add_search_attributes,
        "RemoveSearchAttributes" => ADMIN named operator::remove_search_attributes,
        "ListClusters" => READ open operator::list_clusters,
        "DeleteNamespace" => ADMIN named namespace::delete,
        "AddOrUpdateRemoteCluster" => ADMIN open off::add_remote_cluster,
        "RemoveRemoteCluster" => ADMIN open off::remove_remote_cluster,
        "CreateNexusEndpoint" => ADMIN open nexus_endpoint::create,
        "UpdateNexusEndpoint" => ADMIN open nexus_endpoint::update,
        "DeleteNexusEndpoint" => ADMIN open nexus_endpoint::delete,
        "GetNexusEndpoint" => READ open nexus_endpoint::get,
        "ListNexusEndpoints" => READ open nexus_endpoint::list,
    ;
    "everlog.events.v1.EventService":
        "UpdateEventLog" => ADMIN scoped event_log::update,
        "ReadEvents" => READ scoped event_log::read,
        "StreamEvents" => READ scoped event_log::read,
    ;
    "temporal.api.testservice.v1.TestService":
        "LockTimeSkipping" => ADMIN open test_service::lock,
        "UnlockTimeSkipping" => ADMIN open test_service::unlock,
        "Sleep" => ADMIN open test_service::sleep,
        "SleepUntil" => ADMIN open test_service::sleep_until,
        "UnlockTimeSkippingWithSleep" => ADMIN open test_service::sleep_unlocked,
        "GetCurrentTime" => READ open test_service::current_time,
    ;
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use everlog_proto::PUBLIC_DESCRIPTORS;
    use prost::Message;

    use super::*;

    /// As much of a descriptor set as names methods.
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

    /// All methods of the API, by their paths.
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
    fn every_served_method_is_one_of_the_api() {
        let known = known();
        for method in METHODS {
            assert!(known.contains(method.path), "{}", method.path);
        }
        assert_eq!(BY_PATH.len(), METHODS.len(), "no method is served twice");
        assert!(find("/temporal.api.workflowservice.v1.WorkflowService/StartBatchOperations").is_none());
    }

    const TABLES: &str = include_str!(concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/compatibility.md"));

    /// The methods in the documented table of a service: those in the column of the served, and the others.
    /// The table begins with a line such as "`the.Service`, 4 of 12 methods:".
    fn table(service: &str) -> (String, Vec<String>, Vec<String>) {
        let (_, rest) = TABLES.split_once(&format!("`{service}`, ")).expect("the document has the table");
        let (count, rest) = rest.split_once(':').expect("a count precedes the table");
        let rows = rest.trim_start().lines().take_while(|line| line.starts_with('|')).skip(2);
        let (mut served, mut others) = (Vec::new(), Vec::new());
        for row in rows {
            let cells: Vec<&str> = row.trim_matches('|').split('|').collect();
            let names =
                |cell: &str| cell.split('`').skip(1).step_by(2).map(str::to_owned).collect::<Vec<_>>();
            assert_eq!(cells.len(), 3, "{row}");
            served.extend(names(cells[1]));
            others.extend(names(cells[2]));
        }
        (count.to_owned(), served, others)
    }

    #[test]
    fn the_document_says_which_methods_are_served() {
        for service in [crate::WORKFLOW_SERVICE, crate::OPERATOR_SERVICE, crate::TEST_SERVICE] {
            let (count, served, others) = table(service);
            let path = |name: &String| format!("/{service}/{name}");
            let told: Vec<String> = served.iter().chain(&others).map(path).collect();
            let all: BTreeSet<String> =
                known().into_iter().filter(|path| path.starts_with(&format!("/{service}/"))).collect();
            assert_eq!(told.iter().cloned().collect::<BTreeSet<_>>(), all, "{service}: every method");
            assert_eq!(told.len(), all.len(), "{service}: each method once");
            for name in &served {
                assert!(find(&path(name)).is_some(), "{name} is not served");
            }
            for name in &others {
                assert!(find(&path(name)).is_none(), "{name} is served");
            }
            assert_eq!(count, format!("{} of {} methods", served.len(), all.len()), "{service}");
        }
    }
}
