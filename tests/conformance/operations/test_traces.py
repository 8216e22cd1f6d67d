"""Traces, as received by an OpenTelemetry collector."""

import concurrent.futures
import http.server
import os
import socket
import threading

import grpc
from harness.cluster import WAIT_SECONDS_MAX, free_address, until
from opentelemetry.proto.collector.trace.v1 import trace_service_pb2 as messages
from opentelemetry.proto.collector.trace.v1 import trace_service_pb2_grpc as service

CALL = "temporal.api.workflowservice.v1.WorkflowService/StartWorkflowExecution"


class Collector:
    def __init__(self):
        self.spans = []

    def Export(self, request, _context=None):
        for batch in request.resource_spans:
            about = {it.key: it.value.string_value for it in batch.resource.attributes}
            node = about["service.instance.id"]
            self.spans += [(node, span) for scope in batch.scope_spans for span in scope.spans]
        return messages.ExportTraceServiceResponse()

    def paths(self, trace, parent):
        """The names from a span down to each leaf."""
        below = [it for _, it in self.spans if (it.trace_id, it.parent_span_id) == (trace, parent)]
        return {(it.name, *path) for it in below for path in self.paths(trace, it.span_id) or [()]}


def exporting(protocol, address):
    return {
        "OTEL_EXPORTER_OTLP_PROTOCOL": protocol,
        "OTEL_EXPORTER_OTLP_ENDPOINT": f"http://{address}",
        "OTEL_BSP_SCHEDULE_DELAY": "100",
    }


def follow_a_start(t, collector):
    node = t.bootstrap()[1]
    # The node then leads no shard, and forwards the call.
    t.everlog("cluster", "drain", str(node.id))
    commit, callers = (CALL, CALL, "shard", "commit"), []

    def look():
        # Two replicas may commit an entry before the leader's log has it, so one start may not be enough.
        trace, parent = os.urandom(16), os.urandom(8)
        node.start_workflow(trace.hex(), metadata={"traceparent": f"00-{trace.hex()}-{parent.hex()}-01"})
        callers.append((trace, parent))
        return {path for it in callers for path in collector.paths(*it) if len(path) > len(commit)}

    until(look, {(*commit, "log"), (*commit, "replica")}, "spans")
    for sender, span in collector.spans:
        assert span.start_time_unix_nano <= span.end_time_unix_nano, span
        if span.trace_id in dict(callers):
            assert (sender == str(node.id)) == ((span.trace_id, span.parent_span_id) in callers), span


def test_over_http(t):
    collector = Collector()

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_POST(self):
            assert (self.path, self.headers["content-type"]) == ("/v1/traces", "application/x-protobuf")
            body = self.rfile.read(int(self.headers["content-length"]))
            collector.Export(messages.ExportTraceServiceRequest.FromString(body))
            self.send_response_only(200)
            self.end_headers()

    server = t.enter_context(http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler))
    threading.Thread(target=server.serve_forever, daemon=True).start()
    t.callback(server.shutdown)
    t.env |= exporting("http/protobuf", f"127.0.0.1:{server.server_port}")
    follow_a_start(t, collector)


def test_over_grpc(t):
    collector, server = Collector(), grpc.server(concurrent.futures.ThreadPoolExecutor(1))
    service.add_TraceServiceServicer_to_server(collector, server)
    t.env |= exporting("grpc", f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}")
    server.start()
    t.callback(server.stop, None)
    follow_a_start(t, collector)


def test_a_dead_collector_harms_nothing(t):
    """One collector is unreachable, and one never responds. Calls succeed, and the nodes shut down cleanly."""
    silent = "%s:%d" % t.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()
    ways = ("http/protobuf", free_address()), ("http/protobuf", silent), ("grpc", silent)
    for node, way in zip(t.nodes, ways):
        node.env = exporting(*way) | {"OTEL_BSP_MAX_QUEUE_SIZE": "16"}
    for number, node in enumerate(t.bootstrap() * 30):
        node.start_workflow(f"start-{number}")
        node.call("DescribeWorkflowExecution", execution={"workflow_id": f"start-{number}"})
    for node in t.nodes:
        node.process.terminate()
        assert node.process.wait(WAIT_SECONDS_MAX) == 0, f"{node.name} did not stop in order"
