"""Archival to a directory and to SeaweedFS, read through Temporal's API and with the guide's DuckDB queries."""

import asyncio
import concurrent.futures
import contextlib
import json
import os
import pathlib
import re
import shutil
import subprocess
import time

import boto3
import botocore.exceptions
import duckdb
import pytest
from harness import environment, wire
from harness.cluster import WAIT_SECONDS_MAX, Cluster, free_ports, kill, until
from harness.report import show
from harness.servers import temporal_cli
from temporalio.client import Client, WorkflowHistory, WorkflowHistoryEventFilterType
from temporalio.worker import Replayer, Worker

from .archived_workflows import Invoice, scan

GUIDE = pathlib.Path(__file__).resolve().parents[3] / "docs/archival.md"
SEAWEEDFS = "seaweedfs"
KEY, BUCKET = "archivist", "archive"
# More than one batch. The campaign passes `--workflows 100000`.
RUNS_MIN = 9_000
INVOICES = 20
SETTINGS = (
    'dynamic."system.namespaceMinRetentionLocal"="1s"',
    'dynamic."history.archivalProcessorArchiveDelay"="1s"',
)


@pytest.fixture
def t(everlog):
    with Cluster(everlog) as cluster:
        yield cluster


def weed():
    """The program on the PATH, or else that of conda-forge."""
    prefix = environment.cache_dir() / SEAWEEDFS
    if found := shutil.which("weed") or shutil.which("weed", path=prefix / "bin"):
        return found
    installer = shutil.which("micromamba") or shutil.which("conda")
    if not installer:
        pytest.skip("it needs `weed`, `micromamba` or `conda` on the PATH")
    subprocess.run([installer, "create", "--yes", "--prefix", prefix, "--channel", "conda-forge", SEAWEEDFS], check=True)
    return prefix / "bin/weed"


class SeaweedFs:
    def __init__(self, t):
        self.t, self.port = t, free_ports(8)
        self.address = f"127.0.0.1:{self.port}"
        t.env |= {"AWS_ACCESS_KEY_ID": KEY, "AWS_SECRET_ACCESS_KEY": KEY, "AWS_ALLOW_HTTP": "true"}
        t.env["AWS_ENDPOINT"] = f"http://{self.address}"
        self.client = boto3.client(
            "s3", "us-east-1", endpoint_url=t.env["AWS_ENDPOINT"], aws_access_key_id=KEY, aws_secret_access_key=KEY
        )
        (t.directory / SEAWEEDFS).mkdir()

    def start(self):
        ports = [f"{part}.port{kind}" for kind in ("", ".grpc") for part in ("s3", "master", "volume", "filer")]
        flags = [f"-{name}={self.port + offset}" for offset, name in enumerate(ports)]
        flags += ["-ip=127.0.0.1", f"-dir={SEAWEEDFS}", "-s3", "-master.volumeSizeLimitMB=256", "-volume.max=64"]
        self.process = self.t.spawn(SEAWEEDFS, weed(), "server", *flags)
        until(self.is_writable, True, "SeaweedFS")

    def is_writable(self):
        try:
            if not self.client.list_buckets().get("Buckets"):
                self.client.create_bucket(Bucket=BUCKET)
            return bool(self.client.put_object(Bucket=BUCKET, Key="probe", Body=os.urandom(10_000)))
        except (botocore.exceptions.BotoCoreError, botocore.exceptions.ClientError):
            return False

    def download(self, directory):
        """DuckDB's extension for S3 is a download of its own, so the queries read a copy."""
        for page in self.client.get_paginator("list_objects_v2").paginate(Bucket=BUCKET):
            for key in (it["Key"] for it in page["Contents"]):
                (directory / key).parent.mkdir(parents=True, exist_ok=True)
                self.client.download_file(BUCKET, key, directory / key)


def temporal(t, *arguments, code=0):
    return t.run(temporal_cli(), *arguments, "--address", t.nodes[0].api, code=code)


def enable(t, uri, *flags, code=0):
    uris = ("--history-uri", uri, "--visibility-uri", uri)
    states = ("--history-archival-state", "enabled", "--visibility-archival-state", "enabled")
    return temporal(t, "operator", "namespace", "update", "-n", "default", *uris, *states, *flags, code=code)


