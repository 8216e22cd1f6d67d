"""A valid request for each method. A case prepares what its request needs, under the id `t.id`, and returns its fields.

A labelled case covers only the fields whose paths match its pattern. The method's other case covers the rest.
"""

import dataclasses
import typing

from . import api
from .node import DAY
from .values import EACH, JSON, NUMBERS, VALID

CASES = {}


@dataclasses.dataclass
class Case:
    method: str
    prepare: typing.Callable
    only: str = ""
    # The server does not implement the method, or no tenant may call it.
    is_rejected: bool = False


def case(methods, prepare=lambda t: {}, label="", only="", is_rejected=False, **fields):
    for method in methods.split():
        name = f"{method}-{label}" if label else method
        CASES[name] = Case(method, lambda t: prepare(t) | fields, only, is_rejected)


def after(method, prepare, **fields):
    """A preparation that also calls `method`, with the fields of `prepare`."""

    def both(t):
        t.call(method, **(prepared := prepare(t)), **fields)
        return prepared

    return both


def queue(t):
    return {"task_queue": {"name": t.id}}


# Workflows.

FAILURE = {"application_failure_info": {}}
PRIORITY = {"workflow_execution_options": {"priority": {"priority_key": 2}}}
OPTIONS = PRIORITY | {"update_mask": {"paths": ["priority", "versioning_override"]}}


def start(t):
    return queue(t) | {"workflow_id": t.id, "workflow_type": {"name": "W"}, "workflow_task_timeout": {"seconds": 120}}


def started(t):
    t.call("StartWorkflowExecution", **start(t))
    return {"workflow_id": t.id}


def execution(t):
    return {"execution": started(t)}


def workflow(t):
    return {"workflow_execution": started(t)}


def poll(t, kind="Workflow"):
    return {"task_token": t.call(f"Poll{kind}TaskQueue", **queue(t)).task_token}


def task(t):
    started(t)
    return poll(t)


def idle(t, *commands):
    t.call("RespondWorkflowTaskCompleted", **task(t), commands=commands)
    return {"workflow_id": t.id}


def query(t):
    return {"execution": idle(t), "query": {"query_type": "q"}}


def query_task(t):
    t.leave_waiting("QueryWorkflow", **query(t))
    return poll(t)


def update(t):
    request = {"meta": {"update_id": t.id}, "input": {"name": "u"}, "request_id": "r"}
    return {"workflow_execution": {"workflow_id": t.id}, "request": request, "wait_policy": {"lifecycle_stage": 2}}


def update_with_start(t):
    namespace = {"namespace": t.namespace}
    return {"operations": [{"start_workflow": start(t) | namespace}, {"update_workflow": update(t) | namespace}]}


def update_task(t, *kinds):
    idle(t)
    t.leave_waiting("UpdateWorkflowExecution", **update(t))
    bodies = {
        "Acceptance": {"accepted_request_message_id": f"{t.id}/request", "accepted_request_sequencing_event_id": 1},
        "Rejection": {"rejected_request_message_id": f"{t.id}/request", "failure": FAILURE},
        "Response": {"meta": {"update_id": t.id}, "outcome": {"success": {}}},
    }
    messages, pool = [], t.node.methods["GetSystemInfo"].input_type.file.pool
    for kind in kinds:
        body = api.new(pool.FindMessageTypeByName(f"temporal.api.update.v1.{kind}"), **bodies[kind])
        packed = {"type_url": f"type.googleapis.com/{body.DESCRIPTOR.full_name}", "value": body.SerializeToString()}
        messages.append({"id": t.id, "protocol_instance_id": t.id, "body": packed})
    token = poll(t)
    for message in messages[:-1]:
        t.call("RespondWorkflowTaskCompleted", **token, messages=[message], force_create_new_workflow_task=True)
        token = poll(t)
    return token | {"messages": messages[-1:]}


def accepted_update(t):
    t.call("RespondWorkflowTaskCompleted", **update_task(t, "Acceptance"))
    return {"update_ref": {"workflow_execution": {"workflow_id": t.id}, "update_id": t.id}}


