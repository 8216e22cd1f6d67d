"""Completion callbacks: the outcome of a workflow is delivered unless its run continues as new or is retried."""

from ..case import AMPLE, script
from ..commands import (
    cancel_workflow,
    complete_workflow,
    continue_as_new,
    fail_workflow,
    seconds,
)
from ..nexus import endpoint, go_on, poll_nexus, schedule_operation

HANDLER = "handler"

# States of a callback.
FAILED, SUCCEEDED = 4, 5


def callback_of(task):
    """The callback that a handler hands on to the workflow that it starts."""
    start = task.request.start_operation
    return {"nexus": {"url": start.callback, "header": dict(start.callback_header)}}


def link_of(t):
    """The link to the operation, as SDKs have it in the callback and in the request."""
    run_id = t.runs_of_id()[0]
    reference = {"event_id": 5, "event_type": "EVENT_TYPE_NEXUS_OPERATION_SCHEDULED"}
    return {
        "workflow_event": {
            "namespace": t.namespace,
            "workflow_id": t.id,
            "run_id": run_id,
            "event_ref": reference,
        }
    }


def start_handler(t, callbacks, name=HANDLER, **fields):
    return t.start(
        t.other(name),
        task_queue={"name": t.queue_of(name)},
        completion_callbacks=callbacks,
        **fields,
    )


def handler_step(t, *commands, name=HANDLER):
    task = t.poll(t.queue_of(name))
    t.complete(task, *commands)


def operation_of_a_workflow(t, **fields):
    """Sets up a started, workflow-backed Nexus operation."""
    endpoint(t)
    t.start()
    t.step(schedule_operation(t))
    task = poll_nexus(t)
    go_on(t, task)
    t.until_event("NEXUS_OPERATION_STARTED")
    # Started last, so that the workflow cannot time out before the operation has started.
    start_handler(t, [callback_of(task)], **fields)


def callbacks(t, name=HANDLER, run_id=""):
    execution = {"workflow_id": t.other(name), "run_id": run_id}
    return t.quiet("DescribeWorkflowExecution", execution=execution).callbacks


def delivered(t, name=HANDLER, count=1):
    t.until(lambda: sum(c.state == SUCCEEDED for c in callbacks(t, name)) == count, "the callback to be delivered")


def in_any_order(t):
    """Callbacks are delivered in any order, so the caller's final history is not recorded."""
    t.terminate()
    t.runs = {key: None for key in t.runs if key[1] != t.id}


@script
def completed(t):
    """The workflow's result becomes the result of the Nexus operation."""
    operation_of_a_workflow(t)
    t.describe(t.other(HANDLER))
    handler_step(t, complete_workflow("handled"))
    t.until_event("NEXUS_OPERATION_COMPLETED")
    delivered(t)
    t.describe(t.other(HANDLER))
    t.step(complete_workflow())


@script
def failed(t):
    """The workflow's failure becomes the cause of the Nexus operation's failure."""
    operation_of_a_workflow(t)
    handler_step(t, fail_workflow("broken", "Broken", non_retryable=True))
    t.until_event("NEXUS_OPERATION_FAILED")
    delivered(t)
    t.step(complete_workflow())


@script
def cancelled(t):
    """A workflow that is cancelled cancels the operation."""
    operation_of_a_workflow(t)
    handler_step(t, cancel_workflow("details"))
    t.until_event("NEXUS_OPERATION_CANCELED")
    delivered(t)
    t.step(complete_workflow())


@script
def terminated(t):
    """A workflow that is terminated fails the operation."""
    operation_of_a_workflow(t)
    t.terminate(t.other(HANDLER), reason="enough")
    t.until_event("NEXUS_OPERATION_FAILED")
    delivered(t)
    t.step(complete_workflow())


@script(seconds=4)
def timed_out(t):
    """A workflow that times out fails the operation."""
    operation_of_a_workflow(t, workflow_run_timeout=seconds(AMPLE))
    t.until_event("NEXUS_OPERATION_FAILED")
    delivered(t)
    t.step(complete_workflow())


@script(seconds=2)
def of_a_chain(t):
    """Successor runs inherit the callbacks; the outcome of the last run is reported."""
    operation_of_a_workflow(t, retry_policy={"maximum_attempts": 2})
    handler_step(t, fail_workflow())
    policy = {"maximum_attempts": 2}
    handler_step(t, continue_as_new(t, task_queue={"name": t.queue_of(HANDLER)}, retry_policy=policy))
    t.until_event("WORKFLOW_TASK_SCHEDULED", workflow_id=t.other(HANDLER))
    t.describe(t.other(HANDLER))
    handler_step(t, complete_workflow("third"))
    t.until_event("NEXUS_OPERATION_COMPLETED")
    delivered(t)
    t.step(complete_workflow())


@script
def completed_before_it_started(t):
    """The completion may arrive before the handler's start response; both events are written."""
    endpoint(t)
    t.start()
    t.step(schedule_operation(t))
    task = poll_nexus(t)
    callback = callback_of(task)
    callback["nexus"]["header"]["nexus-operation-token"] = "the-token"
    start_handler(t, [callback])
    handler_step(t, complete_workflow("early"))
    t.until_event("NEXUS_OPERATION_COMPLETED")
    go_on(t, task)
    delivered(t)
    t.step(complete_workflow())


