"""A disposable view of this machine, in which commands can install software and use the default ports."""

import contextlib
import os
import pathlib
import subprocess
import sys

import pytest

from . import run, tools

UNSHARE = ["unshare", "--mount", "--net", "--pid", "--mount-proc", "--kill-child"]
# The first process of the namespaces. When its input is closed, it exits, and the kernel kills all others.
INIT = """
ip link set lo up
mount -t tmpfs tmpfs /run
mount -t tmpfs tmpfs /dev/shm
for dir in etc usr var; do
    mkdir -p /run/upper/$dir /run/scratch/$dir
    mount -t overlay -o lowerdir=/$dir,upperdir=/run/upper/$dir,workdir=/run/scratch/$dir none /$dir
done
echo ready
read _
"""


class DisposableMachine:
    """Has only a loopback interface, so no package can come from a public registry."""

    def __init__(self, pid: int, home: pathlib.Path):
        self.home = home
        path = f"{os.path.dirname(sys.executable)}:{os.environ['PATH']}:/usr/sbin:/sbin"
        self.env = {"HOME": str(home), "PATH": path, "TMPDIR": "/var/tmp"}
        enter = ["nsenter", f"--target={pid}", "--mount", "--net", f"--pid=/proc/{pid}/ns/pid_for_children"]
        self.bash = [*enter, "env", f"--chdir={home}", "bash", "-eo", "pipefail", "-c"]

    def run(self, script: str, code: int = 0, **env: str) -> str:
        return run(*self.bash, script, code=code, env=self.env | env, stdin=subprocess.DEVNULL)

    def start(self, script: str) -> subprocess.Popen:
        return subprocess.Popen([*self.bash, script], env=self.env, stdout=subprocess.PIPE, text=True)


@contextlib.contextmanager
def disposable_machine(home: pathlib.Path):
    tools.system("ip", "iproute2")
    pipes = dict.fromkeys(["stdin", "stdout", "stderr"], subprocess.PIPE)
    with subprocess.Popen([*UNSHARE, "bash", "-ec", INIT], text=True, **pipes) as init:
        if not init.stdout.readline():
            pytest.skip(f"needs root, for namespaces and mounts: {init.stderr.read()}")
        yield DisposableMachine(init.pid, home)
