"""Detects stalls of the machine, so that a stall cannot decide a case that runs beside a timer of the server.

A thread of this process repeatedly syncs a file, which takes milliseconds. If a few consecutive probes together take
`STALL_SECONDS` or more, the machine has stalled. The server is never probed: its slowness must not excuse its failures.
"""

import concurrent.futures
import os
import tempfile
import threading
import time

PROBE_EVERY_SECONDS = 0.1
PROBES_PER_WINDOW = 5
# Half of the tightest margin that a case has: the first retry of a Nexus operation or a callback, after one second.
STALL_SECONDS = 0.5
# The last attempt of a case counts even if the machine stalls.
ATTEMPTS_MAX = 3


class Monitor:
    """Probes this process and the disk for the duration of a `with` block, in a thread that is named after `part`."""

    def __init__(self, part):
        self.probes = [time.monotonic()]  # When each probe finished.
        self.stopped = threading.Event()
        self.executor = concurrent.futures.ThreadPoolExecutor(1, thread_name_prefix=f"stalls-{part}")

    def __enter__(self):
        self.probing = self.executor.submit(self.probe)
        return self

    def __exit__(self, *_):
        self.stopped.set()
        self.executor.shutdown()

    def probe(self):
        with tempfile.TemporaryFile() as file:
            while not self.stopped.wait(PROBE_EVERY_SECONDS):
                os.pwrite(file.fileno(), b"probe", 0)
                os.fsync(file.fileno())
                self.probes.append(time.monotonic())

    def stall(self, start, end) -> float:
        """The longest stall, in seconds, that overlaps the interval; 0 if there was none."""
        if self.probing.done():
            # Raises the probe's error, which would otherwise look like an endless stall.
            self.probing.result()

        times = [*self.probes, time.monotonic()]
        delays = (
            times[last] - times[first] - (last - first) * PROBE_EVERY_SECONDS
            for last in range(1, len(times))
            for first in [max(0, last - PROBES_PER_WINDOW)]
            if times[last] > start and times[first] < end
        )
        return max((delay for delay in delays if delay >= STALL_SECONDS), default=0.0)
