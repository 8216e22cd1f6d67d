"""A call that the source fails is reported. It is not taken for an empty answer."""

import concurrent.futures
import contextlib

import grpc
import pytest
from harness import servers


class Proxy(grpc.GenericRpcHandler):
    """Fails with `code` the calls whose method or request contains `text`, and passes on the others."""

    def __init__(self, channel, text, code):
        self.channel, self.text, self.code = channel, text, code

    def service(self, call):
        def answer(request, context):
            if self.text in call.method or self.text.encode() in request:
                context.abort(self.code, "injected")
            try:
                return self.channel.unary_unary(call.method)(request)
            except grpc.RpcError as error:
                context.abort(error.code(), error.details())

        return grpc.unary_unary_rpc_method_handler(answer)


@pytest.fixture(scope="module")
def temporal():
    with servers.temporal("temporal", {}) as temporal:
        yield temporal.addresses[0]


@contextlib.contextmanager
def failing(address, text, code):
    with grpc.insecure_channel(address) as channel:
        server = grpc.server(concurrent.futures.ThreadPoolExecutor(), [Proxy(channel, text, code)])
        port = server.add_insecure_port("127.0.0.1:0")
        server.start()
        try:
            yield f"127.0.0.1:{port}"
        finally:
            server.stop(None)


def test_a_dry_run_fails_unless_the_feature_is_absent(cluster, temporal):
    for status, code in (grpc.StatusCode.UNIMPLEMENTED, 0), (grpc.StatusCode.DATA_LOSS, 1):
        with failing(temporal, "ListActivityExecutions", status) as source:
            output = cluster.everlog("import", "--address", source, "--dry-run", code=code)
        assert ("injected" in output) == (code == 1)


def test_a_dry_run_says_what_it_may_not_check(cluster, temporal):
    with failing(temporal, "ListActivityExecutions", grpc.StatusCode.PERMISSION_DENIED) as source:
        assert "not checked" in cluster.everlog("import", "--address", source, "--dry-run")


def test_a_denied_list_holds_up_the_cutover(cluster, temporal):
    with failing(temporal, "TemporalNamespaceDivision IS", grpc.StatusCode.PERMISSION_DENIED) as source:
        cutover = ("import", "--address", source, "--cutover")
        assert "--leave-behind hidden-workflows" in cluster.everlog(*cutover, code=1)
        output = cluster.everlog(*cutover, "--leave-behind=hidden-workflows")
    assert output.count("may be left out") == 1
