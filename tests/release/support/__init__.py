"""Code that the release tests share."""

import pathlib
import subprocess
import time

ROOT = pathlib.Path(__file__).resolve().parents[3]


def run(*command, code: int = 0, timeout: float = 900, **options) -> str:
    """Runs a command, which must exit with `code`. Returns its standard output, and its errors if it was to fail."""
    done = subprocess.run(list(map(str, command)), capture_output=True, text=True, timeout=timeout, **options)
    assert done.returncode == code, f"{' '.join(done.args)} exited with {done.returncode}:\n{done.stdout}{done.stderr}"
    return done.stdout + (done.stderr if code else "")


def eventually(attempt, what: str, timeout: float = 180):
    """Repeats `attempt` until it returns something true, instead of failing an assertion or a connection."""
    deadline = time.monotonic() + timeout
    while True:
        try:
            if outcome := attempt():
                return outcome
        except (AssertionError, OSError) as error:
            outcome = error
        assert time.monotonic() < deadline, f"timed out waiting for {what}: {outcome}"
        time.sleep(0.5)
