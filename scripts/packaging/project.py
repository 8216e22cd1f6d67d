"""The paths and metadata that the packaging scripts share."""

import subprocess
import tomllib
from pathlib import Path

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[1]


def manifest(path: str) -> dict:
    return tomllib.loads((ROOT / path).read_text())


def run(*command, **options) -> str:
    return subprocess.check_output(command, text=True, cwd=ROOT, **options)


DIST = manifest("dist-workspace.toml")["dist"]
PACKAGE = manifest("Cargo.toml")["workspace"]["package"]
VERSION, LICENSE, REPOSITORY = PACKAGE["version"], PACKAGE["license"], PACKAGE["repository"]
SUMMARY = manifest("node/cli/dist.toml")["package"]["description"]
