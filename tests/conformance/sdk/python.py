"""The Python SDK: a process for each topic, which runs the topic's cases one after another (`process.py`)."""

import importlib
import pkgutil
import sys

from . import programs
from .batch import Batch
from .case import CASES

START_SECONDS_MAX = 60


def batches(chosen):
    """A batch for each topic that has a case whose name is chosen."""
    for module in pkgutil.iter_modules(programs.__path__):
        importlib.import_module(f"{programs.__name__}.{module.name}")
        if names := [name for name in CASES if name.startswith(f"sdk/{module.name}.") and chosen(name)]:
            seconds = START_SECONDS_MAX + sum(CASES[name].seconds for name in names)
            yield Batch(names, command_of(module.name, names), seconds)


def command_of(topic, names):
    return lambda addresses, nonce: [sys.executable, "-m", "sdk.process", topic, ",".join(addresses), nonce, *names]
