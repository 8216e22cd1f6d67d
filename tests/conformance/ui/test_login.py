"""Login by OpenID Connect, on a node that requires TLS and roles."""

import json
import sys

import pytest
from harness import wire
from harness.cluster import free_address, until
from security.site import Site

USERS = {"reader": ["default:read"], "writer": ["default:write", "temporal-system:read"]}


@pytest.mark.rejected("/api/v1/", "/auth/refresh", "/everlog/", "favicon")
def test_login(t, everlog):
    """A reader has no write actions. A writer terminates a workflow, and sees the cluster in the console."""
    site, provider = t.stack.enter_context(Site(everlog)), free_address()
    claims = ({"sub": name, "name": name, "permissions": it} for name, it in USERS.items())
    users = (f"--user-claims={json.dumps(it)}" for it in claims)
    site.spawn("provider", sys.executable, "-m", "oidc_provider_mock", "-p", provider.split(":")[1], *users)
    until(lambda: wire.over_http(provider, "GET", "/jwks")[0], 200, "the provider")
    node = site.nodes[0]
    t.base = f"https://{node.ui}"
    node.env = {
        "TEMPORAL_AUTH_ENABLED": "true",
        "TEMPORAL_AUTH_PROVIDER_URL": f"http://{provider}",
        "TEMPORAL_AUTH_CLIENT_ID": "everlog",
        "TEMPORAL_AUTH_CLIENT_SECRET": "secret",
        "TEMPORAL_AUTH_CALLBACK_URL": f"{t.base}/auth/sso/callback",
        "TEMPORAL_AUTH_USE_ID_TOKEN_AS_BEARER": "true",
    }
    node.settings += [f"auth.jwt.keys=http://{provider}/jwks", f"auth.jwt.issuer=http://{provider}"]
    site.open(1)
    caller = site.caller(certificate="write")
    caller.start("order-7")
    until(lambda: caller.https(node.ui, "GET", "/")[0], 200, "the files of the Web UI")
    t.page.route(lambda url: "//127.0.0.1" not in url, lambda route: route.abort())

    def log_in(user):
        t.open("workflows")
        t.page.get_by_test_id("login-button").click()
        t.press(user)
        t.page.get_by_role("link", name="order-7").first.click()
        t.page.get_by_test_id("workflow-id-heading").wait_for()

    log_in("reader")
    assert not t.page.locator("button:enabled", has_text="Request Cancellation").locator("visible=true").all()
    t.open("/everlog")
    t.see("Busiest workflows")
    assert not t.page.get_by_role("link", name="Cluster").count()
    t.page.evaluate("localStorage.clear()")
    t.page.context.clear_cookies()

    log_in("writer")
    t.page.locator("button:enabled", has_text="Request Cancellation").locator("visible=true").first.wait_for()
    t.act("Terminate")
    with t.page.expect_response(lambda response: "/terminate" in response.url) as termination:
        t.confirm()
    assert termination.value.ok, termination.value.text()
    site.until_recorded(principal="jwt:writer", operation="TerminateWorkflowExecution", outcome="done")
    t.open("/everlog")
    t.see("1 of 1 nodes ready")
    t.press("Log out")
    t.page.get_by_role("link", name="Use single sign-on").click()
    t.press("writer")
    t.see("1 of 1 nodes ready")
