"""The event log as its consumers see it, behind TLS and roles: the command, its sinks, and the stream over HTTP."""

import base64
import contextlib
import hmac
import http.client
import http.server
import json
import threading

from harness.cluster import WAIT_SECONDS_MAX

from . import equal

KEY = b"sixteen bytes or more"


class Log:
    """The event log of a new namespace."""

    def __init__(self, site, namespace):
        self.site, self.namespace = site, namespace
        self.root = site.holder("temporal-system:admin")
        retention = {"workflow_execution_retention_period": {"seconds": 86_400}}
        self.root.call("RegisterNamespace", namespace=namespace, **retention)

    def run(self, *arguments, role="read", code=0):
        server = ("--address", self.site.nodes[0].api, "--tls-ca-path", self.site.ca, "--namespace", self.namespace)
        key = self.site.token(f"{self.namespace}:{role}")
        return self.site.everlog("events", *arguments, *server, "--api-key", key, code=code)

    def read(self, *arguments):
        return [json.loads(line) for line in self.run(*arguments).splitlines()]

    def start(self, name):
        self.root.start(name, namespace=self.namespace)


def names(events):
    return sorted(it["execution"]["execution"]["workflowId"] for it in events)


def test_event_cursors(site):
    log, other = Log(site, "cursors"), Log(site, "cursors-other")
    log.start("unlogged")
    assert "is disabled" in log.run(code=1)
    assert "unauthorized" in log.run("enable", role="write", code=1)
    for it in (log, other):
        it.run("enable", "--retention", "1h", role="admin")
    for name in "abc":
        log.start(name)
    log.root.call("TerminateWorkflowExecution", namespace="cursors", workflow_execution={"workflow_id": "b"})
    events = log.read()
    equal(names(events), list("abbc"))
    equal(log.read("--from", events[1]["cursor"]), events[2:])
    equal(log.read("--from", "latest") + other.read(), [])
    equal(names(log.read("--filter", "WorkflowId > 'a' AND ExecutionStatus = 'Running'")), list("bc"))
    equal(names(log.read("--type", "WorkflowExecutionTerminated")), ["b"])
    assert "invalid query" in log.run("--filter", "Nothing = 1", code=1)
    assert "another cluster or namespace" in other.run("--from", events[0]["cursor"], code=1)
    log.run("disable", role="admin")
    log.run("enable", role="admin")
    assert "too old" in log.run("--from", events[-1]["cursor"], code=1)
    site.until_recorded(operation="UpdateEventLog", namespace="cursors")


def test_event_stream_ends_with_its_key(site):
    log = Log(site, "streamed")
    log.run("enable", role="admin")
    reader = site.caller(site.key("streamer", "streamed:read"))
    connection = http.client.HTTPSConnection(site.nodes[0].http, timeout=WAIT_SECONDS_MAX, context=reader.context)
    with contextlib.closing(connection):
        connection.request("GET", "/api/v1/namespaces/streamed/events/stream?cursor=latest", None, reader.headers)
        response = connection.getresponse()
        equal(response.headers["x-accel-buffering"], "no")
        pages = map(json.loads, response)
        equal(next(pages)["events"], [])
        log.start("a")
        equal(names(next(it["events"] for it in pages if it["events"])), ["a"])
        site.everlog("key", "revoke", "streamer")
        log.start("b")
        *rest, last = pages
        equal(([it for it in rest if it["events"]], last["error"]["code"]), ([], 7))


@contextlib.contextmanager
def webhook(log, status_of):
    """Yields a function that delivers the new events of a log, and the posts. `status_of(posts)` answers the last."""
    posts = []

    class Receiver(http.server.BaseHTTPRequestHandler):
        def do_POST(self):
            posts.append((self.headers, self.rfile.read(int(self.headers["content-length"]))))
            self.send_response(status_of(posts))
            self.send_header("location", "/elsewhere")
            self.end_headers()

        def log_message(self, *_):
            pass

    log.run("enable", role="admin")
    with http.server.HTTPServer(("127.0.0.1", 0), Receiver) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        hook = ("--webhook", f"http://127.0.0.1:{server.server_port}", "--cursor", f"{log.namespace}.cursor")
        yield lambda: log.run(*hook, "--webhook-secret", "whsec_" + base64.b64encode(KEY).decode()), posts
        server.shutdown()


def test_event_webhook_that_takes_small_bodies(site):
    log = Log(site, "halved")
    with webhook(log, lambda posts: 413 if len(json.loads(posts[-1][1])["events"]) > 1 else 204) as (deliver, posts):
        for name in "abc":
            log.start(name)
        deliver()
    batches = [names(json.loads(body)["events"]) for _, body in posts]
    equal((batches[0], sorted(batch for batch in batches if len(batch) == 1)), (list("abc"), [["a"], ["b"], ["c"]]))


def test_event_webhook(site):
    log = Log(site, "hooked")
    with webhook(log, lambda posts: {1: 500, 2: 302}.get(len(posts), 204)) as (deliver, posts):
        for name in "ab":
            log.start(name)
            deliver()
    equal([names(json.loads(body)["events"]) for _, body in posts], [["a"], ["a"], ["a"], ["b"]])
    equal(len({headers["webhook-id"] for headers, _ in posts}), 2)
    for headers, body in posts:
        signed = f"{headers['webhook-id']}.{headers['webhook-timestamp']}.".encode() + body
        equal(headers["webhook-signature"], "v1," + base64.b64encode(hmac.digest(KEY, signed, "sha256")).decode())
