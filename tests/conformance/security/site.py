"""A cluster that is set up as docs/security.md says, and its callers."""

import contextlib
import http.client
import json
import re
import ssl
import subprocess
import time
import uuid

from harness import wire
from harness.cluster import WAIT_SECONDS_MAX, Cluster, Node, free_address, until
from harness.wire import grpc
from temporalio.api.errordetails.v1 import PermissionDeniedFailure

from .issuer import Issuer

DENIED = wire.Failure("PermissionDenied", "Request unauthorized.", [PermissionDeniedFailure()])
AS_A_PAGE = {"x-everlog-action": "1", "cookie": "_csrf=same", "x-csrf-token": "same"}
TLS = """
[{port}.tls]
{mode}
certificate = "certs/{name}.pem"
key = "certs/{name}.key"
authority = "certs/ca.pem"
"""
SCRAPER = {"authorization": "Bearer for-prometheus"}
AUTH = """
[metrics]
token_file = "metrics.token"
[auth]
{mode}
groups = {{ support = ["default:read"] }}
certificates = {{ write = ["default:write"], worker = ["default:worker"], read = ["default:read"] }}
[auth.jwt]
keys = "{url}/keys"
issuer = "{url}"
audience = "everlog"
groups_claim = "realm_access.roles"
refresh_seconds = 1
[dynamic]
"system.enableCrossNamespaceCommands" = true
"callback.allowedAddresses" = '[{{"Pattern": "127.0.0.1:*"}}]'
"""


class Site(Cluster):
    def __init__(self, binary):
        super().__init__(binary)
        self.issuer = self.enter_context(Issuer())
        self.repeated = 0
        (self.directory / "metrics.token").write_text("for-prometheus\n")
        self.token = self.issuer.token
        self.nodes = [SecureNode(self, number) for number in (1, 2, 3)]
        self.env["EVERLOG_PEER"] = self.nodes[0].peer
        self.env["EVERLOG_TLS_CERT"], self.env["EVERLOG_TLS_KEY"], self.ca = self.files("olga")
        self.env["EVERLOG_TLS_CA"] = self.ca
        self.everlog("cert", "operator", "olga")
        for name in ("write", "worker", "read"):
            self.everlog("cert", "client", name)

    def open(self, count):
        """Starts one node or three, which require TLS and roles."""
        del self.nodes[count:]
        for node in self.nodes:
            node.secure()
        if count > 1:
            return self.bootstrap()
        node = self.nodes[0]
        self.bootstrap("bootstrap_expect=1", f"api.http_listen={node.http}", f"ui.listen={node.ui}")
        retention = {"workflow_execution_retention_period": {"seconds": 86_400}}
        root = self.caller(self.key("root", "temporal-system:admin"))
        root.call("RegisterNamespace", namespace="other", **retention)

    def everlog(self, *arguments, code=0):
        """Retries a command that found no node or no leader: a machine may stall for longer than its timeout."""
        options = {"cwd": self.directory, "env": self.env, "text": True, "timeout": WAIT_SECONDS_MAX}
        said = ""
        for _ in range(20):
            done = subprocess.run([self.binary, *arguments], capture_output=True, **options)
            said = (said if "--cursor" in arguments else "") + done.stdout
            if done.returncode == code == 0 or not re.search("cannot reach|leader", done.stderr):
                break
            time.sleep(0.5)
        assert done.returncode == code, f"{arguments}: {done.stderr}"
        return done.stderr if code else said

    def files(self, name):
        return [str(self.directory / "certs" / it) for it in (f"{name}.pem", f"{name}.key", "ca.pem")]

    def caller(self, token=None, certificate=None, at=None, tls=True):
        caller = Caller(self, at or self.nodes[0].api, token, certificate, tls)
        self.callback(caller.channel.close)
        return caller

    def holder(self, *permissions, **claims):
        return self.caller(self.token(*permissions, **claims))

    def key(self, name, role, *more):
        return self.everlog("key", "create", name, "--role", role, *more).strip()

    def audit(self, *options):
        return [json.loads(line) for line in self.everlog("audit", *options).splitlines()]

    def until_recorded(self, **fields):
        until(lambda: any(fields.items() <= it.items() for it in self.audit()), True, f"a record {fields}")


