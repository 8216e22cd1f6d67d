"""The results of cases that run outside their tests; see `parallel.py`."""

import dataclasses
import pathlib
import textwrap

KNOWN_DIFFERENCES = pathlib.Path(__file__).resolve().parents[1] / "known_differences.txt"
VOID_LINES_MAX = 30


def known_differences() -> dict[str, str]:
    """The cases that are known to differ from Temporal, each with its reason."""
    lines = (line.strip() for line in KNOWN_DIFFERENCES.read_text().splitlines())
    return dict(line.split(None, 1) for line in lines if line and not line.startswith("#"))


@dataclasses.dataclass
class Result:
    name: str
    complaint: str = ""  # Empty: the case passed.
    shown: str = ""  # Additional output, such as the transcript for `--show`.


@dataclasses.dataclass
class Report:
    """The expected and the unexpected differences of a comparison."""

    known: dict[str, str]
    failed: list[Result] = dataclasses.field(default_factory=list)
    out: object = None  # The file for void attempts, by default the standard output.


def show(text, out=None):
    """Prints text under the name of the running test."""
    if text:
        print("\n" + textwrap.indent(text.rstrip(), "     "), file=out, flush=True)


def show_void(result, stall, out=None):
    """Prints a failed attempt that does not count, because the machine stalled for `stall` seconds."""
    heading = f"void {result.name}: the machine stalled for {stall:.1f} s; repeating it later"
    show("\n".join([heading, *result.complaint.splitlines()[:VOID_LINES_MAX]]), out)
