"""Packages for Node.js, installed once and reused, as the Python environment is.

They live in the user's cache, outside the checkout, under a name that contains a digest of the pinned versions and
their lock file. Node.js itself is expected on the machine: without it the cases that need it are skipped.
"""

import os
import pathlib
import re
import shutil
import sys

from .environment import NEWEST, cache_dir, cached, run

NODE_MAJOR_MIN = 26


def ensure(directory: pathlib.Path) -> dict:
    """Installs the packages of `directory/package.json` if needed, and returns an environment that resolves them."""
    if NEWEST in sys.argv:
        directory = with_newest_sdk(directory)
    files = [directory / name for name in ("package.json", "package-lock.json")]
    home = cached("node", files, lambda into: install(files, into))
    return dict(os.environ, NODE_PATH=str(home / "node_modules"))


def with_newest_sdk(directory: pathlib.Path) -> pathlib.Path:
    """A directory like this one that pins the newest release of the SDK."""
    version = run("npm", "view", "--loglevel=error", "@temporalio/worker", "version").strip()
    print(f"with the TypeScript SDK {version}", file=sys.stderr)
    copy = cache_dir() / "package-newest"
    copy.mkdir(exist_ok=True)
    package = (directory / "package.json").read_text()
    (copy / "package.json").write_text(re.sub(r'("@temporalio/\w+": )".*"', rf'\1"{version}"', package))
    run("npm", "install", "--prefix", str(copy), "--package-lock-only", "--ignore-scripts", "--no-audit")
    return copy


def missing() -> str | None:
    """The reason why Node.js cannot be used on this machine, if there is one."""
    needed = f"Node.js {NODE_MAJOR_MIN} or newer, with npm, is needed"
    if not (shutil.which("node") and shutil.which("npm")):
        return needed
    version = run("node", "--version").strip()
    major = re.match(r"v(\d+)\.", version)
    return None if major and int(major[1]) >= NODE_MAJOR_MIN else f"{needed}; found {version}"


def install(files, directory: str) -> None:
    for file in files:
        shutil.copy(file, directory)
    # The packages ship prebuilt binaries, so install scripts are not needed.
    run("npm", "ci", "--prefix", directory, "--ignore-scripts", "--no-audit", "--no-fund")
