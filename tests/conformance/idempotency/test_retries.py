"""One case for each method that has a request id, named after it; `node/api/src/scenarios/fields.rs` requires that.

A case sends its call, and sends it again at once and after each of some other commands: its opposite, the end of the
run, the start of the next one. Every retry must succeed, name the same run, and change nothing.
"""

import uuid

import pytest
from differential import operations, standalone
from differential.case import Case
from differential.commands import continue_as_new, schedule_activity, seconds
from differential.nexus import endpoint, go_on, poll_nexus
from differential.scripts import deployments, schedules
from differential.scripts.updates import finish
from harness import wire
from harness.comparison import new_nonce

ID = {"request_id": "once"}


@pytest.fixture
def t(request, server, options):
    if options.against_itself:
        pytest.skip("Temporal applies many of these retries a second time")
    return Case(request.node.name, server.connect(), new_nonce(), options.timeout_scale)


def check(t, call, state, *others):
    """`call` returns None for an error, `state` returns all that it may change, and each of `others` changes that."""

    def observe():
        try:
            return state(t)
        except wire.Failure as failure:
            assert failure.code == "NotFound", failure
            return None

    def retry(when):
        expected, again = observe(), call()
        assert again is not None, f"the retry {when} failed: {t.lines[-3:]}"
        assert getattr(again, "run_id", None) == getattr(first, "run_id", None), f"the retry {when} names another run"
        assert observe() == expected, f"the retry {when} took effect"

    before, first = observe(), call()
    assert first is not None and observe() != before, f"the call had no effect: {t.lines[-3:]}"
    retry("at once")
    for number, other in enumerate(others, 1):
        before = observe()
        other(t)
        assert observe() != before, f"command {number} had no effect: {t.lines[-3:]}"
        retry(f"after command {number}")


# Workflows


def workflow(t):
    described = t.quiet("DescribeWorkflowExecution", execution={"workflow_id": t.id})
    activities = [(it.paused, it.scheduled_time, it.activity_options) for it in described.pending_activities]
    return described.workflow_execution_info.execution.run_id, len(t.events()), activities


def terminate(t):
    t.terminate()


def begin(t):
    """Starts a run with a pending activity."""
    t.start()
    t.step(schedule_activity(t))


def next_run(t):
    t.signal()
    t.step(continue_as_new(t))


def test_start_workflow_execution(t):
    check(t, lambda: t.start(**ID), workflow, next_run, terminate, begin)


def test_start_that_attaches(t):
    begin(t)
    policy = "WORKFLOW_ID_CONFLICT_POLICY_USE_EXISTING"
    fields = {"workflow_id_conflict_policy": policy, "on_conflict_options": {"attach_request_id": True}}
    check(t, lambda: t.start(**fields, **ID), workflow, terminate, begin)


def test_signal_with_start_workflow_execution(t):
    check(t, lambda: t.signal_with_start(**ID), workflow, terminate, begin)


def test_signal_workflow_execution(t):
    begin(t)
    check(t, lambda: t.signal(**ID), workflow, terminate, begin, next_run)


def test_request_cancel_workflow_execution(t):
    begin(t)
    check(t, lambda: t.cancel(**ID), workflow, terminate, begin)


def test_reset_workflow_execution(t):
    def reset(request_id, run_id=""):
        fields = {"workflow_execution": {"workflow_id": t.id, "run_id": run_id}, "workflow_task_finish_event_id": 4}
        return t.call("ResetWorkflowExecution", request_id=request_id, **fields)

    begin(t)
    check(t, lambda: reset("of the current run"), workflow, lambda _: reset("second"), terminate, begin)
    run_id = workflow(t)[0]
    check(t, lambda: reset("of a named run", run_id), workflow, lambda _: reset("third", run_id), terminate, begin)


def served_once(t, send, update_id="u"):
    """A call of an update that a worker completes the first time only, so that a second update would time out."""
    calls = []

    def call():
        calls.append(send())
        if len(calls) == 1:
            finish(t, t.poll(), update_id)
        return calls[-1].join()

    return call


def test_update_workflow_execution(t):
    begin(t)
    request = {"meta": {"update_id": "u"}, "input": {"name": "change"}, **ID}
    check(t, served_once(t, lambda: t.update(request=request)), workflow, next_run, terminate, begin)


def test_update_with_a_generated_id_and_no_request_id(t):
    begin(t)
    update_id = str(uuid.uuid4())
    check(t, served_once(t, lambda: t.update(update_id), update_id), workflow, next_run, next_run)


def test_execute_multi_operation(t):
    fields = {"workflow_id_conflict_policy": "WORKFLOW_ID_CONFLICT_POLICY_USE_EXISTING", **ID}
    check(t, served_once(t, lambda: t.update_with_start(**fields)), workflow, next_run, terminate, begin)


def pause(t, **fields):
    return t.call("PauseWorkflowExecution", workflow_id=t.id, **fields)


def unpause(t, **fields):
    return t.call("UnpauseWorkflowExecution", workflow_id=t.id, **fields)


def test_pause_workflow_execution(t):
    begin(t)
    check(t, lambda: pause(t, **ID), workflow, unpause, pause, terminate, begin)


