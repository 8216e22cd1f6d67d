"""`everlog check-version` on three nodes, with workers of each SDK.

A worker with BUILD_ID in its environment is versioned. One with CHANGED takes the second half of each step `old|new`.
The local activity of the step `local_held` prints a line and never returns.
"""

import asyncio
import contextlib
import json
import os
import subprocess
import traceback
from datetime import timedelta

from harness.cluster import die_with_parent
from temporalio.api.workflowservice import v1 as api
from temporalio.client import Client
from temporalio.common import PinnedVersioningOverride, WorkerDeploymentVersion
from temporalio.service import RPCError

# Each signal is a row, and a page has 256.
LONG_SIGNALS = 260
# The steps of each workflow, and the number of its commands up to the last step.
WORKFLOWS = {
    "same": ("call local sleep signal", 3),
    "renamed": ("call call|call_failing call signal", 3),
    "removed": ("call sleep|skip signal", 2),
    "paused": ("call|sleep signal", 1),
    "pinned": ("call|sleep signal", 1),
    "long": ("signal " * LONG_SIGNALS + "call call|sleep signal", 2),
}
# The index of the first command that the changed build does not issue.
BROKEN_AT = {"renamed": 1, "removed": 1, "paused": 0, "long": 1}
COMMANDS = ("activity_task_scheduled", "timer_started", "marker_recorded")


def check(limit, *arguments):
    with contextlib.ExitStack() as workers:
        try:
            asyncio.run(asyncio.wait_for(Rollout(workers, *arguments).run(), limit))
        except Exception:
            # The SDK's errors cannot be unpickled by the parent process.
            raise AssertionError(traceback.format_exc()) from None


async def until(condition):
    while True:
        with contextlib.suppress(RPCError):
            if await condition():
                return
        await asyncio.sleep(0.1)


