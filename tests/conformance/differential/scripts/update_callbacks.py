"""Completion callbacks of workflow updates that back a Nexus operation."""

from ..case import script
from ..commands import (
    accept,
    at,
    complete_workflow,
    continue_as_new,
    fail_workflow,
    failure,
    reject,
    respond,
    update_body,
)
from ..nexus import endpoint, go_on, poll_nexus, schedule_operation
from .callbacks import (
    HANDLER,
    SUCCEEDED,
    callback_of,
    callbacks,
    delivered,
    handler_step,
    in_any_order,
    link_of,
    start_handler,
)
from .lengths import rejected_or_admitted


def operations(t, count=1, are_started=True, **fields):
    """Sets up an idle handler workflow, and returns the callbacks of pending Nexus operations."""
    endpoint(t)
    start_handler(t, [], **fields)
    handler_step(t)
    t.start()
    found = []
    for number in range(1, count + 1):
        t.quiet_step(schedule_operation(t))
        task = poll_nexus(t)
        found.append({**callback_of(task), "links": [link_of(t)]})
        if are_started:
            go_on(t, task)
            t.until_event("NEXUS_OPERATION_STARTED", number)
    return found


def ask(t, callback, request_id="first", stage="ACCEPTED"):
    request = {**update_body(), "request_id": request_id, "completion_callbacks": [callback], "links": [link_of(t)]}
    return t.update(workflow_id=t.other(HANDLER), stage=stage, request=request)


def answer(t, *messages, then=(), task=None):
    """Sends the worker's messages about the update."""
    placed = [at(message) for message in messages if not message["id"].endswith("reject")]
    t.complete(task or t.poll(t.queue_of(HANDLER)), *placed, *then, messages=list(messages))


def accepted(t, count=1, **fields):
    """An update that is accepted, with the first of the callbacks. Returns all of them."""
    found = operations(t, count, **fields)
    update = ask(t, found[0])
    answer(t, accept())
    update.join()
    return found


def later(t, *messages, then=()):
    t.signal(workflow_id=t.other(HANDLER))
    answer(t, *messages, then=then)


def ends(t, kind, count=1):
    """Waits for these outcomes of the operations, and until the handler's first run has recorded their delivery."""
    t.until_event(f"NEXUS_OPERATION_{kind}", count)
    run_id = t.runs_of_id(t.other(HANDLER))[0]
    t.until(lambda: all(c.state == SUCCEEDED for c in callbacks(t, run_id=run_id)), "the callbacks")
    if count == 1:
        t.describe(t.other(HANDLER), run_id)
    else:
        in_any_order(t)


@script
def completed(t):
    """The update's result becomes the result of the Nexus operation, while its workflow keeps running."""
    accepted(t)
    t.describe(t.other(HANDLER))
    later(t, respond())
    ends(t, "COMPLETED")


@script
def failed(t):
    """The update's failure becomes the cause of the Nexus operation's failure."""
    accepted(t)
    later(t, respond(outcome={"failure": failure("broken", "Broken")}))
    ends(t, "FAILED")


@script
def completed_before_the_start(t):
    """The completion arrives before the handler's start response: the operation is marked started, with a link."""
    update = ask(t, operations(t, are_started=False)[0])
    answer(t, accept(), respond())
    update.join()
    ends(t, "COMPLETED")


@script
def rejected(t):
    """The caller gets the rejection directly: no callback is kept."""
    update = ask(t, operations(t)[0])
    answer(t, reject())
    update.join()
    t.describe(t.other(HANDLER))


@script
def workflow_completes(t):
    """An update that is unfinished when its workflow closes fails the operation."""
    accepted(t)
    later(t, then=[complete_workflow("done")])
    ends(t, "FAILED")


@script
def workflow_is_terminated(t):
    """Terminating the workflow of an unfinished update fails the operation."""
    accepted(t)
    t.terminate(t.other(HANDLER))
    ends(t, "FAILED")


@script
def workflow_continues_as_new(t):
    """The next run has neither the update nor its callback."""
    accepted(t)
    later(t, then=[continue_as_new(t, backoff_start_interval={"seconds": 600})])
    ends(t, "FAILED")
    t.note("callbacks of the next run", len(callbacks(t)))


@script
def workflow_is_retried(t):
    """A workflow retry inherits neither the update nor its callback."""
    accepted(t, retry_policy={"initial_interval": {"seconds": 600}})
    later(t, then=[fail_workflow("broken", "Broken")])
    ends(t, "FAILED")
    t.note("callbacks of the next run", len(callbacks(t)))


