"""The suite's own virtual environment, made once and reused.

It lives in the user's cache, outside the checkout, under a name that contains a digest of the pinned requirements: a
changed pin makes a new environment, and two checkouts with different pins do not disturb each other. It is built in a
temporary directory and renamed into place, so that an interrupted build is never mistaken for a finished one and two
runs at once do not collide.

Only the standard library is used here: this runs before anything is installed.
"""

import hashlib
import os
import pathlib
import re
import shutil
import subprocess
import sys
import tempfile

# Selects the newest Python and TypeScript SDKs in place of the pinned ones.
NEWEST = "--newest"


def ensure(*requirements: pathlib.Path) -> str:
    """Returns the interpreter of an environment that satisfies `requirements`."""
    home = cache_dir() / f"conformance-{digest(*requirements)}"
    python = home / "bin" / "python"
    if not python.exists():
        build(home, requirements)
    return str(python)


def with_newest_sdk(requirements: pathlib.Path) -> pathlib.Path:
    """A copy of the requirements that pins the newest release of the SDK."""
    versions = run(sys.executable, "-m", "pip", "index", "versions", "temporalio")
    pin = "temporalio==" + re.search(r"temporalio \((.*?)\)", versions)[1]
    print(f"with {pin}", file=sys.stderr)
    copy = cache_dir() / "requirements-newest.txt"
    copy.parent.mkdir(parents=True, exist_ok=True)
    copy.write_text(re.sub(r"temporalio==.*", pin, requirements.read_text()))
    return copy


def cache_dir() -> pathlib.Path:
    base = os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache")
    return pathlib.Path(base) / "everlog"


def digest(*requirements: pathlib.Path) -> str:
    version = "%d.%d" % sys.version_info[:2]
    pinned = b"".join(file.read_bytes() for file in requirements)
    return hashlib.sha256(version.encode() + pinned).hexdigest()[:12]


def build(home: pathlib.Path, requirements: tuple[pathlib.Path, ...]) -> None:
    home.parent.mkdir(parents=True, exist_ok=True)
    print(f"making the Python environment {home} (once)", file=sys.stderr)
    aside = tempfile.mkdtemp(prefix=home.name + ".", dir=home.parent)
    try:
        run(sys.executable, "-m", "venv", aside)
        files = [part for file in requirements for part in ("-r", str(file))]
        run(aside + "/bin/python", "-m", "pip", "install", "--quiet", *files)
        os.rename(aside, home)
    except OSError:
        # A concurrent run finished first; its result is equivalent.
        if not (home / "bin" / "python").exists():
            raise
    finally:
        shutil.rmtree(aside, ignore_errors=True)


def cached(name: str, files, build_into) -> pathlib.Path:
    """A directory of the cache that `build_into` fills once for each content of `files`."""
    content = b"".join(file.read_bytes() for file in files)
    home = cache_dir() / f"conformance-{name}-{hashlib.sha256(content).hexdigest()[:12]}"
    if home.exists():
        return home
    print(f"making {home} (once)", file=sys.stderr)
    home.parent.mkdir(parents=True, exist_ok=True)
    aside = tempfile.mkdtemp(prefix=home.name + ".", dir=home.parent)
    try:
        build_into(aside)
        os.rename(aside, home)
    except OSError:
        # A concurrent run finished first; its result is equivalent.
        if not home.exists():
            raise
    finally:
        shutil.rmtree(aside, ignore_errors=True)
    return home


def version_of(command, pattern: str) -> int:
    """The number that `pattern` captures in a tool's output, or 0 if the tool is missing or does not work."""
    if not shutil.which(command[0]):
        return 0
    found = re.search(pattern, subprocess.run(command, capture_output=True, text=True).stdout)
    return int(found[1]) if found else 0


def run(*command: str) -> str:
    done = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
    if done.returncode != 0:
        sys.exit(f"{' '.join(command)} failed:\n{done.stdout}")
    return done.stdout
