"""Follows docs/production.md with the Debian package, on five machines with systemd, under load."""

import contextlib
import json
import os
import pathlib
import re
import shutil
import ssl
import sys
import urllib.parse
import urllib.request

import pytest
from playwright.sync_api import sync_playwright
from support import eventually, run, tools
from support.containers import GATEWAY, SUBNET, Load, Sandbox
from support.documents import blocks_of
from support.machines import Machines
from ui import FLAGS

NODES = ("node-1", "node-2", "node-3")
ADDED_NODE = "node-4"
ALL_NODES = (*NODES, ADDED_NODE)
S3 = f"http://{GATEWAY}:9000"


class Site:
    """The machines, the bucket, and the operator's working directory."""

    def __init__(self, cleanup: contextlib.ExitStack, everlog: pathlib.Path, directory: pathlib.Path):
        self.directory, self.sandbox = directory, Sandbox(cleanup, everlog, directory)
        self.machines = Machines(self.sandbox)
        self.sandbox.spawn("s3", sys.executable, "-m", "moto.server", "--host", GATEWAY, "--port", "9000")
        for node in NODES:
            self.machines.boot(node)
        # Addresses are assigned in order, and the guide gives the next one to the node that it adds.
        self.sandbox.address(ADDED_NODE)
        self.machines.boot("balancer")
        self.balancer = self.sandbox.address("balancer")
        for program in everlog, pathlib.Path(sys.executable).with_name("temporal"):
            (self.machines.bin / program.name).symlink_to(program)
        eventually(lambda: urllib.request.urlopen(urllib.request.Request(f"{S3}/my-bucket", method="PUT")), "S3")

    def sh(self, script: str, **options) -> str:
        """Runs commands as the operator, with the addresses of the sandbox."""
        script = re.sub(r"10\.0\.0\.(\d|\$n)", rf"{SUBNET}.$((\1 + 1))", script)
        script = script.replace("everlog.example.com", self.balancer)
        script = f"[ ! -e everlog-cluster ] || . everlog-cluster/operator.env\n{script}"
        env = {"PATH": f"{self.machines.bin}:{os.defpath}", "HOME": self.directory}
        return run("bash", "-euo", "pipefail", "-c", script, cwd=self.directory, env=env, **options)

    def await_health(self, nodes: int = 3):
        eventually(lambda: self.sh("everlog cluster status").count(" ready ") == nodes, f"{nodes} ready nodes")

    def query(self, expression: str) -> list[dict]:
        url = f"http://{self.balancer}:9090/api/v1/query?query={urllib.parse.quote(expression)}"
        return json.load(urllib.request.urlopen(url))["data"]["result"]

    def replace(self, node: str, install: str):
        self.machines.boot(node)
        self.sh(install.replace("1 2 3", node[-1]))


@pytest.fixture
def site(everlog, packages, tmp_path):
    for program in "haproxy", "prometheus", "chromium":
        tools.system(program, program)
    (package,) = packages.glob(f"everlog_*_{run('dpkg', '--print-architecture').strip()}.deb")
    shutil.copy(package, tmp_path)
    with contextlib.ExitStack() as cleanup:
        yield Site(cleanup, everlog, tmp_path)


def test_recipe(site):
    with blocks_of("docs/production.md", "test_recipe") as take:
        site.sh(take("everlog init"))
        (site.directory / "everlog.env").write_text(take("AWS_REGION") + f"AWS_ENDPOINT={S3}\nAWS_ALLOW_HTTP=true\n")
        site.sh(install := take("install.sh"))
        site.sh(take("cluster init"))
        site.await_health()
        site.sh(configure_balancer := take("haproxy.cfg"))
        site.sh(take("namespace create"))
        variables = site.sh(take("TEMPORAL_ADDRESS") + "env | grep ^TEMPORAL_")
        load = Load(site.sandbox, **dict(line.split("=", 1) for line in variables.splitlines()))
        check_access(site)
        eventually(lambda: len(site.query("up == 1")) == 3, "Prometheus to scrape all nodes")

        with load.running():
            site.machines.destroy("node-2")
            load.await_progress()
            eventually(lambda: site.query('ALERTS{alertname="EverlogNodeDown",alertstate="firing"}'), "the alert")
            site.replace("node-2", install)
            site.machines.ssh("node-2", "systemctl enable --now everlog")
            site.await_health()
            eventually(lambda: not site.query('ALERTS{severity="critical"}'), "the alerts to resolve")

            prepare_a_machine(site, take("cert node node-4"), take("join ="))
            add_the_machine(site, install, start_added_node := take("cluster add"))
            site.sh(configure_balancer)
            eventually(lambda: len(site.query("up == 1")) == 4, "Prometheus to scrape the added node")
            renew(site, take("everlog cert operator"))
        load.check()
        see_a_workflow(site)

        with load.running():
            before_backup = load.record.read_text()
            assert "the latest backup is" in site.sh(take("backup create"))
            load.await_progress()
            for node in ALL_NODES:
                site.machines.destroy(node)
        for node in NODES:
            site.replace(node, install)
        # A node that starts too early must join as well.
        site.machines.ssh("node-3", "systemctl start everlog")
        site.sh(take("everlog restore"))
        site.await_health()
        site.sh(take("cluster promote"))
    eventually(lambda: site.sh("temporal operator cluster health"), "the load balancer")
    # The calls after the backup are lost, and the checker must notice that. It reports whichever it finds first: a
    # workflow that started after the backup, or the later calls of one that was open.
    assert re.search("not found|has lost", run(*load.LEDGER, "check", load.record, env=load.env, code=1))
    load.record.write_text(before_backup)

    # The restored node is now the only one that has its configured id.
    with load.running():
        site.machines.destroy("node-1")
        load.await_progress()
        site.replace("node-1", install)
        site.machines.ssh("node-1", "systemctl enable --now everlog")
        site.await_health()
        add_the_machine(site, install, start_added_node)
        load.await_progress()
    load.check()
    site.sh("everlog cluster hashes")


