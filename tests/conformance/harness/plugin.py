"""The command line: selects servers, parts and cases. Each part is a package whose `runner.run` starts its servers."""

import argparse
import importlib
import os
import pathlib
import signal
import sys
import time

from harness import cargo, environment
from harness.report import Report, Result, known_differences

PARTS = (
    "selftest",
    "differential",
    "idempotency",
    "sdk",
    "cli",
    "replay",
    "examples",
    "security",
    "largest",
    "newer",
    "migration",
)
# Run only on request: they need a browser, Prometheus, or a quiet machine.
MORE_PARTS = ("ui", "operations", "flood", "fields")


def main() -> int:
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    options = parse(sys.argv[1:])
    if options.starts_everlog and options.parts != ["selftest"]:
        options.everlog = pathlib.Path(options.everlog or cargo.built_server()).resolve()
        # For programs that start a server of their own.
        os.environ["EVERLOG"] = str(options.everlog)

    # Two Temporal servers have no differences, known or not.
    report = Report(known={} if options.against_itself else known_differences())
    for part in options.parts:
        start = time.monotonic()
        before = report.total()
        importlib.import_module(f"{part}.runner").run(options, report)
        if report.total() == before and not options.only:
            report.add(Result(f"{part}/*", 0.0, "the part neither ran nor skipped a case"))
        print(f"part {part}: {time.monotonic() - start:.0f} s", flush=True)
    return report.finish()


def parse(arguments):
    parser = argparse.ArgumentParser(
        prog="run.py",
        description="Runs the conformance suite (raw gRPC scripts, SDK programs and CLI commands) against the server "
        "under test, and compares its answers with those of Temporal's development server.",
    )
    option = parser.add_argument
    option("parts", nargs="*", metavar="PART", help=f"{', '.join(PARTS)} or all (default); {', '.join(MORE_PARTS)}")
    tested = parser.add_mutually_exclusive_group().add_argument
    tested("--server", metavar="HOST:PORT[,HOST:PORT..]", help="test a server that is already running; implies --live")
    tested("--everlog", metavar="BINARY", help="start this binary as the server under test")
    tested(
        "--against-itself",
        action="store_true",
        help="test a second Temporal server, to show that the cases are deterministic; implies --live",
    )
    option("--live", action="store_true", help="compare with a running Temporal server as well as with the recordings")
    option("--record", action="store_true", help="record transcripts and pins of the selected cases; implies --live")
    option("--temporal", metavar="HOST:PORT", help="use a Temporal server that is already running; implies --live")
    option(environment.NEWEST, action="store_true", help="use the newest SDKs for Python and TypeScript")
    option("--nodes", type=int, default=1, help="number of nodes to start with --everlog")
    option(
        "--only",
        metavar="PATTERN",
        action="append",
        help="run only cases whose name contains or matches this; may be repeated",
    )
    option("--partition", metavar="K/N", type=partition, default="1/1", help="run the Kth of N shares of `largest`")
    option("--jobs", type=int, default=24, help="number of scripts to run concurrently")
    option("--timeout-scale", type=float, default=1.0, help="factor for deadlines, on slow machines")
    option("--workflows", type=int, default=32, help="number of running workflows that the migration part moves")
    option("--screenshots", metavar="DIRECTORY", help="directory in which the ui part saves a screenshot of each page")
    option("--show", action="store_true", help="print Temporal's transcript of every case")
    option("--common", action="store_true", help="at the end, list the differences by frequency")
    option(
        "--ignore",
        metavar="REGEX",
        help="for development: omit matching lines of the transcripts, and the lines indented under them",
    )
    options = parser.parse_args(arguments)
    if unknown := set(options.parts) - {*PARTS, *MORE_PARTS, "all"}:
        parser.error(f"no such part: {', '.join(sorted(unknown))}")
    if options.record and (options.server or options.temporal or options.ignore):
        parser.error("--record needs fresh servers and whole transcripts: omit --server, --temporal and --ignore")
    options.named_parts = options.parts
    if not options.parts or "all" in options.parts:
        options.parts = ("differential", "cli") if options.record else PARTS
    options.live = bool(options.live or options.record or options.server or options.temporal or options.against_itself)
    options.starts_everlog = not (options.server or options.against_itself)
    return options


def partition(text) -> slice:
    """Every Nth item from the Kth on, so that the shares take about equally long."""
    number, count = map(int, text.split("/"))
    if not 1 <= number <= count:
        raise ValueError(text)
    return slice(number - 1, None, count)


if __name__ == "__main__":
    sys.exit(main())
