import json
import subprocess
import sys

import pytest

# Only catches a hang.
RUN_SECONDS_MAX = 300


def python(module, *arguments):
    return [sys.executable, "-m", f"chaos.{module}", *arguments]


@pytest.fixture
def chaos(everlog, tmp_path, monkeypatch):
    """Runs `everlog chaos --json`, and returns its exit code and its report."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("TMPDIR", str(tmp_path))

    def run(command, *flags, runs=1, env=None):
        line = [everlog, "chaos", "--json", "--port=0", f"--runs={runs}", *flags, "--", *command]
        done = subprocess.run(line, capture_output=True, text=True, env=env, timeout=runs * RUN_SECONDS_MAX)
        # For whoever debugs a failure.
        (tmp_path / "output").write_text(done.stderr)
        return done.returncode, json.loads(done.stdout)

    return run
