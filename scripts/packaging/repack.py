"""Repacks dist's archives as Debian packages, wheels and npm packages, so that all have the same binary."""

import base64
import gzip
import hashlib
import io
import json
import stat
import sys
import tarfile
import tempfile
import zipfile
from pathlib import Path
from typing import NamedTuple

from project import HERE, LICENSE, REPOSITORY, ROOT, SUMMARY, VERSION, run

# Contents by relative path.
Files = dict[str, bytes]


class Platform(NamedTuple):
    npm: str
    wheel: str
    debian: str | None = None


# A static binary runs with any C library. The versions of macOS are the oldest that Rust supports.
PLATFORMS = {
    "aarch64-apple-darwin": Platform("darwin-arm64", "macosx_11_0_arm64"),
    "aarch64-unknown-linux-musl": Platform("linux-arm64", "manylinux_2_17_aarch64.musllinux_1_1_aarch64", "arm64"),
    "x86_64-apple-darwin": Platform("darwin-x64", "macosx_10_12_x86_64"),
    "x86_64-unknown-linux-musl": Platform("linux-x64", "manylinux_2_17_x86_64.musllinux_1_1_x86_64", "amd64"),
}
LICENSES = ["LICENSE-APACHE", "LICENSE-MIT", "THIRD-PARTY.txt"]
# The places below `share` where bash, fish and zsh look for completions.
COMPLETIONS = {
    "bash": "bash-completion/completions/everlog",
    "fish": "fish/vendor_completions.d/everlog.fish",
    "zsh": "zsh/vendor-completions/_everlog",
}
README = f"""\
# Everlog

{SUMMARY}. This package has the command `everlog`.

`everlog dev` starts a server for the Temporal SDKs, with the Web UI. See the [documentation]({REPOSITORY}).
"""


class Executable(bytes):
    """The content of a file that has the executable bit."""


class Archive(NamedTuple):
    platform: Platform
    binary: Executable
    licenses: Files


def read_archive(directory: Path, target: str, needs_web_ui: bool = True) -> Archive:
    """Checks the binary by the strings in it, because it may be for another platform."""
    path = directory / f"everlog-{target}.tar.gz"
    with tarfile.open(path) as archive:
        files = {Path(it.name).name: archive.extractfile(it).read() for it in archive if it.isfile()}
    binary = Executable(files["everlog"])
    if b"built without the Cargo feature" in binary or ("linux" in target and b"<jemalloc>" not in binary):
        sys.exit(f"the binary in {path} lacks optional features; build it with `--features full`")
    if needs_web_ui and b" _app/version.json\n{" not in binary:
        sys.exit(f"the binary in {path} lacks the Web UI; build it with EVERLOG_WEB_UI")
    return Archive(PLATFORMS[target], binary, {name: files[name] for name in LICENSES})


def shared_files(everlog: Path) -> Files:
    """The completions and the compressed man pages, by their paths below `share`."""
    files = {name: run(everlog, "completion", shell).encode() for shell, name in COMPLETIONS.items()}
    with tempfile.TemporaryDirectory() as pages:
        run(everlog, "man", pages)
        for page in sorted(Path(pages).iterdir()):
            files[f"man/man1/{page.name}.gz"] = gzip.compress(page.read_bytes(), mtime=0)
    return files


def below(prefix: str, files: Files) -> Files:
    return {f"{prefix}/{name}": content for name, content in files.items()}


def mode(content: bytes) -> int:
    return 0o755 if isinstance(content, Executable) else 0o644


def write(tree: Path, files: Files):
    for name, content in files.items():
        path = tree / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(content)
        path.chmod(mode(content))


def debian(archive: Archive, shared: Files, out: Path):
    files = {
        "etc/everlog/everlog.toml": (HERE / "everlog.toml").read_bytes(),
        "usr/bin/everlog": archive.binary,
        "usr/lib/systemd/system/everlog.service": (ROOT / "node/cli/src/init/everlog.service").read_bytes(),
        "usr/share/doc/everlog/copyright": b"\n\n".join([LICENSE.encode(), *archive.licenses.values()]),
        **below("usr/share", shared),
    }
    control = f"""\
Package: everlog
Version: {VERSION}
Architecture: {archive.platform.debian}
Maintainer: The maintainers of Everlog <maintainers@everlog.invalid>
Installed-Size: {sum(map(len, files.values())) // 1024}
Depends: adduser, ca-certificates
Section: database
Priority: optional
Homepage: {REPOSITORY}
Description: {SUMMARY}
 Everlog replicates the history of each workflow with Raft. It needs no database.
"""
    scripts = {script.name: Executable(script.read_bytes()) for script in (HERE / "debian").iterdir()}
    files |= below("DEBIAN", {"control": control.encode(), "conffiles": b"/etc/everlog/everlog.toml\n", **scripts})
    with tempfile.TemporaryDirectory() as scratch:
        tree = Path(scratch, "root")
        write(tree, files)
        run("dpkg-deb", "--root-owner-group", "-Zgzip", "-z6", "--build", tree, out)


