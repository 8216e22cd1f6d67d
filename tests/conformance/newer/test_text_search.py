"""Text search against a real PostgreSQL, with the operator that Temporal's visibility store uses."""

import glob
import json
import os
import pathlib
import random
import subprocess
import tempfile

import pytest
from differential.commands import payload

WORDS = ("orders", "orders_eu", "eu", "v1", "v1.2", "a.example", "example", "prod", "2027", "größe")
# PostgreSQL keeps these as they are, and Elasticsearch does not.
DISPUTED = ("Orders", "orders,", "orders-eu", "prod/eu", "ORDERS_EU")


def matches_of_postgresql(texts, queries):
    """For each query, the numbers of the texts that it selects."""
    programs = sorted(glob.glob("/usr/lib/postgresql/*/bin"))
    if not programs:
        pytest.skip("PostgreSQL is not installed")

    rows = ",".join(f"({number},'{text}')" for number, text in enumerate(texts))
    select = "SELECT coalesce(json_agg(n), '[]') AS found FROM (VALUES {}) t(n, v) WHERE v::tsvector @@ '{}'::tsquery"
    script = "".join(select.format(rows, " | ".join(query.split())) + "\n" for query in queries)
    with tempfile.TemporaryDirectory() as directory:
        pathlib.Path(directory).chmod(0o777)
        # It does not run as root.
        options = {"user": "nobody" if os.getuid() == 0 else None, "cwd": directory, "capture_output": True}
        subprocess.run([f"{programs[-1]}/initdb", "--no-sync", "-E", "UTF8", "--locale=C", "db"], check=True, **options)
        command = [f"{programs[-1]}/postgres", "--single", "-D", "db", "postgres"]
        output = subprocess.run(command, input=script, text=True, check=True, **options).stdout
    return [set(json.loads(line.split('"')[1])) for line in output.splitlines() if 'found = "' in line]


@pytest.mark.parametrize("words", [WORDS, WORDS + DISPUTED], ids=["undisputed", "disputed"])
def test_text(t, words):
    """Everlog finds what PostgreSQL finds, and more only where Elasticsearch does."""
    generator = random.Random(len(words))
    texts = [" ".join(generator.sample(words, generator.randint(1, 4))) for _ in range(60)]
    queries = [" ".join(generator.sample(words, generator.randint(1, 2))) for _ in range(60)]
    expected = matches_of_postgresql(texts, queries)

    t.quiet("AddSearchAttributes", search_attributes={"Note": "INDEXED_VALUE_TYPE_TEXT"})
    kind = f"text-{len(words)}"
    for number, text in enumerate(texts):
        attributes = {"indexed_fields": {"Note": payload(text)}}
        t.cluster.nodes[0].start_workflow(f"{kind}-{number}", queue=kind, search_attributes=attributes)

    for query, numbers in zip(queries, expected, strict=True):
        listed = t.quiet("ListWorkflowExecutions", query=f"TaskQueue = '{kind}' AND Note = '{query}'").executions
        found = {int(it.execution.workflow_id.rpartition("-")[2]) for it in listed}
        assert found == numbers if words == WORDS else found >= numbers, query
