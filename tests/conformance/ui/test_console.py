"""The console, as an operator uses it."""

import re
import urllib.parse

import pytest
from differential.commands import payloads
from harness.cluster import Cluster, free_address
from security.site import Site

# Temporal has no console.
pytestmark = pytest.mark.usefixtures("everlog")
HOSTILE = "<img src=x onerror=alert(1)><b>a</b>/?#&%"
VIEWS = ("Overview", "Workflows", "Problems", "Top", "Usage", "Limits", "Cluster")


def card(t, title):
    return t.page.get_by_role("region", name=title, exact=True)


def show(t, view):
    t.page.get_by_role("navigation").get_by_role("link", name=view).click()
    t.page.get_by_role("heading", level=1, name=view).wait_for()
    t.until(lambda: not t.page.locator("[aria-busy]").count(), f"{view} to load")
    assert not t.page.locator("main img").count(), "a name was taken for HTML"


def log_in(t, key):
    t.page.get_by_label("API key or token").fill(key)
    t.page.keyboard.press("Enter")


def test_console_cluster(t, everlog):
    """Three nodes: a queue without workers, drain, resume, a backup, and nodes that die."""
    cluster = t.stack.enter_context(Cluster(everlog))
    one, two, three = cluster.nodes
    address = free_address()
    # The console needs no file of the Web UI.
    one.settings += [f"ui.listen={address}", "ui.assets=none"]
    cluster.bootstrap("backup.target=backups")
    one.start_workflow("waits", HOSTILE)
    t.base = f"http://{address}"
    t.open("/")
    t.see("3 of 3 nodes ready")
    card(t, "Problems").locator("tr", has_text=HOSTILE).get_by_text("No pollers").wait_for()
    card(t, "Backlog").get_by_text("Tasks 1").wait_for()
    card(t, "Backlog").get_by_role("img").hover()
    card(t, "Latency").get_by_text(re.compile(r"\d\d:\d\d:\d\d")).wait_for()

    show(t, "Cluster")
    row = card(t, "Nodes").locator("tr", has_text=two.name)
    row.get_by_role("button", name="Drain").click()
    t.see("2 of 3 nodes ready")
    followed = card(t, "Shard map").get_by_title(f"{two.name}: follower")
    t.until(lambda: followed.count() == 2, "the drained node to follow in both shards")
    row.get_by_role("button", name="Resume").click()
    t.see("3 of 3 nodes ready")

    t.see(" ago")
    before = cluster.everlog("backup", "list", "backups")
    t.press("Back up now")
    t.see("The backup is complete.")
    assert cluster.everlog("backup", "list", "backups") != before, "there is no new backup"
    cluster.everlog("backup", "verify", "backups")

    three.kill()
    t.see("Degraded")
    card(t, "Shard map").get_by_title(f"Shard 1 on {three.name}: down").wait_for()
    two.kill()
    t.see("Unhealthy")
    one.kill()
    t.see("Disconnected")
    t.see("Stale since")
    for node in cluster.nodes:
        node.start()
    t.see("Healthy")


@pytest.mark.rejected("/inspect/why")
def test_console_why(t):
    """A failing activity leads from the problems to its explanation, and on into the Web UI."""
    healthy, stuck = t.start(workflow_id=f"ok-{t.id[-6:]}"), t.start("Stuck", HOSTILE + t.id)
    t.open("/everlog#/problems")
    group = t.page.get_by_role("article").filter(has_text="not yet <b>bold</b>").filter(has_text="Activity failing")
    group.get_by_role("link", name="List in Web UI").click()
    t.page.get_by_role("link", name=t.id[-6:]).first.wait_for()
    assert not t.page.get_by_role("link", name=healthy).count(), "the Web UI ignores the filter"

    t.open("/everlog#/workflows")
    rows = t.page.locator("tr")
    rows.filter(has_text=stuck).get_by_role("link", name="Activity failing").wait_for()
    assert not rows.filter(has_text=healthy).get_by_text("Activity failing").count()

    t.open("/everlog#/problems")
    group.locator(".oldest a").click()
    card(t, "Workflow").get_by_text("stubborn").first.wait_for()

    for workflow_id, expected in (("missing", "There is no workflow"), (stuck, "not yet <b>bold</b>")):
        t.page.get_by_role("link", name="Everlog").press("/")
        t.page.keyboard.type(workflow_id + "\n")
        t.see(expected)
    t.page.reload()
    t.page.locator(".verdict").select_text()
    selected = t.page.evaluate("String(getSelection())")
    for _ in range(2):
        t.page.wait_for_event("requestfinished", lambda request: "/why?namespace=default" in request.url)
    assert "stubborn" in selected == t.page.evaluate("String(getSelection())"), "the selection is lost"
    t.page.get_by_role("link", name="Open in Web UI").click()
    t.page.get_by_test_id("workflow-id-heading").get_by_text(stuck).wait_for()


