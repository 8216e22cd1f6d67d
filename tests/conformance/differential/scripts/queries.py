"""Workflow queries."""

import time

from ..case import AMPLE, script
from ..commands import (
    accept,
    at,
    cancel_workflow,
    complete_workflow,
    continue_as_new,
    fail_workflow,
    failure,
    payloads,
    record_marker,
    respond,
    seconds,
    start_timer,
)
from .sticky import announce, sticky

REJECT = "QUERY_REJECT_CONDITION_"


def answered(value):
    return {"result_type": "QUERY_RESULT_TYPE_ANSWERED", "answer": payloads(value)}


@script
def query_task_of_an_idle_workflow(t):
    """On an idle workflow the query is dispatched as a direct query task, with the full history."""
    t.start()
    t.step(start_timer())
    query = t.ask("state", query={"query_args": payloads(1), "header": {"fields": {"h": {"data": b"v"}}}})
    task = t.poll()
    t.answer(task, {"now": 1})
    query.join()
    t.answer(task, "again")


@script
def query_task_of_a_closed_workflow(t):
    """Closed workflows can be queried."""
    t.start()
    t.step(complete_workflow())
    query = t.ask()
    t.answer(t.poll())
    query.join()


@script(seconds=2)
def direct_on_the_sticky_queue(t):
    """A query on the sticky queue brings no history."""
    t.start()
    announce(t)
    t.step(start_timer(), **sticky(t))
    query = t.ask()
    t.answer(t.poll_sticky())
    query.join()


@script(seconds=3)
def direct_when_the_sticky_worker_is_silent(t):
    """No worker polls the query from the sticky queue in time: it goes to the normal one."""
    t.start()
    announce(t)
    t.step(start_timer(), **sticky(t, after=1))
    query = t.ask()
    t.answer(t.poll())
    query.join()
    t.describe()


@script
def with_the_waiting_task(t):
    """A query is attached to a scheduled workflow task, and answered in its completion."""
    t.start()
    t.step(start_timer())
    t.signal()
    query = t.ask()
    t.settle()
    task = t.poll()
    key = next(iter(task.queries))
    t.complete(task, record_marker(), query_results={key: answered("with the task")})
    query.join()


@script
def with_the_next_task(t):
    """With a workflow task started, the query waits; when no other task follows it is dispatched directly."""
    t.start()
    t.step(start_timer())
    t.signal()
    task = t.poll()
    query = t.ask()
    t.settle()
    t.complete(task)
    t.answer(t.poll())
    query.join()


@script
def with_the_next_task_inline(t):
    """A workflow task returned in the completion response includes the buffered query."""
    t.start()
    t.step(start_timer())
    t.signal()
    task = t.poll()
    t.signal()
    query = t.ask()
    t.settle()
    answer = t.complete(task, return_new_workflow_task=True)
    next_task = answer.workflow_task
    results = {key: answered("inline") for key in next_task.queries}
    t.complete(next_task, query_results=results)
    query.join()


@script
def with_the_first_task(t):
    """A workflow that no worker has seen yet: the query waits for its first task."""
    t.start()
    query = t.ask()
    t.settle()
    task = t.poll()
    results = {key: answered("first") for key in task.queries}
    t.complete(task, start_timer(), query_results=results)
    if not results:
        t.answer(t.poll())
    query.join()


@script
def with_the_task_that_closes(t):
    """The workflow task that closes the workflow may also answer the query."""
    t.start()
    t.step(start_timer())
    t.signal()
    query = t.ask()
    t.settle()
    task = t.poll()
    results = {key: answered("last words") for key in task.queries}
    t.complete(task, complete_workflow(), query_results=results)
    query.join()


@script
def not_answered_by_the_task(t):
    """A task that closes the workflow without answering: the query is dispatched directly."""
    t.start()
    t.step(start_timer())
    t.signal()
    query = t.ask()
    t.settle()
    t.complete(t.poll(), complete_workflow())
    t.answer(t.poll())
    query.join()


@script
def failed_with_the_task(t):
    """A failed handler's message and failure reach the caller."""
    t.start()
    t.step(start_timer())
    t.signal()
    query = t.ask()
    t.settle()
    task = t.poll()
    result = {
        "result_type": "QUERY_RESULT_TYPE_FAILED",
        "error_message": "no such state",
        "failure": failure("no such state", "Unknown"),
    }
    t.complete(task, query_results={key: result for key in task.queries})
    query.join()


@script
def failed_directly(t):
    """The same for a query that is dispatched directly."""
    t.start()
    t.step(start_timer())
    query = t.ask("unknown type")
    t.answer(
        t.poll(),
        completed_type="QUERY_RESULT_TYPE_FAILED",
        query_result=None,
        error_message="unknown query type, known: [state]",
        failure=failure("unknown query type", "Unknown", details=payloads("d")),
    )
    query.join()


@script
def answered_wrongly(t):
    """A query result without a result type is invalid."""
    t.start()
    t.step(start_timer())
    query = t.ask(timeout=3)
    t.answer(t.poll(), completed_type=0)
    query.join()


