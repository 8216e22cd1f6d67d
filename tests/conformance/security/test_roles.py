"""Every method and port, with wrong credentials and the right one."""

import collections
import functools
import pathlib
import re

from harness import wire
from harness.cluster import until
from harness.report import show
from temporalio.api.testservice.v1 import service_pb2 as testing

from . import equal
from .issuer import NEW_KEY
from .site import AS_A_PAGE, DENIED

ROLES = ("nothing", "read", "worker", "write", "admin")
# From docs/security.md, and on purpose not from the server's table. The first that matches counts.
NEEDS = {
    "GetClusterInfo|GetSearchAttributes|ListNamespaces": "any",
    "Poll.*TaskQueue|Respond.*|Record.*|ResetStickyTaskQueue|ShutdownWorker": "worker",
    "(Describe|List|Count|Scan|Get|Query|Poll|Fetch|Validate).*": "read",
    ".*(Namespace|SearchAttributes|NexusEndpoint|RemoteCluster|TimeSkipping.*)|Sleep.*": "admin",
    ".*": "write",
}
ROUTES = (
    ("GET", "/api/v1/namespaces/{}", "read"),
    ("GET", "/api/v1/namespaces/{}/workflows", "read"),
    ("GET", "/api/v1/namespaces/{}/workflows/w/history", "read"),
    ("POST", "/api/v1/namespaces/{}/workflows/w/signal/go", "write"),
    ("DELETE", "/api/v1/namespaces/{}/schedules/s", "write"),
    ("POST", "/api/v1/namespaces/{}/update", "admin"),
    ("GET", "/api/v1/namespaces/{}/events", "read"),
    ("GET", "/api/v1/namespaces/{}/events/stream", "read"),
    ("POST", "/api/v1/namespaces/{}/event-log", "admin"),
    ("GET", "/api/v1/nexus/endpoints", "read"),
    ("POST", "/api/v1/nexus/endpoints", "admin"),
)
NEXUS_ROUTES = (
    ("POST", "/nexus/endpoints/unknown/services/s/o", "write"),
    ("POST", "/nexus/endpoints/unknown/services/s/o/cancel", "write"),
    ("POST", "/namespaces/{}/task-queues/q/nexus-services/s/o", "write"),
    ("POST", "/namespaces/{}/task-queues/q/nexus-services/s/o/cancel", "write"),
    ("POST", "/namespaces/{}/nexus/callback", "write"),
    ("POST", "/nexus/callback", "write"),
)
UI_ROUTES = (
    ("GET", "/api/v1/namespaces/{}/workflows/w/run/r/history.json", "read"),
    ("GET", "/everlog/cluster", "read"),
    *(("POST", f"/everlog/{it}/99", "admin") for it in ("drain", "resume", "remove", "backup")),
)
PEER_PROTO = pathlib.Path(__file__).resolve().parents[3] / "proto" / "cluster.proto"
SIGNATURE_BYTES = 32
# These codes do not show that a caller was let in.
FAULTS = ("Internal", "Unavailable", "DeadlineExceeded")
COLUMNS = ("none", "expired", "wrong key", "audience", "namespace", "too low", "right")


