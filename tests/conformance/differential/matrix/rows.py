"""The items that can be pending in a run.

Each is a generator in up to three parts. The first starts the workflow and makes the item pending. The second runs
after the operation, and resolves the item as a party that knows nothing of the operation would. Then the worker serves
what is left and closes the workflow, and the third part observes the outcome.
"""

import dataclasses

from harness import wire

from .. import commands as command
from .. import nexus
from ..case import AMPLE
from ..commands import accept, at, payload, payloads, respond, seconds
from ..peer import Peer
from ..scripts import schedules, time_skipping
from ..scripts.callbacks import FAILED, SUCCEEDED, callback_of
from ..scripts.nexus_http import OK
from ..scripts.sticky import sticky
from .cell import ACTIVITY_POLL, NEXUS_POLL, WORKFLOW_POLL
from .columns import PINNED, deploy, pin, update_options

# Seconds of a delay that outlasts an operation.
DELAY = 2 * AMPLE
RESETS = "reset_before reset reset_resolved"
SUCCESSORS = "continue_as_new retry cron"
NOT_WHILE_STARTED = {"import": "an import waits until no workflow task is started"}
STAYS_AT_THE_SOURCE = {"import": "the call is in flight at the source, and is in no history"}
ONLY_AT_THE_SOURCE = "only its source can complete"

ROWS = {}


@dataclasses.dataclass
class Row:
    function: object
    state: list[str]  # The fields of the engine's `Execution` that hold the item.
    impossible: dict[str, str]  # The columns that cannot occur, each with the reason.


def row(state, impossible=None):
    def register(function):
        reasons = {name: reason for names, reason in (impossible or {}).items() for name in names.split()}
        ROWS[function.__name__] = Row(function, state.split(), reasons)
        return function

    return register


def begin(c, *commands, **fields):
    c.start(**fields)
    c.step(*commands)


# Workflow tasks


@row("start", {f"{RESETS} {SUCCESSORS}": "it needs a workflow task, which ends the delay"})
def start_delay(c):
    c.start(workflow_start_delay=seconds(DELAY))
    yield
    yield
    if c.described() and (tasks := c.events("WORKFLOW_TASK_SCHEDULED")):
        waited = tasks[0].event_time.ToDatetime() - c.events(".*")[0].event_time.ToDatetime()
        c.t.note("the first task waited", waited.total_seconds() > DELAY - 1)


@row("start")
def execution_timeout(c):
    begin(c, workflow_execution_timeout=seconds(DELAY))
    c.last_command = None
    yield
    yield
    c.t.until(lambda: not c.open(), "the timeout")


@row("tasks")
def task_scheduled(c):
    begin(c)
    c.signal("go")
    yield


@row("tasks")
def task_sticky(c):
    c.start()
    c.step(**sticky(c.t, 1))
    c.signal("go")
    yield


@row("tasks")
def task_failing(c):
    begin(c)
    cause = "WORKFLOW_TASK_FAILED_CAUSE_WORKFLOW_WORKER_UNHANDLED_FAILURE"
    c.t.quiet("RespondWorkflowTaskFailed", task_token=c.next_task().task_token, cause=cause)
    yield


def complete_held(c):
    if c.held:
        c.outcome("the held task", c.complete(c.next_task(), command.record_marker()))


@row("tasks", NOT_WHILE_STARTED)
def task_started(c):
    begin(c)
    c.held = c.next_task()
    yield
    complete_held(c)


@row("tasks", NOT_WHILE_STARTED)
def signal_buffered(c):
    begin(c)
    c.held = c.next_task()
    c.signal("buffered")
    yield
    complete_held(c)


@row("requests")
def cancel_request(c):
    begin(c)
    c.t.quiet("RequestCancelWorkflowExecution", workflow_execution=c.execution, reason="first")
    c.step()
    yield
    c.call("RequestCancelWorkflowExecution", workflow_execution=c.execution, reason="second")


