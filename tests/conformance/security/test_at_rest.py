"""Encryption at rest, by the steps of docs/security.md."""

import base64
import os

import pytest
from harness.cluster import WAIT_SECONDS_MAX, Node, until

from . import equal

SECRET = "Zq7-confidential-Xw9"


def shows_secret(directory):
    return any(SECRET.encode() in it.read_bytes() for it in directory.rglob("*") if it.is_file())


def stop(node):
    node.process.terminate()
    equal(node.process.wait(WAIT_SECONDS_MAX), 0)


def start_and_read(node):
    node.start()
    node.until_ready()
    history = node.call("GetWorkflowExecutionHistory", execution={"workflow_id": SECRET}).history
    equal(history.events[0].workflow_execution_started_event_attributes.input.payloads[0].data, SECRET.encode())


@pytest.mark.own_cluster
def test_encrypted_at_rest(site):
    def use(*keys):
        (site.directory / "keys.new").write_bytes(b"\n".join(keys))
        (site.directory / "keys.new").rename(site.directory / "keys")

    old, new = (base64.b64encode(os.urandom(32)) for _ in range(2))
    use(old)
    del site.nodes[1:]
    site.env = {name: it for name, it in site.env.items() if not name.startswith("EVERLOG_TLS")}
    (node,) = site.bootstrap("bootstrap_expect=1", "encryption.key_file=keys")
    node.start_workflow(SECRET, input={"payloads": [{"data": SECRET.encode()}]})
    site.everlog("backup", "create", "backups", "--key-file", "keys")
    assert "it is encrypted" in site.everlog("backup", "verify", "backups", code=1)

    wrapped = (node.data / "data-key").read_bytes()
    use(new, old)
    until(lambda: (node.data / "data-key").read_bytes() == wrapped, False, "the change of the master key")
    assert " rows " in site.everlog("backup", "create", "backups", "--incremental", "--key-file", "keys")
    node.kill()
    use(old)
    assert "none of the master keys" in site.everlog("server", *node.options(), code=1)
    use(new)
    # Reads from the log first, and from the SSTables after the restart.
    for _ in range(2):
        start_and_read(node)
        stop(node)
    assert not shows_secret(node.data)

    use(new, old)
    restored = Node(site, 2)
    restored.settings.append("encryption.key_command=cat keys")
    restored.data.mkdir(0o755, parents=True)
    site.everlog("restore", "backups", *restored.options())
    start_and_read(restored)
    stop(restored)
    assert not shows_secret(restored.data)
    equal([it.data.stat().st_mode & 0o777 for it in (node, restored)], [0o700] * 2, "the modes of the directories")