@script
def rejected(t):
    """The query reject conditions NOT_OPEN and NOT_COMPLETED_CLEANLY."""
    t.start()
    t.step(complete_workflow())
    t.ask(query_reject_condition=REJECT + "NOT_OPEN").join()
    query = t.ask(query_reject_condition=REJECT + "NOT_COMPLETED_CLEANLY")
    t.answer(t.poll())
    query.join()
    for close in (fail_workflow(), cancel_workflow(), continue_as_new(t, backoff_start_interval=seconds(30))):
        run = t.start()
        t.step(close)
        t.ask(query_reject_condition=REJECT + "NOT_COMPLETED_CLEANLY", run_id=run.run_id).join()
        t.ask(query_reject_condition=REJECT + "NOT_OPEN", run_id=run.run_id).join()
    t.terminate()
    t.ask(query_reject_condition=REJECT + "NOT_COMPLETED_CLEANLY").join()


@script
def not_rejected_while_running(t):
    """Query reject conditions do not apply to a running workflow."""
    t.start()
    t.step(start_timer())
    for condition in ("NOT_OPEN", "NOT_COMPLETED_CLEANLY", "NONE"):
        query = t.ask(query_reject_condition=REJECT + condition)
        t.answer(t.poll(), condition)
        query.join()


@script(seconds=4)
def without_a_worker(t):
    """Without a poller, the query times out at its caller's deadline."""
    t.start()
    t.step(start_timer())
    t.ask(timeout=3).join()


@script
def not_ready(t):
    """Queries of a workflow that closed before its first workflow task, and of one with a start delay."""
    t.start()
    t.terminate()
    t.ask().join()
    t.start(t.other("delayed"), workflow_start_delay=seconds(60))
    t.ask(workflow_id=t.other("delayed")).join()


@script
def during_a_broken_task(t):
    """A query while the workflow task keeps failing."""
    t.start()
    for _ in range(3):
        t.fail_task(t.poll())
    t.ask().join()


@script(seconds=4)
def before_the_first_task(t):
    """A first task that is due before the caller's deadline carries the query; one that is due later does not."""
    t.start(workflow_start_delay=seconds(AMPLE))
    query = t.ask(timeout=20)
    t.settle()  # After a stall the task is due, and the poll must not overtake the query.
    task = t.poll()
    t.complete(task, start_timer(), query_results={name: answered("here") for name in task.queries})
    query.join()
    t.start(t.other("later"), workflow_start_delay=seconds(50))
    t.ask(workflow_id=t.other("later"), timeout=60).join()
    # Within the thirty seconds that a query may wait, so the caller's deadline decides.
    t.start(t.other("soon"), workflow_start_delay=seconds(28))
    t.ask(workflow_id=t.other("soon"), timeout=12).join()


@script(seconds=2)
def between_runs(t):
    """A query waits for a new run whose first workflow task is delayed by continue-as-new throttling."""
    t.start()
    t.step(continue_as_new(t))
    query = t.ask(timeout=20)
    t.settle()  # After a stall the run has no backoff, and the poll must not overtake the query.
    task = t.poll()
    t.complete(task, complete_workflow(), query_results={name: answered("here") for name in task.queries})
    query.join()


@script
def of_nobody(t):
    """Unknown workflow, run, namespace; missing fields."""
    t.ask().join()
    t.ask(namespace="no-such-namespace").join()
    t.ask(workflow_id="").join()
    t.call("QueryWorkflow")
    t.call("QueryWorkflow", execution={"workflow_id": t.id})
    t.start()
    t.ask(run_id="11111111-2222-3333-4444-555555555555").join()
    t.ask(run_id="not-a-uuid").join()
    t.ask("").join()


@script
def during_a_failing_task(t):
    """A query attached to a workflow task that fails is redelivered with the next one."""
    t.start()
    t.step(start_timer())
    t.signal()
    query = t.ask()
    t.settle()
    t.fail_task(t.poll())
    task = t.poll()
    results = {key: answered("second try") for key in task.queries}
    t.complete(task, query_results=results)
    query.join()


@script(seconds=31)
def nobody_in_time(t):
    """A query times out after thirty seconds, even if the caller's deadline is later."""
    t.start()
    query = t.ask(timeout=40)
    begun = time.monotonic()
    query.join()
    t.note("after half a minute", 25 < time.monotonic() - begun < 35)


@script(seconds=32, tight=True)
def nobody_polls(t):
    """If no worker has polled for twenty seconds, a query is rejected a second before its time is up."""
    t.start()
    t.step()
    t.ask(timeout=3).join()
    t.sleep(22)
    t.ask(timeout=2.5).join()
    t.ask(timeout=0.7).join()
    t.signal()
    t.ask(timeout=2).join()
    t.settle()  # The server drops the query later than its caller does, and the task must not carry it.
    t.step(complete_workflow())
    query = t.ask()
    t.answer(t.poll())
    query.join()


@script(seconds=2)
def after_an_update_during_a_start_delay(t):
    """The update has woken the workflow, so the query waits for the pending task."""
    t.start(workflow_start_delay=seconds(600))
    update = t.update()
    t.until_admitted()
    query = t.ask(timeout=20)
    t.settle()
    task = t.poll()
    accepted, answer = accept(), respond()
    results = {name: answered("here") for name in task.queries}
    t.complete(task, at(accepted), at(answer), messages=[accepted, answer], query_results=results)
    update.join()
    query.join()
