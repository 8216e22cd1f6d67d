"""Backups in a local S3 server."""

import json
import os
import sys

import boto3
from harness import wire
from harness.cluster import Node, free_address, until

BUCKET = "backups"
TARGET = f"s3://{BUCKET}/of/ours"


def object_store(t):
    """Starts a server without a bucket, and returns a client."""
    address = free_address()
    t.spawn("s3", sys.executable, "-m", "moto.server", "--port", address.partition(":")[2])
    until(lambda: wire.over_http(address, "GET", "/")[0], 200, "the S3 server")
    keys = {"aws_access_key_id": "test", "aws_secret_access_key": "test"}
    t.env |= {key.upper(): value for key, value in keys.items()}
    t.env |= {"AWS_ENDPOINT": f"http://{address}", "AWS_ALLOW_HTTP": "true"}
    return boto3.client("s3", "us-east-1", endpoint_url=f"http://{address}", **keys)


def objects(s3):
    return [it for it in s3.list_objects_v2(Bucket=BUCKET).get("Contents", []) if it["Key"].endswith(".backup")]


def kinds(t):
    return [it["kind"] for it in json.loads(t.everlog("backup", "list", TARGET, "--json"))["backups"]]


def history(node, name):
    return node.call("GetWorkflowExecutionHistory", execution={"workflow_id": name}).history


def restore(t, names):
    """Replaces the cluster by a node from the newest backup, which must have the same histories."""
    before = {name: history(t.nodes[0], name) for name in names}
    for node in t.nodes:
        node.kill()
    node = Node(t, 4)
    t.everlog("restore", TARGET, *node.options())
    node.start()
    node.until_ready()
    for name in names:
        assert history(node, name) == before[name], f"{name} has another history"
    node.start_workflow("afterwards")


def test_manually(t):
    s3 = object_store(t)
    s3.create_bucket(Bucket=BUCKET)
    node, names = t.bootstrap()[0], [f"large-{number}" for number in range(10)]
    for name in names:
        node.start_workflow(name, input={"payloads": [{"data": os.urandom(1 << 20)}]})
    t.env["TMPDIR"] = "/nonexistent"
    assert "cannot upload" in t.everlog("backup", "create", "s3://missing/bucket", code=1)
    t.everlog("backup", "create", TARGET)
    node.start_workflow("later")
    t.everlog("backup", "create", TARGET, "--incremental")
    assert kinds(t) == ["full", "incremental"]
    full, increment = objects(s3)
    assert "-" in full["ETag"], f"not written in parts: {full}"
    assert increment["Size"] < 1 << 20, increment
    assert t.everlog("backup", "verify", TARGET).count("is intact") == 2
    restore(t, [*names, "later"])

    damaged = bytearray(s3.get_object(Bucket=BUCKET, Key=full["Key"])["Body"].read())
    damaged[9 << 20] ^= 1
    s3.put_object(Bucket=BUCKET, Key=full["Key"], Body=damaged)
    t.everlog("backup", "verify", TARGET, code=1)
    s3.delete_object(Bucket=BUCKET, Key=full["Key"])
    assert "builds on" in t.everlog("backup", "verify", TARGET, code=1)


def test_on_a_schedule(t):
    """Backups fail until the bucket exists. Then old ones are deleted as new ones are made."""
    s3, seen = object_store(t), set()
    t.bootstrap(f"backup.target={TARGET}", "backup.every_seconds=2", "backup.keep=2", "backup.increments_max=1")
    t.nodes[0].start_workflow("kept")
    until(lambda: "last attempt failed" in t.everlog("backup", "status", code=1), True, "a failure")
    s3.create_bucket(Bucket=BUCKET)

    def only_the_newest_are_left():
        there = sorted(it["Key"] for it in objects(s3))
        seen.update(there)
        return len(seen) >= 6 and there == sorted(seen)[-2:]

    until(only_the_newest_are_left, True, "old backups to be deleted")
    assert "the latest backup is" in t.everlog("backup", "status")
    restore(t, ["kept"])
    assert set(kinds(t)) == {"full", "incremental"}
