"""Updates when their workflow closes, and invalid update messages from workers."""

from ..case import AMPLE, script
from ..commands import (
    accept,
    at,
    complete_workflow,
    continue_as_new,
    fail_workflow,
    message,
    payloads,
    reject,
    respond,
    seconds,
    start_timer,
    update_body,
)
from .updates import finish, resting


@script
def completed_with_the_workflow(t):
    """The update and the workflow complete in one task."""
    resting(t)
    update = t.update()
    messages = [accept(), respond()]
    t.complete(t.poll(), *map(at, messages), complete_workflow(), messages=messages)
    update.join()
    t.poll_update().join()


@script
def accepted_and_abandoned(t):
    """Accepted, but the workflow ends before it is done: the update fails."""
    resting(t)
    accepted = t.update(stage="ACCEPTED")
    update = t.update()
    task = t.poll()
    t.settle()
    m = accept()
    t.complete(task, at(m), complete_workflow(), messages=[m])
    accepted.join()
    update.join()
    t.poll_update().join()
    t.poll_update(stage="ACCEPTED").join()
    t.poll_update(stage="").join()
    t.update().join()


@script
def accepted_long_before(t):
    """An update accepted in an earlier workflow task fails when the workflow closes."""
    resting(t)
    update = t.update()
    m = accept()
    t.complete(t.poll(), at(m), messages=[m])
    t.signal()
    t.step(complete_workflow())
    update.join()
    t.poll_update().join()


@script
def unanswered_at_the_end(t):
    """The workflow closes without responding to an update that it received."""
    resting(t)
    update = t.update()
    t.complete(t.poll(), complete_workflow())
    update.join()


@script
def rejected_at_the_end(t):
    """An update is rejected in the workflow task that closes the workflow."""
    resting(t)
    update = t.update()
    t.complete(t.poll(), complete_workflow(), messages=[reject()])
    update.join()


@script
def answered_after_the_end(t):
    """Messages without a ProtocolMessage command are applied after the closing command, which is too late."""
    resting(t)
    update = t.update()
    t.complete(t.poll(), complete_workflow(), messages=[accept(), respond()])
    update.join()


@script
def unseen_at_the_end(t):
    """The workflow closes while an update waits for the closing task to finish."""
    resting(t)
    t.signal()
    task = t.poll()
    update = t.update()
    t.until_admitted()
    t.complete(task, complete_workflow())
    update.join()


@script
def unseen_at_failure(t):
    """The workflow fails while an update is admitted but not yet delivered."""
    resting(t)
    t.signal()
    task = t.poll()
    update = t.update()
    t.until_admitted()
    t.complete(task, fail_workflow())
    update.join()


@script(seconds=2)
def unseen_by_a_continued_run(t):
    """An update that was not delivered before continue-as-new goes to the new run."""
    resting(t)
    t.signal()
    task = t.poll()
    update = t.update()
    t.until_admitted()
    t.sleep(1)
    t.complete(task, continue_as_new(t))
    t.settle()
    finish(t, t.poll())
    update.join()


@script(seconds=2)
def given_to_the_run_before(t):
    """An update that was delivered but not accepted before continue-as-new goes to the new run."""
    resting(t)
    update = t.update()
    t.sleep(1)
    t.complete(t.poll(), continue_as_new(t))
    t.settle()
    finish(t, t.poll())
    update.join()


@script(seconds=2)
def of_a_run_by_its_id(t):
    """An update addressed to the old run id does not go to the new run."""
    run_id = t.start().run_id
    t.step(start_timer())
    t.sleep(1)
    update = t.update(run_id=run_id)
    t.complete(t.poll(), continue_as_new(t))
    update.join()
    t.step()


@script(seconds=2)
def accepted_by_the_run_before(t):
    """An accepted update fails when its run continues as new."""
    resting(t)
    update = t.update()
    m = accept()
    t.sleep(1)
    t.complete(t.poll(), at(m), continue_as_new(t), messages=[m])
    update.join()
    t.step()


@script(seconds=2)
def unseen_by_a_retried_run(t):
    """An update that a failed run did not accept goes to the retry."""
    t.start(retry_policy={"initial_interval": seconds(1), "maximum_attempts": 2})
    t.step(start_timer())
    update = t.update()
    t.complete(t.poll(), fail_workflow())
    finish(t, t.poll())
    update.join()


@script
def terminated(t):
    """Updates of a workflow that is terminated."""
    resting(t)
    accepted = t.update("accepted")
    m = accept("accepted")
    t.complete(t.poll(), at(m), messages=[m])
    admitted = t.update("admitted")
    t.until_admitted("admitted")
    t.terminate()
    accepted.join()
    admitted.join()
    t.poll_update("accepted").join()


@script
def terminated_while_it_is_held(t):
    """The same when a worker has the update."""
    resting(t)
    update = t.update()
    task = t.poll()
    t.terminate()
    update.join()
    finish(t, task)


@script
def closing(t):
    """Updates are rejected while a workflow retries a rejected close command."""
    resting(t)
    t.signal()
    task = t.poll()
    t.signal()
    t.complete(task, complete_workflow())
    task = t.poll()
    t.update().join()
    t.complete(task, complete_workflow())


@script
def replaced(t):
    """An admitted update whose workflow is replaced by a start with TERMINATE_EXISTING."""
    resting(t)
    update = t.update()
    t.until_admitted()
    t.start(workflow_id_conflict_policy="WORKFLOW_ID_CONFLICT_POLICY_TERMINATE_EXISTING")
    update.join()