@row("pauses")
def paused(c):
    begin(c)
    if c.column in SUCCESSORS.split():
        c.held = c.next_task()
    c.t.quiet("PauseWorkflowExecution", workflow_id=c.id, reason="first", request_id="first")
    c.signal("go")
    yield
    c.call("UnpauseWorkflowExecution", workflow_id=c.id, request_id="second")


# Activities and timers


def schedule_activity(c, **start):
    fields = {"start_to_close_timeout": seconds(600), "retry_policy": {"initial_interval": seconds(DELAY)}}
    begin(c, command.schedule_activity(c.t, input=payloads("in"), **fields), **start)
    c.step()


def start_activity(c):
    schedule_activity(c)
    task = c.take(ACTIVITY_POLL)
    c.t.quiet("RecordActivityTaskHeartbeat", task_token=task.task_token, details=payloads("half"))
    return task


def report(c, task, method, *shown, **fields):
    """Reports on an attempt. Its task token and the id of its poll do not survive an import."""
    if c.column == "import":
        c.omitted_fields.append("request_id")
        c.call(f"{method}ById", *shown, workflow_id=c.id, activity_id="a", **fields)
    else:
        c.call(method, *shown, task_token=task.task_token, **fields)


@row("activities")
def activity_scheduled(c):
    schedule_activity(c)
    yield


@row("activities")
def activity_started(c):
    task = start_activity(c)
    yield
    report(c, task, "RecordActivityTaskHeartbeat", "cancel_requested", "activity_paused")
    report(c, task, "RespondActivityTaskCompleted", result=payloads("first attempt"))


@row("activities")
def activity_backing_off(c):
    c.t.quiet("RespondActivityTaskFailed", task_token=start_activity(c).task_token, failure=command.failure("once"))
    yield


@row("activities")
def activity_cancelling(c):
    task = start_activity(c)
    c.step(command.cancel_activity(c.until_event("ACTIVITY_TASK_SCHEDULED").event_id))
    c.step()
    yield
    report(c, task, "RecordActivityTaskHeartbeat", "cancel_requested")
    report(c, task, "RespondActivityTaskCanceled")


@row("activities pauses")
def activity_paused(c):
    schedule_activity(c)
    c.t.quiet("PauseActivity", execution=c.execution, id="a")
    yield
    if run := c.open():
        c.t.note("paused", [it.paused for it in run.pending_activities])
    c.call("UnpauseActivity", execution=c.execution, id="a")


@row("timers")
def timer(c):
    begin(c, command.start_timer(after=DELAY))
    c.step()
    c.awaits("TIMER_STARTED", "TIMER_FIRED")
    yield
    if c.column == "pause":
        c.until_event("TIMER_FIRED")


@row("skipping activities")
def fast_forward(c):
    schedule_activity(c, time_skipping_config=time_skipping.fast_forward("forward", time_skipping.HOUR))
    # Whether a successor has a backoff to skip depends on the age of this run.
    c.omitted_events.append(".*_TRANSITIONED")
    c.omitted_fields += ["initial_skipped_duration", "initial_skip_count"]
    c.awaits("WORKFLOW_EXECUTION_STARTED", "WORKFLOW_TASK_COMPLETED")
    yield
    yield
    if c.described():
        events = c.events(".*")
        c.t.note("hours", round((events[-1].event_time.seconds - events[0].event_time.seconds) / time_skipping.HOUR))


# Other workflows


def send_and_hold(c, sent):
    """Sends a message whose reply stays in the buffer, or comes after the point of a reset."""
    c.start()
    c.held = c.step(sent, force_create_new_workflow_task=True, return_new_workflow_task=True).workflow_task


def release_for_reset(c, reply):
    if c.column in RESETS.split():
        c.step()
        c.until_event(reply)
    else:
        c.t.settle()


