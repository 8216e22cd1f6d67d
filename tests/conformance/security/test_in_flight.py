"""A caller that exhausts its budget for connections or requests leaves the others theirs."""

import contextlib
import http.client
import itertools
import socket
import ssl
import struct
import threading

from flood.attacks import END_HEADERS, HEADERS, PREFACE, SETTINGS, frame
import pytest
from harness import wire
from harness.cluster import WAIT_SECONDS_MAX, until

from . import equal

DATA, END_STREAM, INITIAL_WINDOW_SIZE = 0, 1, 4
HEALTH = "/grpc.health.v1.Health/Check"
CONNECTIONS = 32
MEGABYTE = {"payloads": [{"data": bytes(1_000_000)}]}


def connect(site, address):
    connection = socket.create_connection(address.split(":"), WAIT_SECONDS_MAX)
    return ssl.create_default_context(cafile=site.ca).wrap_socket(connection, server_hostname="localhost")


def literal(text):
    """An HPACK string."""
    assert len(text) < 127
    return bytes([len(text)]) + text.encode()


@contextlib.contextmanager
def stalled(site, headers, path, count, message=None):
    """Makes calls that can receive no data, and without `message` send none. Enters once one of them has failed."""
    fields = {":method": "POST", ":scheme": "https", ":path": path, "content-type": "application/grpc"} | headers
    block = b"".join(b"\0" + literal(name) + literal(value) for name, value in fields.items())
    with connect(site, site.nodes[0].api) as connection, connection.makefile("rb") as received:
        connection.sendall(PREFACE + frame(SETTINGS, 0, 0, struct.pack(">HI", INITIAL_WINDOW_SIZE, 0)))
        for stream in range(1, 2 * count, 2):
            connection.sendall(frame(HEADERS, END_HEADERS, stream, block))
            if message:
                connection.sendall(frame(DATA, END_STREAM, stream, struct.pack(">BI", 0, len(message)) + message))
        while (header := received.read(9))[3] != HEADERS or not header[4] & END_STREAM:
            received.read(int.from_bytes(header[:3], "big"))
        yield


def path_of(method):
    return wire.METHODS.by_name[method][0]


def large_call(caller, **fields):
    """Returns NotFound if the request is admitted."""
    fields |= {"workflow_execution": {"workflow_id": "missing"}, "details": MEGABYTE}
    return caller.code("TerminateWorkflowExecution", **fields)


def test_unauthenticated_calls_have_a_budget_of_their_own(site):
    for caller in (site.caller(), site.caller("invalid"), site.holder()):
        equal(caller.code(path_of("GetSystemInfo"), message=bytes(5_000)), "ResourceExhausted")
        # With a role, this malformed query would get 400.
        equal(caller.https(site.nodes[0].http, "GET", "/api/v1/namespaces/default/events/stream?%zz")[0], 403)
    with stalled(site, {}, HEALTH, 2_200):
        equal([site.caller().code(it) for it in (HEALTH, "GetSystemInfo")], ["Ok", "Ok"])
        equal(site.holder("default:read").code(), "Ok")


@pytest.mark.own_cluster
def test_tenants_have_shares_of_connections_and_requests(site):
    site.nodes[0].settings += [f"memory_limit={256 << 20}", f"ui.connections_max={CONNECTIONS}"]
    site.open(1)
    greedy, other = site.caller(site.key("greedy", "default:write")), site.holder("other:write")
    for check in (unread_responses, unfinished_calls, unfinished_messages, unfinished_bodies, decoded, connections):
        check(site, greedy, other)


def unread_responses(site, greedy, other):
    greedy.start("large", input=MEGABYTE)
    other.start("large", input=MEGABYTE, namespace="other")
    method, fields = "GetWorkflowExecutionHistory", {"execution": {"workflow_id": "large"}}
    request = wire.METHODS.by_name[method][1](namespace="default", **fields)
    with stalled(site, greedy.headers, path_of(method), 32, request.SerializeToString()):
        equal(greedy.code(method, **fields), "ResourceExhausted")
        equal(other.code(method, namespace="other", **fields), "Ok")
    until(lambda: greedy.code(method, **fields), "Ok", "the responses to be released")


def unfinished_calls(site, greedy, other):
    with stalled(site, greedy.headers, path_of("DescribeNamespace"), 6_200):
        equal([greedy.code(), other.code(namespace="other")], ["ResourceExhausted", "Ok"])
    until(greedy.code, "Ok", "the calls to be released")


def fill(greedy, other, send_megabyte):
    """Sends unfinished requests until the share of `greedy`, 24 MiB, is used."""
    for sent in itertools.count():
        assert sent < 200, "unfinished requests are not counted"
        send_megabyte()
        if sent >= 24 and large_call(greedy) == "ResourceExhausted":
            break
    equal([large_call(other, namespace="other"), greedy.code()], ["NotFound", "Ok"])


def unfinished_messages(site, greedy, other):
    over, calls, method = threading.Event(), [], greedy.channel.stream_unary(path_of("StartWorkflowExecution"))

    def no_end():
        yield bytes(1_000_000)
        over.wait(WAIT_SECONDS_MAX)

    fill(greedy, other, lambda: calls.append(method.future(no_end(), metadata=tuple(greedy.headers.items()))))
    over.set()
    [call.exception() for call in calls]
    equal(large_call(greedy), "NotFound")


def unfinished_bodies(site, greedy, other):
    with contextlib.ExitStack() as stack:

        def send():
            connection = http.client.HTTPSConnection(site.nodes[0].http, context=greedy.context)
            stack.callback(connection.close)
            headers = greedy.headers | {"content-length": "4000000"}
            connection.request("POST", "/api/v1/namespaces/default/workflows/w", bytes(1_000_000), headers)

        fill(greedy, other, send)
    until(lambda: large_call(greedy), "NotFound", "the bodies to be released")


def decoded(site, greedy, other):
    """100 kB of empty commands take 50 MB."""
    equal(greedy.code(path_of("RespondWorkflowTaskCompleted"), message=b"\x12\0" * 50_000), "ResourceExhausted")


def connections(site, greedy, other):
    def status(caller, namespace):
        connection = http.client.HTTPSConnection(site.nodes[0].ui, context=caller.context)
        site.callback(connection.close)
        connection.request("GET", f"/api/v1/namespaces/{namespace}", None, caller.headers)
        return connection.getresponse().status

    share = CONNECTIONS * 3 // 4
    equal([status(greedy, "default") for _ in range(2 * share)], [200] * share + [503] * share)
    equal([status(other, "other") for _ in range(6)], [200] * 4 + [503] * 2)
    equal(status(site.holder("temporal-system:admin"), "default"), 200)