def grpc_doors():
    """For each method: its group, name and role, whether it has a namespace, and a call that returns any rejection."""

    def knock(method, has_namespace, caller, namespace):
        code = caller.code(method, **({"namespace": namespace} if has_namespace else {}))
        assert code not in FAULTS or "RemoteCluster" in method, f"{method}: {code}"
        return code == DENIED.code

    def knock_at_own(path, caller, namespace):
        # The namespace is the first field of each request.
        message = bytes([1 << 3 | 2, len(namespace)]) + namespace.encode()
        if path.endswith("/UpdateEventLog"):
            # A retention of zero disables the log, whose stream would have no end.
            message += bytes([2 << 3 | 2, 0])
        code = caller.code(path, message=message)
        assert code not in FAULTS, f"{path}: {code}"
        return code == DENIED.code

    for package, service in (("events", "EventService"), ("inspect", "InspectService")):
        for method in re.findall(r"rpc (\w+)", PEER_PROTO.with_name(f"{package}.proto").read_text()):
            role, named = "admin" if method.startswith("Update") else "read", method != "GetTimeSeries"
            path = f"/everlog.{package}.v1.{service}/{method}"
            call = functools.partial(knock_at_own, path) if named else functools.partial(knock, path, False)
            yield service, method, role, named, call

    for module in (wire.workflow, wire.operator, testing):
        [service] = module.DESCRIPTOR.services_by_name.values()
        # The last one deletes the namespace.
        for method in sorted(service.methods, key=lambda it: it.name == "DeleteNamespace"):
            if method.name != "GetSystemInfo":
                role = next(role for names, role in NEEDS.items() if re.fullmatch(names, method.name))
                named = "namespace" in method.input_type.fields_by_name
                target = method.name if named else f"/{service.full_name}/{method.name}"
                yield service.name, method.name, role, named, functools.partial(knock, target, named)


def http_doors(node):
    def knock(address, verb, path, caller, namespace):
        status, body = caller.https(address, verb, path.format(namespace), AS_A_PAGE | {"request-timeout": "1ms"})
        is_denied = DENIED.message.encode() in body
        # A history download reports errors in its body.
        assert is_denied == (status in (401, 403)) or path.endswith(".json"), (path, status, body)
        return is_denied and (status, body)

    ports = (("HTTP", node.http, ROUTES + NEXUS_ROUTES), ("Web UI", node.ui, ROUTES + UI_ROUTES))
    for group, address, routes in ports:
        for verb, path, role in routes:
            yield group, f"{verb} {path}", role, "{}" in path, functools.partial(knock, address, verb, path)


def test_every_method(site):
    holder, root, forged = functools.cache(site.holder), "temporal-system:admin", NEW_KEY["ES256"]()
    retention = {"workflow_execution_retention_period": {"seconds": 86_400}}
    holder(root).call("RegisterNamespace", namespace="orders", **retention)
    outsiders = [site.caller(), holder(root, exp=1), site.holder(root, key=forged), holder(root, aud="x")]
    table, wrong = collections.defaultdict(collections.Counter), []
    for group, name, role, named, knock in (*http_doors(site.nodes[0]), *grpc_doors()):
        if role == "any":
            others = [None, holder(), holder("other:read")]
        else:
            low = holder(f"temporal-system:{ROLES[ROLES.index(role) - 1]}")
            others = [holder("other:admin"), low, holder(("orders:" if named else "temporal-system:") + role)]
        table[group]["methods"] += 1
        for column, caller in zip(COLUMNS, outsiders + others):
            if caller:
                rejection = knock(caller, "orders")
                table[group][column] += not rejection
                if bool(rejection) == (column == "right"):
                    wrong.append(f"{name} ({role}) with {column}")
                if rejection and named:
                    equal(knock(caller, "missing"), rejection, f"{name} in a missing namespace")
    equal(wrong, [], "wrongly decided")
    head = ("methods", *COLUMNS)
    rows = {"let in": head} | {group: [counts[it] for it in head] for group, counts in table.items()}
    show("\n".join(f"{group:16}" + "".join(f"{it:>11}" for it in row) for group, row in rows.items()))


def test_open_to_all(site):
    for caller in (site.caller(), site.holder(exp=1)):
        equal(caller.code("GetSystemInfo"), "Ok")
        equal(caller.code("/grpc.health.v1.Health/Check"), "Ok")
        for path in ("/healthz", "/everlog", "/api/v1/settings"):
            equal(caller.https(site.nodes[0].ui, "GET", path)[0], 200, path)
    equal(site.caller(tls=False).code("GetSystemInfo"), "Unavailable", "without TLS")


