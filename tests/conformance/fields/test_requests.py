"""Mutation testing of `requests.txt`: without an honoured field, the script that its line names must go differently."""

import concurrent.futures
import contextlib

import pytest
from differential import playback
from differential.case import Case
from harness import servers, wire
from harness.comparison import NONCE, is_aborted, new_nonce
from harness.parallel import cancelling, selected

from .table import Watched, claims

# Without its page token, a script would read the first page forever.
CALLS_MAX = 500
SCRIPTS = [script for script in playback.all_scripts() if script.name in claims("requests")]


class Diverged(Exception):
    """Ends a script at its first difference: afterwards it might wait for something that never happens."""


class Trial(Case):
    """A run of a script with ids of its own, so that one server can run the script many times."""

    def __init__(self, script, connection, options, expected=None):
        super().__init__(script.name, connection, new_nonce(), options.timeout_scale)
        self.script, self.expected, self.calls = script, expected, 0

    def run(self) -> list[str]:
        playback.play(self.script, self)
        return self.transcript()

    def transcript(self) -> list[str]:
        return [line.replace(self.nonce, NONCE) for line in self.lines]

    def send(self, *call):
        self.calls += 1
        if self.calls > CALLS_MAX:
            raise wire.Failure("Aborted", "too many calls", [])
        return super().send(*call)

    def record(self, heading, body):
        super().record(heading, body)
        if self.expected and self.transcript() != self.expected[: len(self.lines)]:
            raise Diverged


@pytest.fixture(scope="module")
def checks(request, options):
    scripts = selected(request, "script")
    with contextlib.ExitStack() as stack:
        connections = {
            settings: stack.enter_context(servers.under_test(options, playback.SETTINGS[settings])).connect()
            for settings in {script.settings for script in scripts}
        }
        threads = stack.enter_context(cancelling(concurrent.futures.ThreadPoolExecutor(options.jobs)))
        yield {it.name: threads.submit(check, it, connections[it.settings], options) for it in scripts}


@pytest.mark.parametrize("script", SCRIPTS, ids=lambda script: script.name.removeprefix("differential/"))
def test_fields_have_an_effect(script, checks):
    checks[script.name].result()


def check(script, connection, options):
    control = Trial(script, connection, options).run()

    def is_same(removed):
        return Trial(script, Watched(connection, removed), options, control).run() == control

    complaints = [f"{field} has no effect" for field in sorted(claims("requests")[script.name]) if is_same(field)]
    if is_aborted(control) or not is_same(None):
        complaints.append("the script does not give the same transcript twice, so a difference proves nothing")
    assert not complaints, "\n".join(complaints)