def test_console_views(t):
    """Each view shows its part of the work, from this node alone, and fits a phone."""
    urls, kind = [], HOSTILE + "w" * 500
    t.page.on("request", lambda request: urls.append(request.url))
    t.page.set_viewport_size({"width": 390, "height": 800})
    t.page.emulate_media(color_scheme="dark")
    t.call("AddSearchAttributes", search_attributes={"EverlogConcurrencyKey": "INDEXED_VALUE_TYPE_KEYWORD"})
    limited = {"indexed_fields": {"EverlogConcurrencyKey": payloads(HOSTILE)["payloads"][0]}}
    holder = t.start(workflow_id=f"{t.id}-holder", search_attributes=limited)
    t.until_events(holder, 4)
    waiter = t.start(kind, f"{t.id}-waiter", search_attributes=limited, input=payloads("x" * 1_500_000))
    t.open("/everlog")

    show(t, "Top")
    t.until(lambda: t.describe(holder) and card(t, "Workflows").get_by_text(holder).count(), "the busy workflow")
    card(t, "Largest histories").get_by_role("link", name=waiter).wait_for()
    show(t, "Usage")
    card(t, "Workflow types").locator("tr", has_text=kind).get_by_text(" MB").first.wait_for()
    show(t, "Limits")
    t.see("1 of 1 slots")
    t.page.get_by_role("link", name=waiter).click()
    card(t, "Waits").get_by_role("link", name=holder).wait_for()
    for view in VIEWS:
        show(t, view)
        assert t.page.evaluate("document.documentElement.scrollWidth <= innerWidth"), f"{view} is too wide"
    assert all(url.startswith(t.base) for url in urls), urls


def test_console_refresh(t):
    """A refresh keeps the focus and the selection, and a hidden page makes no calls."""
    names = ["first", "second", "third"]
    t.page.route("**/inspect/top*", lambda route: route.fulfill(json={"workflows": [{"workflowId": n} for n in names]}))
    t.page.clock.install()
    t.open("/everlog#/top")
    link = t.page.get_by_role("link", name="first")
    link.focus()
    link.select_text()
    for later in (["fourth", "second", "third", "first"], ["fifth"]):
        names[:] = later
        t.see(later[0])
        assert t.page.evaluate("[document.activeElement.text, String(getSelection())]") == ["first", "first"]

    t.page.evaluate("""() => {
        Object.defineProperty(document, "hidden", { value: true, configurable: true });
        const send = fetch;
        window.calls = 0;
        window.fetch = (...request) => (window.calls++, send(...request));
    }""")
    t.page.clock.run_for(120_000)
    assert t.page.evaluate("calls") == 0, "a hidden page polls"
    t.page.evaluate("delete document.hidden")
    t.until(lambda: t.page.evaluate("calls"), "a visible page to poll")


@pytest.mark.rejected("/api/v1/", "/auth/refresh", "favicon")
def test_console_keys(t, everlog):
    """The Web UI and the console ask for a key, and share it. A key for one namespace shows only that."""
    site = t.stack.enter_context(Site(everlog))
    site.open(1)
    tenant, operator = site.key("tenant", "default:read"), site.key("operator", "temporal-system:admin")
    site.caller(operator).start("order-7")
    site.caller(operator).start("secret", namespace="other")
    t.base = f"https://{site.nodes[0].ui}"

    t.open("workflows")
    log_in(t, "wrong")
    t.see("This key is not valid")
    log_in(t, tenant)
    t.page.get_by_role("link", name="order-7").first.wait_for()

    before = len(site.audit())
    t.open("/everlog")
    card(t, "Problems").get_by_role("link", name="order-7").wait_for()
    for view in VIEWS[:-1]:
        show(t, view)
        text = t.page.locator("body").inner_text()
        assert not any(it in text for it in ("secret", "Cluster", "unauthorized")), text
    assert not [it for it in site.audit()[before:] if "denied" in it["outcome"]], "the console makes denied calls"

    site.everlog("key", "revoke", "tenant")
    t.see("Your login is no longer valid")
    t.open("/everlog#/login?return=" + urllib.parse.quote(f"{t.base}@example.com/"))
    log_in(t, operator)
    t.page.wait_for_url(f"{t.base}/namespaces/**")
    t.open("/everlog")
    t.see("1 of 1 nodes ready")
    t.see("secret")
    t.press("Log out")
    t.see("Log in to Everlog")
    assert operator not in t.page.evaluate("JSON.stringify(localStorage) + document.cookie")