def wheel(archive: Archive, shared: Files, out: Path):
    stem = f"everlog-{VERSION}"
    info = f"{stem}.dist-info"
    metadata = [
        "Metadata-Version: 2.4",
        "Name: everlog",
        f"Version: {VERSION}",
        f"Summary: {SUMMARY}",
        f"Project-URL: Repository, {REPOSITORY}",
        f"License-Expression: {LICENSE}",
        *(f"License-File: {name}" for name in archive.licenses),
        "Description-Content-Type: text/markdown",
        "",
        README,
    ]
    tags = "".join(f"Tag: py3-none-{tag}\n" for tag in archive.platform.wheel.split("."))
    files = {
        f"{stem}.data/scripts/everlog": archive.binary,
        **below(f"{stem}.data/data/share", shared),
        **below(f"{info}/licenses", archive.licenses),
        f"{info}/METADATA": "\n".join(metadata).encode(),
        f"{info}/WHEEL": f"Wheel-Version: 1.0\nGenerator: everlog\nRoot-Is-Purelib: false\n{tags}".encode(),
    }
    record = ""
    for name, content in files.items():
        digest = base64.urlsafe_b64encode(hashlib.sha256(content).digest()).decode().rstrip("=")
        record += f"{name},sha256={digest},{len(content)}\n"
    files[f"{info}/RECORD"] = f"{record}{info}/RECORD,,\n".encode()
    with zipfile.ZipFile(out / f"{stem}-py3-none-{archive.platform.wheel}.whl", "w") as package:
        for name, content in files.items():
            entry = zipfile.ZipInfo(name)
            entry.external_attr = (stat.S_IFREG | mode(content)) << 16
            package.writestr(entry, content, zipfile.ZIP_DEFLATED)


def npm_binary(archive: Archive, out: Path):
    platform = archive.platform.npm
    system, cpu = platform.split("-")
    manifest = {"name": f"@everlog-dev/{platform}", "os": [system], "cpu": [cpu], "preferUnplugged": True}
    npm_package(out / f"everlog-npm-{platform}.tgz", manifest, {"everlog": archive.binary, **archive.licenses})


def npm_launcher(out: Path):
    """The package that users install. It needs no install script: npm skips the binaries of other platforms."""
    binaries = {f"@everlog-dev/{platform.npm}": VERSION for platform in PLATFORMS.values()}
    manifest = {"name": "everlog", "bin": {"everlog": "launcher.js"}, "optionalDependencies": binaries}
    files = {"launcher.js": Executable((HERE / "launcher.js").read_bytes()), "README.md": README.encode()}
    licenses = {file.name: file.read_bytes() for file in sorted(ROOT.glob("LICENSE-*"))}
    npm_package(out / "everlog-npm.tgz", manifest, files | licenses)


def npm_package(path: Path, manifest: dict, files: Files):
    repository = {"type": "git", "url": f"git+{REPOSITORY}.git"}
    common = {"version": VERSION, "description": SUMMARY, "license": LICENSE, "repository": repository}
    files = {"package.json": json.dumps(manifest | common, indent=2).encode(), **files}
    with tarfile.open(path, "w:gz", compresslevel=6) as package:
        for name, content in below("package", files).items():
            entry = tarfile.TarInfo(name)
            entry.size, entry.mode = len(content), mode(content)
            package.addfile(entry, io.BytesIO(content))


def pack(directory: Path, everlog: Path, needs_web_ui: bool = True):
    """Packs each archive in `directory`. `everlog` is a binary of the same version that runs on this machine."""
    shared = shared_files(everlog)
    npm_launcher(directory)
    for target, platform in PLATFORMS.items():
        if (directory / f"everlog-{target}.tar.gz").exists():
            archive = read_archive(directory, target, needs_web_ui)
            wheel(archive, shared, directory)
            npm_binary(archive, directory)
            if platform.debian:
                debian(archive, shared, directory)