def stored(t):
    return t.nodes[0].call("CountWorkflowExecutions").count


def delay_seconds(t):
    metrics = "".join(str(wire.over_http(node.metrics, "GET", "/metrics")[-1]) for node in t.nodes)
    return max(map(int, re.findall(r'everlog_archival_delay_seconds\{namespace="default"\} (\d+)', metrics)), default=0)


def query_of_guide(root):
    """Runs the guide's statements on the archive below `root`, and returns the rows of the last."""
    statements = "".join(re.findall(r"<!-- test: .*? -->\n```sql\n(.*?)```", GUIDE.read_text(), re.DOTALL))
    return duckdb.connect().execute(statements.replace("s3://company-archive/everlog/orders", str(root))).fetchall()


def listed(node, query=""):
    runs, token = [], b""
    while True:
        page = node.call("ListArchivedWorkflowExecutions", query=query, next_page_token=token)
        runs += page.executions
        if not (token := page.next_page_token):
            return runs


async def complete_invoices(node, count):
    """Returns their histories by run id."""
    client = await Client.connect(node.api)
    histories = {}
    async with Worker(client, task_queue="invoices", workflows=[Invoice], activities=[scan]):
        for number in range(count):
            sizes = [1 << 20] * 6 if number == 0 else [100] * 3
            options = {"id": f"invoice-{number}", "task_queue": "invoices", "memo": {"number": number}}
            handle = await client.start_workflow(Invoice.run, sizes, **options)
            await handle.result()
            histories[handle.result_run_id] = await handle.fetch_history()
    return histories


async def check_archived(node, originals):
    client = await Client.connect(node.api)
    for run_id, original in originals.items():
        handle = client.get_workflow_handle(original.workflow_id, run_id=run_id)
        archived = await handle.fetch_history()
        assert archived.events == original.events, original.workflow_id
        closing = await handle.fetch_history(event_filter_type=WorkflowHistoryEventFilterType.CLOSE_EVENT)
        assert closing.events[:] == original.events[-1:]
        await Replayer(workflows=[Invoice]).replay_workflow(archived)


def test_a_directory(t):
    root = t.directory / "archive"
    node = t.bootstrap(*SETTINGS)[0]
    t.everlog("config", "set", "archival.allowedPrefixes", json.dumps([f"file://{root}"]))
    assert "does not exist" in enable(t, f"file://{root}/orders", code=1)
    root.mkdir()
    for uri in "file:///tmp", f"file://{root}/../node-1", f"file://{root}/namespace_id=1":
        assert "is not allowed" in enable(t, uri, code=1)
    enable(t, f"file://{root}/orders", "--retention", "2s")
    assert "Cannot update existing" in enable(t, f"file://{root}/other", code=1)

    # Nothing expires while the volume is away.
    root.rename(t.directory / "away")
    originals = asyncio.run(complete_invoices(node, 3))
    until(lambda: delay_seconds(t) > 3, True, "the delay to be reported")
    assert stored(t) == 3
    (t.directory / "away").rename(root)
    until(lambda: (stored(t), delay_seconds(t)), (0, 0), "the runs to expire")

    asyncio.run(check_archived(t.nodes[1], originals))
    assert query_of_guide(root / "orders")[0][1:3] == ("Completed", 3)
    run_id, original = list(originals.items())[1]
    shown = temporal(t, "workflow", "show", "-w", original.workflow_id, "-r", run_id, "--output", "json")
    assert WorkflowHistory.from_json(original.workflow_id, shown).events == original.events
    assert run_id in temporal(t, "workflow", "list", "--archived", "-q", "WorkflowId = 'invoice-1'", "-o", "json")
    assert [it.memo.fields["number"].data for it in listed(node, "WorkflowTypeName = 'Invoice'")] == [b"2", b"1", b"0"]

    # Another namespace with the same URI sees none of it.
    states = {f"{it}_archival_state": "ARCHIVAL_STATE_ENABLED" for it in ("history", "visibility")}
    uris = {f"{it}_archival_uri": f"file://{root}/orders" for it in ("history", "visibility")}
    retention = {"workflow_execution_retention_period": {"seconds": 60}}
    node.call("RegisterNamespace", namespace="other", **retention, **states, **uris)
    assert not node.call("ListArchivedWorkflowExecutions", namespace="other").executions
    execution = {"workflow_id": original.workflow_id, "run_id": run_id}
    for fields in {"namespace": "other"}, {"skip_archival": True}:
        with pytest.raises(wire.Failure) as missing:
            node.call("GetWorkflowExecutionHistory", execution=execution, **fields)
        assert missing.value.code == "NotFound"

    # Disabling archival is the way out of a store that is gone for good.
    root.rename(t.directory / "away")
    node.start_workflow("unarchived", workflow_run_timeout={"seconds": 1})
    until(lambda: delay_seconds(t) > 0, True, "the run to wait")
    states = ("--history-archival-state", "disabled", "--visibility-archival-state", "disabled")
    temporal(t, "operator", "namespace", "update", "-n", "default", *states)
    until(lambda: stored(t), 0, "the run to expire")


