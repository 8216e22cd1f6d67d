"""Fields that a newer SDK adds to a message reach the SDK on the other side."""

from temporalio.api.common.v1 import Header, Payload, Payloads, RetryPolicy
from temporalio.api.failure.v1 import ApplicationFailureInfo, Failure
from temporalio.api.sdk.v1 import UserMetadata

from ..case import script
from ..commands import command

# The key of a length-delimited field 200, which no message has.
KEY = b"\xc2\x0c"
KINDS = (Header, Payload, Payloads, RetryPolicy, UserMetadata, Failure, ApplicationFailureInfo)


def field(kind):
    return KEY + bytes([len(kind.__name__)]) + kind.__name__.encode()


def newer(kind, **fields):
    return kind.FromString(kind(**fields).SerializeToString() + field(kind))


@script
def from_start_to_failure(t):
    """From a client to a worker, and back."""
    t.start(
        input=newer(Payloads, payloads=[newer(Payload)]),
        header=newer(Header),
        retry_policy=newer(RetryPolicy, maximum_attempts=1),
        user_metadata=newer(UserMetadata),
    )
    task = t.poll()
    failure = newer(Failure, cause=Failure(application_failure_info=newer(ApplicationFailureInfo)))
    t.complete(task, command("FAIL_WORKFLOW_EXECUTION", {"failure": failure}))
    history = t.quiet("GetWorkflowExecutionHistory", execution={"workflow_id": t.id})
    for name, message in (("task", task), ("history", history)):
        t.note(name, [kind.__name__ for kind in KINDS if field(kind) in message.SerializeToString()])
