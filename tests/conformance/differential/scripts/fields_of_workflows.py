"""Fields of workflow calls and commands that no other script depends on; see `fields/requests.txt`."""

from harness import wire

from .. import nexus, standalone
from ..case import LONG_TASK_TIMEOUT, script
from ..commands import (
    cancel_activity,
    cancel_external,
    cancel_timer,
    command,
    complete_workflow,
    continue_as_new,
    failure,
    modify_properties,
    payload,
    payloads,
    record_marker,
    schedule_activity,
    seconds,
    signal_external,
    start_child,
    start_timer,
)
from .callbacks import delivered, handler_step, operation_of_a_workflow
from .deployments import options, worker
from .time_skipping import HOUR, fast_forward
from .workflow_options import update_options

NOBODY = "7d5a6ad4-7e3a-4a0c-9d42-000000000000"
PRIORITY = {"priority_key": 2, "fairness_key": "tenant", "fairness_weight": 3}
# The options that a start, a signal-with-start and the action of a schedule share.
START_OPTIONS = {
    "workflow_execution_timeout": seconds(9000),
    "workflow_run_timeout": seconds(8000),
    "workflow_task_timeout": seconds(70),
    "retry_policy": {"maximum_attempts": 2},
    "header": {"fields": {"h": payload(1)}},
    "priority": PRIORITY,
    "user_metadata": {"summary": payload("short"), "details": payload("long")},
}
OLD_WORKER = {"worker_version": {"build_id": "old"}, "deployment": {"series_name": "series", "build_id": "old"}}


@script
def event_groups(t):
    """The event of each command has the command's group markers."""
    markers = [
        {"label": {"id": "group", "label": payload("name")}},
        {"inbound_event": {"inbound_event_id": 1}},
        {"inbound_update": {"inbound_update_id": "u"}},
    ]

    def step(*commands):
        t.step(*({**it, "event_group_markers": markers} for it in commands))

    t.start()
    step(schedule_activity(t), start_timer(), record_marker(), modify_properties(m=1), start_child(t))
    t.until_event("CHILD_WORKFLOW_EXECUTION_STARTED")
    step(cancel_timer(), cancel_activity(5))
    step(signal_external(t, "nobody"))
    step(cancel_external(t, "nobody", control="control"))
    step(complete_workflow())


@script
def children_inherit_priority(t):
    """A child takes each part of the priority that its command lacks from its parent."""
    t.start(priority=PRIORITY)
    for name, own in (("plain", None), ("urgent", {"priority_key": 1}), ("other", {"fairness_key": "other"})):
        t.step(start_child(t, name, priority=own))
        t.poll(t.queue_of(name))
        described = t.quiet("DescribeWorkflowExecution", execution={"workflow_id": t.other(name)})
        t.record(name, t.renderer.message(described.workflow_execution_info.priority))
    t.runs = {}


@script(seconds=3)
def raised_priority(t):
    """A raised priority reaches the activity task and the workflow task that are already waiting."""
    for name, key in (("other", 2), ("raised", 5)):
        t.start(t.other(name), priority={"priority_key": key}, workflow_task_timeout=LONG_TASK_TIMEOUT)
        t.step(schedule_activity(t, name))
    for name in ("other", "raised"):
        t.signal(workflow_id=t.other(name))
    update_options(t, {"priority": {"priority_key": 1}}, "priority", workflow_id=t.other("raised"))
    queue = {"task_queue": {"name": t.queue}}

    def is_raised(kind):
        described = t.quiet("DescribeTaskQueue", task_queue_type=kind, report_stats=True, **queue)
        return described.stats_by_priority_key[1].approximate_backlog_count

    t.until(lambda: is_raised("TASK_QUEUE_TYPE_WORKFLOW") and is_raised("TASK_QUEUE_TYPE_ACTIVITY"), "the raised tasks")
    t.settle()
    t.note("first activity", t.quiet("PollActivityTaskQueue", **queue).activity_id)
    t.note("first workflow", t.quiet_poll().workflow_execution.workflow_id)


@script
def nexus_result_of_nothing(t):
    """A handler workflow that completes without a payload gives its caller a null result."""
    operation_of_a_workflow(t)
    handler_step(t, command("COMPLETE_WORKFLOW_EXECUTION", {}))
    t.until_event("NEXUS_OPERATION_COMPLETED")
    delivered(t)


@script
def synchronous_nexus_result_of_nothing(t):
    """A handler that responds without a payload."""
    nexus.endpoint(t)
    t.start()
    t.step(nexus.schedule_operation(t))
    nexus.respond(t, nexus.poll_nexus(t), start_operation={"sync_success": {}})
    t.until_event("NEXUS_OPERATION_COMPLETED")


