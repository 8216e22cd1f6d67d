"""Each quota rejects with its cause, does not affect other namespaces, and is released again."""

import uuid

from harness import wire
from harness.cluster import until
from temporalio.api.enums.v1 import ResourceExhaustedCause, ResourceExhaustedScope

from . import cluster_case, equal

LIMITS = """
[dynamic]
"quota.openWorkflows" = 1
"quota.storedBytes" = 1000000
"quota.connections" = 1
"""


def cause(call, *arguments, **fields):
    try:
        call(*arguments, **fields)
    except wire.Failure as failure:
        equal(failure.code, "ResourceExhausted")
        equal(failure.details[0].scope, ResourceExhaustedScope.RESOURCE_EXHAUSTED_SCOPE_NAMESPACE)
        return ResourceExhaustedCause.Name(failure.details[0].cause).removeprefix("RESOURCE_EXHAUSTED_CAUSE_")


@cluster_case
def quotas(site):
    del site.nodes[1:]
    site.nodes[0].config.write_text(LIMITS)
    site.bootstrap("bootstrap_expect=1")
    first, second = site.caller(tls=False), site.caller(tls=False)
    first.call("RegisterNamespace", namespace="other", workflow_execution_retention_period={"seconds": 86_400})
    execution = {"workflow_execution": {"workflow_id": "one"}}

    # The same request again and again, which starts one workflow.
    until(lambda: cause(first.start, "one"), "CONCURRENT_LIMIT", "the quota of workflows")
    large = {"payloads": [{"data": bytes(1_000_000)}]}
    first.call("SignalWorkflowExecution", signal_name="go", input=large, **execution)
    until(lambda: cause(first.signal, "one"), "PERSISTENCE_STORAGE_LIMIT", "the quota of bytes")
    equal(cause(second.call, "CountWorkflowExecutions"), "CONCURRENT_LIMIT")
    second.start("one", namespace="other")

    first.call("DeleteWorkflowExecution", **execution)
    first.channel.close()
    until(lambda: cause(second.start, str(uuid.uuid4())), None, "all three quotas to be released")
