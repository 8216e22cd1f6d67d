"""The Go SDK: one program, built with `go.mod` for the current release and with `old.mod` for the old one."""

import pathlib
import re

from harness import environment

from . import releases

DIRECTORY = pathlib.Path(__file__).parent / "go"
GO_MINOR_MIN = 27
# The module file and build tag of each release. The tag `old` excludes the topics that the old release lacks.
RELEASES = (("go.mod", "current"), ("old.mod", "old"))
# Optimisation and debug information would only lengthen the build.
FLAGS = ("-buildvcs=false", "-gcflags=all=-N -l -dwarf=false", "-ldflags=-s -w")


def missing() -> str | None:
    """The reason why the programs cannot be built on this machine, if there is one."""
    if environment.version_of(("go", "version"), r"go1\.(\d+)") < GO_MINOR_MIN:
        return f"Go 1.{GO_MINOR_MIN} or newer is needed for the Go SDK"
    return None


def batches(chosen):
    for module_file, tag in RELEASES:
        version = re.search(r"go\.temporal\.io/sdk v(\S+)", (DIRECTORY / module_file).read_text())[1]
        yield from releases.batches("go", version, [program(module_file, tag)], chosen)


def program(module_file, tag):
    def build(directory):
        options = ("-C", str(DIRECTORY), f"-modfile={module_file}", f"-tags={tag}", *FLAGS)
        environment.run("env", "CGO_ENABLED=0", "go", "build", *options, "-o", directory)

    sources = [DIRECTORY / module_file, *sorted(DIRECTORY.rglob("*.go"))]
    return str(environment.cached(f"go-{tag}", sources, build) / "conformance")