@script(seconds=3)
def timed_out(t):
    """An update whose run times out."""
    resting(t, workflow_run_timeout=seconds(AMPLE))
    update = t.update()
    t.until_admitted()
    update.join()


# Invalid messages from workers


def wrong(t, *commands, messages=(), **fields):
    resting(t)
    update = t.update()
    t.complete(t.poll(), *commands, messages=list(messages), **fields)
    return update


@script
def absent_message(t):
    """A ProtocolMessage command for a missing message fails the workflow task and the update delivered with it."""
    update = wrong(t, at(accept()))
    update.join()
    t.poll_update(stage="").join()
    t.step()


@script
def empty_message_id(t):
    """A ProtocolMessage command without a message id."""
    wrong(t, {**at(accept()), "protocol_message_command_attributes": {}}).join()
    t.step()


@script
def unknown_update(t):
    """A message about an unknown update."""
    wrong(t, messages=[respond("other"), accept(), respond()]).join()
    t.step()


@script
def unknown_protocol(t):
    """A message whose body is not of the update protocol."""
    wrong(t, messages=[{**accept(), "body": {"type_url": "type.googleapis.com/temporal.api.common.v1.Payload", "value": b""}}]).join()


@script
def answered_before_it_is_accepted(t):
    """A response without an acceptance."""
    wrong(t, messages=[respond()]).join()
    t.step()


@script
def accepted_twice(t):
    """A second acceptance."""
    wrong(t, messages=[accept(), accept()]).join()
    t.step()


@script
def accepted_and_rejected(t):
    """An acceptance and a rejection of the same update."""
    wrong(t, messages=[accept(), reject()]).join()
    t.step()


@script
def no_outcome(t):
    """A response without an outcome, or for another update."""
    wrong(t, messages=[accept(), respond(outcome=None)]).join()
    t.step()
    update = t.update("v")
    t.complete(t.poll(), messages=[accept("v"), respond("v", meta={"update_id": "w"})])
    update.join()
    t.step()


@script
def nothing_but_its_name(t):
    """A rejection may be empty; an acceptance may not."""
    resting(t)
    update = t.update("v")
    t.complete(t.poll(), messages=[message("Rejection", "v", "m")])
    update.join()
    update = t.update()
    t.complete(t.poll(), messages=[message("Acceptance", "u", "m"), respond()])
    update.join()
    t.step()


@script
def requests_as_messages(t):
    """A worker that sends the request back."""
    wrong(t, messages=[message("Request", "u", "m", **update_body())]).join()
    t.step()


@script
def known_to_the_worker_alone(t):
    """An acceptance that includes the original request is valid even if the update is unknown to the server."""
    resting(t)
    t.signal()
    messages = [accept(), respond()]
    t.complete(t.poll(), *map(at, messages), messages=messages)
    t.poll_update().join()
    t.signal()
    t.complete(t.poll(), messages=[reject("v")])
    t.poll_update("v").join()


@script
def answered_again(t):
    """A response to an update that is done."""
    resting(t)
    update = t.update()
    finish(t, t.poll())
    update.join()
    t.signal()
    t.complete(t.poll(), messages=[respond()])
    t.step()


@script(heavy=True)
def too_large(t):
    """Update messages that are too large to store."""
    large = "x" * (2 << 20)
    resting(t)
    update = t.update("v")
    messages = [accept("v"), respond("v", large)]
    t.complete(t.poll(), *map(at, messages), messages=messages)
    update.join()


@script(tight=True)
def too_many_at_once(t):
    """At most ten updates may be in flight."""
    resting(t)
    # An ordinary task waits forever. The speculative one of an update would time out after five seconds.
    t.signal()
    updates = []
    for number in range(10):
        updates.append(t.update(f"u{number}", timeout=40))
        t.until_admitted(f"u{number}")
    t.update("one-too-many").join()
    t.update("u3", stage="ACCEPTED", timeout=1).join()
    messages = [m for number in range(9) for m in (accept(f"u{number}"), respond(f"u{number}"))]
    messages.append(accept("u9"))
    t.complete(t.poll(), messages=messages)
    for update in updates[:9]:
        update.join()
    t.terminate()
    updates[9].join()


@script(seconds=3, heavy=True)
def too_much_at_once(t):
    """In-flight updates are limited to twenty megabytes in total."""
    resting(t)
    # An ordinary task waits forever. The speculative one of an update would time out after five seconds.
    t.signal()

    def large(name, size):
        body = update_body(name)
        body["input"]["args"] = payloads("x" * size)
        return t.update(name, request=body, stage="ACCEPTED")

    for number in range(5):
        large(f"u{number}", 3_900_000)
        t.until_admitted(f"u{number}")
    large("u5", 1_500_000).join()
    large("u6", 1_000_000)
    t.until_admitted("u6")
    t.terminate()


@script
def asked_again_after_the_end(t):
    """An update aborted by the close of its workflow is reported as aborted to later requests too."""
    resting(t)
    update = t.update()
    t.until_admitted()
    t.terminate()
    update.join()
    for stage in (None, "ADMITTED", "ACCEPTED", "COMPLETED"):
        t.poll_update(stage=stage).join()
    t.update().join()
    t.poll_update("another").join()
    t.update("another").join()
