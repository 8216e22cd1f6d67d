"""The fields that came with Temporal 1.33 are served or rejected. The pinned SDK lacks them, so the messages are built
from the server's own descriptors."""

import pathlib
import uuid

import pytest
from differential import nexus, operations
from google.protobuf import descriptor_pb2, descriptor_pool, message_factory
from harness import wire

DESCRIPTORS = pathlib.Path(__file__).resolve().parents[3] / "proto/generated/public.bin"
POOL = descriptor_pool.DescriptorPool()
for file in descriptor_pb2.FileDescriptorSet.FromString(DESCRIPTORS.read_bytes()).file:
    POOL.Add(file)

HOUR = {"seconds": 3_600}


def message(name):
    return message_factory.GetMessageClass(POOL.FindMessageTypeByName(f"temporal.api.workflowservice.v1.{name}"))


def call(t, method, **fields):
    request = message(f"{method}Request")(namespace="default", **fields).SerializeToString()
    response = wire.finish(t.connection.start(method, request, timeout=60, metadata=wire.SDK_METADATA))
    return message(f"{method}Response").FromString(response.SerializeToString())


def error(t, method, **fields):
    with pytest.raises(wire.Failure) as failure:
        call(t, method, **fields)
    return f"{failure.value.code}: {failure.value.message}"


def new_workflow(t):
    return {"workflow_id": t.id, "workflow_type": {"name": "T"}, "task_queue": {"name": t.id}}


def completion(t, kind, attributes, **fields):
    task = call(t, "PollWorkflowTaskQueue", task_queue={"name": t.id})
    command = {"command_type": f"COMMAND_TYPE_{kind}", f"{attributes}_command_attributes": fields}
    return {"task_token": task.task_token, "commands": [command]}


def schedule_activity(t, **fields):
    fields |= {"activity_id": "a", "activity_type": {"name": "A"}, "task_queue": {"name": t.id}}
    return completion(t, "SCHEDULE_ACTIVITY_TASK", "schedule_activity_task", start_to_close_timeout=HOUR, **fields)


def events(t, workflow_id):
    return call(t, "GetWorkflowExecutionHistory", execution={"workflow_id": workflow_id}).history.events


def test_sessions_are_rejected(t):
    for method in "PollWorkflowTaskQueue", "PollActivityTaskQueue":
        assert "worker sessions" in error(t, method, task_queue={"name": t.id}, session_options={"multi_session": {}})

    call(t, "StartWorkflowExecution", **new_workflow(t))
    commands = schedule_activity(t, session_options={"workflow_session": {}})
    assert "worker sessions" in error(t, "RespondWorkflowTaskCompleted", **commands)


def test_the_cause_of_an_activity_failure(t):
    call(t, "StartWorkflowExecution", **new_workflow(t))
    call(t, "RespondWorkflowTaskCompleted", **schedule_activity(t, retry_policy={"maximum_attempts": 1}))
    call(t, "PollActivityTaskQueue", task_queue={"name": t.id})

    failure = {"failure": {"message": "large", "application_failure_info": {}}, "cause": 1}
    call(t, "RespondActivityTaskFailedById", workflow_id=t.id, activity_id="a", **failure)
    assert events(t, t.id)[-2].activity_task_failed_event_attributes.cause == 1


def test_time_skipping_that_is_not_served(t):
    state = {"time_skipping_state_propagation": {"initial_skip_count": 1}}
    assert error(t, "StartWorkflowExecution", **new_workflow(t), **state).startswith("PermissionDenied")

    schedule = {"schedule_id": t.id, "request_id": "r"}
    patch = {"time_skipping_config": {"enabled": True}}
    assert "--time-skipping" in error(t, "PatchSchedule", **schedule, patch=patch)
    assert "--time-skipping" in error(t, "CreateSchedule", **schedule, initial_patch=patch)


@pytest.mark.parametrize("is_propagated", [True, False])
def test_a_child_inherits_a_fast_forward(t, is_propagated):
    forward = {"id": "f", "duration": HOUR, "enable_fast_forward_propagation": is_propagated}
    skipping = {"enabled": True, "fast_forward_config": forward}
    call(t, "StartWorkflowExecution", **new_workflow(t), time_skipping_config=skipping)
    child = new_workflow(t) | {"workflow_id": f"{t.id}-child", "task_queue": {"name": f"{t.id}-child"}}
    commands = completion(t, "START_CHILD_WORKFLOW_EXECUTION", "start_child_workflow_execution", **child)
    call(t, "RespondWorkflowTaskCompleted", **commands)

    task = call(t, "PollWorkflowTaskQueue", task_queue=child["task_queue"])
    state = task.history.events[0].workflow_execution_started_event_attributes.time_skipping_state_propagation
    target = events(t, t.id)[0].event_time.seconds + HOUR["seconds"]
    assert state.fast_forward_target_time.seconds == (target if is_propagated else 0)


def test_links_of_a_standalone_operation(t):
    operations.begin(t)
    operation = {"operation_id": f"{t.id}-linked", "endpoint": nexus.endpoint_name(t), "service": "s", "operation": "o"}

    def start(name, **fields):
        links = [{"workflow_event": {"namespace": "n", "workflow_id": name, "run_id": str(uuid.uuid4())}}]
        use_existing = "NEXUS_OPERATION_ID_CONFLICT_POLICY_USE_EXISTING"
        call(t, "StartNexusOperationExecution", **operation, links=links, id_conflict_policy=use_existing, **fields)

    start("first")
    start("not-attached")
    start("attached", on_conflict_options={"attach_links": True})
    links = call(t, "DescribeNexusOperationExecution", operation_id=operation["operation_id"]).info.links
    assert [it.workflow_event.workflow_id for it in links] == ["first", "attached"]

    callbacks = [{"nexus": {"url": "http://example.com"}}]
    assert "callbacks are not enabled" in error(t, "StartNexusOperationExecution", **operation, completion_callbacks=callbacks)