class Rollout:
    def __init__(self, workers, sdk, program, everlog, addresses, directory):
        self.workers, self.sdk, self.program, self.everlog = workers, sdk, program, everlog
        self.addresses, self.directory, self.queue = addresses, directory, f"{sdk}-{directory.name}"

    async def run(self):
        self.client = await Client.connect(self.addresses[0])
        await self.prepare()
        before = [await self.events(name) for name in WORKFLOWS]
        candidates = [self.work("good", BUILD_ID="good"), self.work("bad", BUILD_ID="bad", CHANGED="1")]
        await self.check_changed_build("--deployment-name", self.queue, "--build-id", "bad")
        report = self.check_good_build("--query", "WorkflowType = 'program'")
        counts = {key: value for key, value in report["workflowTypes"][0].items() if value}
        assert counts == dict(workflowType="program", open=8, compatible=6, pinned=1, notStarted=1), report
        assert report["passed"]
        if self.sdk == "everlog":
            await self.check_options()
        assert all(worker.poll() is None for worker in candidates), "a worker has exited"
        assert before == [await self.events(name) for name in WORKFLOWS], "a history has changed"
        assert not await self.holds("good") and not await self.holds("bad"), "a local activity has run"

        await self.make_current("good")
        for name in "same", "long":
            await self.handle(name).signal("inbox", 1)
            await self.handle(name).result()
            assert not await self.ids_of(name, "workflow_task_failed")
        await until(lambda: self.holds("good"))
        if self.sdk == "go":
            await self.replay_files()

    async def prepare(self):
        """Leaves the workflows waiting on the version `old`, whose worker is then killed."""
        await self.client.start_workflow("retired", id=self.handle("retired").id, task_queue=self.queue)
        service, namespace = self.client.workflow_service, self.client.namespace
        poll = api.PollWorkflowTaskQueueRequest(namespace=namespace, task_queue={"name": self.queue})
        token = (await service.poll_workflow_task_queue(poll)).task_token
        await service.respond_workflow_task_completed(api.RespondWorkflowTaskCompletedRequest(task_token=token))

        old = self.work("old", BUILD_ID="old")
        await self.start("delayed", "call", start_delay=timedelta(days=1))
        await self.start("held", "call local_held", task_timeout=timedelta(seconds=2))
        for name in WORKFLOWS.keys() - {"pinned"}:
            await self.start(name, WORKFLOWS[name][0])
        for _ in range(LONG_SIGNALS):
            await self.handle("long").signal("inbox", 1)
        await self.make_current("old")
        pin = PinnedVersioningOverride(WorkerDeploymentVersion(self.queue, "old"))
        await self.start("pinned", WORKFLOWS["pinned"][0], versioning_override=pin)
        for name, commands in ("held", 1), *((name, commands) for name, (_, commands) in WORKFLOWS.items()):
            await until(lambda: self.is_at_last_step(name, commands))
        old.kill()
        pause = api.PauseWorkflowExecutionRequest(namespace=namespace, workflow_id=self.handle("paused").id)
        await service.pause_workflow_execution(pause)

    async def check_changed_build(self, *flags):
        report = self.check_version(*flags)
        expected = {self.handle(name).id: (await self.ids_of(name, *COMMANDS))[at] for name, at in BROKEN_AT.items()}
        expected[self.handle("retired").id] = 4
        found = {run["workflowId"]: run["events"] and int(run["events"][-1]["eventId"]) for run in report["failures"]}
        assert found == expected and not report["passed"], report

    def check_good_build(self, *flags):
        return self.check_version("--deployment-name", self.queue, "--build-id", "good", *flags)

    async def check_options(self):
        """The behaviour that does not depend on the SDK."""
        program, retired = self.check_good_build("--sample", "2")["workflowTypes"]
        assert (program["compatible"], retired["incompatible"]) == (2, 1)
        only_pinned = ("--query", f"WorkflowId = '{self.handle('pinned').id}'")
        assert not self.check_good_build(*only_pinned)["passed"]
        assert self.check_good_build(*only_pinned, "--allow-empty")["passed"]
        report = self.check_version("--deployment-name", self.queue, "--build-id", "old", *only_pinned)
        assert report["workflowTypes"][0]["onCandidate"] == 1, report
        unversioned = ("--task-queue", self.queue, "--candidate-queue", f"{self.queue}-next")
        report = self.check_version(*unversioned, "--timeout", "4", "--allow-empty")
        program = report["workflowTypes"][0]
        assert not report["passed"] and program["noWorker"] and program["pinned"] == 1, report
        self.work("unversioned", unversioned[-1], CHANGED="1")
        await self.check_changed_build(*unversioned, "--all")

    async def replay_files(self):
        """`everlog replay` with an open and a closed history, for an SDK that `record.py` does not cover."""
        files = {name: self.directory / f"{name}.history" for name in ("same", "renamed", "long")}
        for name, file in files.items():
            file.write_text((await self.handle(name).fetch_history()).to_json())
        worker = [*self.program, "work", self.queue, "plain"]
        for env, expected in ({}, ["ok", "ok", "ok"]), ({"CHANGED": "1"}, ["ok", "FAIL", "FAIL"]):
            command = [self.everlog, "replay", "--port", "0", *files.values(), "--", *worker]
            lines = subprocess.run(command, env=os.environ | env, capture_output=True, text=True).stdout.splitlines()
            assert [line.split()[0] for line in lines[:3]] == expected, lines

    def check_version(self, *flags):
        command = [self.everlog, "check-version", "--address", self.addresses[1 % len(self.addresses)], "--json"]
        done = subprocess.run([*command, *flags], capture_output=True, text=True)
        assert done.stdout, done.stderr
        report = json.loads(done.stdout)
        assert report["passed"] == (done.returncode == 0)
        return report

    def work(self, name, queue=None, **env):
        log = self.workers.enter_context(self.log(name).open("w"))
        command = [*self.program, "work", queue or self.queue, "plain"]
        env = dict(os.environ, TEMPORAL_ADDRESS=self.addresses[-1], **env)
        worker = subprocess.Popen(command, env=env, stdout=log, stderr=log, preexec_fn=die_with_parent)
        self.workers.callback(worker.kill)
        return worker

    def log(self, worker):
        return self.directory / f"{self.sdk}-{worker}.log"

    async def holds(self, worker):
        return "holding" in self.log(worker).read_text()

    async def make_current(self, build):
        request = api.SetWorkerDeploymentCurrentVersionRequest(
            namespace=self.client.namespace, deployment_name=self.queue, build_id=build
        )
        await until(lambda: self.client.workflow_service.set_worker_deployment_current_version(request))

    def handle(self, name):
        return self.client.get_workflow_handle(f"{self.queue}-{name}")

    async def start(self, name, steps, **options):
        program = {"id": self.handle(name).id, "endpoint": "", "steps": steps.split(), "value": 1}
        await self.client.start_workflow("program", program, id=program["id"], task_queue=self.queue, **options)

    async def events(self, name):
        return (await self.handle(name).fetch_history()).events

    async def ids_of(self, name, *kinds):
        fields = [f"{kind}_event_attributes" for kind in kinds]
        return [event.event_id for event in await self.events(name) if event.WhichOneof("attributes") in fields]

    async def is_at_last_step(self, name, commands):
        issued = await self.ids_of(name, *COMMANDS)
        return len(issued) == commands and (await self.ids_of(name, "workflow_task_completed"))[-1] > issued[-1]
