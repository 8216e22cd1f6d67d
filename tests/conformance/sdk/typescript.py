"""The TypeScript SDK: a process for each topic, which runs the topic's cases a few at a time."""

import json
import pathlib
import subprocess
import tempfile

from harness import node

from .batch import Batch

DIRECTORY = pathlib.Path(__file__).parent / "typescript"
TOPIC_SECONDS_MAX = 300


def batches(chosen):
    """A batch for each topic that has a case whose name is chosen."""
    env = node.ensure(DIRECTORY)
    bundle = None
    for topic, cases in topics(env).items():
        names = [case for case in cases if chosen(case)]
        if names:
            bundle = bundle or make_bundle(env)
            yield Batch(names, command_of(topic, bundle, names), TOPIC_SECONDS_MAX, env)


def command_of(topic, bundle, names):
    return lambda addresses, nonce: [
        "node",
        str(DIRECTORY / "main.js"),
        topic,
        ",".join(addresses),
        nonce,
        bundle.name,
        *names,
    ]


def topics(env):
    lines = output(env, "node", str(DIRECTORY / "main.js"), "--list").splitlines()
    return {line["topic"]: line["cases"] for line in map(json.loads, lines)}


def make_bundle(env):
    """Bundles the workflows of all topics into a temporary file, which is deleted with its last reference."""
    bundle = tempfile.NamedTemporaryFile(prefix="conformance-", suffix=".js")
    output(env, "node", str(DIRECTORY / "bundle.js"), bundle.name)
    return bundle


def output(env, *command):
    done = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, env=env)
    if done.returncode:
        raise RuntimeError(f"{' '.join(command)} failed:\n{done.stdout}")
    return done.stdout


