"""Background load while the cluster is being changed."""

import concurrent.futures
import itertools
import threading

from harness.cluster import until


class Load:
    """Repeats a step with each of `callers` in turn. An error of a step fails the case."""

    def __init__(self, callers, step):
        self.callers, self.step, self.rounds = dict(callers), step, 0
        self.ended = threading.Event()

    def __enter__(self):
        self.future = concurrent.futures.ThreadPoolExecutor(1).submit(self.run)
        return self

    def __exit__(self, *_):
        self.ended.set()
        self.future.result()

    def run(self):
        numbers = itertools.count()
        while not self.ended.wait(0.02):
            for caller in list(self.callers.values()):
                self.step(caller, next(numbers))
            self.rounds += 1

    def flow(self):
        """Waits until each current caller has completed another step."""
        goal = self.rounds + 2
        until(lambda: self.future.result() if self.future.done() else self.rounds >= goal, True, "calls")
