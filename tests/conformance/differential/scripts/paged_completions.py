"""Workflow task completions in pages."""

from ..case import LONG_TASK_TIMEOUT, script
from ..commands import complete_workflow, payloads, record_marker, upsert_search_attributes
from ..opted_in import COMPLETION_BYTES


def started(t):
    t.start(workflow_task_timeout=LONG_TASK_TIMEOUT)
    return t.poll()


def page(t, task, number, *commands):
    t.complete(task, *commands, page_number=number, intermediate_page=True)


def note_capabilities(t):
    info = t.quiet("DescribeNamespace").namespace_info
    t.note("pagination", info.capabilities.workflow_task_completion_pagination)
    t.note("limit", info.limits.workflow_task_completion_size_limit_error)


@script(by_default=True)
def disabled(t):
    """By default, pages are not advertised and are rejected."""
    note_capabilities(t)
    task = started(t)
    page(t, task, 0, record_marker())
    t.complete(task, page_number=1)
    t.complete(task, complete_workflow(), page_number=-1)


@script(opted_in=True)
def merged(t):
    """Pages are ordered by number. A repeated page, and one after the final page, are ignored."""
    note_capabilities(t)
    task = started(t)
    page(t, task, 1, record_marker("third"))
    page(t, task, 0, record_marker("first"), record_marker("second"))
    page(t, task, 0, record_marker("repeated"))
    page(t, task, 5, record_marker("beyond"))
    t.history()
    t.complete(task, complete_workflow(), page_number=2)
    page(t, task, 0, record_marker("late"))


@script(opted_in=True)
def lost(t):
    """After a gap, all pages must be sent again. The task stays valid."""
    task = started(t)
    page(t, task, 0, record_marker("dropped"))
    t.complete(task, page_number=2)
    t.complete(task, page_number=1)
    page(t, task, 0, record_marker("again"))
    t.complete(task, page_number=1)


@script(opted_in=True)
def of_another_attempt(t):
    """The pages of a failed attempt are not used for the next, nor by a completion without pages."""
    task = started(t)
    page(t, task, 0, record_marker("stale"))
    t.fail_task(task)
    t.complete(task, page_number=1)
    task = t.poll()
    t.complete(task, page_number=1)
    page(t, task, 0, record_marker("unused"))
    t.complete(task, complete_workflow())


@script(opted_in=True)
def invalid(t):
    """Invalid pages are rejected. An invalid command in a page fails the task when the final page arrives."""
    task = started(t)
    page(t, task, -1, record_marker())
    page(t, task, 1024, record_marker())
    page(t, task, 0)
    t.complete(task, page_number=1024)
    page(t, task, 0, record_marker())
    page(t, task, 1, upsert_search_attributes(Unregistered="x"))
    t.complete(task, record_marker(), page_number=2)


@script(opted_in=True)
def too_large(t):
    """The page that exceeds the limit terminates the workflow."""
    task = started(t)
    for number in range(2):
        page(t, task, number, record_marker(details={"half": payloads("x" * (COMPLETION_BYTES // 2))}))
