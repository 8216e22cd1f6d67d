"""A differential suite of one script, with temporary recordings, and gRPC stubs in place of both servers."""

import argparse
import concurrent.futures
import contextlib
import io

from differential import playback
from differential.case import Script
from harness import plugin, wire
from harness.comparison import Comparison, Side
from harness.report import Report
from harness.wire import grpc

PART = "stub"
NAME = f"{PART}/workflows.count"
METHOD = "CountWorkflowExecutions"


def counts(count):
    """A stub's handler that answers with this count."""
    _, _, response = wire.METHODS.by_name[METHOD]
    return lambda _context: response(count=count).SerializeToString()


class Stub(grpc.GenericRpcHandler):
    """A server that answers every method with `handler(context)`."""

    def __init__(self, handler):
        self.handler = handler
        self.methods = set()  # All that were called.

    def service(self, call):
        self.methods.add(call.method.rpartition("/")[2])
        return grpc.unary_unary_rpc_method_handler(lambda _request, context: self.handler(context))

    @contextlib.contextmanager
    def serve(self, options):
        server = grpc.server(concurrent.futures.ThreadPoolExecutor(), [self])
        port = server.add_insecure_port("127.0.0.1:0")
        server.start()
        try:
            with contextlib.closing(wire.Connection([f"127.0.0.1:{port}"])) as connection:
                yield Side("stub", lambda script, nonce: playback.transcript(script, connection, nonce, options))
        finally:
            server.stop(None)


class Suite:
    """At first the servers agree, and nothing is recorded."""

    def __init__(self):
        self.script = Script(NAME, "", lambda t: t.call(METHOD), 1, "usual", False)
        self.temporal = Stub(counts(1))
        self.everlog = Stub(counts(1))
        self.known = {}

    def run(self, arguments) -> list[str]:
        """The complaints of a run with this command line."""
        parser = argparse.ArgumentParser()
        plugin.add_options(parser.add_argument)
        options = plugin.resolved(parser.parse_args(arguments))

        def serve(_cases, is_temporal):
            return (self.temporal if is_temporal else self.everlog).serve(options)

        report = Report(self.known, out=io.StringIO())
        comparison = Comparison(PART, serve, lambda cases: [(cases, 1)], options, report)
        comparison.run([self.script])
        return [*(result.complaint for result in report.failed), *comparison.orphans([self.script])]

    def passes(self, *arguments):
        complaints = self.run(arguments)
        assert not complaints, complaints

    def fails(self, expected, *arguments):
        complaints = self.run(arguments)
        assert any(expected in complaint.splitlines()[0] for complaint in complaints), complaints
