"""The commands of the how-to guides, against real nodes on the ports that the guides name."""

import re

import pytest
from support import ROOT
from support.documents import blocks_of
from support.terminal import READY, terminal  # noqa: F401  (a fixture)

WORKER = f"python {ROOT}/tests/release/support/orders.py"
START = "temporal workflow start --type Order --task-queue orders --workflow-id"
READYZ = "curl --fail --silent 127.0.0.1:7433/readyz"


@pytest.fixture(autouse=True)
def isolated(terminal, everlog):
    terminal.install(everlog, "everlog")
    terminal.isolate()


@pytest.fixture
def dev(terminal):
    terminal.run("everlog dev --data-dir data --namespace orders &", until=READY)


@pytest.fixture
def guide(request):
    """Opens the blocks of a page that name the current test."""
    return lambda page: blocks_of(f"docs/{page}.md", request.node.name)


def test_demo(terminal, guide):
    with guide("README") as take:
        assert "Nothing is missing" in terminal.run(take("everlog demo"))


def test_http_api_and_web_ui(terminal, guide):
    with guide("compatibility") as take:
        terminal.run(take("ui install"))
        terminal.start("everlog dev", until=READY)
        assert "/_app/" in terminal.run("curl --silent --compressed 127.0.0.1:8233")
        assert "WORKFLOW_EXECUTION_STATUS_RUNNING" in terminal.run(take("curl"))


def test_node_configuration(terminal, guide):
    with guide("configuration") as take:
        terminal.save("everlog.toml", take("[backup]"))
        assert "the configuration is valid" in terminal.run(take("config validate"))


def test_configuration(terminal, guide):
    with guide("configuration") as take:
        terminal.save("node.toml", take("[dynamic]"))
        terminal.start("everlog server --config node.toml --bootstrap-expect 1")
        terminal.poll(READYZ)
        assert "1000000" in terminal.run("everlog config get limit.blobSize.error")

        terminal.run("temporal operator namespace create -n orders")
        enable, find, raise_limit = take("pauseAtLimit").splitlines()
        terminal.run(f"{enable}; everlog config set limit.historyCount.error 3 -n orders; {START} long -n orders")
        terminal.run("for _ in 1 2; do temporal workflow signal -n orders -w long --name grow; done")
        terminal.poll(find, until="Paused +long")
        terminal.run(raise_limit)
        terminal.poll("temporal workflow list -n orders", until="Running +long")

        terminal.save("dynamicconfig.yaml", "limit.maxIDLength:\n  - value: 777\n")
        assert re.search("limit.maxIDLength .*777", terminal.run(take("config list")))


def test_server_on_existing_directory(terminal, guide, dev):
    terminal.run(f"{START} order-1; kill %1; wait")
    with guide("embedded") as take:
        terminal.start(take("everlog server"))
    terminal.poll("temporal workflow list", until="Running +order-1")


def test_events(terminal, guide, dev):
    with guide("events") as take:
        enable, follow = take("events enable").splitlines()
    terminal.run(enable)
    terminal.start(f"TEMPORAL_NAMESPACE=orders {WORKER}")
    terminal.run(f"{START} order-1 -n orders --input 1")
    terminal.start(follow, until="WorkflowExecutionFailed|WORKFLOW_EXECUTION_FAILED")


def test_limits(terminal, guide, dev):
    with guide("concurrency") as take:
        terminal.run(take("task-queue config set"))
        config = terminal.run("temporal task-queue config get -o json -t payments --task-queue-type activity")
        assert re.search(r'concurren\w+": 10\b', config)
        terminal.run(take("search-attribute create"))
        terminal.run(take("workflow start") * 2)
        terminal.poll(take("everlog limits"), until=r"key:account-42 +1/1 +1\b")


def test_rate_limit(terminal, guide, dev):
    terminal.run("temporal operator namespace create -n reports")
    with guide("sizing") as take:
        terminal.run(take("config set"))
    assert "100" in terminal.run("everlog config get frontend.namespaceRPS --namespace reports")
    assert "100" not in terminal.run("everlog config get frontend.namespaceRPS --namespace orders")


def test_migration(terminal, guide, dev):
    terminal.start("temporal server start-dev --headless --port 6233 --namespace orders")
    source = "-n orders --address 127.0.0.1:6233"
    terminal.poll(f"temporal workflow list {source}")
    terminal.run(f"{START} order-1 {source}")
    terminal.poll(f"temporal workflow list {source}", until="order-1")
    with guide("migration") as take:
        terminal.run(take("move()", {"old.example:7233": "127.0.0.1:6233", "10.0.0.1": "127.0.0.1"}))
        terminal.run(take("--dry-run"))
        copy = take("move\n")
        assert "is in standby" in terminal.run(copy)
        terminal.run(take("--discard") + copy)
        assert "is active" in terminal.run(take("--cutover"))
        terminal.run(take("--verify"))
        export, load = take("everlog export").splitlines()
    terminal.run(export)
    terminal.run("kill %1; wait %1; everlog dev --namespace orders &", until=READY)
    terminal.run(load)
    assert "order-1" in terminal.run("temporal workflow list -n orders")