def test_unpause_workflow_execution(t):
    begin(t)
    pause(t, **ID)
    check(t, lambda: unpause(t, **ID), workflow, pause, terminate, begin, pause)


# Activities, of workflows and standalone


def test_pause_activity(t):
    def command(method, **fields):
        return t.call(method, execution={"workflow_id": t.id}, id="a", **fields)

    begin(t)
    check(t, lambda: command("PauseActivity", **ID), workflow, lambda _: command("UnpauseActivity"), terminate, begin)


def activity(t):
    info = t.quiet("DescribeActivityExecution", activity_id=t.id).info
    return info.run_id, info.status, info.run_state, info.state_transition_count


def check_command(t, command, opposite):
    """Checks a command, given as method and fields, on the activity of a workflow and on a standalone one."""

    def check_on(target, state, start, end):
        def undo(_):
            t.call(opposite[0], **opposite[1], **target)

        start(t)
        undo(t)
        check(t, lambda: t.call(command[0], **command[1], **target, **ID), state, undo, end, start)

    check_on({"workflow_id": t.id, "activity_id": "a"}, workflow, begin, terminate)
    check_on({"activity_id": t.id}, activity, standalone.start, standalone.terminate)


PAUSE, UNPAUSE, RESET = ((f"{verb}ActivityExecution", {}) for verb in ("Pause", "Unpause", "Reset"))


def test_pause_activity_execution(t):
    check_command(t, PAUSE, UNPAUSE)


def test_unpause_activity_execution(t):
    check_command(t, UNPAUSE, PAUSE)


def test_reset_activity_execution(t):
    check_command(t, RESET, PAUSE)


def test_update_activity_execution_options(t):
    def timeout(value):
        options, mask = {"start_to_close_timeout": seconds(value)}, {"paths": ["start_to_close_timeout"]}
        return "UpdateActivityExecutionOptions", {"activity_options": options, "update_mask": mask}

    check_command(t, timeout(20), timeout(30))


def test_one_request_id_for_two_activities(t):
    t.start()
    t.step(schedule_activity(t, "a"), schedule_activity(t, "b"))
    for name in "ab":
        check(t, lambda: t.call("PauseActivityExecution", workflow_id=t.id, activity_id=name, **ID), workflow)


def test_start_activity_execution(t):
    check(t, lambda: standalone.start(t, **ID), activity, standalone.terminate, standalone.start, standalone.terminate)


def test_request_cancel_activity_execution(t):
    standalone.start(t)
    check(t, lambda: standalone.cancel(t, **ID), activity, standalone.start)


def test_terminate_activity_execution(t):
    standalone.start(t)
    check(t, lambda: standalone.terminate(t, **ID), activity, standalone.start)


# Standalone Nexus operations


def operation(t):
    info = t.quiet("DescribeNexusOperationExecution", operation_id=t.id).info
    return info.run_id, info.status, info.HasField("cancellation_info")


def test_start_nexus_operation_execution(t):
    endpoint(t)
    check(t, lambda: operations.start(t, **ID), operation, operations.terminate, operations.start, operations.terminate)


def test_request_cancel_nexus_operation_execution(t):
    operations.begin(t)
    go_on(t, poll_nexus(t))
    check(t, lambda: operations.cancel(t, **ID), operation, operations.terminate, operations.start)


def test_terminate_nexus_operation_execution(t):
    operations.begin(t)
    check(t, lambda: operations.terminate(t, **ID), operation, operations.start)


# Schedules


def schedule(t):
    described = t.quiet("DescribeSchedule", schedule_id=t.id)
    return described.schedule, described.conflict_token


def update(t, notes, **fields):
    changed = {"action": schedules.action(t), "state": {"notes": notes}}
    return t.call("UpdateSchedule", schedule_id=t.id, schedule=changed, **fields)


def test_create_schedule(t):
    check(t, lambda: schedules.create(t, **ID), schedule, lambda _: update(t, "changed"), schedules.delete)


def test_update_schedule(t):
    token = schedules.create(t).conflict_token
    check(t, lambda: update(t, "first", conflict_token=token, **ID), schedule, lambda _: update(t, "second"))


def test_rejected_call_is_not_remembered(t):
    stale = schedules.create(t).conflict_token
    update(t, "first")
    assert update(t, "second", conflict_token=stale, **ID) is None
    check(t, lambda: update(t, "second", **ID), schedule)
    begin(t)
    assert unpause(t, **ID) is None
    pause(t)
    check(t, lambda: unpause(t, **ID), workflow)


def test_patch_schedule(t):
    schedules.create(t)
    check(t, lambda: schedules.patch(t, pause="stop", **ID), schedule, lambda _: schedules.patch(t, unpause="go"))


# Worker deployments. A deletion leaves nothing behind, so a creation that is repeated after it creates again.


def create_deployment(t, **fields):
    return t.call("CreateWorkerDeployment", deployment_name=deployments.name_of(t), **fields)


def create_version(t, build_id="other", **fields):
    return t.call("CreateWorkerDeploymentVersion", deployment_version=deployments.version(t, build_id), **fields)


def test_create_worker_deployment(t):
    check(t, lambda: create_deployment(t, **ID), deployments.described, create_version)


def test_create_worker_deployment_version(t):
    create_deployment(t)
    check(t, lambda: create_version(t, "1", **ID), deployments.described, create_version)