def test_peer_port(site):
    site.everlog("cert", "operator", "olga", "--dir", "certs/foreign")
    site.everlog("cert", "operator", "ended", "--days", "0")
    caller = functools.partial(site.caller, site.token("temporal-system:admin"), at=site.nodes[0].peer)
    paths = [
        f"/everlog.cluster.v1.{service}/{method}"
        for service, body in re.findall(r"(?ms)^service (\w+)(.*?)^}", PEER_PROTO.read_text())
        for method in re.findall(r"rpc (\w+)", body)
    ]
    status = "/everlog.cluster.v1.Admin/Status"
    assert status in paths
    equal(caller("olga").code(status), "Ok")
    until(lambda: caller("ended").code(status), "Unavailable", "the end of a certificate")
    for path in (*paths, "SignalWorkflowExecution"):
        for outsider in (caller(tls=False), *map(caller, (None, "write", "foreign/olga", "ended"))):
            equal(outsider.code(path), "Unavailable", path)
    for path in paths:
        equal(caller("olga", at=site.nodes[0].api).code(path), "Unimplemented", f"{path} on the API's port")


def test_only_own_namespaces(site):
    def listed(*permissions):
        return {it.namespace_info.name for it in site.holder(*permissions).call("ListNamespaces").namespaces}

    equal(listed("other:read", "missing:admin"), {"other"})
    assert listed("temporal-system:read") >= {"default", "other"}
    known = site.holder("default:read").call("DescribeNamespace").namespace_info.id
    outsider = site.holder("other:admin")
    for name in ("", "other"):
        for id_ in (known, "00000000-0000-4000-8000-000000000007"):
            equal(outsider.code("DescribeNamespace", namespace=name, id=id_), DENIED.code)
            equal(outsider.code("DeleteNamespace", namespace=name, namespace_id=id_), DENIED.code)


def test_inspects_only_own_namespaces(site):
    def answer(question, *permissions):
        status, body = site.holder(*permissions).https(site.nodes[0].http, "GET", f"/api/v1/inspect/{question}")
        equal(status, 200, question)
        return str(body)

    site.holder("default:write").start("inspected")
    for question in ("top", "problems", "usage"):
        until(lambda question=question: "default" in answer(question, "default:read"), True, question)
        assert "default" not in answer(question, "other:admin"), question
    assert "freeBytes" in answer("usage", "temporal-system:read")
    assert "freeBytes" not in answer("usage", "default:admin")


def task_token(site, name):
    site.holder("default:write").start(name, workflow_task_timeout={"seconds": 120})
    return site.holder("default:worker").call("PollWorkflowTaskQueue", task_queue={"name": name}).task_token


def test_task_token_of_another_namespace(site):
    token, thief = task_token(site, "stolen"), site.holder("other:admin", "default:read")
    for method in wire.METHODS.by_name:
        if wire.METHODS.request_has(method, "task_token"):
            for namespace in ("", "other", "default"):
                equal(thief.code(method, namespace=namespace, task_token=token), DENIED.code, method)
    site.holder("default:worker").call("RespondWorkflowTaskCompleted", namespace="", task_token=token)


def test_forged_task_token(site):
    """A task token without a valid signature is rejected, even from a caller with the worker role."""
    token, worker = task_token(site, "forged"), site.holder("temporal-system:worker")
    for forged in (token[:-SIGNATURE_BYTES], token[:-SIGNATURE_BYTES] + bytes(SIGNATURE_BYTES)):
        equal(worker.code("RespondWorkflowTaskCompleted", task_token=forged), "InvalidArgument")
    worker.call("RespondWorkflowTaskCompleted", task_token=token)


