#!/usr/bin/env python3
"""Runs the linters and type checkers of Python, JavaScript, TypeScript, Go and Java.

It checks every file that .config/linters/exempt.txt does not list, except vendored ones. Tests need no annotations.
A tool is installed into the cache when a file first needs it. With `--fix`, Ruff and gofmt rewrite the files.
"""

import argparse
import collections
import importlib
import json
import os
import re
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from types import ModuleType
from typing import NamedTuple

ROOT = Path(__file__).resolve().parents[1]
CONFORMANCE = ROOT / "tests/conformance"
TOOLS = ROOT / ".config/linters"

EXEMPT = ".config/linters/exempt.txt"
# The list was made from this commit, with this many files. The number guards it in a clone without that commit.
EXEMPT_COMMIT = "cc5f20754d78433880aacb396be1f224fc8f6f5f"
EXEMPT_FILES_MAX = 426

# The path at the start of a diagnostic: `a.go:1:2: ...` of `go vet`, or `a.js(1,2): ...` of `tsc`.
DIAGNOSTIC = re.compile(r"(?:vet: )?(\S+?)(?::\d+:\d+|\(\d+,\d+\)): ")


class Check(NamedTuple):
    name: str
    # Empty if the check has passed.
    findings: str


def run(*command: str | Path, cwd: Path = ROOT) -> subprocess.CompletedProcess[str]:
    return subprocess.run(command, cwd=cwd, text=True, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, check=False)


def findings(*command: str | Path) -> str:
    """The output of a command, if it fails."""
    done = run(*command)
    return f"{done.stdout}exit code {done.returncode}" if done.returncode else ""


def findings_outside(exempt: set[Path], *command: str | Path, cwd: Path = ROOT) -> str:
    """Like `findings`, for a tool that also reports on the exempt files of a package, or on imported ones."""
    done = run(*command, cwd=cwd)
    kept = []
    is_exempt = False
    for line in done.stdout.splitlines():
        # An indented line continues a diagnostic, and `go vet` names each package in a comment.
        if not line.startswith((" ", "\t")):
            located = DIAGNOSTIC.match(line)
            is_exempt = (cwd / located[1]).resolve() in exempt if located else line.startswith("# ")
        if not is_exempt:
            kept.append(line)

    if done.returncode and not done.stdout:
        return f"exit code {done.returncode}"
    return "\n".join(kept) if done.returncode else ""


def conformance(module: str) -> ModuleType:
    """A module of the conformance suite, which installs the SDKs that programs import, and has a cache for tools."""
    if str(CONFORMANCE) not in sys.path:
        sys.path.append(str(CONFORMANCE))
    return importlib.import_module(module)


def is_test(file: Path) -> bool:
    return "tests" in file.relative_to(ROOT).parts


def nearest(file: Path, name: str) -> Path | None:
    """The closest directory of the checkout that has both `file` and, at its top, a file of this name."""
    return next((it for it in file.parents if it.is_relative_to(ROOT) and (it / name).exists()), None)


def grouped[Key](files: Iterable[Path], key: Callable[[Path], Key]) -> dict[Key, list[Path]]:
    groups = collections.defaultdict(list)
    for file in files:
        groups[key(file)].append(file)
    return groups


def check_python(files: list[Path], fix: bool) -> Iterator[Check]:
    ensure = conformance("harness.environment").ensure
    tools = Path(ensure(TOOLS / "requirements.txt")).parent
    options = ("--no-cache", "--config", TOOLS / "ruff.toml")
    yield Check("ruff check", findings(tools / "ruff", "check", *options, "--fix" if fix else "--no-fix", *files))
    yield Check("ruff format", findings(tools / "ruff", "format", *options, *([] if fix else ["--diff"]), *files))

    if sources := [file for file in files if not is_test(file)]:
        # A script imports its siblings, and the packages of the conformance suite.
        paths = [f"--extra-search-path={directory}" for directory in sorted({file.parent for file in sources})]
        python = f"--python={ensure(CONFORMANCE / 'requirements.txt')}"
        yield Check("ty", findings(tools / "ty", "check", "--error-on-warning", python, *paths, *sources))


