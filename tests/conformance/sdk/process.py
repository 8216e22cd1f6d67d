"""Runs cases of one topic, one after another: `python -m sdk.process TOPIC ADDRESSES NONCE CASE..`.

A worker that hangs cannot be stopped from inside, so each case runs in a child process that is killed on timeout. The
children are forked after the SDK is imported, which would otherwise cost more CPU time than most cases.
"""

import asyncio
import importlib
import json
import logging
import multiprocessing
import os
import sys
import time
import traceback

from harness.cluster import die_with_parent
from temporalio.runtime import LoggingConfig, Runtime, TelemetryConfig, TelemetryFilter

from . import case as cases

FRAMES_MAX = 6


def main():
    topic, addresses, nonce, *names = sys.argv[1:]
    # Workflows and activities fail on purpose here; what matters is raised.
    logging.disable(logging.CRITICAL)
    importlib.import_module(f"sdk.programs.{topic}")
    for name in names:
        definition = cases.CASES[name]
        env = cases.Env(definition, addresses.split(","), nonce)
        child = multiprocessing.get_context("fork").Process(target=run_in_child, args=[env])
        start, limit = time.monotonic(), definition.seconds * float(os.environ.get("CONFORMANCE_TIMEOUT_SCALE", 1))
        child.start()
        child.join(limit)
        if child.exitcode != 0:
            report(name, start, f"timed out after {limit:g} s" if child.is_alive() else f"exit code {child.exitcode}")
            child.kill()
            child.join()


def run_in_child(env):
    die_with_parent()
    # The SDK's native threads start here, after the fork.
    quiet = LoggingConfig(filter=TelemetryFilter(core_level="ERROR", other_level="ERROR"))
    Runtime.set_default(Runtime(telemetry=TelemetryConfig(logging=quiet)))
    start, complaint = time.monotonic(), ""
    try:
        asyncio.run(run(env))
    except BaseException as error:
        complaint = describe(error)
    report(env.definition.name, start, complaint)
    # The native threads outlive the worker, and crash an interpreter that shuts down under them.
    os._exit(0)


async def run(env):
    await env.connect()
    await env.definition.function(env)
    await env.replay_everything()


def report(name, start, complaint):
    print(json.dumps({"case": name, "seconds": time.monotonic() - start, "complaint": complaint}), flush=True)


def describe(error) -> str:
    lines = traceback.format_exc().splitlines()[-3 * FRAMES_MAX :]
    while error := getattr(error, "cause", None):
        lines.append(f"because of {type(error).__name__}: {error}")
    return "\n".join(lines)


if __name__ == "__main__":
    main()
