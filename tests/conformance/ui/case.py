"""The API for cases of the Web UI.

A case opens pages, waits for what a user would see, and clicks. It fails if that does not appear, and also if the API
rejects a request of the page, unless the case expects that.
"""

import contextlib
import re

from differential.commands import payloads
from harness import wire

SEEN_SECONDS_MAX = 45


class Case:
    def __init__(self, name, rejected, page, base, connection, queue):
        self.rejected = rejected
        self.page = page
        self.base = base
        self.connection = connection
        self.queue = queue
        self.id = name
        self.complaints = []
        # Closed after the page.
        self.stack = contextlib.ExitStack()
        page.set_default_timeout(SEEN_SECONDS_MAX * 1000)
        page.on("response", self.answered)
        page.on("pageerror", lambda error: self.complaints.append(f"error of the page: {error}"))
        page.on("console", self.logged)

    def logged(self, message):
        if "Content Security Policy" in message.text:
            self.complaints.append(message.text)

    def answered(self, response):
        path = response.url.removeprefix(self.base)
        if response.status >= 400 and not any(part in path for part in self.rejected):
            self.complaints.append(f"{response.status} {response.request.method} {path}")

    # The page

    def open(self, path):
        """Opens a page of the namespace `default`, or any page by its full path."""
        path = path if path.startswith("/") else f"/namespaces/default/{path}"
        self.page.goto(self.base + path)

    def open_workflow(self, workflow_id, tab="timeline"):
        self.open(f"workflows/{workflow_id}/{self.run_of(workflow_id)}/{tab}")
        self.page.get_by_test_id("workflow-id-heading").wait_for()

    def see(self, text):
        """Waits until a text is visible, in one piece."""
        pattern = re.compile(re.escape(text))
        self.page.get_by_text(pattern).locator("visible=true").first.wait_for()

    def press(self, text):
        self.page.locator("button:visible", has_text=text).first.click()

    def act(self, item):
        """Chooses an item of the menu of a workflow."""
        self.page.locator("button[aria-controls=workflow-actions]:visible").last.click()
        self.page.locator("#workflow-actions:visible").get_by_text(item, exact=True).click()

    def confirm(self):
        self.page.get_by_test_id("confirm-modal-button").locator("visible=true").click()

    # The server

    def call(self, method, **fields):
        request = wire.METHODS.request(method, {"namespace": "default", **fields})
        return wire.finish(self.connection.start(method, request, timeout=20, metadata=wire.CLI_METADATA))

    def start(self, kind="Order", workflow_id=None, **fields):
        workflow_id = workflow_id or self.id
        if kind == "Order":
            fields.setdefault("input", payloads("pears"))
        fields.setdefault("task_queue", {"name": self.queue})
        self.call(
            "StartWorkflowExecution",
            workflow_id=workflow_id,
            request_id=workflow_id,
            workflow_type={"name": kind},
            **fields,
        )
        return workflow_id

    def describe(self, workflow_id):
        return self.call("DescribeWorkflowExecution", execution={"workflow_id": workflow_id})

    def run_of(self, workflow_id):
        return self.describe(workflow_id).workflow_execution_info.execution.run_id

    def until(self, condition, what):
        for _ in range(SEEN_SECONDS_MAX * 10):
            if condition():
                return
            self.page.wait_for_timeout(100)
        raise TimeoutError(f"timed out waiting for {what}")

    def until_status(self, workflow_id, status):
        def has_it():
            found = self.describe(workflow_id).workflow_execution_info
            kind = found.DESCRIPTOR.fields_by_name["status"].enum_type.values_by_number[found.status]
            return kind.name == f"WORKFLOW_EXECUTION_STATUS_{status}"

        self.until(has_it, f"{workflow_id} to be {status}")

    def until_events(self, workflow_id, count):
        def has_them():
            return self.describe(workflow_id).workflow_execution_info.history_length >= count

        self.until(has_them, f"{count} events of {workflow_id}")