@script
def completed_without_a_token(t):
    """Without an operation token no NexusOperationStarted event is written."""
    endpoint(t)
    t.start()
    t.step(schedule_operation(t))
    task = poll_nexus(t)
    start_handler(t, [callback_of(task)])
    handler_step(t, complete_workflow("early"))
    t.until_event("NEXUS_OPERATION_COMPLETED")
    delivered(t)
    t.step(complete_workflow())


@script(seconds=5)
def sent_to_a_missing_workflow(t):
    """Callbacks to an operation that has closed fail permanently."""
    endpoint(t)
    t.start()
    # No request is sent to a handler with less than 1.5 seconds of the timeout left.
    t.step(schedule_operation(t, schedule_to_close_timeout=seconds(AMPLE + 1.5)))
    task = poll_nexus(t)
    go_on(t, task)
    start_handler(t, [callback_of(task)])
    t.until_event("NEXUS_OPERATION_TIMED_OUT")
    handler_step(t, complete_workflow("late"))
    t.until(lambda: callbacks(t)[0].state == FAILED, "the callback to fail")
    t.describe(t.other(HANDLER))


@script
def sent_to_a_closed_workflow(t):
    """The same for a workflow that has closed."""
    operation_of_a_workflow(t)
    t.step(complete_workflow())
    handler_step(t, complete_workflow("late"))
    t.until(lambda: callbacks(t)[0].state == FAILED, "the callback to fail")
    t.describe(t.other(HANDLER))


@script
def linked(t):
    """As SDKs start a handler's workflow: with links, in the request and in the callback."""
    endpoint(t)
    t.start()
    t.step(schedule_operation(t))
    task = poll_nexus(t)
    link = link_of(t)
    other = {"workflow_event": {**link["workflow_event"], "workflow_id": "another"}}
    options = {"attach_request_id": True, "attach_completion_callbacks": True, "attach_links": True}
    start_handler(
        t,
        [{**callback_of(task), "links": [link]}],
        links=[link, other],
        request_id=task.request.start_operation.request_id,
        on_conflict_options=options,
    )
    start_handler(
        t,
        [{**callback_of(task), "links": [link]}],
        links=[link, other],
        request_id="another",
        on_conflict_options=options,
        workflow_id_conflict_policy="WORKFLOW_ID_CONFLICT_POLICY_USE_EXISTING",
    )
    t.describe(t.other(HANDLER))


@script
def attached(t):
    """A start with USE_EXISTING can attach its callbacks to the running workflow."""
    endpoint(t)
    t.start()
    t.step(schedule_operation(t))
    # Each task is answered at once: its call times out after ten seconds.
    one = poll_nexus(t)
    go_on(t, one)
    another = t.other("another")
    t.start(another, task_queue={"name": t.queue_of("another")})
    handler_step(t, schedule_operation(t), name="another")
    two = poll_nexus(t)
    go_on(t, two)
    start_handler(t, [callback_of(one)], request_id="first")
    options = {"attach_request_id": True, "attach_completion_callbacks": True, "attach_links": True}
    again = {
        "workflow_id_conflict_policy": "WORKFLOW_ID_CONFLICT_POLICY_USE_EXISTING",
        "on_conflict_options": options,
    }
    start_handler(t, [callback_of(two)], request_id="second", **again)
    start_handler(t, [callback_of(two)], request_id="second", **again)
    t.until_event("NEXUS_OPERATION_STARTED")
    t.until_event("NEXUS_OPERATION_STARTED", workflow_id=another)
    t.describe(t.other(HANDLER))
    handler_step(t, complete_workflow("both"))
    t.until_event("NEXUS_OPERATION_COMPLETED")
    t.until_event("NEXUS_OPERATION_COMPLETED", workflow_id=another)
    delivered(t, count=2)


@script(heavy=True)
def rejected_callbacks(t):
    """Callbacks that a start request may not have."""
    def nexus(url, **header):
        return {"nexus": {"url": url, "header": header}}

    for number, given in enumerate(
        (
            [{}],
            [nexus("")],
            [nexus("temporal://system")],
            [nexus("temporal://other")],
            [nexus("temporal://system/path")],
            [nexus("ftp://host")],
            [nexus("no url")],
            [nexus("http://host:port/")],
            [nexus("http://" + "u" * 993)],
            [nexus("http://" + "u" * 994)],
            [nexus("http://localhost:1", **{"k" * 4000: "v" * 4192})],
            [nexus("http://localhost:1", **{"k" * 4000: "v" * 4193})],
            [nexus("http://localhost:1", K="v")],
            [{"internal": {"data": b"x"}}],
            [nexus("temporal://system", **{"k" * 4000: "v" * 4192})],
            [nexus("temporal://system", **{"k" * 4000: "v" * 4193})],
            [nexus("temporal://system", K="v")],
            [nexus("temporal://system")] * 2001,
        )
    ):
        name = f"c{number}"
        start_handler(t, given, name)
        t.terminate(t.other(name))


@script
def damaged_tokens(t):
    """Forged tokens."""
    for number, token in enumerate(("", "rubbish", "{}", '{"v":1,"d":"xx"}')):
        name = f"d{number}"
        header = {"temporal-callback-token": token}
        start_handler(t, [{"nexus": {"url": "temporal://system", "header": header}}], name)
        handler_step(t, complete_workflow("handled"), name=name)
        t.until(lambda: callbacks(t, name) and callbacks(t, name)[0].attempt, "an attempt")
        t.describe(t.other(name))
