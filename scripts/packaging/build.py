#!/usr/bin/env python3
"""Packs a built `everlog` as a Debian package, a wheel and an npm package.

Needs Python 3.11, binutils and dpkg-deb. The packages require the architecture and the glibc version that the
binary requires, so build it on the oldest system that it must run on:

    cargo build --profile dist --package everlog-node --features full
"""

import argparse
import base64
import gzip
import hashlib
import json
import os
import re
import subprocess
import sys
import tarfile
import tempfile
import tomllib
import zipfile
from pathlib import Path
from typing import NamedTuple

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[1]
PACKAGE = tomllib.loads((ROOT / "Cargo.toml").read_text())["workspace"]["package"]
VERSION, LICENSE = PACKAGE["version"], PACKAGE["license"]
LICENSES = [*sorted(ROOT.glob("LICENSE-*")), ROOT / "node/src/admin/console/vendor/THIRD-PARTY.txt"]
SUMMARY = "Server for durable workflows that speaks the API of Temporal"

BINARY_MAX_BYTES = 40_000_000
# ELF's number of a processor, and its names for Debian, Python and npm.
PROCESSORS = {62: ("amd64", "x86_64", "x64"), 183: ("arm64", "aarch64", "arm64")}
# The libraries that manylinux allows and `Depends` covers.
LIBRARIES = re.compile(r"(lib(c|m|dl|rt|pthread|gcc_s)|ld-linux-.+)\.so\.\d")
# The places below `share` where bash, fish and zsh look for completions.
COMPLETIONS = {
    "bash": "bash-completion/completions/everlog",
    "fish": "fish/vendor_completions.d/everlog.fish",
    "zsh": "zsh/vendor-completions/_everlog",
}


class Binary(NamedTuple):
    path: Path
    glibc_minor: int
    debian_cpu: str
    python_cpu: str
    npm_cpu: str


def run(*command):
    return subprocess.check_output(command, text=True)


def strip(source, path):
    run("strip", "-o", path, source)
    path.chmod(0o755)
    data = path.read_bytes()
    if len(data) > BINARY_MAX_BYTES:
        sys.exit(f"the stripped binary has {len(data):,} bytes; the limit is {BINARY_MAX_BYTES:,}")
    if run(path, "--version").split()[:2] != ["everlog", VERSION]:
        sys.exit(f"{source} is not everlog {VERSION}")
    if b"built without the Cargo feature" in data:
        sys.exit(f"{source} lacks optional features; build it with `--features full`")
    headers = run("objdump", "--private-headers", path)
    for library in re.findall(r"NEEDED\s+(\S+)", headers):
        if not LIBRARIES.fullmatch(library):
            sys.exit(f"the binary needs {library}, which the packages do not depend on")
    glibc_minor = max(map(int, re.findall(r"GLIBC_2\.(\d+)", headers)))
    return Binary(path, glibc_minor, *PROCESSORS[int.from_bytes(data[18:20], "little")])


def shared_files(binary, prefix):
    """The completions and the compressed man pages, by their paths below `prefix`."""
    files = {name: run(binary.path, "completion", shell) for shell, name in COMPLETIONS.items()}
    with tempfile.TemporaryDirectory() as pages:
        run(binary.path, "man", pages)
        for page in sorted(Path(pages).iterdir()):
            files[f"man/man1/{page.name}.gz"] = gzip.compress(page.read_bytes(), mtime=0)
    return {f"{prefix}/{name}": content for name, content in files.items()}


def fill(tree, files):
    """Writes texts, bytes and copies of files below `tree`. The executable bit is kept."""
    for name, source in files.items():
        path = tree / name
        path.parent.mkdir(parents=True, exist_ok=True)
        content = source.read_bytes() if isinstance(source, Path) else source
        path.write_bytes(content.encode() if isinstance(content, str) else content)
        if isinstance(source, Path) and source.stat().st_mode & 0o100:
            path.chmod(0o755)