case("StartWorkflowExecution", start)
case("SignalWithStartWorkflowExecution", start, signal_name="s")
case("SignalWorkflowExecution", workflow, signal_name="s")
case("RequestCancelWorkflowExecution TerminateWorkflowExecution DeleteWorkflowExecution", workflow)
case("DescribeWorkflowExecution ResetStickyTaskQueue", execution)
case("GetWorkflowExecutionHistory GetWorkflowExecutionHistoryReverse", execution)
case("PollWorkflowExecutionTimeSkipping", workflow, fast_forward_id="f")
case("UpdateWorkflowExecutionOptions", workflow, **OPTIONS)
case("PauseWorkflowExecution", started)
case("UnpauseWorkflowExecution", after("PauseWorkflowExecution", started))
case(
    "ResetWorkflowExecution",
    lambda t: {"workflow_execution": idle(t)},
    workflow_task_finish_event_id=4,
    post_reset_operations=[{"update_workflow_options": OPTIONS}],
)
case("PollWorkflowTaskQueue", lambda t: started(t) and queue(t))
case("RespondWorkflowTaskFailed", task, cause="WORKFLOW_TASK_FAILED_CAUSE_WORKFLOW_WORKER_UNHANDLED_FAILURE")
case("RespondQueryTaskCompleted", query_task, completed_type="QUERY_RESULT_TYPE_ANSWERED")
case("PollWorkflowExecutionUpdate", accepted_update)

case("ReplayWorkflow", started, deployment_name="d", build_id="1")

# These wait for a worker, so they are sent with `answer` beside them.
case("QueryWorkflow", query)
case("UpdateWorkflowExecution", lambda t: idle(t) and update(t))
case("ExecuteMultiOperation", update_with_start)
ANSWERED = ("QueryWorkflow", "UpdateWorkflowExecution", "ExecuteMultiOperation")


def answer(t, task):
    """Answers the query of a workflow task, or accepts its update."""
    if task.HasField("query"):
        return t.call("RespondQueryTaskCompleted", task_token=task.task_token, completed_type=1)
    for message in task.messages:
        kind = message.DESCRIPTOR.file.pool.FindMessageTypeByName("temporal.api.update.v1.Acceptance")
        message.body.Pack(api.new(kind, accepted_request_message_id=message.id, accepted_request_sequencing_event_id=1))
        message.id = "m"
    t.call("RespondWorkflowTaskCompleted", task_token=task.task_token, messages=task.messages)


# Commands.

ACTIVITY = {"activity_type": {"name": "A"}, "start_to_close_timeout": DAY}
OPERATION = {"endpoint": "end", "service": "s", "operation": "o", "schedule_to_close_timeout": DAY}
COMMANDS = {
    "schedule_activity_task": ACTIVITY | {"activity_id": EACH, "task_queue": {"name": "q"}},
    "start_timer": {"timer_id": EACH, "start_to_fire_timeout": DAY},
    "complete_workflow_execution": {},
    "fail_workflow_execution": {"failure": FAILURE},
    "cancel_workflow_execution": {},
    "continue_as_new_workflow_execution": {},
    "request_cancel_external_workflow_execution": {"workflow_id": EACH},
    "signal_external_workflow_execution": {"execution": {"workflow_id": EACH}, "signal_name": "s"},
    "start_child_workflow_execution": {"workflow_id": EACH, "workflow_type": {"name": "W"}},
    "record_marker": {"marker_name": "m"},
    "upsert_workflow_search_attributes": {"search_attributes": VALID["SearchAttributes"]},
    "modify_workflow_properties": {"upserted_memo": {"fields": {EACH: JSON}}},
    "schedule_nexus_operation": OPERATION,
}


def command(kind, **attributes):
    attributes = COMMANDS.get(kind, {}) | attributes
    return {"command_type": f"COMMAND_TYPE_{kind.upper()}", f"{kind}_command_attributes": attributes}


def second_task(t, first_command, second_command):
    t.call("RespondWorkflowTaskCompleted", **task(t), commands=[first_command], force_create_new_workflow_task=True)
    return poll(t) | {"commands": [second_command]}


