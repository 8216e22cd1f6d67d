"""Whatever the differential scripts leave on a server can be copied, or is rejected for a documented reason."""

import collections
import concurrent.futures
import json
import subprocess

import pytest
from differential.playback import all_scripts, transcript
from harness import servers, wire
from harness.report import show

# The reasons of docs/migration.md.
DOCUMENTED = (
    "it has a Nexus operation or a callback",
    "it names another namespace",
    "which starts it has buffered",
    "nested inside each other",
    "is not found",
)


def namespaces(server):
    token, names = b"", []
    connection = server.connect()
    while True:
        request = wire.METHODS.request("ListNamespaces", {"page_size": 1000, "next_page_token": token})
        page = wire.finish(connection.start("ListNamespaces", request, timeout=60, metadata=wire.SDK_METADATA))
        names += [it.namespace_info.name for it in page.namespaces]
        token = page.next_page_token
        if not token:
            # Temporal registers other names, but cannot serve them.
            return [name for name in names if name != "temporal-system" and name.isascii()]


@pytest.mark.parametrize("kind", ["everlog", "temporal"])
def test_leftovers(kind, everlog, options):
    settings = servers.SWITCHED_ON
    source = servers.everlog(everlog, 1, settings, False) if kind == "everlog" else servers.temporal(kind, settings)
    with source as server, servers.everlog(everlog, 1, settings, False) as target:
        # Only what the scripts write matters here, not whether they pass.
        connection = server.connect()
        scripts = [it for it in all_scripts() if it.settings == "usual" and not it.name.endswith("-import")]
        scripts.sort(key=lambda it: (it.heavy, -it.seconds))
        with concurrent.futures.ThreadPoolExecutor(options.jobs) as pool:
            list(pool.map(lambda script: transcript(script, connection, "1", options), scripts))

        def copy(namespace):
            command = [everlog, "import", "--json", "--address", server.addresses[0], target.import_command[-1]]
            done = subprocess.run([*command, f"--namespace={namespace}"], capture_output=True, text=True, check=False)
            return json.loads(done.stdout) if done.stdout else {"imported": 0, "rejected": {namespace: done.stderr}}

        with concurrent.futures.ThreadPoolExecutor(4) as pool:
            results = list(pool.map(copy, namespaces(server)))

    imported = sum(result["imported"] for result in results)
    rejected = {entity: why for result in results for entity, why in result["rejected"].items()}
    kinds = {entity: next((it for it in DOCUMENTED if it in why), None) for entity, why in rejected.items()}
    show(f"{imported} runs were copied; rejected: {dict(collections.Counter(kinds.values()))}")
    unexplained = [f"{entity}: {rejected[entity]}" for entity, kind in kinds.items() if kind is None]
    assert imported > 1000 and not unexplained, "\n".join(unexplained)
