"""Nexus over HTTP: callbacks to external servers, external endpoints, and external callers."""

import concurrent.futures
import urllib.parse

from .. import standalone
from ..case import script
from ..commands import cancel_workflow, complete_workflow, fail_workflow, failure
from ..nexus import (
    cancel_operation,
    endpoint,
    fail_task,
    fail_with,
    go_on,
    handler_failure,
    nexus_queue,
    pending,
    poll_nexus,
    respond,
    schedule_operation,
    succeed,
)
from ..peer import Peer, post
from .callbacks import FAILED, SUCCEEDED, callbacks, handler_step, start_handler

OK = (200, {}, b"")
STARTED = (201, {}, {"token": "token", "state": "running"})
LINK = (
    "<temporal:///namespaces/n/workflows/w/r/history?eventID=1&eventType=WorkflowExecutionStarted"
    '&referenceType=EventReference>; type="temporal.api.common.v1.Link.WorkflowEvent"'
)


def nexus_failure(message, kind, cause=None, **details):
    return {"message": message, "metadata": {"type": kind}, "details": details, **({"cause": cause} if cause else {})}


OF_TEMPORAL = nexus_failure("broken", "temporal.api.failure.v1.Failure", applicationFailureInfo={"type": "Broken"})
WRAPPED = nexus_failure("wrapper", "nexus.OperationError", OF_TEMPORAL, state="failed")
WRAPPED["metadata"]["unwrap-error"] = "true"


def callback_to(peer):
    return {"nexus": {"url": f"{peer.url}/done?a=b", "header": {"Mine": "yours", "nexus-operation-token": "token"}}}


@script
def callbacks_of_each_end(t):
    """Another server is notified of the outcome of a workflow or an activity."""
    commands = (complete_workflow("out"), fail_workflow("broken", "Broken"), cancel_workflow("details"))
    with Peer(t, OK) as peer:
        for number, command in enumerate(commands):
            start_handler(t, [callback_to(peer)], str(number))
            handler_step(t, command, name=str(number))
            peer.called()
            t.until(lambda: callbacks(t, str(number))[0].state == SUCCEEDED, "the callback")
        standalone.start(t, completion_callbacks=[callback_to(peer)])
        standalone.terminate(t, reason="enough")
        peer.called()


@script(seconds=3)
def callback_is_repeated_and_rejected(t):
    """A callback is retried while the receiver is unavailable, but not after a rejection."""
    with Peer(t, (503, {}, b""), (400, {}, {"message": "never"})) as peer:
        start_handler(t, [callback_to(peer)])
        handler_step(t, complete_workflow())
        t.until(lambda: callbacks(t)[0].state == FAILED, "the callback")
        t.describe(t.other("handler"))


@script
def callback_addresses(t):
    """Only the configured addresses are allowed, and without TLS only where that is configured."""
    for url in (
        "https://a.secure.invalid/path",
        "http://a.secure.invalid",
        "https://secure.invalid",
        "https://a.secure.invalid:8443",
        "https://a.secure.invalid.evil.invalid",
        "https://a.secure.invalid@evil.invalid",
        "https://evil.invalid/a.secure.invalid",
        "http://127.0.0.1:1@evil.invalid",
        "http://127.0.0.1",
    ):
        standalone.start(t, t.other(url), completion_callbacks=[{"nexus": {"url": url}}])


def operation_at(t, peer, **fields):
    endpoint(t, external={"url": f"{peer.url}/base"})
    t.start()
    t.step(schedule_operation(t, **fields))
    return peer.called()


def complete(t, called, state, body=b"", **headers):
    query, asked = called
    token = asked["nexus-callback-temporal-callback-token"]
    headers = {"temporal-callback-token": token, "nexus-operation-state": state, **headers}
    post(t, urllib.parse.urlsplit(query["callback"]).path, body, headers)()


@script
def redirects(t):
    """A receiver of a callback and an endpoint handle the POST, and redirect to their response."""
    with Peer(t, (302, {"location": "/thanks"}, b""), OK) as peer:
        start_handler(t, [callback_to(peer)])
        handler_step(t, complete_workflow("out"))
        peer.called()
        peer.called()
        t.until(lambda: callbacks(t)[0].state == SUCCEEDED, "the callback")
    with Peer(t, (303, {"location": "/result"}, b""), (200, {}, "out")) as peer:
        operation_at(t, peer)
        peer.called()
        t.quiet_step(complete_workflow())


@script
def answers_of_an_endpoint(t):
    """Each response of an external endpoint that closes an operation synchronously."""
    answers = [
        (200, {"nexus-link": LINK}, "out"),
        OK,
        (200, {"content-type": "application/octet-stream"}, b"bytes"),
        (200, {"content-type": 'application/json; format=protobuf; message-type="a.B"'}, b"{}"),
        (200, {"content-type": "text/plain"}, b"text"),
        (424, {}, WRAPPED),
        (424, {}, nexus_failure("failed", "nexus.OperationError", state="failed")),
        (424, {}, nexus_failure("enough", "nexus.OperationError", state="canceled")),
        (424, {"nexus-operation-state": "failed"}, {"message": "old", "metadata": {"a": "b"}, "details": [1]}),
        (424, {"nexus-operation-state": "canceled"}, {"message": "old"}),
        (400, {}, nexus_failure("bad", "nexus.HandlerError", OF_TEMPORAL, type="BAD_REQUEST")),
        (500, {}, nexus_failure("bad", "nexus.HandlerError", type="INTERNAL", retryableOverride=False)),
        (404, {}, {"message": "plain"}),
        (403, {}, b"no JSON"),
        (503, {"nexus-request-retryable": "false"}, b""),
    ]
    with Peer(t, *answers) as peer:
        operation_at(t, peer, operation="a/b c", nexus_header={"Mine": "yours"})
        for _ in answers[1:]:
            t.quiet_step(schedule_operation(t))
        t.quiet_step(complete_workflow())