def finish_child(c, effect_of_close=None):
    """Completes the child, after its parent close policy has taken effect."""
    child = c.t.other("child")
    c.others.append(child)
    if effect_of_close and c.column in f"{SUCCESSORS} terminate delete".split():
        c.until_event(effect_of_close, child)
    if c.open(child):
        c.step_other("child", command.complete_workflow("of the child"))
    c.t.until(lambda: not (run := c.open()) or not run.pending_children, "the result of the child")


@row("children", NOT_WHILE_STARTED)
def child_starting(c):
    send_and_hold(c, command.start_child(c.t, parent_close_policy="PARENT_CLOSE_POLICY_ABANDON"))
    c.t.until(lambda: (run := c.open(c.t.other("child"))) and run.HasField("pending_workflow_task"), "the child")
    release_for_reset(c, "CHILD_WORKFLOW_EXECUTION_STARTED")
    yield
    complete_held(c)
    finish_child(c)


def child(c, policy, effect_of_close):
    begin(c, command.start_child(c.t, parent_close_policy=f"PARENT_CLOSE_POLICY_{policy}"))
    c.until_event("CHILD_WORKFLOW_EXECUTION_STARTED")
    c.until_event("WORKFLOW_TASK_SCHEDULED", c.t.other("child"))
    c.step()
    yield
    finish_child(c, effect_of_close)


@row("children")
def child_to_terminate(c):
    yield from child(c, "TERMINATE", "WORKFLOW_EXECUTION_TERMINATED")


@row("children")
def child_to_cancel(c):
    yield from child(c, "REQUEST_CANCEL", "WORKFLOW_EXECUTION_CANCEL_REQUESTED")


def external(c, sent, effect):
    c.start_other("other")
    send_and_hold(c, sent)
    c.until_event(effect, c.t.other("other"))
    release_for_reset(c, f"EXTERNAL_{effect}")
    c.awaits(".*_INITIATED", f"EXTERNAL_{effect}")
    yield
    complete_held(c)


@row("externals", NOT_WHILE_STARTED)
def external_signal(c):
    yield from external(c, command.signal_external(c.t), "WORKFLOW_EXECUTION_SIGNALED")


@row("externals", NOT_WHILE_STARTED)
def external_cancel(c):
    yield from external(c, command.cancel_external(c.t), "WORKFLOW_EXECUTION_CANCEL_REQUESTED")


# Updates and queries


def send_update(c, stage, **fields):
    request = c.t.update_request("u", "change", c.id, "", stage, {"request": command.update_body() | fields})
    call = c.send("UpdateWorkflowExecution", **request)
    c.t.until_admitted()
    return call


def accepted_update(c, **fields):
    begin(c)
    c.signal("go")
    call = send_update(c, "ACCEPTED", **fields)
    c.step(at(accept()), messages=[accept()])
    wire.finish(call)
    c.step()


def complete_update(c):
    """Makes the worker complete the update in each run that has it."""

    def is_completed():
        if c.events(".*_UPDATE_(ADMITTED|ACCEPTED)") and not c.events(".*_UPDATE_COMPLETED"):
            messages = [respond()] if c.events(".*_UPDATE_ACCEPTED") else [accept(), respond()]
            c.step(*map(at, messages), messages=messages)
        return True

    c.awaited.append(is_completed)


@row("updates", STAYS_AT_THE_SOURCE)
def update_admitted(c):
    begin(c)
    c.held = c.next_task()
    call = send_update(c, "COMPLETED")
    c.awaited.append(call.done)
    yield
    complete_held(c)
    yield
    c.outcome("the update", call, "stage", "outcome")


@row("updates")
def update_accepted(c):
    accepted_update(c)
    complete_update(c)
    yield
    yield
    for run_id in (c.runs[0], ""):
        reference = {"workflow_execution": c.execution | {"run_id": run_id}, "update_id": "u"}
        c.call("PollWorkflowExecutionUpdate", "stage", "outcome", update_ref=reference)


def send_query(c):
    return c.send("QueryWorkflow", execution=c.execution, query={"query_type": "state"})


