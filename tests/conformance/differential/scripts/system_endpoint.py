"""The system Nexus endpoint: signal-with-start from a workflow."""

from google.protobuf.json_format import MessageToJson
from harness import wire

from ..case import script
from ..commands import complete_workflow, payload, payloads
from ..nexus import schedule_operation

SERVICE = "temporal.api.workflowservice.v1.WorkflowService"
OPERATION = "SignalWithStartWorkflowExecution"


def signal_with_start(t, command=(), as_json=False, **fields):
    """The command, with the request as SDKs write it."""
    fields = {
        "workflow_id": t.other("target"),
        "workflow_type": {"name": "probe"},
        "task_queue": {"name": t.queue_of("target")},
        "signal_name": "go",
        "signal_input": payloads("in"),
        **fields,
    }
    request = wire.METHODS.request(OPERATION, fields)
    metadata = {
        "encoding": b"json/protobuf" if as_json else b"binary/protobuf",
        "messageType": request.DESCRIPTOR.full_name.encode(),
    }
    data = MessageToJson(request, indent=None).encode() if as_json else request.SerializeToString()
    usual = {"service": SERVICE, "operation": OPERATION, "input": {"metadata": metadata, "data": data}}
    return schedule_operation(t, endpoint="__temporal_system", **usual | dict(command))


@script
def starts_and_then_signals(t):
    """The first operation starts the workflow, the second only signals it. Events on both sides link to each other."""
    t.start()
    for count in (1, 2):
        t.step(signal_with_start(t, as_json=count == 2))
        t.until_event("NEXUS_OPERATION_COMPLETED", count)
    t.history(t.other("target"))
    t.terminate(t.other("target"))
    t.step(complete_workflow())


@script
def id_is_taken(t):
    """A start that the workflow id policy rejects fails the operation."""
    t.start(t.other("target"), task_queue={"name": t.queue_of("target")})
    t.terminate(t.other("target"))
    t.start()
    t.step(signal_with_start(t, workflow_id_reuse_policy="WORKFLOW_ID_REUSE_POLICY_REJECT_DUPLICATE"))
    t.until_event("NEXUS_OPERATION_FAILED")


@script
def rejected(t):
    """An invalid request fails the workflow task. Other namespaces cannot be addressed."""
    commands = [
        signal_with_start(t, namespace="temporal-system"),
        signal_with_start(t, request_id="mine"),
        signal_with_start(t, links=[{"batch_job": {"job_id": "j"}}]),
        signal_with_start(t, signal_name=""),
        signal_with_start(t, workflow_id=""),
        signal_with_start(t, workflow_id_conflict_policy="WORKFLOW_ID_CONFLICT_POLICY_FAIL"),
        signal_with_start(t, search_attributes={"indexed_fields": {"Unknown": payload("x")}}),
        signal_with_start(t, {"service": "other"}),
        signal_with_start(t, {"operation": "other"}),
        signal_with_start(t, {"nexus_header": {"a": "b"}}),
        signal_with_start(t, {"input": None}),
    ]
    for number, command in enumerate(commands):
        name = t.other(str(number))
        t.quiet("StartWorkflowExecution", workflow_id=name, workflow_type={"name": "probe"}, task_queue={"name": name})
        t.complete(t.quiet("PollWorkflowTaskQueue", task_queue={"name": name}), command)
        t.quiet("TerminateWorkflowExecution", workflow_execution={"workflow_id": name})


@script(by_default=True)
def switched_off(t):
    """With the feature disabled, the workflow task completion is rejected."""
    t.start()
    t.step(signal_with_start(t))
