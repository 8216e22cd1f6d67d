"""An operator's random steps, against an archive and a backup target that fail, vanish or are replaced.

Every closed run that nobody has deleted stays readable, once and unchanged, and every erased one is gone.
"""

import base64
import collections
import gzip
import json
import random
import shutil

import pytest
from harness import wire
from harness.cluster import Cluster, Node, until

STEPS = 60
SETTINGS = (
    "bootstrap_expect=1",
    'dynamic."system.namespaceMinRetentionLocal"="1s"',
    'dynamic."history.archivalProcessorArchiveDelay"="1s"',
    "backup.target=volumes/backups",
    "backup.every_seconds=1",
    "backup.keep=2",
)


class Volume:
    """A directory that can be away in several ways."""

    def __init__(self, path):
        self.path, self.aside = path, path.with_suffix(".aside")
        path.mkdir(parents=True)

    def is_away(self):
        return self.aside.exists()

    def fail(self, how):
        self.path.rename(self.aside)
        if how != "vanished":
            self.path.mkdir()
        if how == "replaced":
            (self.path / "cluster_id=other").mkdir()
            (self.path / "cluster_id=other/0").touch()

    def heal(self):
        if self.is_away():
            shutil.rmtree(self.path, ignore_errors=True)
            self.aside.rename(self.path)


class World:
    def __init__(self, cluster, seed):
        self.cluster, self.random, self.count = cluster, random.Random(seed), 0
        self.archive, self.target = (Volume(cluster.directory / "volumes" / it) for it in ("archive", "backups"))
        # By workflow id: the id and the input of its run, and the events of those that are closed.
        self.runs, self.secrets, self.closed = {}, {}, {}
        self.open, self.deleted = set(), set()
        # The operator's backups: the file, and the runs that were open.
        self.backups = []

        self.node = self.launch()
        cluster.everlog("config", "set", "archival.allowedPrefixes", json.dumps([self.archive.path.as_uri()]))
        enabled = {f"{it}_archival_state": "ARCHIVAL_STATE_ENABLED" for it in ("history", "visibility")}
        self.node.call("UpdateNamespace", config={"workflow_execution_retention_ttl": {"seconds": 1}, **enabled})
        until(lambda: any(self.target.path.glob("*.backup")), True, "the first scheduled backup")

    def launch(self, backup=None):
        self.count += 1
        node = Node(self.cluster, self.count)
        node.settings += SETTINGS
        if backup:
            self.cluster.everlog("restore", backup, *node.options())
        else:
            self.cluster.env["EVERLOG_PEER"] = node.peer
        node.start()
        node.until_ready()
        return node

    def execution(self, name):
        return {"workflow_id": name, "run_id": self.runs[name]}

    def history(self, name):
        """The events of a run, or the code of the failure."""
        try:
            return self.node.call("GetWorkflowExecutionHistory", execution=self.execution(name)).history.events[:]
        except wire.Failure as failure:
            return failure.code

    def pick(self, names):
        return self.random.choice(sorted(names)) if names else None

    def start(self):
        name = f"order-{len(self.runs)}"
        self.secrets[name] = self.random.randbytes(64)
        self.node.start_workflow(name, input={"payloads": [{"data": self.secrets[name]}]})
        described = self.node.call("DescribeWorkflowExecution", execution={"workflow_id": name})
        self.runs[name] = described.workflow_execution_info.execution.run_id
        self.open.add(name)

    def close(self):
        if name := self.pick(self.open):
            self.node.call("TerminateWorkflowExecution", workflow_execution=self.execution(name))
            self.open.remove(name)
            self.closed[name] = self.history(name)
            assert isinstance(self.closed[name], list)

    def delete(self, name=None):
        if not (name := name or self.pick(self.open | self.closed.keys())):
            return
        try:
            self.node.call("DeleteWorkflowExecution", workflow_execution=self.execution(name))
        except wire.Failure as failure:
            # An expired run cannot be deleted while its store is away. One may also be gone already.
            assert failure.code == ("NotFound" if name in self.deleted else "Unavailable"), failure
            assert name in self.deleted or self.archive.is_away()
            return
        self.open.discard(name)
        self.closed.pop(name, None)
        self.deleted.add(name)

    def fail(self):
        volume = self.random.choice([self.archive, self.archive, self.target])
        if not volume.is_away():
            volume.fail(self.random.choice(["vanished", "unmounted", "replaced"]))

    def heal(self):
        self.archive.heal()
        self.target.heal()

    def crash(self):
        self.node.kill()
        self.node.start()
        self.node.until_ready()

    def expire(self):
        """Waits until only the archive has the closed runs, and compares its list."""
        self.heal()
        until(lambda: self.node.call("CountWorkflowExecutions").count, len(self.open), "the closed runs to go")
        listed = self.node.call("ListArchivedWorkflowExecutions").executions
        # A run that a restore has opened again is listed with its earlier close.
        names = collections.Counter(it.execution.workflow_id for it in listed)
        assert set(names.values()) <= {1} and names.keys() - self.open == self.closed.keys()

    def erase(self):
        self.heal()
        self.cluster.everlog("cluster", "erase")
        self.node.kill()
        files = [it.read_bytes() for it in self.node.data.rglob("*") if it.is_file()]
        for path in self.archive.path.rglob("*.jsonl.gz"):
            for line in map(json.loads, gzip.decompress(path.read_bytes()).splitlines()):
                assert line["workflow_id"] not in self.deleted
                files.append(base64.b64decode(line.get("events", "")))
        assert not {name for name in self.deleted if any(self.secrets[name][16:48] in file for file in files)}
        self.crash()

    def back_up(self):
        self.target.heal()
        created = self.cluster.run(self.cluster.binary, "backup", "create", self.target.path, "--json", code=None)
        (backup,) = json.loads(created)["backups"]
        self.backups.append((self.target.path / backup["file"], set(self.open)))

    def drill(self):
        """A restored copy closes and deletes runs in its own way, and must change nothing."""
        self.heal()
        if not self.backups:
            return
        file, was_open = self.random.choice(self.backups)
        copy = self.launch(file)
        for number, name in enumerate(sorted(was_open)):
            method = "DeleteWorkflowExecution" if number % 2 else "TerminateWorkflowExecution"
            copy.call(method, workflow_execution=self.execution(name))
        if was_open:
            log = self.cluster.directory / f"{copy.name}.log"
            until(lambda: "is a restored copy" in log.read_text(), True, "the archiver of the copy")
        copy.kill()

    def restore(self):
        """The cluster is lost, with its open runs, and is replaced from the last backup."""
        if not self.backups:
            return
        self.expire()
        self.node.kill()
        file, was_open = self.backups[-1]
        self.node = self.launch(file)
        self.cluster.env["EVERLOG_PEER"] = self.node.peer
        assert self.archive.path.as_uri() in self.cluster.everlog("cluster", "promote")

        self.open = set(was_open)
        self.closed = {name: events for name, events in self.closed.items() if name not in was_open}
        for name in sorted(self.deleted):
            self.delete(name)
        self.expire()

    def check(self):
        for name, events in self.closed.items():
            found = self.history(name)
            assert found == events or (found == "Unavailable" and self.archive.is_away()), name
        assert self.target.is_away() or all(file.exists() for file, _ in self.backups)


