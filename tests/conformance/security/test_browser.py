"""The HTTP ports as a browser sees them, and the files and variables of the Web UI."""

import contextlib
import http.client
import json
import re
import sys
import urllib.parse
from unittest import mock

from harness import wire
from harness.cluster import Node, free_address
from harness.servers import temporal_cli

from . import equal
from .site import AS_A_PAGE, SCRAPER

WORKFLOW = "/api/v1/namespaces/default/workflows/missing"
# Serves a page of its own on the port of `--ui-port`.
IMPOSTOR = f"""#!{sys.executable}
import http.server, sys
http.server.HTTPServer(("127.0.0.1", int(sys.argv[-1])), http.server.SimpleHTTPRequestHandler).serve_forever()
"""


@contextlib.contextmanager
def ui_port(site, *settings, **variables):
    """Yields a function that sends a request to the UI port of a node without TLS."""
    node, address = Node(site, 9), free_address()
    node.settings += ["bootstrap_expect=1", "raft.shards=1", f"ui.listen={address}", *settings]
    node.env = {f"TEMPORAL_{name}": value for name, value in variables.items()}
    node.start()
    try:
        node.until_ready()
        yield lambda verb, path: wire.over_http(address, verb, path, None, AS_A_PAGE)
    finally:
        node.kill()


def test_pages_of_other_sites(site):
    node, root = site.nodes[0], site.holder("temporal-system:admin")
    posts = [(port, f"{WORKFLOW}/signal/go") for port in (node.http, node.ui)]
    for address, path in (*posts, (node.http, "/nexus/callback"), (node.ui, "/everlog/resume/99")):
        for headers, is_rejected in (
            ({}, False),
            ({"origin": f"https://{address}"}, False),
            ({"origin": "http://ui.example.com", "x-forwarded-host": "ui.example.com"}, False),
            ({"origin": "https://ui.example.com", "sec-fetch-site": "same-origin"}, False),
            ({"origin": "http://other.test"}, True),
            ({"origin": "https://127.0.0.1:1"}, True),
            ({"origin": "null"}, True),
            ({"sec-fetch-site": "same-site"}, True),
            ({"sec-fetch-site": "cross-site"}, True),
        ):
            equal(root.https(address, "POST", path, AS_A_PAGE | headers)[0] == 403, is_rejected, (path, headers))
    for host, status in (("localhost", 200), ("rebound.test", 403)):
        equal(wire.over_http(node.metrics, "GET", "/metrics", headers=SCRAPER | {"host": host})[0], status, host)


def test_response_headers(site):
    node, context = site.nodes[0], site.caller().context
    for address, path in ((node.http, WORKFLOW), *((node.ui, it) for it in ("/", "/everlog", "/render", "/auth/sso"))):
        with contextlib.closing(http.client.HTTPSConnection(address, context=context)) as connection:
            connection.request("GET", path)
            headers = connection.getresponse().headers
        equal(headers["strict-transport-security"], "max-age=31536000", path)
        assert "default-src" in headers["content-security-policy"], path
    assert "strict-transport-security" not in wire.over_http(node.metrics, "GET", "/livez")[1]


def test_login_with_a_key(site):
    def get(caller, path, headers=()):
        return json.loads(caller.https(site.nodes[0].ui, "GET", path, headers)[1])

    entered = {"authorization-extras": "key"}
    for who, caller, headers, has_login, rights in (
        ("no key", site.caller(), {}, True, [False, False, False]),
        ("a wrong key", site.caller("wrong"), entered, True, [False, False, False]),
        ("a certificate", site.caller(certificate="read"), {}, False, [True, False, False]),
        ("a key from a proxy", site.holder("temporal-system:read"), {}, False, [True, True, False]),
        ("a namespace's key", site.holder("default:admin"), entered, True, [True, False, False]),
        ("an operator's key", site.holder("temporal-system:admin"), entered, True, [True, True, True]),
    ):
        equal(get(caller, "/api/v1/settings", headers)["Auth"]["Enabled"], has_login, who)
        session = get(caller, "/everlog/session")
        equal([session[it] for it in ("mayRead", "mayReadCluster", "mayOperate")], rights, who)


def test_links_in_markdown(site):
    def targets(text):
        page = site.caller().https(site.nodes[0].ui, "GET", f"/render?content={urllib.parse.quote(text)}")[1]
        return set(re.findall(r'(?:href|src)="([^"]+)"', page.decode()))

    forms = "[a]({0}) ![a]({0}) <{0}> [b]\n\n[b]: {0}"
    for url in ("javascript:x", "JaVaScRiPt:x", "java&#9;script:x", "javascript&colon;x", "data:,x", "file:///x"):
        equal(targets(forms.format(url)), set(), url)
    for url in ("https://a.test/b", "http://a.test", "mailto:a@b.test", "/namespaces/a"):
        equal(targets(forms.format(url)), {url})


def test_ui_files_are_pinned(site):
    install, impostor = ("ui", "install", "--dir", "ui", "--temporal"), site.directory / "impostor"
    impostor.write_text(IMPOSTOR)
    impostor.chmod(0o755)
    assert "not those of Web UI" in site.everlog(*install, impostor, code=1)
    impostor.write_text("#!/bin/sh\necho the port is taken >&2\nexit 1\n")
    assert "has exited: the port is taken" in site.everlog(*install, impostor, code=1)
    assert not (site.directory / "ui").exists()

    site.everlog(*install, temporal_cli())
    [bundle] = (site.directory / "ui").iterdir()
    with ui_port(site, "ui.assets=ui") as send:
        bundle.write_bytes(bundle.read_bytes().replace(b"<body>", b"<evil>"))
        assert b"<body>" in send("GET", "/")[2]
    with ui_port(site, "ui.assets=ui") as send:
        equal(send("GET", "/")[1]["location"], "/everlog")
        status, _, text = send("GET", "/namespaces")
        equal((status, b"everlog ui install" in text), (404, True), text)


def test_ui_switches_take_effect(site):
    paths = (f"{WORKFLOW}/terminate", f"{WORKFLOW}/signal/go", "/everlog/resume/99", f"{WORKFLOW}/query/q")
    for name, key, disabled in (
        ("DISABLE_WRITE_ACTIONS", "DisableWriteActions", paths[:3]),
        ("WORKFLOW_TERMINATE_DISABLED", "WorkflowTerminateDisabled", paths[:1]),
    ):
        with ui_port(site, **{name: "True"}) as send:
            equal(json.loads(send("GET", "/api/v1/settings")[2])[key], True, key)
            equal(tuple(path for path in paths if send("POST", path)[0] == 405), disabled, name)


def test_ui_switches_stop_the_start(site):
    for name, value in (
        ("TEMPORAL_DISABLE_WRITE_ACTIONS", "ture"),
        ("TEMPORAL_AUTH_ENABLED", "1"),
        ("TEMPORAL_UI_PUBLIC_PATH", "/temporal"),
        ("TEMPORAL_UI_SERVER_TLS_CERT", "ui.pem"),
        ("TEMPORAL_MAX_SESSION_DURATION", "8h"),
    ):
        with mock.patch.dict(site.env, {name: value}):
            assert name in site.everlog("server", *Node(site, 9).options(), "--ui", free_address(), code=1)
            site.everlog("config", "validate")