def test_forged_callback_token(site):
    """Only the handler that was given an operation completes it, or a writer of the operation's namespace."""
    target = {"worker": {"namespace": "other", "task_queue": "handler"}}
    site.holder("temporal-system:admin").call("CreateNexusEndpoint", spec={"name": "forged", "target": target})
    operation = {"endpoint": "forged", "service": "s", "operation": "o"}
    command = {"command_type": "COMMAND_TYPE_SCHEDULE_NEXUS_OPERATION"}
    command["schedule_nexus_operation_command_attributes"] = operation
    caller, handler = site.holder("default:write", "other:write"), site.holder("other:write", "default:read")
    caller.call("RespondWorkflowTaskCompleted", task_token=task_token(site, "caller"), commands=[command])
    task = handler.call("PollNexusTaskQueue", namespace="other", task_queue={"name": "handler"})
    [(name, signed)] = task.request.start_operation.callback_header.items()
    forged = signed.split(".")[0]
    tries = ((handler, forged, DENIED.code), (handler, signed, "Ok"), (caller, forged, "Ok"))
    for number, (who, token, code) in enumerate(tries):
        start = {"workflow_id": f"backs-{number}", "workflow_type": {"name": "T"}, "task_queue": {"name": "backs"}}
        start["completion_callbacks"] = [{"nexus": {"url": "temporal://system", "header": {name: token}}}]
        equal(who.code("StartWorkflowExecution", namespace="other", request_id="r", **start), code, number)
    # An external caller cannot have a handler attach the forged token either.
    path = "/namespaces/other/task-queues/handler/nexus-services/s/o?callback=temporal://system"
    for token, status in ((forged, 400), (signed, 520)):
        headers = {f"nexus-callback-{name}": token, "request-timeout": "1ms"}
        equal(handler.https(site.nodes[0].http, "POST", path, headers)[0], status)


def test_nexus_routes_lead_to_a_namespace(site):
    """An endpoint requires a role in its target namespace; a completion, in the namespace of its operation."""
    target = {"worker": {"namespace": "other", "task_queue": "desk"}}
    made = site.holder("temporal-system:admin").call("CreateNexusEndpoint", spec={"name": "desk", "target": target})
    attributes = {"endpoint": "desk", "service": "s", "operation": "o"}
    command = {"command_type": "COMMAND_TYPE_SCHEDULE_NEXUS_OPERATION"}
    command["schedule_nexus_operation_command_attributes"] = attributes
    token = task_token(site, "asks-the-desk")
    site.holder("default:worker").call("RespondWorkflowTaskCompleted", task_token=token, commands=[command])
    task = site.holder("other:worker").call("PollNexusTaskQueue", namespace="other", task_queue={"name": "desk"})
    headers = {**task.request.start_operation.callback_header, "nexus-operation-state": "succeeded"}
    unsigned = {name: value.split(".")[0] for name, value in headers.items()}
    path = "/namespaces/default/nexus/callback"
    equal(site.holder("default:write").https(site.nodes[0].http, "POST", path, unsigned)[0], 400)
    for permission, path, status in (
        ("default:admin", f"{made.endpoint.url_prefix}/s/o/cancel", 403),
        ("other:write", f"{made.endpoint.url_prefix}/s/o/cancel", 400),
        ("other:admin", "/nexus/callback", 403),
        ("other:admin", "/namespaces/other/nexus/callback", 400),
        ("default:worker", "/nexus/callback", 403),
        ("default:write", "/nexus/callback", 200),
    ):
        equal(site.holder(permission).https(site.nodes[0].http, "POST", path, headers)[0], status, (permission, path))
    site.holder("temporal-system:admin").call("DeleteNexusEndpoint", id=made.endpoint.id, version=made.endpoint.version)


def test_commands_for_another_namespace(site):
    child = {"workflow_id": "child", "workflow_type": {"name": "Order"}, "task_queue": {"name": "child"}}
    kinds = {
        "start_child_workflow_execution": child,
        "signal_external_workflow_execution": {"execution": {"workflow_id": "w"}, "signal_name": "go"},
        "request_cancel_external_workflow_execution": {"workflow_id": "w"},
    }
    tries = (("other", "worker", DENIED.code), ("missing", "write", DENIED.code), ("other", "write", "Ok"))
    for kind, fields in kinds.items():
        token = task_token(site, kind)
        for namespace, role, code in tries:
            command = {"command_type": f"COMMAND_TYPE_{kind.upper()}"}
            command[f"{kind}_command_attributes"] = fields | {"namespace": namespace}
            worker = site.holder("default:worker", f"other:{role}")
            found = worker.code("RespondWorkflowTaskCompleted", task_token=token, commands=[command])
            equal(found, code, (kind, namespace, role))