class SecureNode(Node):
    def __init__(self, site, number):
        super().__init__(site, number)
        self.http, self.ui = free_address(), free_address()
        self.config = site.directory / f"{self.name}.toml"
        self.config.write_text("")
        self.env = {"SSL_CERT_FILE": site.files(self.name)[2], "NO_PROXY": "127.0.0.1"}
        self.certify()

    def certify(self):
        self.cluster.everlog("cert", "node", self.name, "127.0.0.1", "localhost")

    def secure(self, mode=""):
        ports = "".join(TLS.format(port=port, mode=mode, name=self.name) for port in ("peer", "api"))
        self.config.write_text(ports + AUTH.format(mode=mode, url=self.cluster.issuer.url))

    def options(self):
        return ["--config", self.config, *super().options()]


class Caller:
    def __init__(self, site, address, token, certificate, tls):
        self.site = site
        self.headers = {"authorization": f"Bearer {token}"} if token else {}
        self.context = ssl.create_default_context(cafile=site.ca)
        own = site.files(certificate)[:2] if certificate else []
        if own:
            self.context.load_cert_chain(*own)
        options = [("grpc.use_local_subchannel_pool", 1), ("grpc.enable_retries", 0)]
        if tls:
            files = [(site.directory / it).read_bytes() for it in (site.ca, *reversed(own))]
            self.channel = grpc.secure_channel(address, grpc.ssl_channel_credentials(*files), options)
        else:
            self.channel = grpc.insecure_channel(address, options)

    def send(self, path, message=b""):
        metadata = tuple((wire.SDK_METADATA | self.headers).items())
        deadline = time.monotonic() + WAIT_SECONDS_MAX
        while True:
            try:
                return wire.finish(self.channel.unary_unary(path).future(message, WAIT_SECONDS_MAX, metadata))
            except wire.Failure as failure:
                # After a stall of the machine a node may return a retryable error, which every SDK retries.
                is_asked = failure.code == "Unavailable" and re.search("try again|retry", failure.message)
                if not is_asked or time.monotonic() > deadline:
                    raise
            self.site.repeated += 1
            time.sleep(0.25)

    def call(self, method, **fields):
        path, request, response = wire.METHODS.by_name[method]
        if wire.METHODS.request_has(method, "namespace"):
            fields.setdefault("namespace", "default")
        return response.FromString(self.send(path, request(**fields).SerializeToString()))

    def code(self, method="CountWorkflowExecutions", **fields):
        """The status code returned for a method or a path."""
        try:
            (self.send if "/" in method else self.call)(method, **fields)
            return "Ok"
        except wire.Failure as failure:
            # A denial that reveals more counts as a different response.
            return repr(failure) if failure.code == DENIED.code and failure != DENIED else failure.code

    def https(self, address, verb, path, headers=()):
        connection = http.client.HTTPSConnection(address, timeout=WAIT_SECONDS_MAX, context=self.context)
        with contextlib.closing(connection):
            connection.request(verb, path, None, self.headers | dict(headers))
            answer = connection.getresponse()
            # The stream of an enabled event log has no end.
            is_endless = answer.status == 200 and path.endswith("/events/stream")
            return answer.status, b"" if is_endless else answer.read()

    def start(self, name, **fields):
        fields |= {"workflow_type": {"name": "Order"}, "task_queue": {"name": name}}
        self.call("StartWorkflowExecution", workflow_id=name, request_id=name, **fields)

    def signal(self, name):
        fields = {"workflow_execution": {"workflow_id": name}, "request_id": str(uuid.uuid4())}
        self.call("SignalWorkflowExecution", signal_name="go", **fields)

    def signallers(self, name):
        """The principal of each signal in a history."""
        found, fields = [], {"execution": {"workflow_id": name}}
        while fields.get("next_page_token") != b"":
            page = self.call("GetWorkflowExecutionHistory", **fields)
            fields["next_page_token"] = page.next_page_token
            for event in page.history.events:
                if event.HasField("workflow_execution_signaled_event_attributes"):
                    found.append(f"{event.principal.type}:{event.principal.name}")
        return found
