"""The cases. They make their calls as differential scripts do: one that fails returns None."""

from differential import commands, nexus, operations, standalone
from differential.case import LONG_TASK_TIMEOUT
from differential.commands import accept, payloads, record_marker, reject, respond, seconds
from differential.scripts import schedules
from differential.scripts.external_payloads import external
from differential.scripts.fields_of_services import add_attribute, colour
from differential.scripts.resets import reset
from differential.scripts.worker_commands import control_queue, receive, running
from temporalio.api.nexus.v1 import PropagatedSerializationContext
from temporalio.api.update.v1 import Request

CONTEXT = PropagatedSerializationContext(endpoint="the-endpoint", service="the-service", operation="the-operation")
ENCODED = CONTEXT.SerializeToString()
WITH_CONTEXT = {"propagated_nexus_serialization_context": CONTEXT}
TOO_LONG = {"propagated_nexus_serialization_context": {"service": "s" * 1001}}
LONG = {"start_to_close_timeout": seconds(600)}


def has_context(message):
    """Searches the encoded message, because the pinned SDK does not know the field in all messages."""
    return ENCODED in message.SerializeToString()


def rejected(t, response, code):
    """Whether the latest call, which returned `response`, failed with this code."""
    errors = [line for line in t.lines if line.startswith("  ! ")]
    return response is None and errors[-1].startswith(f"  ! {code}:")


def update_with_context(t, update_id):
    request = Request(**commands.update_body(update_id))
    request.MergeFromString(bytes([6 << 3 | 2, len(ENCODED)]) + ENCODED)
    t.signal()
    pending = t.update(request=request)
    assert has_context(t.until_admitted(update_id))
    return pending


def test_context_of_a_workflow(t):
    """A retry, a successor and a reset keep the context. A child and a new chain do not get it."""
    assert rejected(t, t.start(**TOO_LONG), "InvalidArgument")
    t.start(retry_policy={"maximum_attempts": 2}, **WITH_CONTEXT)
    t.step(commands.fail_workflow())
    t.step(commands.continue_as_new(t))
    t.step(commands.start_child(t))
    assert not has_context(t.poll(t.queue_of("child")))
    assert reset(t, 4)
    assert has_context(t.step(commands.complete_workflow()))
    assert has_context(t.describe().workflow_extended_info)
    assert has_context(t.history(history_event_filter_type="HISTORY_EVENT_FILTER_TYPE_CLOSE_EVENT"))
    t.start()
    assert not has_context(t.history())


def test_context_of_an_update(t):
    """Every response about an update has the context of its first request."""
    t.start()
    t.step()
    for update_id, messages in ("no", [reject("no")]), ("u", [accept(), respond()]):
        pending = update_with_context(t, update_id)
        assert has_context(t.step(messages=messages).messages[0])
        assert has_context(pending.join())
    assert has_context(t.update().join())
    assert has_context(t.update_with_start(workflow_id_conflict_policy="WORKFLOW_ID_CONFLICT_POLICY_FAIL").join())
    assert reset(t, 4)
    t.step(messages=[accept(), respond()])
    assert has_context(t.poll_update().join())


def test_context_of_standalone_executions(t):
    """An activity has the context of its start, and an operation that of its target."""
    assert rejected(t, standalone.start(t, **TOO_LONG), "InvalidArgument")
    standalone.start(t, **LONG, **WITH_CONTEXT)
    task = t.poll_activity()
    t.complete_activity(task)
    assert all(map(has_context, [task, standalone.describe(t), standalone.outcome(t)]))
    operations.begin(t)
    operations.terminate(t)
    context = operations.outcome(t).propagated_nexus_serialization_context
    assert (context.endpoint, context.service, context.operation) == (nexus.endpoint_name(t), "service", "work")


def test_imported(t):
    """An imported run has its context and the totals of its external payloads."""
    t.start(input=external(1, 2), **WITH_CONTEXT)
    t.cluster.everlog("export", "files", "--address", t.cluster.nodes[0].api, "--workflow-id", t.id)
    t.namespace = "imported"
    t.quiet("RegisterNamespace", workflow_execution_retention_period=seconds(86400))
    t.cluster.everlog("import", "files", "--namespace", t.namespace)
    described = t.describe()
    info = described.workflow_execution_info
    assert has_context(described) and (info.external_payload_count, info.external_payload_size_bytes) == (2, 3)


def test_worker_commands_survive_a_restart(t):
    """The next leader sends the pending commands of a closed run and of a standalone activity."""
    tasks = running(t, a="one")
    standalone.start(t, **LONG)
    tasks.append(t.poll_activity(worker_control_task_queue=control_queue(t, "two")))
    t.terminate()
    standalone.cancel(t)
    t.restart()
    assert [receive(t, worker, tasks) for worker in ("one", "two")] == [["a"], [t.id]]


def test_deleted_after_its_worker_commands(t):
    """A deleted workflow cancels its activities, and is removed once the worker has responded."""
    tasks = running(t, a="one")
    t.call("DeleteWorkflowExecution", workflow_execution={"workflow_id": t.id})
    assert receive(t, "one", tasks) == ["a"]
    t.until(lambda: rejected(t, t.describe(), "NotFound"), "the deletion")


def test_pages_across_a_restart(t):
    """Pages are lost with their task. The largest completion is then committed, through all nodes, and only once."""
    marker, pages = record_marker(details={"large": payloads("x" * 2_000_000)}), 10
    t.start(workflow_task_timeout=LONG_TASK_TIMEOUT)
    task = t.poll()
    assert t.complete(task, marker, intermediate_page=True)
    t.restart()
    assert rejected(t, t.complete(task, page_number=1), "NotFound")
    task = t.poll()
    for number in range(pages + 1):
        assert t.complete(task, marker, marker, page_number=number, intermediate_page=number < pages, timeout=60)
    assert len(t.events()) == 4 + 2 * (pages + 1)


def test_schedules_counted_in_groups(t):
    """Schedules are grouped by a search attribute, which Temporal rejects."""
    add_attribute(t)
    schedules.create(t, search_attributes=colour("red"))
    groups = t.quiet("CountSchedules", query="GROUP BY Colour").groups
    assert [(it.group_values[0].data, it.count) for it in groups] == [(b'"red"', 1)], groups


def test_nexus_batches_are_advertised(t):
    capabilities = t.quiet("DescribeNamespace").namespace_info.capabilities
    assert capabilities.standalone_nexus_operation_batch_operations


def test_deadline_of_a_delayed_activity(t):
    """SDKs compute it from the task, and must get the server's."""
    standalone.start(t, start_delay=seconds(0.2), schedule_to_close_timeout=seconds(600))
    task = t.poll_activity()
    deadline = task.scheduled_time.ToDatetime() + task.schedule_to_close_timeout.ToTimedelta()
    assert deadline == standalone.describe(t).info.expiration_time.ToDatetime()
