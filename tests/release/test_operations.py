"""The recipes of docs/operations/, against real nodes on the ports that the pages name."""

import re

import pytest
from support import tools
from support.documents import blocks_of
from support.terminal import READY, terminal  # noqa: F401  (a fixture)

START = "temporal workflow start --type Order --task-queue orders --workflow-id"
STATUS = "everlog cluster status"
THREE_READY = r"(.* ready +127.*\n){3}"


@pytest.fixture(autouse=True)
def isolated(terminal, everlog):
    terminal.install(everlog, "everlog")
    terminal.isolate()


@pytest.fixture
def guide(request):
    """Opens the blocks of a page that name the current test."""
    return lambda page: blocks_of(f"docs/operations/{page}.md", request.node.name)


@pytest.fixture
def dev(terminal):
    terminal.run("everlog dev --namespace orders --namespace trial &", until=READY)


@pytest.fixture
def practice_cluster(terminal):
    """Three ready nodes, with the workflow `order-1`."""
    with blocks_of("docs/operations/cluster.md", "practice_cluster") as take:
        terminal.save("cluster.toml", take("peers"))
        terminal.run(take("start_node"))
        terminal.run(take("cluster init"))
        terminal.poll(take(STATUS), until=THREE_READY)
        terminal.run(take("workflow start"))


def test_failover_and_disk_replacement(terminal, guide, practice_cluster):
    with guide("cluster") as take:
        kill, list_workflows = take("kill -9").splitlines()
        terminal.run(kill)
        terminal.poll(list_workflows, until="Running +order-1")
        terminal.run(take("start_node"))

    with guide("disks") as take:
        terminal.poll(take(STATUS))
        terminal.run(take("stop_node"))
        terminal.run(take("mkdir"))
        terminal.run("rm node-2.log")
        terminal.run(take("start_node"))
        terminal.poll(take("cluster hashes"), until="all shards are the same on all nodes")
    terminal.poll("cat node-2.log", until="(?s)its data directory was empty.*this node has recovered")


def test_membership(terminal, guide, practice_cluster):
    with guide("cluster") as take:
        assert re.search("four .*voter", terminal.run(take("--join")))
        assert "is drained" in terminal.run(take("drain"))
        assert "eligible for leadership" in terminal.run(take("resume"))
        terminal.run(take("remove"))
    terminal.poll("! curl --silent 127.0.0.1:7404/livez")


def test_rolling_restart(terminal, guide, practice_cluster):
    with guide("upgrade") as take:
        terminal.run(take("stop_node"))
        terminal.poll(take(STATUS))
        assert "is at feature level" in terminal.run(take("cluster upgrade"))


def test_backup_and_restore(terminal, guide, practice_cluster):
    with guide("backup") as take:
        terminal.run(take("backup create"))
        terminal.run(f"{START} in-increment")
        assert "incremental" in terminal.run(take("--incremental"))
        terminal.run(f"{START} too-late")

        assert "is intact" in terminal.run(take("backup verify"))
        terminal.run(take("stop_node"))
        terminal.run(take("everlog restore"))
        terminal.run(take("start_node"))
        restored = terminal.poll(take(STATUS), until=THREE_READY)
        assert "replaces its original" in terminal.run(take("cluster promote"))
    assert set(re.findall(r"Running +(\S+)", restored)) == {"order-1", "in-increment"}


def test_loss_of_quorum(terminal, guide, practice_cluster):
    # The workflow survives only if it has reached node 1.
    terminal.poll("everlog cluster hashes", until="all shards are the same on all nodes")

    with guide("disks") as take:
        terminal.run(take("rm -r"))
        terminal.run(take("cp -a"))
        assert "nothing was changed" in terminal.run("! " + take("cluster recover"))
        terminal.run(take("--confirm"))
        terminal.run(take("start_node"))

    terminal.poll(STATUS, until=THREE_READY)
    assert "order-1" in terminal.run("everlog workflow list")


def test_lost_history(terminal, guide):
    terminal.run("everlog server --data-dir data --bootstrap-expect 1 &")
    terminal.poll(STATUS)
    terminal.run(f"{START} order-17; everlog backup create backups; kill %1; wait")
    (backup,) = terminal.home.glob("backups/*.backup")

    terminal.run("rm -r data/history/*; everlog server --data-dir data &")
    status = terminal.poll(f"! {STATUS}", until="history is lost on all replicas")
    run = {"RUN_ID": re.search(r"--run-id (\S+)", status)[1]}

    with guide("disks") as take:
        terminal.run(take("everlog restore", {"FILE": backup.name}))
        terminal.poll(take("workflow show", run))
        terminal.run(take("workflow delete", run))
        assert "runs: 1 imported" in terminal.run(take("everlog import"))

    terminal.poll(STATUS)
    assert "WorkflowExecutionStarted" in terminal.run("everlog workflow show order-17")


def test_quarantine(terminal, guide, dev):
    describe = "temporal workflow describe -w news-7"
    terminal.run(f"{START} news-7")

    with guide("disks") as take:
        add = take("quarantine add")
        assert "requested by an operator" in terminal.run(add)
        terminal.run(take("quarantine release"))
        terminal.run(describe)

        terminal.run(add)
        terminal.run(take("quarantine remove"))
        terminal.poll(f"! {describe}", until="not found")


def test_erasure(terminal, guide, practice_cluster):
    with guide("deletion") as take:
        assert "Erasing node 3" in terminal.run(take("cluster erase"))


def test_namespaces(terminal, guide, dev):
    terminal.install(tools.conda("grpcurl", "grpcurl=1.9.3"), "grpcurl")
    with guide("deletion") as take:
        # `--yes` stands for the reader's answer to the prompt.
        terminal.run(take("namespace delete", {"trial": "trial --yes"}))
        assert "not found" in terminal.run("! temporal operator namespace describe -n trial")

        terminal.run(take("SoftDeleteNamespace"))
        terminal.poll("! temporal workflow list -n orders", until="(?i)soft.?deleted")
        terminal.run(take("RestoreNamespace"))
        terminal.poll("temporal workflow list -n orders")


def test_health(terminal, guide):
    terminal.start("everlog server --bootstrap-expect 1")
    with guide("monitoring") as take:
        terminal.poll(take("clusterz"), until="(?m)^healthy")


def test_memory_limit(terminal, guide):
    with guide("monitoring") as take:
        terminal.start(take("memory_limit"))
    terminal.poll("curl --silent 127.0.0.1:7433/metrics | grep '^everlog_memory_limit_bytes 536870912'")