@script
def nexus_operation(t):
    """The timeouts of a pending operation are described, and an older handler names it by id."""
    nexus.endpoint(t)
    t.start()
    spans = {"schedule_to_close": 900, "schedule_to_start": 800, "start_to_close": 700}
    t.step(nexus.schedule_operation(t, **{f"{span}_timeout": seconds(it) for span, it in spans.items()}))
    task = nexus.poll_nexus(t)
    t.note("takes Temporal failures", task.request.capabilities.temporal_failure_responses)
    nexus.respond(t, task, start_operation={"async_success": {"operation_id": "older"}})
    t.until_event("NEXUS_OPERATION_STARTED")
    t.describe()


@script
def signal_with_start(t):
    """A signal-with-start has all options of a start."""
    t.signal_with_start(**START_OPTIONS, versioning_override={"auto_upgrade": True}, control="control")
    t.signal_with_start(workflow_id=t.other("cron"), cron_schedule="0 0 1 1 *")
    t.signal_with_start(workflow_id=t.other("skips"), time_skipping_config={"enabled": True})


@script
def outcome_of_an_earlier_run(t):
    """A start can carry the result and the failure of an earlier run, as those of a schedule do."""
    t.start(continued_failure=failure("earlier"), last_completion_result=payloads("last"))


@script
def every_kind_of_failure(t):
    """A failure is stored as it was sent, with all its causes."""
    events = {"started_event_id": 6, "retry_state": "RETRY_STATE_TIMEOUT"}
    activity = {"scheduled_event_id": 5, "identity": "w", "activity_type": {"name": "work"}, "activity_id": "a"}
    child = {"namespace": "n", "workflow_execution": {"workflow_id": "c"}, "workflow_type": {"name": "child"}}
    operation = dict.fromkeys(("endpoint", "service", "operation", "operation_id", "operation_token"), "x")
    kinds = {
        "application": {"category": "APPLICATION_ERROR_CATEGORY_BENIGN"},
        "timeout": {"timeout_type": "TIMEOUT_TYPE_HEARTBEAT", "last_heartbeat_details": payloads(1)},
        "canceled": {"identity": "me", "details": payloads(2)},
        "terminated": {"identity": "me"},
        "server": {"non_retryable": True},
        "reset_workflow": {"last_heartbeat_details": payloads(3)},
        "activity": activity | events,
        "child_workflow_execution": child | events | {"initiated_event_id": 5},
        "nexus_operation_execution": operation | {"scheduled_event_id": 5},
    }
    chain = None
    for kind, info in kinds.items():
        chain = {"message": kind, "cause": chain, f"{kind}_failure_info": info}
    t.start()
    t.step(command("FAIL_WORKFLOW_EXECUTION", {"failure": chain}))


@script
def links(t):
    """A link to a request is stored, and one to a whole workflow is rejected."""
    run = {"namespace": "n", "workflow_id": "w", "run_id": NOBODY}
    reference = {"request_id": "r", "event_type": "EVENT_TYPE_WORKFLOW_EXECUTION_SIGNALED"}
    t.start(links=[{"workflow_event": {**run, "request_id_ref": reference}}])
    t.signal(links=[{"workflow": {**run, "reason": "why"}}])


@script
def internal_callback(t):
    """A callback of the kind that Temporal reserves for itself."""
    t.start(completion_callbacks=[{"internal": {"data": b"data"}}])
    t.describe()


@script
def flags_of_build_id_versioning(t):
    """SDKs set these flags whether or not they use versioning."""
    t.start()
    t.step(schedule_activity(t, use_workflow_build_id=True))
    t.describe()
    t.signal()
    t.step(continue_as_new(t, inherit_build_id=True, backoff_start_interval=seconds(600)))
    t.start(t.other("parent"))
    t.step(start_child(t, inherit_build_id=True, task_queue={"name": t.queue}, namespace=t.namespace))
    t.until_event("CHILD_WORKFLOW_EXECUTION_STARTED", workflow_id=t.other("parent"))
    t.until_event("WORKFLOW_TASK_SCHEDULED", workflow_id=t.other("child"))


@script
def commands_that_name_their_namespace(t):
    """The namespace of a signal or cancel request is shown in its events."""
    t.start()
    t.step(signal_external(t, namespace=t.namespace))
    t.step(cancel_external(t, run_id=NOBODY, namespace=t.namespace))
    t.step(complete_workflow())


@script
def version_of_a_failed_task(t):
    """The ways in which a worker names its build when it fails a task."""
    t.start()
    t.fail_task(t.poll(), **OLD_WORKER, deployment_options=options(t, "1"))
    t.terminate()


