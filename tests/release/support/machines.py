"""Machines that boot systemd under systemd-nspawn, with stand-ins for `ssh` and `scp`.

The root of each is a copy-on-write view of this system, in memory. So a machine that loses power loses its disk too.
"""

import contextlib
import os
import pathlib
import signal
import uuid

from . import eventually, run, tools
from .containers import Sandbox

# Each systemd needs control groups of its own. `basic.target` starts none of the services of this system.
BOOT = """
set -eu
for cgroup in $CGROUPS; do mkdir "$cgroup"; echo $$ > "$cgroup/cgroup.procs"; done
mount -t tmpfs memory /run
mkdir /run/upper /run/scratch /run/machine
mount -t overlay disk -o lowerdir=/,upperdir=/run/upper,workdir=/run/scratch /run/machine
rm -rf /run/machine/var/lib/apt/lists/* /run/machine/etc/fstab
exec systemd-nspawn --directory=/run/machine --register=no --keep-unit --link-journal=no --console=read-only \
    --boot -- --unit=basic.target
"""
SSH = """#!/bin/sh
pid=$(cat "$(dirname "$0")/${1#root@}.pid"); shift
exec nsenter --target "$pid" --mount --uts --ipc --net --pid --root \
    env -i PATH=/usr/sbin:/usr/bin sh -c "cd ~root && $*"
"""
SCP = """#!/bin/bash
target=${*: -1}; path=${target#*:}
exec cp -L "${@:1:$#-1}" "/proc/$(cat "$(dirname "$0")/$(cut -d@ -f2 <<< "${target%:*}").pid")/root${path:-$(echo ~root)}"
"""


class Machines:
    """The machines of a sandbox, by their addresses. `bin` has `ssh` and `scp`."""

    def __init__(self, sandbox: Sandbox):
        tools.system("systemd-nspawn", "systemd-container")
        self.sandbox, self.bin, self.running = sandbox, sandbox.volume("ssh"), {}
        for name, script in ("ssh", SSH), ("scp", SCP):
            (self.bin / name).write_text(script)
            (self.bin / name).chmod(0o755)

    def boot(self, host: str):
        address, cgroups = self.sandbox.address(host), new_cgroups()
        self.sandbox.cleanup.callback(remove, cgroups)
        command = [*self.sandbox.namespaces[host], "unshare", "--mount", "sh", "-c", BOOT]
        nspawn = self.sandbox.spawn(host, *command, env=os.environ | {"CGROUPS": " ".join(cgroups)})
        init = int(eventually(lambda: run("pgrep", "--parent", nspawn.pid, "--exact", "systemd"), f"{host} to boot"))
        (self.bin / f"{address}.pid").write_text(str(init))
        self.running[host] = nspawn, init
        self.sandbox.cleanup.callback(self.destroy, host)
        eventually(lambda: self.ssh(host, "systemctl is-active basic.target"), f"systemd on {host}")

    def ssh(self, host: str, command: str) -> str:
        return run(self.bin / "ssh", self.sandbox.address(host), command)

    def destroy(self, host: str):
        """Saves the journal, and cuts the power."""
        if host in self.running:
            with contextlib.suppress(AssertionError), open(self.sandbox.logs / f"{host}.log", "a") as log:
                log.write(self.ssh(host, "journalctl"))
            nspawn, init = self.running.pop(host)
            os.kill(init, signal.SIGKILL)
            nspawn.wait()


def new_cgroups() -> list[str]:
    """A new path in each hierarchy in which systemd tracks processes."""
    roots = (pathlib.Path("/sys/fs/cgroup", name) for name in ("", "systemd", "unified"))
    name = f"everlog-test-{uuid.uuid4()}"
    return [str(root / name) for root in roots if (root / "cgroup.procs").exists()]


def remove(cgroups: list[str]):
    for cgroup in cgroups:
        for directory, _, _ in os.walk(cgroup, topdown=False):
            os.rmdir(directory)