def command_case(kind, prepare, **fields):
    case("RespondWorkflowTaskCompleted", prepare, kind, rf"commands(\[|\.{kind}_command)", **fields)


case("RespondWorkflowTaskCompleted", task, commands=[command("start_timer")])
case(
    "RespondWorkflowTaskCompleted",
    task,
    "page",
    r"commands(\[|\.record_marker_command_attributes\.details)",
    commands=[command("record_marker")],
    intermediate_page=True,
)
for kind in COMMANDS:
    command_case(kind, task, commands=[command(kind)])
command_case(
    "cancel_timer",
    lambda t: second_task(t, command("start_timer", timer_id=t.id), command("cancel_timer", timer_id=t.id)),
)
for kind in ("activity_task", "nexus_operation"):
    commands = command(f"schedule_{kind}"), command(f"request_cancel_{kind}", scheduled_event_id=5)
    command_case(f"request_cancel_{kind}", lambda t, commands=commands: second_task(t, *commands))
command_case(
    "protocol_message",
    lambda t: update_task(t, "Acceptance") | {"commands": [command("protocol_message", message_id=t.id)]},
)
for kinds in (["Acceptance"], ["Rejection"], ["Acceptance", "Response"]):
    case("RespondWorkflowTaskCompleted", lambda t, kinds=kinds: update_task(t, *kinds), kinds[-1].lower(), "messages")

# Activities, of a workflow and standalone.

ACTIVITY_OPTIONS = {
    "activity_options": {"task_queue": {"name": "q"}, "retry_policy": {}, "priority": {}},
    "update_mask": {"paths": ["task_queue.name", "retry_policy", "priority"]},
}


def activity(t):
    return idle(t, command("schedule_activity_task", activity_id=t.id, **queue(t))) | {"activity_id": t.id}


def standalone(t):
    t.call("StartActivityExecution", activity_id=t.id, **ACTIVITY, **queue(t))
    return {"activity_id": t.id}


def selected_activity(t):
    return activity(t) and {"execution": {"workflow_id": t.id}, "id": t.id}


def cancel(t, ids):
    if "workflow_id" not in ids:
        return t.call("RequestCancelActivityExecution", **ids)
    t.call("SignalWorkflowExecution", workflow_execution={"workflow_id": t.id}, signal_name="s")
    commands = [command("request_cancel_activity_task", scheduled_event_id=5)]
    t.call("RespondWorkflowTaskCompleted", **poll(t), commands=commands)


def attempt(schedule, by_id, is_cancelled=False):
    def prepare(t):
        ids, token = schedule(t), poll(t, "Activity")
        if is_cancelled:
            cancel(t, ids)
        return ids if by_id else token

    return prepare


for label, schedule in (("", activity), ("standalone", standalone)):
    for by_id in ("", "ById"):
        case(f"RecordActivityTaskHeartbeat{by_id} RespondActivityTaskCompleted{by_id}", attempt(schedule, by_id), label)
        case(f"RespondActivityTaskFailed{by_id}", attempt(schedule, by_id), label, failure=FAILURE)
        case(f"RespondActivityTaskCanceled{by_id}", attempt(schedule, by_id, is_cancelled=True), label)
    case("PollActivityTaskQueue", lambda t, schedule=schedule: schedule(t) and queue(t), label)
    case("PauseActivityExecution ResetActivityExecution", schedule, label)
    case("UnpauseActivityExecution", after("PauseActivityExecution", schedule), label)
    case("UpdateActivityExecutionOptions", schedule, label, **ACTIVITY_OPTIONS)
case("PauseActivity UnpauseActivity ResetActivity", selected_activity)
case("UpdateActivityOptions", selected_activity, **ACTIVITY_OPTIONS)
case("StartActivityExecution", lambda t: queue(t) | {"activity_id": t.id}, **ACTIVITY)
case("DescribeActivityExecution RequestCancelActivityExecution", standalone)
case("TerminateActivityExecution DeleteActivityExecution", standalone)
case("PollActivityExecution", after("TerminateActivityExecution", standalone))

# Nexus.