def check_javascript(files: list[Path], exempt: set[Path]) -> Iterator[Check]:
    def modules_of(package: Path) -> Path:
        return Path(conformance("harness.node").ensure(package)["NODE_PATH"])

    tools = modules_of(TOOLS)
    yield Check("oxlint", findings(tools / ".bin/oxlint", "--deny-warnings", "--deny=suspicious", *files))

    for (package, are_tests), group in grouped(files, lambda it: (nearest(it, "package.json"), is_test(it))).items():
        options = {
            "allowImportingTsExtensions": True,
            "allowJs": True,
            "checkJs": True,
            "module": "preserve",
            "moduleDetection": "force",
            "noEmit": True,
            "noImplicitAny": not are_tests,
            "paths": {"*": [str(modules_of(package) / "*")]} if package else {},
            "skipLibCheck": True,
            "strict": True,
            "target": "esnext",
            "typeRoots": [str(tools / "@types")],
            "types": ["node"],
        }
        with tempfile.TemporaryDirectory() as scratch:
            project = Path(scratch, "tsconfig.json")
            project.write_text(json.dumps({"compilerOptions": options, "files": list(map(str, group))}))
            yield Check("tsc", findings_outside(exempt, tools / ".bin/tsc", "--pretty", "false", "--project", project))


def check_go(files: list[Path], exempt: set[Path], fix: bool) -> Iterator[Check]:
    yield Check("gofmt", run("gofmt", "-w" if fix else "-d", *files).stdout)

    for directory, group in grouped(files, lambda it: it.parent).items():
        # Without a module there is no package to name.
        targets = ["."] if nearest(group[0], "go.mod") else group
        yield Check("go vet", findings_outside(exempt, "go", "vet", *targets, cwd=directory))


def check_java(files: list[Path]) -> Iterator[Check]:
    java = conformance("sdk.java")

    def release_of(file: Path) -> str | None:
        """The release of the SDK that a file is compiled with."""
        if not file.is_relative_to(java.DIRECTORY):
            return None
        return "old" if file.parent.name == "old" else "current"

    def class_path_of(release: str) -> str:
        command = java.program(release, java.VERSIONS[release])
        return command[command.index("-cp") + 1]

    for release, group in grouped(files, release_of).items():
        with tempfile.TemporaryDirectory() as classes:
            class_path = class_path_of(release) if release else classes
            options = ("-Xlint:all", "-Werror", "-proc:none", "-cp", class_path, "-d", classes)
            yield Check("javac", findings("javac", *options, *group))


def check_exempt(listed: list[str], present: set[str]) -> Check:
    problems = [f"{file} does not exist; remove its line" for file in listed if file not in present]
    if len(listed) > EXEMPT_FILES_MAX:
        problems.append("the list has grown; new files are never exempt")

    # `.ci/run` works in a copy, and names the repository that has the history.
    repository = Path(os.environ.get("EVERLOG_REPOSITORY", ROOT))
    old = run("git", "ls-tree", "-r", "-z", "--name-only", EXEMPT_COMMIT, cwd=repository)
    if old.returncode == 0:
        problems += [f"{file} is new; remove its line" for file in sorted(set(listed) - set(old.stdout.split("\0")))]
    return Check(EXEMPT, "\n".join(problems))


def checks(fix: bool) -> Iterator[Check]:
    git = ["git", "ls-files", "--cached", "--others", "--exclude-standard", "-z"]
    present = {it for it in subprocess.check_output(git, cwd=ROOT, text=True).split("\0") if (ROOT / it).is_file()}
    listed = [line for line in (ROOT / EXEMPT).read_text().splitlines() if not line.startswith("#")]
    yield check_exempt(listed, present)

    exempt = {ROOT / file for file in present if file in listed or "/vendor/" in file}
    new = sorted({ROOT / file for file in present} - exempt)

    def new_files(*suffixes: str) -> list[Path]:
        return [file for file in new if file.suffix in suffixes]

    if files := new_files(".py", ".pyi"):
        yield from check_python(files, fix)
    if files := new_files(".js", ".mjs", ".cjs", ".ts", ".mts", ".cts"):
        yield from check_javascript(files, exempt)
    if files := new_files(".go"):
        yield from check_go(files, exempt, fix)
    if files := new_files(".java"):
        yield from check_java(files)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--fix", action="store_true", help="format the files, and apply Ruff's safe fixes")
    sys.dont_write_bytecode = True

    # `scripts/src/tally.rs` reads these lines.
    passed, failed = 0, []
    for name, found in checks(parser.parse_args().fix):
        if found:
            print(f"FAIL {name}\n{found}", flush=True)
            failed.append(name)
        else:
            print(f"ok   {name}", flush=True)
            passed += 1
    for name in failed:
        print(f"failed: lint: {name}")
    print(f"{passed} passed, {len(failed)} failed")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