@script
def completed_with_its_workflow(t):
    """An update that is completed in the workflow's last task reports its own result."""
    accepted(t)
    later(t, respond(), then=[complete_workflow("done")])
    ends(t, "COMPLETED")


@script
def attached_to_an_accepted_update(t):
    """A second request for the update attaches its callback with an event; a duplicate request attaches nothing."""
    first, second = accepted(t, 2)
    ask(t, first).join()
    ask(t, second, "second").join()
    ask(t, second, "second").join()
    later(t, respond())
    ends(t, "COMPLETED", 2)
    t.note("callbacks", len(callbacks(t)))
    t.note("requests", requests(t))


def requests(t):
    execution = {"workflow_id": t.other(HANDLER)}
    infos = t.quiet("DescribeWorkflowExecution", execution=execution).workflow_extended_info.request_id_infos
    return sorted((info.event_id, info.event_type, len(name) < 9 and name) for name, info in infos.items())


@script
def attached_while_a_worker_has_the_update(t):
    """The callback of a second request waits for the acceptance."""
    first, second = operations(t, 2)
    updates = [ask(t, first)]
    task = t.poll(t.queue_of(HANDLER))
    updates += [ask(t, second, "second"), ask(t, second, "second"), ask(t, first)]
    t.settle()
    answer(t, accept(), task=task)
    for update in updates:
        update.join()
    later(t, respond())
    ends(t, "COMPLETED", 2)
    t.note("requests", requests(t))


@script
def attached_before_a_worker_has_the_update(t):
    """The same before any worker has seen the update. Temporal loses that callback."""
    first, second = operations(t, 2)
    updates = [ask(t, first)]
    t.until_admitted(workflow_id=t.other(HANDLER))
    updates.append(ask(t, second, "second"))
    t.settle()
    answer(t, accept())
    for update in updates:
        update.join()
    t.note("callbacks", len(callbacks(t)))


@script
def attached_to_a_completed_update(t):
    """The caller gets the outcome at once, and no callback is kept."""
    _, second = accepted(t, 2)
    later(t, respond())
    ends(t, "COMPLETED")
    ask(t, second, "second").join()
    t.describe(t.other(HANDLER))


@script
def attached_in_a_closed_workflow(t):
    """The same for an update that was unfinished when its workflow closed."""
    _, second = accepted(t, 2)
    t.terminate(t.other(HANDLER))
    ends(t, "FAILED")
    ask(t, second, "second").join()
    t.describe(t.other(HANDLER))


@script
def reset(t):
    """A reset applies the update again, with its callback."""
    accepted(t)
    execution = {"workflow_id": t.other(HANDLER)}
    t.call("ResetWorkflowExecution", workflow_execution=execution, workflow_task_finish_event_id=4, request_id="r")
    t.describe(t.other(HANDLER), t.runs_of_id(t.other(HANDLER))[0])
    t.describe(t.other(HANDLER))
    answer(t, accept(), respond())
    t.until_event("NEXUS_OPERATION_COMPLETED")
    delivered(t)
    t.describe(t.other(HANDLER))


@script
def links(t):
    """The update's accepted event has the links of the callbacks, not those of the request."""
    t.start()
    t.step()
    own, of_callback = ({"batch_job": {"job_id": name}} for name in ("own", "of the callback"))
    callback = {"nexus": {"url": "temporal://system"}, "links": [of_callback]}
    for name, given in (("with", [callback]), ("without", [])):
        request = {**update_body(name), "request_id": name, "links": [own], "completion_callbacks": given}
        update = t.update(stage="ACCEPTED", request=request)
        answer(t, accept(name), task=t.poll())
        update.join()


@script
def without_a_request_id(t):
    """Callbacks need the id of their request."""
    t.start()
    t.update(request={**update_body(), "completion_callbacks": [{"nexus": {"url": "temporal://system"}}]}).join()
    t.note("offered", t.quiet("DescribeNamespace").namespace_info.capabilities.workflow_update_callbacks)


@script
def address_is_not_allowed(t):
    """Temporal checks the addresses of a start's callbacks, and not those of an update's."""
    t.start()
    callback = {"nexus": {"url": "http://elsewhere.invalid"}}
    update = {"request": {**update_body(), "request_id": "r", "completion_callbacks": [callback]}}
    rejected_or_admitted(t, t.update(**update), t.id, update)