def operation(t):
    name, target = f"end-{next(NUMBERS)}", {"worker": {"namespace": t.namespace, "task_queue": t.id}}
    t.node.administrator.call("CreateNexusEndpoint", spec={"name": name, "target": target})
    t.call("StartNexusOperationExecution", operation_id=t.id, **OPERATION | {"endpoint": name})
    return {"operation_id": t.id}


def nexus_task(t):
    return operation(t) and poll(t, "Nexus")


# These calls return before their result is stored.
NEXUS_RESPONSES = ("RespondNexusTaskCompleted", "RespondNexusTaskFailed")
OPERATION_SCHEDULED = 1


def has_completed_attempt(t, operation_id):
    info = t.call("DescribeNexusOperationExecution", operation_id=operation_id).info
    return info.state != OPERATION_SCHEDULED or info.HasField("last_attempt_complete_time")


case("StartNexusOperationExecution", lambda t: {"operation_id": t.id}, **OPERATION)
case("DescribeNexusOperationExecution RequestCancelNexusOperationExecution", operation)
case("TerminateNexusOperationExecution DeleteNexusOperationExecution", operation)
case("PollNexusOperationExecution", after("TerminateNexusOperationExecution", operation))
case("PollNexusTaskQueue", lambda t: operation(t) and queue(t))
case("RespondNexusTaskCompleted", nexus_task, response={"start_operation": {"async_success": {"operation_token": "t"}}})
case("RespondNexusTaskFailed", nexus_task, error={"error_type": "BAD_REQUEST", "failure": {"message": "m"}})
case(
    "RespondNexusTaskFailed",
    nexus_task,
    "failure",
    "failure",
    failure={"nexus_handler_failure_info": {"type": "BAD_REQUEST"}},
)

# Task queues and workers.

QUEUE_CONFIG = {"task_queue_type": 2, "set_fairness_weight_overrides": {EACH: 2}}


def worker(t):
    t.call("RecordWorkerHeartbeat", worker_heartbeat=[{"worker_instance_key": t.id}])
    return {"worker_instance_key": t.id}


case("DescribeTaskQueue ListTaskQueuePartitions", queue)
case("UpdateTaskQueueConfig", lambda t: {"task_queue": t.id}, **QUEUE_CONFIG)
case("RecordWorkerHeartbeat")
case(
    "RecordWorkerHeartbeat",
    label="shutdown",
    worker_heartbeat=[{"worker_instance_key": EACH, "status": "WORKER_STATUS_SHUTDOWN"}],
)
case("DescribeWorker", worker)
case("ShutdownWorker", lambda t: worker(t) | {"sticky_task_queue": t.id, "task_queue": t.id})

# Batches.

BATCHES = {
    "signal": {"signal": "s"},
    "reset": {"options": {"first_workflow_task": {}}, "post_reset_operations": [{"update_workflow_options": OPTIONS}]},
    "update_workflow_options": OPTIONS,
    "unpause_activities": {"type": "A"},
    "reset_activities": {"type": "A"},
    "update_activity_options": ACTIVITY_OPTIONS | {"type": "A"},
}


def batch(t):
    return {"job_id": t.id, "reason": "r", "max_operations_per_second": 0.001}


def batch_by_query(t):
    return idle(t) and batch(t) | {"visibility_query": "TaskQueue != 'none'"}


def running_batch(t):
    targets = [{"workflow_id": it} for it in "abc"]
    t.call("StartBatchOperation", **batch(t), executions=targets, termination_operation={})
    return {"job_id": t.id}


case("StartBatchOperation", batch_by_query, termination_operation={})
for name, target in (("executions", {"workflow_id": EACH}), ("target_executions", {"type": 1, "business_id": EACH})):
    case("StartBatchOperation", batch, name, name, termination_operation={}, **{name: [target]})
for kind, fields in BATCHES.items():
    case("StartBatchOperation", batch_by_query, kind, f"{kind}_operation", **{f"{kind}_operation": fields})
case("DescribeBatchOperation", running_batch)
case("StopBatchOperation", running_batch, reason="r")

# Schedules and deployments.


def new_schedule(t):
    action = {"start_workflow": start(t) | {"workflow_id": "scheduled"}}
    return {"schedule_id": t.id, "schedule": {"action": action, "state": {"paused": True}}}