@script
def deployment_of_an_older_worker(t):
    """A completion names its deployment in the deprecated field."""
    t.start()
    t.step(deployment=OLD_WORKER["deployment"], versioning_behavior="VERSIONING_BEHAVIOR_PINNED")
    t.describe()


@script
def eager_start_on_a_version(t):
    """The version that an eager start names has no effect: the completion of its task decides."""
    worker(t, "1")
    t.start(request_eager_execution=True, eager_worker_deployment_options=options(t, "1"))
    t.describe()


@script
def fast_forward_in_progress(t):
    """A fast-forward is described, and the next run continues it."""
    t.start(time_skipping_config=fast_forward("f", 10 * HOUR), workflow_task_timeout=LONG_TASK_TIMEOUT)
    t.describe()
    t.step(start_timer(after=HOUR))
    t.step(continue_as_new(t))
    t.poll()
    t.describe()


@script
def history_of_a_task_in_pages(t):
    """A workflow task with a long history has a token for the rest."""
    t.start()
    for _ in range(300):
        t.quiet("SignalWorkflowExecution", workflow_execution={"workflow_id": t.id}, signal_name="go")
    t.note("has a token", bool(t.quiet_poll().next_page_token))
    t.terminate()
    t.runs = {}


@script
def everyday_fields(t):
    """Fields that many scripts send, and whose effect is plain here."""
    first = t.start().run_id
    t.start(workflow_id_conflict_policy="WORKFLOW_ID_CONFLICT_POLICY_USE_EXISTING")
    elsewhere = {"workflow_type": {"name": "next"}, "task_queue": {"name": t.queue_of("next")}}
    t.step(continue_as_new(t, backoff_start_interval=seconds(600), **elsewhere))
    t.terminate(run_id=first)
    t.terminate()
    t.start(t.other("plain"))
    t.step(schedule_activity(t))
    t.call("PauseActivity", execution={"workflow_id": t.other("plain")}, id="a", reason="why")
    t.describe(t.other("plain"))
    for verb in ("Unpause", "Pause", "Unpause"):
        t.call(f"{verb}ActivityExecution", workflow_id=t.other("plain"), activity_id="a", reason="because")
        t.describe(t.other("plain"))
    t.complete_activity(t.poll_activity())
    t.step(complete_workflow())


@script(seconds=3)
def next_attempts(t):
    """Callbacks and cancel requests show the time of their next attempt while they back off."""
    nobody = {"completion_callbacks": [{"nexus": {"url": "http://127.0.0.1:1/"}}]}
    nexus.endpoint(t)
    t.start(**nobody)
    t.step(nexus.schedule_operation(t))
    nexus.go_on(t, nexus.poll_nexus(t))
    t.step(nexus.cancel_operation())
    nexus.fail_task(t, nexus.poll_nexus(t), nexus.handler_failure("later", "UNAVAILABLE"))

    def until_backing_off(info):
        t.until(lambda: info().HasField("next_attempt_schedule_time"), "the backoff")

    until_backing_off(lambda: nexus.pending(t)[0].cancellation_info)
    t.terminate()
    until_backing_off(lambda: t.quiet("DescribeWorkflowExecution", execution={"workflow_id": t.id}).callbacks[0])
    standalone.start(t, **nobody)
    standalone.terminate(t)
    until_backing_off(lambda: t.quiet("DescribeActivityExecution", activity_id=t.id).callbacks[0].info)


@script
def newer_variants(t):
    """Kinds of callbacks and links that are newer than Temporal 1.32 are rejected, not dropped."""
    start = {"workflow_id": t.id, "workflow_type": {"name": "probe"}, "task_queue": {"name": t.queue}}
    for fields in ({"completion_callbacks": [{"nexus_handler": {"service": "s"}}]}, {"links": [{"callback": {}}]}):
        try:
            t.quiet("StartWorkflowExecution", **start, **fields)
        except wire.Failure as error:
            t.note(*fields, error.code)


@script
def child_in_an_unknown_namespace(t):
    """The completion is rejected."""
    t.start(workflow_task_timeout=LONG_TASK_TIMEOUT)
    t.step(start_child(t, namespace="no-such-namespace"))


@script
def external_payload(t):
    """The sizes of a payload that is stored elsewhere reach the worker."""
    t.start(input={"payloads": [{**payload("key"), "external_payloads": [{"size_bytes": 5}]}]})
    given = t.poll().history.events[0].workflow_execution_started_event_attributes.input.payloads[0]
    t.note("sizes", [it.size_bytes for it in given.external_payloads])
