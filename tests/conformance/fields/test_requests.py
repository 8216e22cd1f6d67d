"""Mutation testing of `requests.txt`: without an honoured field, the script that its line names must go differently."""

import concurrent.futures
import contextlib
import time

from differential import runner as differential
from differential.case import Case
from harness import servers, wire
from harness.comparison import NONCE, is_aborted, new_nonce
from harness.report import Result, selected

from .table import Watched, claims

# Without its page token, a script would read the first page forever.
CALLS_MAX = 500


class Diverged(Exception):
    """Ends a script at its first difference: afterwards it might wait for something that never happens."""


class Trial(Case):
    """A run of a script with ids of its own, so that one server can run the script many times."""

    def __init__(self, script, connection, options, expected=None):
        super().__init__(script, connection, new_nonce(), options.timeout_scale)
        self.script, self.expected, self.calls = script, expected, 0

    def run(self) -> list[str]:
        differential.play(self.script, self)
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


def run(options, report):
    named = [it for it in differential.all_scripts() if it.name in claims("requests") and selected(it.name, options)]
    for settings in sorted({script.settings for script in named}):
        with (
            servers.under_test(options, differential.SETTINGS[settings]) as server,
            contextlib.closing(wire.Connection(server.addresses, server.http)) as connection,
            concurrent.futures.ThreadPoolExecutor(options.jobs) as executor,
        ):
            checks = [executor.submit(check, it, connection, options) for it in named if it.settings == settings]
            for future in concurrent.futures.as_completed(checks):
                report.add(future.result())


def check(script, connection, options) -> Result:
    start = time.monotonic()
    control = Trial(script, connection, options).run()

    def is_same(removed):
        return Trial(script, Watched(connection, removed), options, control).run() == control

    complaints = [f"{field} has no effect" for field in sorted(claims("requests")[script.name]) if is_same(field)]
    if is_aborted(control) or not is_same(None):
        complaints.append("the script does not give the same transcript twice, so a difference proves nothing")
    return Result(script.name.replace("differential/", "fields/"), time.monotonic() - start, "\n".join(complaints))
