#!/usr/bin/env python3
"""Runs the release tests with pytest, in a virtual environment that it creates on first use. See README.md."""

import os
import pathlib
import sys

HERE = pathlib.Path(__file__).resolve().parent
CONFORMANCE = HERE.parent / "conformance"
sys.dont_write_bytecode = True
sys.path.insert(0, str(CONFORMANCE))

from harness import environment  # noqa: E402

if __name__ == "__main__":
    shared = [CONFORMANCE / f"requirements{part}.txt" for part in ("", "-operations", "-ui")]
    python = environment.ensure(*shared, HERE / "requirements.txt")
    env = dict(os.environ, PYTHONPATH=f"{HERE}:{CONFORMANCE}", PYTHONDONTWRITEBYTECODE="1")
    os.execve(python, [python, "-m", "pytest", str(HERE), *sys.argv[1:]], env)