def prepare_a_machine(site, copy_files: str, join: str):
    """Copies the files for the added node, and makes the edits that the guide describes."""
    files = site.directory / "everlog-cluster"
    old, new = site.sandbox.address("node-3"), site.sandbox.address(ADDED_NODE)

    def renamed(text: str) -> str:
        return text.replace(old, new).replace("node-3", ADDED_NODE).replace("running-3", "running-4")

    def edit(name: str, pattern: str, replacement):
        text, count = re.subn(pattern, replacement, (files / name).read_text(), flags=re.MULTILINE)
        assert count, f"{name} has no {pattern}"
        (files / name).write_text(text)

    site.sh(copy_files)
    config = f"{ADDED_NODE}/everlog.toml"
    edit(config, r".+", lambda line: renamed(line[0]))
    edit(config, r"^node_id = .*\n", "")
    join = re.sub(r"10\.0\.0\.(\d)", lambda address: site.sandbox.address(f"node-{address[1]}"), join)
    edit(config, r"^peers = \[[^]]*]", join)

    edit("haproxy.cfg", rf"^.* {old}:.*\n", lambda line: line[0] + renamed(line[0]))
    edit("prometheus.yml", rf'"{old}:\d+"', lambda target: f"{target[0]}, {renamed(target[0])}")


def add_the_machine(site, install: str, start: str):
    site.replace(ADDED_NODE, install)
    assert "has its shards" in site.sh(start)
    site.await_health(len(ALL_NODES))

    # Clients must accept the node under the name of the load balancer.
    address = site.sandbox.address(ADDED_NODE)
    site.sh(f"temporal workflow list -n orders --address {address}:7233 --tls-server-name everlog.example.com")


def check_access(site):
    assert "unauthorized" in site.sh("TEMPORAL_API_KEY=wrong temporal workflow list -n orders", code=1)
    assert "unauthorized" in site.sh("TEMPORAL_API_KEY=$(cat orders.key) temporal workflow list", code=1)
    of_api = "--tls-cert everlog-cluster/ca/api/node-1.pem --tls-key everlog-cluster/ca/api/node-1.key"
    assert "no node responded" in site.sh(f"everlog key list {of_api}", code=1)
    assert not site.machines.ssh("node-1", "find /etc/everlog -type f -perm /o=r")


def renew(site, commands: str):
    def certificates():
        return {ssl.get_server_certificate((site.sandbox.address(node), 7233)) for node in ALL_NODES}

    old = certificates()
    site.sh(commands.replace("1 2 3", "1 2 3 4"))
    eventually(lambda: not certificates() & old, "the new certificates")
    site.sh("temporal operator namespace list; everlog problems -n orders")


def see_a_workflow(site):
    url = f"https://{site.balancer}:8233/namespaces/orders/workflows"
    trusting = ssl.create_default_context(cafile=site.directory / "everlog-cluster/everlog-ca.pem")
    urllib.request.urlopen(url, context=trusting)
    with sync_playwright() as driver:
        browser = driver.chromium.launch(executable_path=tools.system("chromium", "chromium"), args=FLAGS)
        page = browser.new_page(ignore_https_errors=True)
        page.set_default_timeout(180_000)
        page.goto(url)
        page.locator("input[type=password]").fill((site.directory / "orders.key").read_text().strip())
        page.keyboard.press("Enter")
        page.get_by_role("row").filter(has_text="Completed").filter(has_text="account-").first.wait_for()
        page.screenshot(path=site.directory / "ui.png")


@pytest.mark.short
def test_init_rejects_mistakes_and_overwrites_nothing(everlog, tmp_path):
    def init(*arguments, code=0):
        return run(everlog, "init", *arguments, cwd=tmp_path, code=code)

    assert "listed twice" in init("a", "b", "A", code=1)
    assert "--balancer" in init("a", "b", "c", "--balancer=b", code=1)
    assert "without a port" in init("a:7233", "b", "c", code=2)
    assert "s3://" in init("a", "b", "c", "--backup=/mnt", code=2)
    init("a", "b", "c", "d", "e", "f", code=2)
    assert not list(tmp_path.iterdir())

    directory = tmp_path / "it's $HOME @id@"
    init("10.0.0.1", "fd00::2", "c.example.com", "--dir", directory)
    key = (directory / "admin.key").read_text()
    assert directory.stat().st_mode & 0o077 == 0
    assert "not an empty directory" in init("a", "b", "c", "--dir", directory, code=1)
    assert run("sh", "-c", '. "$0"; echo $TEMPORAL_API_KEY', directory / "operator.env") == key
    assert "is not the admin.key" in run(everlog, "cluster", "init", "--admin-key", directory / "README.txt", code=1)
    for node in NODES:
        assert not list((directory / node).rglob("ca.key"))
        run(everlog, "config", "show", "--config", directory / node / "everlog.toml")
