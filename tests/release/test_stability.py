"""The promises of docs/stability.md: every build opens what earlier ones have stored, and keeps their stable names.

`testdata/format-N/cluster` has three killed nodes, their backups and their archive. `UPDATE_EXPECT=1` records them for
a new format, and never changes those that exist. Formats 20 and 21 also have the fixtures of a single `node`.
"""

import asyncio
import collections
import hashlib
import json
import os
import re
import shutil
import tomllib

import pytest
from harness.cluster import Cluster
from support import ROOT, eventually, run, stored_entities, stored_work

pytestmark = pytest.mark.short
TESTDATA = ROOT / "tests/release/testdata"
FIXTURES = sorted(str(path.parent.relative_to(TESTDATA)) for path in TESTDATA.glob("*/*/responses.json"))
# Two copies of the work: one in sled, the SSTables and the full backup, and one in the log and the incremental backup.
COPIES = ("flushed", "logged")
# All that a released build has written for tests. A line is only ever added.
RELEASED = {
    "client/tests/histories/format-20": "c86ea31ebaf5cd1f",
    "client/tests/histories/format-21": "f3349ab775639233",
    "node/engine/golden/format-20": "88f00d8579cf1a2f",
    "node/engine/golden/format-21": "5c0723964bf67dc1",
    "node/engine/golden/format-22": "fd6f66836d90b9f7",
    "node/engine/golden/format-23": "208b0da050b874e0",
    "node/engine/golden/format-24": "bc7f385f5c3676b1",
    "node/state/golden/format-20": "d1fa566acf7f3ddb",
    "node/state/golden/format-21": "6589d8b57728dae5",
    "node/state/golden/format-22": "b8ee0559cd4d39fe",
    "node/state/golden/format-23": "b8d4ea22e88b79b3",
    "tests/release/testdata/format-20": "1825eeeeb6e88e8c",
    "tests/release/testdata/format-21": "7c803be7fcdcc983",
    "tests/release/testdata/format-22": "0b30dcc30f6afd12",
    "tests/release/testdata/format-23": "5d7dcf9d1748b142",
    "tests/release/testdata/format-24": "66b73bb0a89dc694",
    "tests/release/testdata/format-25": "21bc5c2c7671a807",
}


@pytest.fixture
def cluster(everlog):
    with Cluster(everlog) as cluster:
        yield cluster
        print(cluster.tails())


def digest(directory):
    files = sorted(path for path in directory.rglob("*") if path.is_file())
    listing = "".join(f"{hashlib.sha256(it.read_bytes()).hexdigest()} {it.relative_to(directory)}\n" for it in files)
    return hashlib.sha256(listing.encode()).hexdigest()[:16]


def test_no_released_fixture_has_changed():
    parents = ("tests/release/testdata", "node/*/golden", "client/tests/histories")
    directories = sorted(it for parent in parents for it in ROOT.glob(f"{parent}/format-*"))
    assert {str(it.relative_to(ROOT)): digest(it) for it in directories} == RELEASED


def test_this_format_has_fixtures(cluster):
    node = cluster.nodes[0]
    node.start()
    version = eventually(lambda: json.loads((node.data / "identity.json").read_text())["version"], "an identity")
    node.kill()
    shutil.rmtree(node.data)

    fixtures = TESTDATA / f"format-{version}/cluster"
    if os.environ.get("UPDATE_EXPECT") and not fixtures.exists():
        shutil.copytree(record(cluster, version), fixtures)
    assert fixtures.exists(), "run this test with UPDATE_EXPECT=1"


def record(cluster, version):
    """Stops each node at another checkpoint, so that the same work is in the rows of one, and in the log of another."""
    out = cluster.directory / "fixtures"
    nodes = cluster.bootstrap("store.ballast_bytes=0", "store.checkpoint_seconds=3600", *stored_entities.SETTINGS)
    node = nodes[2]
    stored_entities.prepare(node)
    if version >= stored_entities.FIRST_FORMAT_WITH_ARCHIVAL:
        stored_entities.create_archive(node)
        shutil.copytree(cluster.directory / "archive", out / "archive")

    for name, flushed in zip(COPIES, nodes):
        asyncio.run(stored_work.create(node, name))
        stored_entities.create(node, name)
        cluster.everlog("backup", "create", out / "backups", "--incremental")
        cluster.terminate(flushed.process)
        flushed.start()
        eventually(lambda: cluster.everlog("cluster", "status"), "the restart")

    responses = stored_work.read(node, COPIES) | stored_entities.read(node, COPIES, version)
    for node in nodes:
        node.kill()
    run("tar", "-cJf", out / "data.tar.xz", "-C", cluster.directory, *(f"{node.name}/data" for node in nodes))
    (out / "responses.json").write_text(json.dumps(responses, sort_keys=True) + "\n")
    (out / "names.txt").write_text("".join(f"{name}\n" for name in sorted(names())))
    return out