def start_orders(node, numbers):
    """Starts workflows that time out after a second."""

    def start(number):
        fields = {"workflow_id": f"order-{number}", "request_id": str(number), "namespace": "default"}
        fields |= {"workflow_type": {"name": "Order"}, "task_queue": {"name": "orders"}}
        fields |= {"workflow_run_timeout": {"seconds": 1}, "input": {"payloads": [{"data": os.urandom(500)}]}}
        request = wire.METHODS.request("StartWorkflowExecution", fields)
        while True:
            try:
                return wire.finish(connection.start("StartWorkflowExecution", request, timeout=60, metadata={})).run_id
            except wire.Failure as failure:
                if failure.code not in ("Unavailable", "ResourceExhausted"):
                    raise
                time.sleep(0.2)

    with contextlib.closing(wire.Connection([node.api])) as connection:
        with concurrent.futures.ThreadPoolExecutor(32) as pool:
            return list(pool.map(start, numbers))


def test_an_object_store_while_servers_are_killed(t, options):
    count = max(options.workflows, RUNS_MIN)
    store = SeaweedFs(t)
    store.start()
    t.bootstrap(*SETTINGS, f'dynamic."archival.allowedPrefixes"=["s3://{BUCKET}"]')
    enable(t, f"s3://{BUCKET}/orders", "--retention", "10s")

    kill(store.process)
    originals = asyncio.run(asyncio.wait_for(complete_invoices(t.nodes[0], INVOICES), WAIT_SECONDS_MAX))
    store.start()

    # Each node is killed twice and the store three times, all while runs are being archived.
    run_ids, parts = set(originals), 6
    with concurrent.futures.ThreadPoolExecutor(1) as pool:
        for part in range(parts):
            victim, survivor = t.nodes[part % 3], t.nodes[(part + 1) % 3]
            starting = pool.submit(start_orders, survivor, range(part, count, parts))
            concurrent.futures.wait([starting], timeout=3)
            victim.kill()
            if part % 2:
                kill(store.process)
                store.start()
            victim.start()
            victim.until_ready()
            run_ids.update(starting.result())

    deadline = time.monotonic() + 3 * WAIT_SECONDS_MAX + count / 100
    while stored(t):
        assert time.monotonic() < deadline, f"{stored(t)} runs have not expired:\n{t.tails()}"
        time.sleep(1)

    assert sorted(it.execution.run_id for it in listed(t.nodes[1])) == sorted(run_ids)
    asyncio.run(check_archived(t.nodes[2], originals))
    for number in range(0, count, count // 50):
        (run,) = listed(t.nodes[0], f"WorkflowId = 'order-{number}'")
        execution = {"workflow_id": run.execution.workflow_id, "run_id": run.execution.run_id}
        history = t.nodes[0].call("GetWorkflowExecutionHistory", execution=execution)
        assert history.archived and len(history.history.events) == run.history_length

    copy = t.directory / "copy"
    store.download(copy)
    counts = {row[:2]: row[2] for row in query_of_guide(copy / "orders")}
    assert counts == {("Order", "TimedOut"): count, ("Invoice", "Completed"): INVOICES}
    [(lines,)] = duckdb.sql(f"SELECT count(*) FROM read_json('{copy}/orders/*/visibility/*/*.jsonl.gz')").fetchall()
    objects = len(list(copy.glob("orders/*/*/day=*/*")))
    show(f"{len(run_ids)} runs are in {objects} objects; {lines - len(run_ids)} were written twice")