@row("tasks", STAYS_AT_THE_SOURCE)
def query_started(c):
    begin(c)
    call, task = send_query(c), c.take()
    c.awaits_deletion = False
    yield
    c.outcome("the answer", c.answer(task))
    c.outcome("the query", call, "query_result", "query_rejected")


@row("tasks", STAYS_AT_THE_SOURCE)
def query_buffered(c):
    begin(c)
    c.held = c.next_task()
    call = send_query(c)
    c.t.settle()
    yield
    complete_held(c)
    hangs_on_temporal = c.column in ("reset_before", "reset", "terminate")
    if c.is_everlog or not hangs_on_temporal:
        c.awaited.append(call.done)
        yield
        c.t.until(lambda: call.done() or c.serve({WORKFLOW_POLL: c.serve_workflow}), "the query")
    if not hangs_on_temporal:
        c.outcome("the query", call, "query_result", "query_rejected")
    elif c.is_everlog:
        wire.finish(call)


# Nexus operations


def call_operation(c):
    nexus.endpoint(c.t)
    begin(c, nexus.schedule_operation(c.t))
    c.step()
    c.import_error = ONLY_AT_THE_SOURCE
    return c.take(NEXUS_POLL)


def start_operation(c):
    task = call_operation(c)
    c.start_other("handler", completion_callbacks=[callback_of(task)])
    c.respond_nexus(task, start_operation={"async_success": {"operation_token": "token"}})
    c.until_event("NEXUS_OPERATION_STARTED")


def finish_operation(c, last_command):
    c.step_other("handler", last_command)

    def state():
        return c.described(c.t.other("handler")).callbacks[0].state

    c.t.until(lambda: state() in (FAILED, SUCCEEDED), "the completion")
    c.t.note("the completion is accepted", state() == SUCCEEDED)


@row("nexus")
def nexus_scheduled(c):
    task = call_operation(c)
    yield
    c.respond_nexus(task, start_operation={"sync_success": {"payload": payload("first call")}})


@row("nexus")
def nexus_backing_off(c):
    failure = nexus.handler_failure("once", "INTERNAL")
    c.t.quiet("RespondNexusTaskFailed", task_token=call_operation(c).task_token, failure=failure)
    c.t.until(lambda: nexus.pending(c.t)[0].HasField("last_attempt_failure"), "the failure")
    yield


@row("nexus")
def nexus_started_unseen(c):
    start_operation(c)
    yield
    finish_operation(c, command.fail_workflow())


@row("nexus")
def nexus_started(c):
    start_operation(c)
    c.step()
    yield
    finish_operation(c, command.complete_workflow("of the handler"))


@row("nexus")
def nexus_cancelling(c):
    start_operation(c)
    c.step(nexus.cancel_operation(c.until_event("NEXUS_OPERATION_SCHEDULED").event_id))
    c.step()
    task = c.take(NEXUS_POLL)
    yield
    c.serve_nexus(task)
    delivered = "NEXUS_OPERATION_CANCEL_REQUEST_COMPLETED"
    # After a reset, Temporal never sends the request again.
    if hangs_on_temporal := c.column == "reset":
        c.omitted_events.append(delivered)
    if c.open() and c.events("NEXUS_OPERATION_CANCEL_REQUESTED") and (c.is_everlog or not hangs_on_temporal):
        c.t.until(lambda: c.events(delivered) or c.serve({NEXUS_POLL: c.serve_nexus}), "the cancel request")
    finish_operation(c, command.cancel_workflow())


# Parties that wait for the workflow


def called_back(c, attach):
    with Peer(c.t, OK) as peer:
        attach([{"nexus": {"url": peer.url, "header": {"mine": "yours"}}}])
        c.import_error = ONLY_AT_THE_SOURCE
        yield
        yield
        if c.column != "delete":
            peer.called()
        elif c.is_everlog:
            # Temporal deletes the run before it has called.
            c.t.until(peer.requests.qsize, "the callback")