WEIGHTS = {
    World.start: 10,
    World.close: 8,
    World.delete: 3,
    World.fail: 4,
    World.heal: 1,
    World.crash: 1,
    World.expire: 2,
    World.erase: 1,
    World.back_up: 2,
    World.drill: 1,
    World.restore: 1,
}


@pytest.mark.parametrize("seed", range(3))
def test_no_step_loses_doubles_or_keeps_a_run(everlog, seed):
    with Cluster(everlog) as cluster:
        world = World(cluster, seed)
        steps = world.random.choices(list(WEIGHTS), list(WEIGHTS.values()), k=STEPS)
        taken = []
        try:
            for step in [*steps, World.drill, World.restore, World.erase, World.expire]:
                taken.append(step.__name__)
                step(world)
                world.check()
        except BaseException:
            print(f"steps: {' '.join(taken)}\n{cluster.tails()}")
            raise
        assert all(world.history(name) == "NotFound" for name in world.deleted)
        assert world.closed and world.deleted


def test_a_copy_has_no_effect_until_it_is_promoted(everlog):
    with Cluster(everlog) as cluster:
        original, copy, _ = cluster.nodes
        for node in original, copy:
            node.settings += [*SETTINGS, "auth.mode=required", "insecure=true"]
            node.settings.append('dynamic."callback.allowedAddresses"=[{Pattern="*",AllowInsecure=true}]')
        original.start()
        original.until_ready()

        def key(name):
            secret = json.loads(cluster.everlog("key", "create", name, "--role", "default:write", "--json"))["key"]
            return {"authorization": f"Bearer {secret}"}

        # The original's health check stands in for a receiver: it rejects the callback for good.
        leaked, callback = key("leaked"), {"nexus": {"url": f"http://{original.metrics}/livez"}}
        original.start_workflow("order", metadata=leaked, completion_callbacks=[callback])
        cluster.everlog("backup", "create", "manual")
        cluster.everlog("key", "revoke", "leaked")
        until(lambda: any(cluster.directory.glob("volumes/backups/*.backup")), True, "a scheduled backup")

        cluster.everlog("restore", "manual", *copy.options())
        copy.start()
        copy.until_ready()
        cluster.env["EVERLOG_PEER"] = copy.peer
        with pytest.raises(wire.Failure):
            copy.call("ListWorkflowExecutions", metadata=leaked)
        new, execution = key("new"), {"workflow_id": "order"}
        copy.call("TerminateWorkflowExecution", metadata=new, workflow_execution=execution)

        def attempts():
            return copy.call("DescribeWorkflowExecution", metadata=new, execution=execution).callbacks[0].attempt

        def log(node):
            return (cluster.directory / f"{node.name}.log").read_text()

        # The original's schedule measures the time in which the copy would have acted.
        taken = log(original).count("backup completed")
        until(lambda: log(original).count("backup completed") > taken + 2, True, "more backups")
        assert "is a restored copy" in cluster.everlog("cluster", "status")
        planned = json.loads(cluster.run(cluster.binary, "cluster", "promote", "--dry-run", "--json", code=None))
        assert ([it["name"] for it in planned["api_keys"]], planned["stores"]) == (["leaked"], ["volumes/backups"])
        assert attempts() == 0 and "backup completed" not in log(copy)

        cluster.everlog("cluster", "promote")
        copy.call("ListWorkflowExecutions", metadata=leaked)
        until(lambda: attempts() > 0 and "backup completed" in log(copy), True, "the effects of the copy")
        until(lambda: "stop this cluster" in log(original), True, "the original to be fenced")
