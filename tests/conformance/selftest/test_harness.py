"""The cases. Each lets the suite pass, breaks one thing, and expects the complaint about that."""

import subprocess
import sys
import threading
import time
from unittest import mock

import pytest
from differential import case
from harness import stalls, transcripts, wire
from harness.parallel import Results
from harness.report import Result
from harness.wire import grpc

from .suite import METHOD, NAME, PART, Suite, counts


@pytest.fixture
def suite(tmp_path, monkeypatch):
    (tmp_path / PART).mkdir()
    monkeypatch.setattr(transcripts, "ROOT", tmp_path)
    return Suite()


def internal_error(context):
    context.abort(grpc.StatusCode.INTERNAL, "the handler panicked")


def empty_message(_context):
    return b""


def too_late(context):
    cancelled = threading.Event()
    if context.add_callback(cancelled.set):
        cancelled.wait()
    return counts(1)(context)


def wrong_once():
    handlers = iter([internal_error])
    return lambda context: next(handlers, counts(1))(context)


WRONG_HANDLERS = (internal_error, empty_message, counts(3))


def record(suite):
    suite.passes("--record")
    suite.passes()
    suite.passes("--live")


def record_a_difference(suite):
    suite.known[NAME] = "it counts one more"
    suite.everlog.handler = counts(2)
    record(suite)


def test_wrong_answers(suite):
    record(suite)
    for handler in WRONG_HANDLERS:
        suite.everlog.handler = handler
        suite.fails("differs from the recording")
        suite.fails("--- Temporal", "--live")
        suite.fails("--- Temporal", "--record")


def test_case_without_a_recording(suite):
    record(suite)
    suite.script.name += "_renamed"
    suite.fails("not recorded")
    suite.fails("is recorded but does not exist")


def test_known_difference_with_wrong_answers(suite):
    record_a_difference(suite)
    for handler in WRONG_HANDLERS:
        suite.everlog.handler = handler
        suite.fails("differs from its pin")
        suite.fails("differs from its pin", "--live")
        suite.fails("differs from its pin", "--temporal", "stub")


def test_known_difference_without_a_pin(suite):
    record(suite)
    suite.known[NAME] = "it counts one more"
    suite.everlog.handler = counts(2)
    suite.fails("has no pin")


def test_known_difference_without_a_case(suite):
    record(suite)
    suite.known[f"{PART}/workflows.removed"] = "it was different"
    suite.fails("does not exist")


def test_known_difference_that_is_gone(suite):
    record_a_difference(suite)
    suite.temporal.handler = counts(2)
    suite.fails("no longer differs", "--live")
    suite.fails("no longer differs", "--record")
    suite.fails("no longer differs")

    suite.known.clear()
    suite.fails("is pinned but is not a known difference")
    record(suite)


def test_known_difference_with_a_stale_recording(suite):
    record_a_difference(suite)
    suite.temporal.handler = counts(3)
    suite.fails("Temporal's answer differs from its recording", "--live")


def test_aborted_script_is_not_pinned(suite):
    suite.script.function = lambda t: t.note("count", t.quiet(METHOD).count)
    record_a_difference(suite)
    suite.everlog.handler = internal_error
    suite.fails("differs from its pin", "--record")


def test_slow_server(suite):
    record(suite)
    suite.script.function = lambda t: t.call(METHOD, timeout=2 * stalls.STALL_SECONDS)
    suite.everlog.handler = too_late
    suite.fails("differs from the recording")

    # The machine may really stall meanwhile, so this cannot assert that no attempt was void.
    assert suite.everlog.methods == {METHOD}, f"the server is probed: {suite.everlog.methods}"


def test_failure_is_repeated_only_after_a_stall(suite):
    record(suite)
    with mock.patch.object(stalls.Monitor, "stall", return_value=0):
        suite.everlog.handler = wrong_once()
        suite.fails("differs from the recording")

    with mock.patch.object(stalls.Monitor, "stall", return_value=stalls.STALL_SECONDS):
        suite.everlog.handler = wrong_once()
        suite.passes()
        suite.everlog.handler = internal_error
        suite.fails("differs from the recording")


def test_slow_disk_is_a_stall():
    start = time.monotonic()
    released = threading.Event()
    with mock.patch.object(stalls.os, "fsync", lambda _: released.wait()), stalls.Monitor(PART) as monitor:
        time.sleep(2 * stalls.STALL_SECONDS)
        released.set()
        assert monitor.stall(start, time.monotonic())


def test_skip_is_one_line_and_no_success(tmp_path):
    (tmp_path / "test_stub.py").write_text("import pytest\ndef test_it(): pytest.skip('no tool:\\ndetails')")
    command = [sys.executable, "-m", "pytest", "-p", "harness.summary", "--rootdir=."]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)

    assert done.returncode == 1
    assert done.stdout.splitlines()[-2:] == [
        f"skipped: {tmp_path.name}: test_stub.py::test_it: no tool: details",
        "0 passed, 0 failed, 1 skipped",
    ]


def test_failed_or_missing_case_fails_its_test():
    results = Results(iter([Result("wrong", "it differs"), Result("right")]))
    results.check("right")
    with pytest.raises(pytest.fail.Exception, match="it differs"):
        results.check("wrong")
    with pytest.raises(pytest.fail.Exception, match="did not run"):
        results.check("missing")


def test_an_overloaded_server_cannot_pass_for_a_healthy_one():
    script = case.Case("differential/overloaded", mock.Mock(), "0", 1)
    rejection = wire.Failure("ResourceExhausted", "the cluster is overloaded", [])
    with mock.patch.object(wire, "finish", side_effect=rejection):
        script.call("SignalWorkflowExecution")

    assert script.connection.start.call_count == 1
    assert "the cluster is overloaded" in script.lines[-1]
