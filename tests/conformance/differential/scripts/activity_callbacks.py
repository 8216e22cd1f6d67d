"""Completion callbacks of standalone activities that back a Nexus operation."""

from .. import standalone
from ..case import script
from ..commands import failure, seconds
from ..nexus import endpoint, go_on, poll_nexus, schedule_operation
from .callbacks import FAILED, SUCCEEDED, callback_of, in_any_order, link_of

ATTACH = {
    "id_conflict_policy": "ACTIVITY_ID_CONFLICT_POLICY_USE_EXISTING",
    "on_conflict_options": {"attach_request_id": True, "attach_completion_callbacks": True, "attach_links": True},
}


def operation(t, number=1, is_started=True, **fields):
    """Schedules another Nexus operation, backed by the script's activity. Returns the fields of the start request."""
    if number == 1:
        endpoint(t)
        t.start()
    t.quiet_step(schedule_operation(t))
    task = poll_nexus(t)
    fields = {
        "task_queue": {"name": t.queue},
        "completion_callbacks": [{**callback_of(task), "links": [link_of(t)]}],
        "links": [link_of(t)],
        "request_id": f"request-{number}",
        **fields,
    }
    run_id = standalone.start(t, **fields).run_id
    if is_started:
        url = f"temporal:///namespaces/{t.namespace}/activities/{t.id}/{run_id}/details"
        go_on(t, task, links=[{"url": url, "type": "temporal.api.common.v1.Link.Activity"}])
        t.until_event("NEXUS_OPERATION_STARTED", number)
    return fields


def states(t):
    return [it.info.state for it in t.quiet("DescribeActivityExecution", activity_id=t.id).callbacks]


def ends(t, kind, count=1):
    t.until_event(f"NEXUS_OPERATION_{kind}", count)
    t.until(lambda: states(t) == [SUCCEEDED] * count, "the callbacks")
    if count == 1:
        standalone.describe(t)
    else:
        in_any_order(t)


@script
def completed(t):
    """The activity's result becomes the result of the Nexus operation."""
    operation(t)
    standalone.describe(t)
    t.complete_activity(t.poll_activity())
    ends(t, "COMPLETED")


@script
def completed_before_the_start(t):
    """The completion arrives before the handler's start response: the operation is marked started, with a link."""
    operation(t, is_started=False)
    t.complete_activity(t.poll_activity())
    ends(t, "COMPLETED")


@script
def failed(t):
    """Only the last attempt's failure is reported."""
    operation(t, retry_policy={"initial_interval": seconds(0.1), "maximum_attempts": 2})
    for message in ("first", "last"):
        t.fail_activity(t.poll_activity(), failure(message, "Broken"))
    ends(t, "FAILED")


@script
def cancelled(t):
    """An activity that is cancelled cancels the operation."""
    operation(t)
    task = t.poll_activity()
    standalone.cancel(t, reason="enough")
    t.cancel_activity_task(task)
    ends(t, "CANCELED")


@script
def terminated(t):
    """A terminated activity fails the operation."""
    operation(t)
    standalone.terminate(t, reason="enough")
    ends(t, "FAILED")


@script(seconds=4)
def timed_out(t):
    """An activity that times out fails the operation."""
    operation(t, start_to_close_timeout=seconds(1), retry_policy={"maximum_attempts": 1})
    t.poll_activity()
    ends(t, "FAILED")


@script
def attached(t):
    """A start with USE_EXISTING attaches its callback to the running activity, once."""
    operation(t)
    standalone.start(t, **operation(t, 2, **ATTACH))
    t.note("states", states(t))
    t.complete_activity(t.poll_activity())
    ends(t, "COMPLETED", 2)


@script
def nobody_is_there(t):
    """A callback that names no operation fails permanently."""
    standalone.start(t, completion_callbacks=[{"nexus": {"url": "temporal://system"}}])
    standalone.terminate(t)
    t.until(lambda: states(t) == [FAILED], "the callback")
    standalone.describe(t)


@script
def rejected(t):
    """Callbacks are validated like those of a workflow."""
    for callback in ({"nexus": {"url": "http://elsewhere.invalid"}}, {}):
        standalone.start(t, completion_callbacks=[callback])


@script(by_default=True)
def switched_off(t):
    """Activity callbacks are disabled by default."""
    standalone.start(t, completion_callbacks=[{"nexus": {"url": "temporal://system"}}])


@script
def links_of_each_kind(t):
    """An operation keeps the links of its handler."""
    endpoint(t)
    t.start()
    t.step(schedule_operation(t))
    paths = {
        "Activity": "activities/a%2Fb/r/details",
        "NexusOperation": "nexus-operations/o/r/details",
        "Workflow": "workflows/w/r?reason=Update+rejected",
    }
    links = [
        {"url": f"temporal:///namespaces/n/{path}", "type": f"temporal.api.common.v1.Link.{kind}"}
        for kind, path in paths.items()
    ]
    go_on(t, poll_nexus(t), links=links)
    t.until_event("NEXUS_OPERATION_STARTED")