@row("nexus")
def callback(c):
    yield from called_back(c, lambda callbacks: begin(c, completion_callbacks=callbacks))


@row("nexus requests")
def callback_attached(c):
    def attach(callbacks):
        begin(c)
        options = {"attach_request_id": True, "attach_completion_callbacks": True}
        fields = {"workflow_id_conflict_policy": "WORKFLOW_ID_CONFLICT_POLICY_USE_EXISTING", "request_id": "second"}
        c.start_workflow(c.id, c.t.queue, completion_callbacks=callbacks, on_conflict_options=options, **fields)
        c.step()

    yield from called_back(c, attach)


@row("nexus updates")
def callback_of_update(c):
    complete_update(c)
    yield from called_back(c, lambda callbacks: accepted_update(c, request_id="first", completion_callbacks=callbacks))


@row("parent")
def parent(c):
    c.start_other("parent")
    c.others.append(c.t.other("parent"))
    fields = {"workflow_id": c.id, "task_queue": {"name": c.t.queue}, **c.start_fields}
    c.step_other("parent", command.start_child(c.t, **fields))
    adopt(c)
    yield
    yield
    c.t.until(lambda: not c.described(c.t.other("parent")).pending_children, "the parent to get the outcome")


def adopt(c):
    """Completes the first task of a workflow that the server has started."""
    c.held = c.take()
    c.id = c.held.workflow_execution.workflow_id
    c.runs.append(c.held.workflow_execution.run_id)
    c.step()


@row("", {"cron": "the action of a schedule cannot have a cron schedule", "import": "schedules move only with their whole namespace"})
def schedule(c):
    def trigger(number):
        patch = {"trigger_immediately": {"scheduled_time": {"seconds": schedules.SUNDAY + number}}}
        c.t.quiet("PatchSchedule", schedule_id=c.t.id, patch=patch, request_id=str(number))
        schedules.until(c.t, lambda it: it.info.action_count + it.info.overlap_skipped == number, "the trigger")
        found = c.t.quiet("DescribeSchedule", schedule_id=c.t.id)
        c.t.note("actions, and whether it is paused", (found.info.action_count, found.schedule.state.paused))

    definition = {"action": schedules.action(c.t, **c.start_fields), "policies": {"pause_on_failure": True}}
    c.t.quiet("CreateSchedule", schedule_id=c.t.id, schedule=definition, request_id="create")
    trigger(1)
    adopt(c)
    yield
    trigger(2)
    yield
    trigger(3)
    c.t.quiet("DeleteSchedule", schedule_id=c.t.id)


@row("", STAYS_AT_THE_SOURCE)
def result_poll(c):
    begin(c)
    fields = {"wait_new_event": True, "history_event_filter_type": "HISTORY_EVENT_FILTER_TYPE_CLOSE_EVENT"}
    call = c.send("GetWorkflowExecutionHistory", execution=c.execution | {"run_id": c.runs[0]}, **fields)
    c.t.settle()
    yield
    yield
    if page := c.outcome("the result", call):
        c.show("its event", page.history.events[0], "event_type")


# State that the next run may inherit


@row("start origin visible")
def properties(c):
    link = {"workflow_event": {"namespace": "n", "workflow_id": "w", "run_id": "r"}}
    begin(
        c,
        command.modify_properties(m="changed"),
        command.upsert_search_attributes(TemporalChangeVersion=["changed"]),
        memo={"fields": {"m": payload("first")}},
        priority={"priority_key": 2},
        links=[link],
        user_metadata={"summary": payload("summary")},
    )
    update_options(c, priority={"priority_key": 1})
    c.step()
    yield
    if run := c.open():
        c.show("described", run.workflow_execution_info, "memo", "priority")


@row("versioning builds")
def pinned(c):
    if not c.build:
        deploy(c, PINNED)
    begin(c)
    pin(c, "2")
    c.build = "2"
    c.step()
    yield
