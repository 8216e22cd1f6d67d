"""Detects stalls of the machine, so that a stall cannot decide a case that runs beside a timer of the server.

A thread repeats a probe of everything a case waits for: this process, the disk and the server. A probe takes
milliseconds. If a few consecutive probes together take `STALL_SECONDS` or more, the machine has stalled.
"""

import contextlib
import os
import tempfile
import threading
import time

from harness import wire

PROBE_EVERY_SECONDS = 0.1
PROBES_PER_WINDOW = 5
# Half of the tightest margin that a case has: the first retry of a Nexus operation or a callback, after one second.
STALL_SECONDS = 0.5
PROBE_SECONDS_MAX = 10
# The last attempt of a case counts even if the machine stalls.
ATTEMPTS_MAX = 3


class Monitor:
    """Probes the server at `address` for the duration of a `with` block."""

    def __init__(self, address):
        self.address = address
        self.probes = [time.monotonic()]  # When each probe finished.
        self.stopped = threading.Event()
        self.thread = threading.Thread(target=self.probe, daemon=True)

    def __enter__(self):
        self.thread.start()
        return self

    def __exit__(self, *_):
        self.stopped.set()
        self.thread.join()

    def probe(self):
        method = "DescribeWorkflowExecution"
        request = wire.METHODS.request(method, {"namespace": "default", "execution": {"workflow_id": "probe"}})
        with contextlib.closing(wire.Connection([self.address])) as connection, tempfile.TemporaryFile() as file:
            while not self.stopped.wait(PROBE_EVERY_SECONDS):
                os.pwrite(file.fileno(), b"probe", 0)
                os.fsync(file.fileno())
                # The workflow does not exist: only the latency of the answer matters.
                with contextlib.suppress(wire.Failure):
                    wire.finish(connection.start(method, request, timeout=PROBE_SECONDS_MAX, metadata={}))
                self.probes.append(time.monotonic())

    def stall(self, start, end) -> float:
        """The longest stall, in seconds, that overlaps the interval; 0 if there was none."""
        times = [*self.probes, time.monotonic()]
        delays = (
            times[last] - times[first] - (last - first) * PROBE_EVERY_SECONDS
            for last in range(1, len(times))
            for first in [max(0, last - PROBES_PER_WINDOW)]
            if times[last] > start and times[first] < end
        )
        return max((delay for delay in delays if delay >= STALL_SECONDS), default=0.0)
