"""The console's list of workflows and its timeline, as a developer uses them."""

import subprocess
import sys
import urllib.parse

import pytest
from differential.commands import payloads
from harness import servers

from .test_console import HOSTILE, card, show

# Temporal has no console.
pytestmark = pytest.mark.usefixtures("everlog")
EVENTS_MANY = 50_000
MARKERS_PER_TASK = 5_000


def open_timeline(t, workflow_id):
    t.open("/everlog#/timeline?" + urllib.parse.urlencode({"id": workflow_id}))
    card(t, "Timeline").wait_for()


def step(t, text):
    return card(t, "Timeline").locator("details", has=t.page.locator("summary", has_text=text))


def payload(data, encoding=b"json/plain"):
    return {"metadata": {"encoding": encoding}, "data": data}


@pytest.mark.rejected("query=")
def test_workflows_are_listed_and_filtered(t):
    quoted = f"{t.id}'s \\ {HOSTILE}"
    for number in range(55):
        t.start("Idle", f"{t.id}-{number:02}", task_queue={"name": t.id})
    t.start("Stuck", quoted)
    t.call("TerminateWorkflowExecution", workflow_execution={"workflow_id": f"{t.id}-07"})
    rows = card(t, "Workflows").locator("tbody tr")

    def fill(label, text):
        t.page.get_by_label(label, exact=True).fill(text)
        t.page.keyboard.press("Enter")

    t.open("/everlog")
    show(t, "Workflows")
    fill("Id begins with", f"{t.id}-")
    t.until(lambda: rows.count() == 50 and not rows.filter(has_text=HOSTILE).count(), "a full page")
    t.page.get_by_role("link", name="Next page").click()
    t.until(lambda: rows.count() == 5, "the second page")
    t.page.get_by_label("Status").select_option("Terminated")
    t.until(lambda: rows.count() == 1 and f"{t.id}-07" in rows.inner_text(), "the terminated workflow")

    fill("Query", "Nonsense ==")
    card(t, "Workflows").locator(".note.bad").wait_for()
    t.open("/everlog#/workflows")
    fill("Id begins with", quoted)
    t.until(lambda: rows.count() == 1, "the workflow with a hostile id")
    rows.get_by_role("link", name=quoted).click()

    # The attempts of a running activity are not in the history yet.
    step(t, "stubborn").get_by_text("attempt").click()
    step(t, "stubborn").get_by_text("not yet <b>bold</b>").wait_for()
    t.page.get_by_role("link", name="Why does it wait?").click()
    t.page.get_by_role("link", name="Timeline").click()
    card(t, "Timeline").wait_for()


def test_hostile_payloads_are_text(t):
    """They arrive while the page is open, which also shows that it follows a history."""
    t.page.set_viewport_size({"width": 390, "height": 800})
    t.start("Idle", task_queue={"name": t.id})
    open_timeline(t, t.id)
    cases = [
        ([payload(f'"{HOSTILE}</pre><script>alert(1)</script>"'.encode())], "<script>alert(1)</script>"),
        ([payload(b"[" * 200_000)], "the first 10 kB shown"),
        ([payload(b'"' + b"x" * 1_900_000 + b'"')], "1.9 MB"),
        ([payload(b"12345678901234567890123")], "12345678901234567890123"),
        ([payload(b"\xff\xfe\x00" + "\u202eevil".encode())], "\\u{0}\\u{202e}evil"),
        ([payload(b"secret", b"binary/encrypted")], "binary/encrypted, 6 B"),
        ([payload(b"1", HOSTILE.encode() * 100), {}], "<img src=x"),
        ([payload(b"1")] * 5_000, "And 4,980 more."),
    ]
    for number, (values, expected) in enumerate(cases):
        name = f"{number}:{HOSTILE}" + "w" * 300
        signal = {"signal_name": name, "input": {"payloads": values}, "identity": f"x (injected: {HOSTILE})"}
        t.call("SignalWorkflowExecution", workflow_execution={"workflow_id": t.id}, **signal)
        step(t, name).locator("summary").click()
        step(t, name).locator("div").get_by_text(expected).first.wait_for()

    assert not t.page.locator("main :is(img, script, b, .badge.warn)").count(), "a payload was taken for HTML"
    assert t.page.evaluate("document.documentElement.scrollWidth <= innerWidth"), "the page is too wide"


def test_a_long_history_has_pages(t):
    t.start("Long", task_queue={"name": t.id})
    task = t.call("PollWorkflowTaskQueue", task_queue={"name": t.id})
    for first in range(0, EVENTS_MANY, MARKERS_PER_TASK):
        markers = [
            {
                "command_type": "COMMAND_TYPE_RECORD_MARKER",
                "record_marker_command_attributes": {"marker_name": f"m{number}", "details": {"n": payloads(number)}},
            }
            for number in range(first, first + MARKERS_PER_TASK)
        ]
        more = {"force_create_new_workflow_task": True, "return_new_workflow_task": True, "commands": markers}
        task = t.call("RespondWorkflowTaskCompleted", task_token=task.task_token, **more).workflow_task

    open_timeline(t, t.id)
    t.see("Steps 1 to 200 of 50,001")
    t.page.get_by_role("link", name="Last").click()
    step(t, "m49999").locator("summary").click()
    step(t, "m49999").locator("pre", has_text="49999").wait_for()

    # A new event costs one page, and not the whole history again.
    pages = []
    t.page.on("request", lambda request: "/history" in request.url and pages.append(request.url))
    t.call("TerminateWorkflowExecution", workflow_execution={"workflow_id": t.id})
    step(t, "Terminated").wait_for()
    assert len(pages) <= 2, pages


def test_injected_faults_are_shown(t, everlog):
    port, ui = servers.free_ports(4), servers.free_ports(1)
    flags = ["--chaos", "--faults=repeat-activity,drop-cache", f"--port={port}", f"--ui-port={ui}"]
    flags += ["--peer-port=0", "--metrics-port=0", "--http-port=0", "--stop-on-stdin-end"]
    dev = subprocess.Popen([everlog, "dev", *flags], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
    t.stack.enter_context(dev)
    t.stack.callback(dev.terminate)
    assert "ready\n" in dev.stdout

    program = [sys.executable, "-m", "chaos.bugs", "no_key", "fixed"]
    subprocess.run(["env", f"TEMPORAL_ADDRESS=127.0.0.1:{port}", *program], check=True)
    t.base = f"http://127.0.0.1:{ui}"
    t.open("/everlog#/workflows")
    t.page.get_by_role("link", name="no_key").click()
    step(t, "Workflow task").get_by_text("drop-cache").first.wait_for()
    step(t, "charge").get_by_text("attempt 2").wait_for()
    step(t, "charge").get_by_text("repeat-activity").click()
    t.see("injected fault: the completion was lost")
