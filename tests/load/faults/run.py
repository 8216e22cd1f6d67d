#!/usr/bin/env python3
"""Kills, freezes and cuts off nodes and workers, and measures how long workflows stand still.

`cargo x bench --faults N` runs this, and ../README.md describes the method.
"""

import argparse
import os
import shutil
import signal
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
CONFORMANCE = ROOT / "tests/conformance"
sys.dont_write_bytecode = True
sys.path.append(str(CONFORMANCE))

from harness import environment  # noqa: E402

PYTHON = environment.ensure(CONFORMANCE / "requirements.txt")
if sys.executable != PYTHON:
    os.execv(PYTHON, [PYTHON, "-u", *sys.argv])

import rounds  # noqa: E402
from deployment import Deployment  # noqa: E402


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--server", type=Path, required=True, help="the binary everlog")
    parser.add_argument("--generator", type=Path, required=True, help="the binary everlog-load")
    parser.add_argument("--faults", type=int, default=100, help="the least number of faults (default 100)")
    parser.add_argument("--seed", type=int, default=1, help="of the faults and their victims (default 1)")
    parser.add_argument("--set", action="append", default=[], metavar="KEY=VALUE", help="a configuration key")
    parser.add_argument("--logs", type=Path, default=ROOT / "target/bench-logs", help="the directory for the logs")
    options = parser.parse_args()
    for program in (options.server.resolve(), options.generator.resolve(), "haproxy"):
        if not shutil.which(program):
            parser.error(f"cannot find the program {program}")

    # A frozen process would not act on the signal that the kernel sends it when this one exits.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    try:
        with Deployment(options.server, options.generator.resolve(), options.logs) as deployment:
            deployment.start(options.set)
            return 0 if rounds.run(deployment, options.faults, options.seed) else 1
    finally:
        print(f"the seed was {options.seed}, and the logs of the nodes and workers are in {options.logs}")


if __name__ == "__main__":
    sys.exit(main())