@pytest.mark.parametrize("source", ["data directory", "backup"])
@pytest.mark.parametrize("fixture", FIXTURES)
def test_stored_work_continues(cluster, fixture, source):
    fixtures = TESTDATA / fixture
    version = int(re.search(r"\d+", fixture)[0])
    has_entities = fixtures.name == "cluster"
    if (fixtures / "archive").exists():
        shutil.copytree(fixtures / "archive", cluster.directory / "archive")

    for node in cluster.nodes:
        node.settings.remove("raft.shards=2")
        node.settings += stored_entities.SETTINGS if has_entities else ()
    node = cluster.nodes[0]
    is_replicated = has_entities and source == "data directory"
    if is_replicated:
        start_stored_cluster(cluster, fixtures)
    else:
        if source == "backup":
            cluster.everlog("restore", fixtures / "backups", *node.options(), "--set=raft.shards=3")
        else:
            shutil.unpack_archive(fixtures / "data.tar.xz", node.data.parent)
        node.start()
        node.until_ready()

    found = stored_work.read(node, COPIES) | (stored_entities.read(node, COPIES, version) if has_entities else {})
    changed = set(leaves(json.loads((fixtures / "responses.json").read_text()))) - set(leaves(found))
    # It is a transition when an activity or an update becomes long-running.
    assert not {(path, value) for path, value in changed if not path.endswith("stateTransitionCount")}
    for name in COPIES:
        asyncio.run(stored_work.finish(node, name))
    if has_entities:
        stored_entities.finish(node, COPIES)

    assert json.loads(cluster.everlog("cluster", "quarantine", "list", "--json"))["entities"] == []
    if is_replicated:
        eventually(lambda: cluster.everlog("cluster", "hashes"), "equal replicas")
        assert not any("ERROR" in log.read_text() for log in cluster.directory.glob("node-*.log"))


def start_stored_cluster(cluster, fixtures):
    shutil.unpack_archive(fixtures / "data.tar.xz", cluster.directory)
    for node in cluster.nodes:
        # An upgrade keeps the directories in place, so the nodes must not take them for copies.
        identity = node.data / "identity.json"
        identity.write_text(json.dumps(json.loads(identity.read_text()) | {"fingerprint": None}))
    cluster.bootstrap("raft.consistency_check_ms=1000")


def leaves(value, path=""):
    """The scalars and the lengths of lists, with their paths. A later build may add fields."""
    if isinstance(value, list):
        value = dict(enumerate(value), length=len(value))
    if isinstance(value, dict):
        for key, child in value.items():
            yield from leaves(child, f"{path}.{key}" if path else key)
    else:
        yield path, value


def test_no_name_is_removed_without_an_upgrade_step():
    # Format 20 also lists the names that the changelog declares unstable.
    lists = [path for path in TESTDATA.glob("*/*/names.txt") if "format-20" not in path.parts]
    assert lists
    removed = {name for path in lists for name in path.read_text().splitlines()} - names()
    changelog = (ROOT / "CHANGELOG.md").read_text()
    assert not {name for name in removed if f"`{name.split()[-1 if name.startswith('command') else 1]}`" not in changelog}


def test_alerts_use_only_stable_metrics():
    used = set(re.findall(r"\beverlog_\w+", (ROOT / "docs/alerts.yml").read_text()))
    stable = {name.split()[1] for name in names() if name.startswith("metric ")}
    assert used and not used - stable


def names() -> set[str]:
    """The stable names in the reference pages, which other tests compare with the binary, and in our protocols."""
    commands, keys, metrics = ((ROOT / f"docs/reference/{it}.md").read_text() for it in ("commands", "keys", "metrics"))
    metrics, _ = metrics.split("## Unstable metrics")
    found = {f"metric {name} {kind}" for name, kind in re.findall(r"^\| `(\w+)` \| (\w+)", metrics, re.MULTILINE)}
    for section in re.split(r"\n##+ ", commands)[1:]:
        flags = re.findall(r"(?<![\w-])-[\w-]+", " ".join(first_column(section)))
        found |= {f"command {section.splitlines()[0]} {flag}".strip() for flag in ["", *flags]}

    # Unstable keys are commented out.
    defaults = tomllib.loads(keys.split("```")[1].removeprefix("text"))
    found |= {f"key {path.removesuffix('.length')}" for path, _ in leaves(defaults)}
    settings = (ROOT / "docs/configuration.md").read_text().split("### Keys")[1]
    found |= {f"setting {name}" for name in first_column(settings)}
    return found | protocol_names()


def protocol_names() -> set[str]:
    """All declarations, except services with an "Unstable:" comment and the types that only they use."""
    unstable = set()
    blocks = collections.defaultdict(list)
    for proto in [*ROOT.glob("proto/*.proto"), *ROOT.glob("proto/inspect/*.proto")]:
        text = proto.read_text()
        package = re.search(r"^package (.*);", text, re.MULTILINE)[1]
        unstable |= {(package, name) for name in re.findall(r"// Unstable:.*\n(?://.*\n)*service (\w+)", text)}
        for block, declaration in declarations(proto):
            blocks[package, block].append(declaration)

    def reachable(roots: set) -> set:
        used = {(root[0], word) for root in roots for word in re.findall(r"\w+", " ".join(blocks[root]))}
        new = used & (blocks.keys() - roots)
        return reachable(roots | new) if new else roots

    stable = reachable(blocks.keys() - reachable(unstable))
    # The header of a file is promised only with some block of its package.
    packages = {package for package, block in stable if block}
    return {declaration for key in stable if key[0] in packages for declaration in blocks[key]}


def first_column(page: str) -> list[str]:
    return re.findall(r"^\| `(.*?)`", page, re.MULTILINE)


def declarations(proto):
    """Each declaration of a file, after the names of the blocks around it, paired with its top-level block."""
    scope = [proto.name]
    code = re.sub(r"//.*|^ *(import|option) [^;]*;", "", proto.read_text(), flags=re.MULTILINE)
    for text, end in re.findall(r"([^{};]*)([{};])", code):
        declaration = " ".join(scope + text.split())
        if end == "{":
            scope.append(text.split()[1])
        if text.strip():
            yield (scope[1] if len(scope) > 1 else None), declaration
        if end == "}":
            scope.pop()