@script(seconds=3, tight=True)
def odd_answers_are_tried_again(t):
    """A response that is not valid Nexus counts as a failed attempt."""
    with Peer(t, (502, {}, {"message": "nobody behind me"})) as peer:
        operation_at(t, peer)
        failed = t.until(lambda: [it for it in pending(t) if it.attempt], "the first attempt")
        t.record("failure", t.renderer.message(failed[0].last_attempt_failure))


@script
def completed_later(t):
    """The external handler completes the operation asynchronously through its callback URL."""
    with Peer(t, (201, {"nexus-link": LINK}, STARTED[2])) as peer:
        called = operation_at(t, peer, schedule_to_close_timeout={"seconds": 600})
        t.until_event("NEXUS_OPERATION_STARTED")
        complete(t, called, "odd")
        complete(t, called, "failed", b"no JSON")
        complete(t, called, "succeeded", **{"temporal-callback-token": "damaged"})
        complete(t, called, "succeeded", "out")
        t.step(complete_workflow())


@script
def ends_that_are_reported_later(t):
    """Failures and cancellations in a completion."""
    ends = [
        ("failed", WRAPPED),
        ("failed", OF_TEMPORAL),
        ("failed", {"message": "plain"}),
        ("failed", nexus_failure("failed", "nexus.OperationError", state="failed")),
        ("canceled", {"message": "plain"}),
        ("canceled", OF_TEMPORAL),
        ("succeeded", b""),
    ]
    with Peer(t, STARTED) as peer:
        called = operation_at(t, peer)
        for count, (state, body) in enumerate(ends, 1):
            t.until_event("NEXUS_OPERATION_STARTED", count)
            complete(t, called, state, body)
            t.quiet_step(schedule_operation(t))
            called = peer.called()
        t.until_event("NEXUS_OPERATION_STARTED", len(ends) + 1)
        t.terminate()
        complete(t, called, "succeeded")


@script
def cancelled_elsewhere(t):
    """A cancel request reaches the other server."""
    with Peer(t, STARTED, (202, {}, b"")) as peer:
        operation_at(t, peer, operation="job")
        t.step(cancel_operation())
        peer.called()
        t.until_event("NEXUS_OPERATION_CANCEL_REQUEST_COMPLETED")


def served(t, path, answer, body="in", **headers):
    """An external caller sends a request, and a worker responds."""
    with concurrent.futures.ThreadPoolExecutor(1) as pool:
        response = pool.submit(post, t, path, body, headers)
        answer(poll_nexus(t))
        response.result()()


def at_queue(t):
    return f"/namespaces/{t.namespace}/task-queues/{nexus_queue(t)}/nexus-services/service/work"


@script
def callers_from_elsewhere(t):
    """Starts and cancellations at an endpoint and at a task queue."""
    at_endpoint = f"/nexus/endpoints/{endpoint(t).id}/services/service/a%20b"
    url, _, kind = LINK[1:-1].partition('>; type="')
    links = [{"url": url, "type": kind}]
    headers = {"nexus-request-id": "r", "nexus-link": LINK, "nexus-callback-mine": "yours", "request-timeout": "9s"}
    for path in (at_endpoint, at_queue(t)):
        served(t, path, lambda task: succeed(t, task, links=links))
        served(t, f"{path}?callback=http://a/b", lambda task: go_on(t, task, links=links), b"", **headers)
        cancelled = lambda task: respond(t, task, cancel_operation={})
        served(t, f"{path}/cancel", cancelled, b"", **{"nexus-operation-token": "token"})
        served(t, f"{path}/cancel?token=token", cancelled, b"")


@script
def failures_for_callers_from_elsewhere(t):
    """Each way in which a worker can fail a request, for callers that know Temporal's failures and for those that do
    not.
    """
    old = {"message": "old", "metadata": {"a": "b"}, "details": b"[1]"}
    old_error = {"operation_state": "failed", "failure": old}
    answers = (
        lambda task: fail_with(t, task, failure("broken", "Broken")),
        lambda task: fail_with(t, task, {"message": "enough", "canceled_failure_info": {}}),
        lambda task: respond(t, task, start_operation={"operation_error": old_error}),
        lambda task: fail_task(t, task, handler_failure("bad", "BAD_REQUEST", cause=failure("broken", "Broken"))),
        lambda task: fail_task(t, task, error={"error_type": "UNAVAILABLE", "failure": old, "retry_behavior": 2}),
    )
    for headers in ({"temporal-nexus-failure-support": "true"}, {}):
        for answer in answers:
            served(t, at_queue(t), answer, **headers)


@script(seconds=3)
def rejections_for_callers_from_elsewhere(t):
    """Unknown endpoints, namespaces and paths."""
    post(t, "/nexus/endpoints/00000000-0000-4000-8000-000000000007/services/service/work")()
    post(t, f"/nexus/endpoints/{endpoint(t, external={'url': 'http://127.0.0.1:1'}).id}/services/service/work")()
    post(t, "/namespaces/missing/task-queues/q/nexus-services/service/work")()
    post(t, f"{at_queue(t)}/cancel")()
    post(t, f"{at_queue(t)}/other")()
    post(t, at_queue(t), headers={"request-timeout": "odd"})()
    post(t, at_queue(t), headers={"nexus-link": "odd"})()
    post(t, at_queue(t), headers={"request-timeout": "2s"})()
    for path in ("/nexus/callback", f"/namespaces/{t.namespace}/nexus/callback"):
        post(t, path, headers={"nexus-operation-state": "succeeded"})()