def stored_schedule(t):
    t.call("CreateSchedule", **new_schedule(t))
    return {"schedule_id": t.id}


def deployment(t):
    t.call("CreateWorkerDeployment", deployment_name=t.id)
    return {"deployment_name": t.id}


def new_version(t):
    return {"deployment_version": deployment(t) | {"build_id": t.id}}


version = after("CreateWorkerDeploymentVersion", new_version)

case("CreateSchedule", new_schedule)
case("UpdateSchedule", after("CreateSchedule", new_schedule))
case("DescribeSchedule DeleteSchedule", stored_schedule)
case("PatchSchedule", stored_schedule, patch={})
case("ListScheduleMatchingTimes", stored_schedule, start_time={}, end_time=DAY)
case("CreateWorkerDeployment", lambda t: {"deployment_name": t.id})
case("DescribeWorkerDeployment DeleteWorkerDeployment", deployment)
case("SetWorkerDeploymentManager", deployment, manager_identity="m")
case("CreateWorkerDeploymentVersion", new_version)
case("DescribeWorkerDeploymentVersion DeleteWorkerDeploymentVersion", version)
case("UpdateWorkerDeploymentVersionMetadata", version, upsert_entries={EACH: {}})
case(
    "SetWorkerDeploymentCurrentVersion SetWorkerDeploymentRampingVersion",
    lambda t: version(t)["deployment_version"],
    allow_no_pollers=True,
)

# Namespaces, lists, and the rest.


def attribute(t):
    t.call("AddSearchAttributes", search_attributes={t.id: 2})
    return {"search_attributes": [t.id]}


def event_log(t):
    t.call("UpdateEventLog", retention=DAY)
    return started(t) and {}


def soft_deleted(t):
    t.call("SoftDeleteNamespace")
    return {}


case("AddSearchAttributes", search_attributes={EACH: 2})
case("RemoveSearchAttributes", attribute)
case("UpdateEventLog", retention=DAY)
case("GetTop")
case("ReadEvents StreamEvents", event_log)
case("ExplainWorkflow", started)
case("ListProblems GetUsage ListLargestHistories ListConcurrencyLimits")
case("RestoreNamespace", soft_deleted)
case("DescribeNamespaceRestore", after("RestoreNamespace", soft_deleted))
case(
    """
    DescribeNamespace ListNamespaces UpdateNamespace DeprecateNamespace DeleteNamespace SoftDeleteNamespace
    ListSearchAttributes GetSearchAttributes GetSystemInfo GetClusterInfo Check Watch
    ListWorkflowExecutions ScanWorkflowExecutions ListOpenWorkflowExecutions ListClosedWorkflowExecutions
    CountWorkflowExecutions ListActivityExecutions CountActivityExecutions ListNexusOperationExecutions
    CountNexusOperationExecutions ListSchedules CountSchedules ListWorkers CountWorkers ListBatchOperations
    ListWorkerDeployments
    """
)
case(
    """
    RegisterNamespace ListClusters AddOrUpdateRemoteCluster RemoveRemoteCluster GetTimeSeries
    CreateNexusEndpoint UpdateNexusEndpoint DeleteNexusEndpoint GetNexusEndpoint ListNexusEndpoints
    LockTimeSkipping UnlockTimeSkipping Sleep SleepUntil UnlockTimeSkippingWithSleep GetCurrentTime
    CreateWorkflowRule DescribeWorkflowRule DeleteWorkflowRule ListWorkflowRules TriggerWorkflowRule
    FetchWorkerConfig UpdateWorkerConfig ListArchivedWorkflowExecutions GetWorkerTaskReachability
    UpdateWorkerBuildIdCompatibility GetWorkerBuildIdCompatibility UpdateWorkerVersioningRules GetWorkerVersioningRules
    DescribeDeployment ListDeployments GetDeploymentReachability GetCurrentDeployment SetCurrentDeployment
    ValidateWorkerDeploymentVersionComputeConfig UpdateWorkerDeploymentVersionComputeConfig
    """,
    is_rejected=True,
)
