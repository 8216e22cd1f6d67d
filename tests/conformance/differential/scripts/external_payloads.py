"""The totals of the payloads in external storage."""

from ..case import script
from ..commands import continue_as_new, payload, record_marker, seconds
from .resets import reset


def external(*sizes):
    return {"payloads": [payload("reference") | {"external_payloads": [{"size_bytes": size} for size in sizes]}]}


@script
def described(t):
    """An event counts once it is written. A reset counts the events that it keeps, and a successor only its own."""
    t.start(input=external(1, 2))
    task = t.poll()
    t.signal(input=external(40))
    t.describe()
    t.complete(task, record_marker(details={"value": external(500)}))
    t.describe()
    reset(t, 4)
    t.describe()
    t.step(continue_as_new(t, input=external(6000), backoff_start_interval=seconds(600)))
    t.describe()


@script
def listed(t):
    """Only a closed run has the totals as search attributes."""

    def record_list(condition):
        query = f"WorkflowId = '{t.id}' AND {condition}"
        t.until(lambda: t.quiet("CountWorkflowExecutions", query=query).count, condition)
        t.call("ListWorkflowExecutions", query=query)

    t.start(input=external(1, 2))
    record_list("TemporalExternalPayloadCount IS NULL")
    t.terminate(details=external(40))
    record_list("TemporalExternalPayloadCount = 3 AND TemporalExternalPayloadSizeBytes > 42")
    t.describe()
