"""The TypeScript SDK: a process for each topic, which runs the topic's cases a few at a time."""

import functools
import json
import pathlib
import subprocess
import tempfile

from harness import node

from .batch import Batch

DIRECTORY = pathlib.Path(__file__).parent / "typescript"
TOPIC_SECONDS_MAX = 300


def missing() -> str | None:
    return node.missing()


@functools.cache
def build():
    """The environment that resolves the packages, and a temporary file with the bundled workflows of all topics."""
    env = node.ensure(DIRECTORY)
    bundle = tempfile.NamedTemporaryFile(prefix="conformance-", suffix=".js")
    output(env, "node", str(DIRECTORY / "bundle.js"), bundle.name)
    return env, bundle


def batches(chosen):
    """A batch for each topic that has a case whose name is chosen."""
    env, bundle = build()
    for topic, cases in topics(env).items():
        if names := [case for case in cases if chosen(case)]:
            yield Batch(names, command_of(topic, bundle.name, names), TOPIC_SECONDS_MAX, env)


def command_of(topic, bundle, names):
    return lambda addresses, nonce: ["node", DIRECTORY / "main.js", topic, ",".join(addresses), nonce, bundle, *names]


def topics(env):
    lines = output(env, "node", str(DIRECTORY / "main.js"), "--list").splitlines()
    return {line["topic"]: line["cases"] for line in map(json.loads, lines)}


def output(env, *command):
    done = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, env=env)
    if done.returncode:
        raise RuntimeError(f"{' '.join(command)} failed:\n{done.stdout}")
    return done.stdout
