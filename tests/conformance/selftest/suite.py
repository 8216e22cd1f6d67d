"""A differential suite of one script, with temporary recordings, and gRPC stubs in place of both servers."""

import concurrent.futures
import contextlib
import io
import pathlib
import tempfile
from unittest import mock

from differential import runner as differential
from differential.case import Script
from harness import main, transcripts, wire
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
                yield Side("stub", lambda script, nonce: differential.transcript(script, connection, nonce, options))
        finally:
            server.stop(None)


class Suite(contextlib.ExitStack):
    """At first the servers agree, and nothing is recorded."""

    def __init__(self):
        super().__init__()
        root = pathlib.Path(self.enter_context(tempfile.TemporaryDirectory(prefix="conformance-selftest-")))
        (root / PART).mkdir()
        self.enter_context(mock.patch.object(transcripts, "ROOT", root))

        self.script = Script(NAME, "", lambda t: t.call(METHOD), 1, "usual", False)
        self.temporal = Stub(counts(1))
        self.everlog = Stub(counts(1))
        self.known = {}

    def run(self, arguments) -> Report:
        options = main.parse(arguments)

        def serve(_cases, is_temporal):
            return (self.temporal if is_temporal else self.everlog).serve(options)

        report = Report(io.StringIO(), self.known)
        Comparison(PART, serve, lambda cases: [(cases, 1)], options, report).run([self.script])
        return report

    def passes(self, *arguments):
        report = self.run(arguments)
        assert report.finish() == 0, report.failed

    def fails(self, complaint, *arguments):
        report = self.run(arguments)
        assert report.finish() == 1, "the suite passes"
        assert any(complaint in failure for failure in report.failed), report.failed
