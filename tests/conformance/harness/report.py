"""Reporting for all parts: one line per case as it finishes, and the totals at the end."""

import dataclasses
import fnmatch
import pathlib
import sys
import threading

KNOWN_DIFFERENCES = pathlib.Path(__file__).resolve().parents[1] / "known_differences.txt"
VOID_LINES_MAX = 30


class Skipped(Exception):
    """Raised, with the reason, by a case whose set-up is impossible on this machine."""


def known_differences() -> dict[str, str]:
    """The cases that are known to differ from Temporal, each with its reason."""
    lines = (line.strip() for line in KNOWN_DIFFERENCES.read_text().splitlines())
    return dict(line.split(None, 1) for line in lines if line and not line.startswith("#"))


@dataclasses.dataclass
class Result:
    name: str
    seconds: float
    complaint: str = ""  # Empty: the case passed.
    shown: str = ""  # Additional output, such as the transcript for `--show`.


class Report:
    """Counts results and prints them as they come, from any thread."""

    def __init__(self, out=sys.stdout, known=None):
        self.out = out
        self.known = known or {}
        self.lock = threading.Lock()
        self.passed = 0
        self.skipped = 0
        self.voided = 0
        self.failed = []  # Name and the first line of the complaint.

    def add(self, result: Result):
        with self.lock:
            word = "ok  "
            if result.complaint:
                word = "FAIL"
                self.failed.append(f"{result.name}: {first_line(result.complaint)}")
            else:
                self.passed += 1
            print(f"{word} {result.name}  ({result.seconds:.1f} s)", file=self.out)
            for line in (result.shown + result.complaint).splitlines():
                print(f"     {line}", file=self.out)
            self.out.flush()

    def skip(self, name: str, reason: str):
        """Reports a case whose set-up is impossible, in one line that CI compares with its list of allowed skips."""
        assert ": " not in name, f"the name of a skip contains the separator: {name}"
        with self.lock:
            self.skipped += 1
            print(f"skipped: conformance: {name}: {first_line(reason)}", file=self.out, flush=True)

    def void(self, result: Result, stall: float):
        """Reports a failed attempt that does not count, because the machine stalled for `stall` seconds."""
        with self.lock:
            self.voided += 1
            print(f"void {result.name}: the machine stalled for {stall:.1f} s; repeating it later", file=self.out)
            for line in result.complaint.splitlines()[:VOID_LINES_MAX]:
                print(f"     {line}", file=self.out)
            self.out.flush()

    def total(self) -> int:
        return self.passed + len(self.failed) + self.skipped

    def finish(self) -> int:
        """Prints the failures and the totals, and returns the exit code. A run in which nothing passed fails."""
        if self.voided:
            print(f"{self.voided} attempts were void because of a stall, and repeated", file=self.out)
        for failure in self.failed:
            print(f"failed: conformance: {failure}", file=self.out)
        print(f"{self.passed} passed, {len(self.failed)} failed, {self.skipped} skipped", file=self.out)
        return 1 if self.failed or not self.passed else 0


def first_line(complaint: str) -> str:
    return complaint.strip().partition("\n")[0][:200]


def selected(name: str, options) -> bool:
    """Whether `--only` selects this case, by a substring of its name or by a glob pattern."""
    return not options.only or any(pattern in name or fnmatch.fnmatch(name, pattern) for pattern in options.only)
