"""Packages for Node.js, installed once and reused, as the Python environment is.

They live in the user's cache, outside the checkout, under a name that contains a digest of the pinned versions and
their lock file. Node.js itself is expected on the machine: without it the cases that need it are skipped.
"""

import hashlib
import os
import pathlib
import re
import shutil
import sys
import tempfile

from .environment import NEWEST, cache_dir, run

NODE_MAJOR_MIN = 20


def ensure(directory: pathlib.Path) -> dict:
    """Installs the packages of `directory/package.json` if needed, and returns an environment that resolves them."""
    if NEWEST in sys.argv:
        directory = with_newest_sdk(directory)
    files = [directory / name for name in ("package.json", "package-lock.json")]
    digest = hashlib.sha256(b"".join(file.read_bytes() for file in files)).hexdigest()[:12]
    home = cache_dir() / f"conformance-node-{digest}"
    if not home.exists():
        build(home, files)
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
    needed = f"Node.js {NODE_MAJOR_MIN} or newer, with npm, is needed for the TypeScript SDK"
    if not (shutil.which("node") and shutil.which("npm")):
        return needed
    version = run("node", "--version").strip()
    major = re.match(r"v(\d+)\.", version)
    return None if major and int(major[1]) >= NODE_MAJOR_MIN else f"{needed}; found {version}"


def build(home: pathlib.Path, files) -> None:
    print(f"installing the packages for Node.js into {home} (once)", file=sys.stderr)
    home.parent.mkdir(parents=True, exist_ok=True)
    aside = tempfile.mkdtemp(prefix=home.name + ".", dir=home.parent)
    try:
        for file in files:
            shutil.copy(file, aside)
        # The packages ship prebuilt binaries, so install scripts are not needed.
        run("npm", "ci", "--prefix", aside, "--ignore-scripts", "--no-audit", "--no-fund")
        os.rename(aside, home)
    except OSError:
        # A concurrent run finished first; its result is equivalent.
        if not home.exists():
            raise
    finally:
        shutil.rmtree(aside, ignore_errors=True)