def test_archival(terminal, guide, dev):
    terminal.run("mkdir archive; everlog config set system.namespaceMinRetentionLocal 1s")
    terminal.run("everlog config set history.archivalProcessorArchiveDelay 1s")
    prefix = "s3://company-archive/everlog"
    with guide("archival") as take:
        terminal.run(take("allowedPrefixes", {prefix: "file://'$PWD'/archive"}))
        terminal.run(take("namespace update", {prefix: "file://$PWD/archive"}))
        terminal.run(take("failedWorkflows"))
        find, show = take("--archived", {"RUN_ID": "$run"}).splitlines()

    terminal.run("temporal operator namespace update -n orders --retention 1s")
    terminal.run(f"{START} late -n orders --run-timeout 1s")
    terminal.poll("temporal workflow list -n orders", until="TimedOut")
    terminal.run(f"run=$({START} order-1042 -n orders | awk '$1 == \"RunId\" {{print $2}}')")
    terminal.run("temporal workflow terminate -n orders -w order-1042")
    terminal.poll("! temporal workflow describe -n orders -w order-1042")
    assert "Terminated" in terminal.run(find)
    assert "WorkflowExecutionTerminated" in terminal.run(show)
    assert "late" in terminal.run("temporal workflow list -n orders")


def test_agents(terminal, guide, dev):
    with guide("agents") as take:
        terminal.run(take("pauseAtLimit", {"chat": "orders"}))
    terminal.run(f"everlog config set limit.historyCount.error 3 -n orders; {START} long -n orders")
    terminal.run("for _ in 1 2; do temporal workflow signal -n orders -w long --name grow; done")
    terminal.poll("everlog problems", until="long")


def test_nexus(terminal, guide):
    with guide("nexus") as take:
        terminal.start(take("everlog dev"), until=READY)
        terminal.run(take("config set"))
        terminal.run(take("endpoint create"))
    assert "billing.example.com" in terminal.run("temporal operator nexus endpoint get --name billing")
    settings = terminal.run("everlog config list --json")
    assert "*.example.com" in settings and "/nexus/callback" in settings


def test_security(terminal, guide):
    with guide("security") as take:
        terminal.run(take("everlog cert"))
        terminal.save("node.toml", take("[peer.tls]") + take("[auth.jwt]"))
        terminal.start("everlog server --config node.toml --bootstrap-expect 1")
        terminal.poll(READYZ)
        terminal.run("export EVERLOG_TLS_CERT=certs/ann.pem EVERLOG_TLS_KEY=certs/ann.key EVERLOG_TLS_CA=certs/ca.pem")
        terminal.run("KEY=$(everlog key create admin --role temporal-system:admin)")
        orders = "-n orders --tls-ca-path certs/ca.pem"
        terminal.run(f"temporal operator namespace create {orders} --api-key $KEY")
        assert "unauthorized" in terminal.run(f"! {START} order-1 {orders}")
        terminal.run(f"{START} order-1 {orders} --tls-cert-path certs/billing.pem --tls-key-path certs/billing.key")
        terminal.run(take("key create"))
        list_orders = take("workflow list", {"HOST": "localhost"})
        assert "order-1" in terminal.run(list_orders)
        terminal.run(take("key revoke"))
        assert "unauthorized" in terminal.run(f"! {list_orders}")
        terminal.run(take("quota"))
        terminal.start(take("everlog audit"))
        terminal.poll("cat audit.jsonl", until="quota.openWorkflows")


def test_encryption_at_rest(terminal, guide):
    with guide("security") as take:
        terminal.start(take("key_file", {"/etc/everlog": terminal.home}))
    terminal.poll("test -s everlog-data/data-key")


def test_replay(terminal, guide, dev):
    terminal.save("my-worker", f"#!/bin/sh\nexec {WORKER}\n")
    terminal.run(f"chmod +x my-worker; {START} order-7; ./my-worker &")
    terminal.poll("everlog why order-7", until="GatewayError")
    with guide("testing") as take:
        terminal.run(take("workflow show"))
        terminal.run("kill %1 %2; wait")
        assert "order-7.json" in terminal.run(take("everlog replay"))


def test_troubleshooting(terminal, guide, dev):
    with guide("troubleshooting") as take:
        terminal.run(take("workflow start"))
        why = take("everlog why")
        terminal.poll(why, until="which no worker polls")
        terminal.run(f"{WORKER} & {WORKER} 42 &")
        terminal.poll(why, until='Activity "Charge" has been failing')
        assert "pending: Charge, attempt 2" in terminal.run(take("workflow show"))

        problems = terminal.poll(take("everlog problems"), until="activity failing")
        problem = re.search(r"EverlogProblem = '(\w+)'", problems)[1]
        assert "order-1042" in terminal.run(take("EverlogProblem", {"95bd4999c421cedc": problem}))
        assert "order-1042" in terminal.run(take("TemporalReportedProblems"))
        terminal.run(take("activity reset"))

        terminal.run("temporal workflow start --type Newsletter --task-queue mail")
        terminal.poll(take("everlog top"), until="mail +default")
        terminal.poll(take("--task-queue mail"), until="WORKFLOW TASKS +no pollers")
        terminal.poll(take("everlog usage"), until="Newsletter +default")

        version = "temporal worker deployment describe-version --deployment-name shop --build-id 42"
        terminal.poll(version, until="orders +workflow")
        assert re.search("Order +1 +1", terminal.run(take("check-version")))
        terminal.run("everlog config show > everlog.toml")
        terminal.run(take("debug bundle", {"/etc/everlog": terminal.home}))
        assert "status.json" in terminal.run("tar -tf everlog-*.tar.gz")
