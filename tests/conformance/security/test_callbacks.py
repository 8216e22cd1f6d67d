"""Completion callbacks over HTTPS. A node trusts the site's CA through SSL_CERT_FILE."""

import contextlib
import http.server
import ssl
import threading

from harness.cluster import until
from temporalio.api.enums.v1 import CallbackState

from . import equal


class Receiver(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        self.rfile.read(int(self.headers.get("content-length", 0)))
        self.server.posts.add((self.path, self.headers["nexus-operation-state"]))
        self.send_response(200)
        self.send_header("content-length", "0")
        self.end_headers()

    def log_message(self, *_):
        pass


@contextlib.contextmanager
def receiver(site, authority):
    """A callback receiver whose certificate is signed by the CA in this directory."""
    site.everlog("cert", "node", "receiver", "127.0.0.1", "--dir", authority)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(site.directory / authority / "receiver.pem", site.directory / authority / "receiver.key")
    with http.server.HTTPServer(("127.0.0.1", 0), Receiver) as server:
        server.socket, server.posts = context.wrap_socket(server.socket, server_side=True), set()
        threading.Thread(target=server.serve_forever, args=(0.1,), daemon=True).start()
        try:
            yield server
        finally:
            server.shutdown()


def end_with_callback(site, name, server):
    """Returns a function that describes the callback."""
    caller, execution = site.holder("default:write", "default:read"), {"workflow_id": name}
    caller.start(name, completion_callbacks=[{"nexus": {"url": f"https://127.0.0.1:{server.server_port}/done"}}])
    caller.call("TerminateWorkflowExecution", workflow_execution=execution)
    return lambda: caller.call("DescribeWorkflowExecution", execution=execution).callbacks[0]


def test_callback_to_a_private_authority(site):
    with receiver(site, "certs") as server:
        callback = end_with_callback(site, "callback-trusted", server)
        until(lambda: callback().state, CallbackState.CALLBACK_STATE_SUCCEEDED, "the callback")
    equal(server.posts, {("/done", "failed")})


def test_no_callback_to_an_unknown_authority(site):
    with receiver(site, "untrusted") as server:
        callback = end_with_callback(site, "callback-untrusted", server)
        until(lambda: "invalid peer certificate" in callback().last_attempt_failure.message, True, "the rejection")
    equal(server.posts, set())
