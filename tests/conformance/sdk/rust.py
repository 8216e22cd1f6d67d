"""The Rust SDK: one program, and a process of it for each topic, which runs the topic's cases a few at a time."""

import functools
import json
import os
import pathlib
import subprocess

from harness import cargo

from .batch import Batch

DIRECTORY = pathlib.Path(__file__).parent / "rust"
TOPIC_SECONDS_MAX = 300


@functools.cache
def program():
    """Builds the program; on a machine that has not done so before it takes minutes."""
    return cargo.Program(DIRECTORY)


def batches(chosen):
    """A batch for each topic that has a case whose name is chosen."""
    path = program().path
    # Workflows and activities panic on purpose.
    env = dict(os.environ, RUST_BACKTRACE="0")
    for topic, cases in topics(path).items():
        names = [case for case in cases if chosen(case)]
        if names:
            yield Batch(names, command_of(path, topic, names), TOPIC_SECONDS_MAX, env)


def command_of(path, topic, names):
    return lambda addresses, nonce: [path, topic, ",".join(addresses), nonce, *names]


def topics(path):
    lines = subprocess.run([path, "--list"], stdout=subprocess.PIPE, text=True, check=True).stdout.splitlines()
    return {line["topic"]: line["cases"] for line in map(json.loads, lines)}
