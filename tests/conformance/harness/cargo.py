"""A program in Rust, built for one run of the suite.

Cargo's intermediate artifacts stay in the user's cache, outside the checkout, under a name that contains a digest of
the pinned versions; the program itself is put into a directory of this run's own, since another checkout may be
building another one at this moment.
"""

import hashlib
import os
import pathlib
import subprocess
import sys
import tempfile

import pytest

from .cluster import die_with_parent
from .environment import cache_dir

LINES_SHOWN_MAX = 40
# Variables that `cargo run` sets for the xtask. The build script of `ring` depends on them, so inheriting them would
# rebuild the SDK whenever the suite is started in a different way.
SET_BY_CARGO_RUN = ("CARGO_MANIFEST_", "CARGO_PKG_", "OUT_DIR")


class Program:
    """A Cargo package with one binary of the same name."""

    def __init__(self, package: pathlib.Path):
        name = package_name(package)
        pinned = b"".join((package / file).read_bytes() for file in ("Cargo.toml", "Cargo.lock"))
        parts = cache_dir() / f"conformance-rust-{hashlib.sha256(pinned).hexdigest()[:12]}"
        if not parts.exists():
            print(f"building the packages for Rust in {parts} (once)", file=sys.stderr)
        self.directory = tempfile.TemporaryDirectory(prefix="conformance-rust-")
        command = ["cargo", "build", "--locked", "--target-dir", self.directory.name]
        command += ["--manifest-path", str(package / "Cargo.toml")]
        env = {key: value for key, value in os.environ.items() if not key.startswith(SET_BY_CARGO_RUN)}
        done = subprocess.run(
            command,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            stdin=subprocess.DEVNULL,
            text=True,
            errors="replace",
            env=dict(env, CARGO_BUILD_BUILD_DIR=str(parts)),
            preexec_fn=die_with_parent,
        )
        if done.returncode:
            output = done.stdout.splitlines()[-LINES_SHOWN_MAX:]
            raise RuntimeError("\n".join([f"{name} failed to build:", *output]))
        self.path = str(pathlib.Path(self.directory.name) / "debug" / name)


def package_name(package: pathlib.Path) -> str:
    lines = (package / "Cargo.toml").read_text().splitlines()
    return next(line.split('"')[1] for line in lines if line.startswith("name = "))


def built_server() -> pathlib.Path:
    """The server that `cargo build` produced, preferring the release build."""
    root = pathlib.Path(__file__).resolve().parents[3]
    target = pathlib.Path(os.environ.get("CARGO_TARGET_DIR", root / "target"))
    for profile in ("release", "debug"):
        if (target / profile / "everlog").exists():
            return target / profile / "everlog"
    raise pytest.UsageError("no server under test: build everlog, or give --server, --everlog or --against-itself")


def beside_server(options, name) -> str:
    """A program of our workspace, which `cargo x conformance` builds beside the server."""
    path = pathlib.Path(options.everlog or built_server()).resolve().parent / name
    if not path.exists():
        pytest.fail(f"{path} is not built: run `cargo x conformance`")
    return str(path)
