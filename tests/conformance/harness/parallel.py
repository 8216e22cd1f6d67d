"""Concurrent cases under pytest, which runs one test at a time.

Most cases wait for timers of a server that they share, so they need many threads and little CPU. A fixture starts all
selected cases of a parametrized test, and each test then waits for the outcome of its own.
"""

import contextlib

import pytest

from harness.report import show


def selected(request, parameter) -> list:
    """The values of a parameter in the tests that will run in the scope of this fixture."""
    items = (it for it in request.session.items if request.node in it.listchain() and not it.get_closest_marker("skip"))
    return [it.callspec.params[parameter] for it in items if parameter in it.fixturenames]


@contextlib.contextmanager
def cancelling(executor):
    """Like `with executor`, but drops the work that has not started, so that `-x` and Ctrl-C end the run."""
    try:
        yield executor
    finally:
        executor.shutdown(cancel_futures=True)


class Results(contextlib.AbstractContextManager):
    """Looks up cases in a generator of `Result`s, which runs them in an order of its own."""

    def __init__(self, generator):
        self.generator = generator
        self.finished = {}

    def __exit__(self, *_):
        self.generator.close()

    def wait(self, name):
        while name not in self.finished:
            result = next(self.generator, None)
            if result is None:
                pytest.fail("the case did not run; see the first failure", pytrace=False)
            self.finished[result.name] = result
        return self.finished[name]

    def check(self, name):
        """Fails the test if this case fails."""
        result = self.wait(name)
        show(result.shown)
        if result.complaint:
            pytest.fail(result.complaint, pytrace=False)
