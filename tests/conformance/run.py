#!/usr/bin/env python3
"""Runs the conformance suite, which compares a server with Temporal's development server.

This file needs only Python and its standard library: it creates the suite's virtual environment on first use and
runs pytest in it, so that one command works on a clean machine and the system's Python stays untouched. See `run.py
--help`.
"""

import os
import pathlib
import sys

HERE = pathlib.Path(__file__).resolve().parent
sys.path.insert(0, str(HERE))

from harness import environment  # noqa: E402


def main():
    requirements = [HERE / "requirements.txt"]
    if environment.NEWEST in sys.argv:
        requirements = [environment.with_newest_sdk(*requirements)]
    # The packages of these parts are installed only when the parts are requested.
    named = {name for argument in sys.argv[1:] for name in argument.split("/")}
    requirements += [HERE / f"requirements-{part}.txt" for part in ("ui", "operations") if part in named]

    python = environment.ensure(*requirements)
    env = dict(os.environ, PYTHONPATH=str(HERE), PYTHONDONTWRITEBYTECODE="1")
    os.execve(python, [python, "-m", "pytest", "-c", HERE / "pytest.ini", *sys.argv[1:]], env)


if __name__ == "__main__":
    main()
