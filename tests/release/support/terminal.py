"""A reader's terminal: one bash session, in which the blocks of a document run in order."""

import os
import pathlib
import re
import shlex
import signal
import subprocess
import sys
import time

import pytest

from . import eventually, tools

# The last line that `everlog dev` prints at its start.
READY = r"^ready\b"
UNSHARE = "unshare --map-root-user --net --pid --mount-proc --kill-child"
# Stop at the first error, and control jobs as an interactive shell does.
OPTIONS = "set -o errexit -o pipefail -o monitor"


class Terminal:
    def __init__(self, home: pathlib.Path):
        self.home = home
        self.log = home / "terminal.log"
        (home / "bin").mkdir()
        env = {key: value for key, value in os.environ.items() if not re.match("EVERLOG|TEMPORAL|PYTHONPATH", key)}
        # The environment of the tests provides `temporal`, and a `python` with the SDK.
        path = f"{home}/bin:{os.path.dirname(sys.executable)}:{env['PATH']}"
        env.update(PATH=path, TMPDIR=str(home), XDG_DATA_HOME=str(home))
        with self.log.open("a") as log:
            self.bash = subprocess.Popen(
                "bash", stdin=subprocess.PIPE, stdout=log, stderr=log, cwd=home, env=env, start_new_session=True
            )
        self.enter("set -o errexit -o pipefail")

    def close(self) -> None:
        if self.bash.poll() is None:
            os.killpg(self.bash.pid, signal.SIGKILL)
        self.bash.communicate()
        print(self.output())

    def install(self, program, name: str) -> None:
        (self.home / "bin" / name).symlink_to(program)

    def isolate(self) -> None:
        """Continues in new namespaces: all ports are free, no process outlives the test, and there is no internet."""
        ip = tools.system("ip", "iproute2")
        if subprocess.run(f"{UNSHARE} true", shell=True).returncode != 0:
            pytest.skip("needs user namespaces")
        self.enter(f"exec {UNSHARE} bash")
        self.run(f"{OPTIONS}; {ip} link set lo up")

    def wrapped(self, program: str) -> pathlib.Path:
        """An executable that runs `program` in the isolated network."""
        path = self.home / "wrapped"
        path.write_text(f'#!/bin/sh\nexec nsenter -t {self.bash.pid} -U -n --preserve-credentials {program} "$@"\n')
        path.chmod(0o755)
        return path

    def enter(self, line: str) -> None:
        self.bash.stdin.write(f"{line}\n".encode())
        self.bash.stdin.flush()

    def output(self) -> str:
        return self.log.read_text(errors="replace")

    def run(self, script: str, until: str = "") -> str:
        """Runs a script, which must succeed, and waits for output that matches `until`. Returns the new output."""
        start, done = len(self.output()), self.home / "done"
        # `errexit` alone ignores the failure of `! a`, and of `a` in `a && b`.
        self.enter(f"{{ {script}\n}} < /dev/null; test $? = 0; : > {shlex.quote(str(done))}")
        while not done.exists():
            assert self.bash.poll() is None, f"failed:\n{script}\n{self.output()[start:]}"
            time.sleep(0.05)
        done.unlink()
        eventually(lambda: re.search(until, self.output()[start:], re.MULTILINE), f"{until!r} after {script}")
        return self.output()[start:]

    def start(self, script: str, until: str = "") -> str:
        """Runs a script that does not return, as in a second terminal."""
        return self.run(f"{{ {script}\n}} &", until)

    def poll(self, script: str, until: str = "") -> str:
        """Repeats a command that changes nothing, until it succeeds with output that matches `until`."""

        def attempt():
            output = self.run(f"{{ {script}\n}} && echo '(succeeded)' || true")
            assert "(succeeded)" in output and re.search(until, output), output
            return output

        return eventually(attempt, f"{until!r} from {script}")

    def save(self, name: str, text: str, append: bool = False) -> None:
        self.run(f"printf %s {shlex.quote(text)} {'>>' if append else '>'} {name}")


@pytest.fixture
def terminal(tmp_path):
    terminal = Terminal(tmp_path)
    yield terminal
    terminal.close()
