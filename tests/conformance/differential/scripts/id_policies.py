"""Workflow id conflict and reuse policies: which starts create a run."""

from ..case import script
from ..commands import (
    cancel_workflow,
    complete_workflow,
    continue_as_new,
    fail_workflow,
    payloads,
    seconds,
    start_timer,
)

REUSE = "WORKFLOW_ID_REUSE_POLICY_"
CONFLICT = "WORKFLOW_ID_CONFLICT_POLICY_"


@script
def running(t):
    """A start while the workflow is running, under each conflict policy."""
    t.start()
    t.start()
    t.start(workflow_id_conflict_policy=CONFLICT + "FAIL")
    t.start(workflow_id_conflict_policy=CONFLICT + "USE_EXISTING")
    for reuse in ("ALLOW_DUPLICATE", "ALLOW_DUPLICATE_FAILED_ONLY", "REJECT_DUPLICATE"):
        t.start(workflow_id_reuse_policy=REUSE + reuse)
    t.start(workflow_id_conflict_policy=CONFLICT + "TERMINATE_EXISTING", input=payloads("second"))
    t.step(complete_workflow())


@script
def terminate_existing_with_a_started_task(t):
    """The old run's started workflow task is failed and its buffered events are flushed before it is terminated."""
    t.start()
    task = t.poll()
    t.signal("kept")
    t.start(workflow_id_conflict_policy=CONFLICT + "TERMINATE_EXISTING")
    t.complete(task, complete_workflow())
    t.step(complete_workflow())


@script
def terminate_if_running(t):
    """The deprecated reuse policy terminates the running workflow and starts a new one."""
    t.start(workflow_id_reuse_policy=REUSE + "TERMINATE_IF_RUNNING")
    t.start(workflow_id_reuse_policy=REUSE + "TERMINATE_IF_RUNNING")
    t.start(
        workflow_id_reuse_policy=REUSE + "TERMINATE_IF_RUNNING",
        workflow_id_conflict_policy=CONFLICT + "USE_EXISTING",
    )
    t.step(complete_workflow())
    t.start(workflow_id_reuse_policy=REUSE + "TERMINATE_IF_RUNNING")


@script
def after_completion(t):
    """A completed workflow may be started again, unless the reuse policy forbids it."""
    t.start()
    t.step(complete_workflow())
    t.start(workflow_id_reuse_policy=REUSE + "REJECT_DUPLICATE")
    t.start(workflow_id_reuse_policy=REUSE + "ALLOW_DUPLICATE_FAILED_ONLY")
    t.start(
        workflow_id_reuse_policy=REUSE + "REJECT_DUPLICATE",
        workflow_id_conflict_policy=CONFLICT + "USE_EXISTING",
    )
    t.start()
    t.step(complete_workflow())


@script
def after_failures(t):
    """Failed, cancelled, terminated and timed out all count as failed; continued as new does not close."""
    policy = REUSE + "ALLOW_DUPLICATE_FAILED_ONLY"
    t.start()
    t.step(fail_workflow())
    t.start(workflow_id_reuse_policy=policy)
    t.cancel()
    t.step(cancel_workflow())
    t.start(workflow_id_reuse_policy=policy)
    t.terminate()
    t.start(workflow_id_reuse_policy=policy, workflow_run_timeout=seconds(1))
    t.until_event("WORKFLOW_EXECUTION_TIMED_OUT")
    t.start(workflow_id_reuse_policy=policy)
    t.step(complete_workflow())
    t.start(workflow_id_reuse_policy=policy)


@script
def repeated_start(t):
    """A start is idempotent by request id, while the run is open and after it has closed."""
    t.start(request_id="once")
    t.start(request_id="once")
    t.start(request_id="once", workflow_id_reuse_policy=REUSE + "REJECT_DUPLICATE")
    t.step(start_timer())
    t.start(request_id="once")
    t.signal()
    t.step(complete_workflow())
    t.start(request_id="once")
    t.start(request_id="other", workflow_id_reuse_policy=REUSE + "REJECT_DUPLICATE")
    t.start(request_id="other")


@script
def repeated_start_after_another(t):
    """The request id of a run that has closed, when another one has begun."""
    t.start(request_id="once")
    t.step(complete_workflow())
    t.start(request_id="other")
    t.start(request_id="once")


@script
def repeated_start_of_a_continued_run(t):
    """The first run's request id against a chain that has continued."""
    t.start(request_id="once")
    t.step(continue_as_new(t))
    t.start(request_id="once")
    t.start(request_id="new")
    t.step(complete_workflow())


@script
def attach_to_the_running_workflow(t):
    """USE_EXISTING with `on_conflict_options` attaches the request id and links, without a workflow task."""
    t.start(request_id="creates")
    t.step(start_timer())
    attach = {"attach_request_id": True}
    for request_id in ("attaches", "attaches", "creates"):
        t.start(
            request_id=request_id,
            workflow_id_conflict_policy=CONFLICT + "USE_EXISTING",
            on_conflict_options=attach,
        )
    t.history()
    t.signal()
    t.step(complete_workflow())
    t.start(request_id="attaches")
    t.describe()


@script
def attach_during_a_started_task(t):
    """The WorkflowExecutionOptionsUpdated event is buffered during a started workflow task, like a signal."""
    t.start()
    task = t.poll()
    t.start(
        request_id="attaches",
        workflow_id_conflict_policy=CONFLICT + "USE_EXISTING",
        on_conflict_options={"attach_request_id": True, "attach_links": True},
        links=[
            {
                "workflow_event": {
                    "namespace": "default",
                    "workflow_id": "other",
                    "run_id": "11111111-2222-3333-4444-555555555555",
                    "event_ref": {"event_id": 1, "event_type": "EVENT_TYPE_WORKFLOW_EXECUTION_STARTED"},
                }
            }
        ],
    )
    t.complete(task, start_timer())
    t.signal()
    t.step(complete_workflow())


@script
def rejected_attach_options(t):
    """`on_conflict_options` requires USE_EXISTING; attaching callbacks requires attaching the request id."""
    t.start()
    t.start(on_conflict_options={"attach_request_id": True})
    t.start(
        workflow_id_conflict_policy=CONFLICT + "USE_EXISTING",
        on_conflict_options={"attach_completion_callbacks": True},
    )
    t.start(
        workflow_id_conflict_policy=CONFLICT + "USE_EXISTING",
        on_conflict_options={"attach_links": True},
    )


@script
def policies_out_of_range(t):
    """Enum values that are not a policy."""
    t.start(workflow_id_reuse_policy=99)
    t.start(t.other("second"), workflow_id_conflict_policy=99)