def debian(binary, tree, out):
    control = f"""\
Package: everlog
Version: {VERSION}
Architecture: {binary.debian_cpu}
Maintainer: The maintainers of Everlog <maintainers@everlog.invalid>
Installed-Size: {binary.path.stat().st_size // 1024}
Depends: libc6 (>= 2.{binary.glibc_minor}), libgcc-s1, adduser, ca-certificates
Section: database
Priority: optional
Description: {SUMMARY}
 Everlog replicates the history of each workflow with Raft. It needs no database.
"""
    files = {
        "DEBIAN/control": control,
        "DEBIAN/conffiles": "/etc/everlog/everlog.toml\n",
        **{f"DEBIAN/{script.name}": script for script in (HERE / "debian").iterdir()},
        "etc/everlog/everlog.toml": HERE / "everlog.toml",
        "usr/bin/everlog": binary.path,
        "usr/lib/systemd/system/everlog.service": HERE / "everlog.service",
        "usr/share/doc/everlog/copyright": "\n\n".join([LICENSE, *map(Path.read_text, LICENSES)]),
        **shared_files(binary, "usr/share"),
    }
    fill(tree, files)
    path = out / f"everlog_{VERSION}_{binary.debian_cpu}.deb"
    run("dpkg-deb", "--root-owner-group", "-Zgzip", "--build", tree, path)
    return path


def wheel(binary, tree, out):
    stem, tag = f"everlog-{VERSION}", f"py3-none-manylinux_2_{binary.glibc_minor}_{binary.python_cpu}"
    info = f"{stem}.dist-info"
    files = {
        f"{stem}.data/scripts/everlog": binary.path,
        **shared_files(binary, f"{stem}.data/data/share"),
        f"{info}/METADATA": f"Metadata-Version: 2.4\nName: everlog\nVersion: {VERSION}\n"
        f"Summary: {SUMMARY}\nLicense-Expression: {LICENSE}\n"
        + "".join(f"License-File: {file.name}\n" for file in LICENSES),
        f"{info}/WHEEL": f"Wheel-Version: 1.0\nGenerator: everlog\nRoot-Is-Purelib: false\nTag: {tag}\n",
        **{f"{info}/licenses/{file.name}": file for file in LICENSES},
    }
    fill(tree, files)
    path, record = out / f"{stem}-{tag}.whl", ""
    with zipfile.ZipFile(path, "w", zipfile.ZIP_DEFLATED) as archive:
        for name in files:
            data = (tree / name).read_bytes()
            digest = base64.urlsafe_b64encode(hashlib.sha256(data).digest()).decode().rstrip("=")
            record += f"{name},sha256={digest},{len(data)}\n"
            archive.write(tree / name, name)
        archive.writestr(f"{info}/RECORD", f"{record}{info}/RECORD,,\n")
    return path


def npm(binary, tree, out):
    shared = shared_files(binary, "share")
    manifest = {
        "name": "everlog",
        "version": VERSION,
        "description": SUMMARY,
        "license": LICENSE,
        # The binary itself: no script has to pass on signals and the exit code.
        "bin": {"everlog": "everlog"},
        "man": [name for name in shared if name.startswith("share/man/")],
        "os": ["linux"],
        "cpu": [binary.npm_cpu],
        "libc": ["glibc"],
    }
    files = {"package.json": json.dumps(manifest, indent=2), "everlog": binary.path}
    fill(tree, files | shared | {file.name: file for file in LICENSES})
    path = out / f"everlog-{VERSION}.tgz"
    with tarfile.open(path, "w:gz") as archive:
        archive.add(tree, "package")
    return path


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", type=Path, help="such as target/dist/everlog")
    parser.add_argument("out", type=Path, help="the directory for the packages")
    options = parser.parse_args()
    os.umask(0o022)
    with tempfile.TemporaryDirectory() as scratch:
        binary = strip(options.binary, Path(scratch, "everlog"))
        options.out.mkdir(parents=True, exist_ok=True)
        for pack in (debian, wheel, npm):
            print(pack(binary, Path(scratch, pack.__name__), options.out))


if __name__ == "__main__":
    main()
