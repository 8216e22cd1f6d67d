"""Runs the scripts, each on a server with the settings it needs; `harness/comparison.py` compares the transcripts."""

import contextlib
import functools
import importlib
import pkgutil
import traceback

from fields import table
from harness import servers, wire
from harness.comparison import ABORTED, Comparison, Side
from harness.report import Result, selected

from . import lowered, matrix, opted_in, scripts
from .case import SCRIPTS, Case
from .matrix import coverage

# More heavy scripts at a time are no faster, and make each other's tasks time out.
HEAVY_JOBS_MAX = 4
# Few enough that calls do not queue, even on an unoptimized server.
TIGHT_JOBS_MAX = 4
# The directories of the lines that an aborted transcript names.
SOURCES = (*scripts.__path__, *matrix.__path__)
SETTINGS = {
    "usual": servers.SWITCHED_ON,
    "default": {},
    "lowered": servers.SWITCHED_ON | lowered.SETTINGS,
    "opted in": servers.SWITCHED_ON | opted_in.SETTINGS,
}


def all_scripts():
    for module in pkgutil.iter_modules(scripts.__path__):
        importlib.import_module(f"{scripts.__name__}.{module.name}")
    return SCRIPTS


def run(options, report):
    def skip_reason(script):
        if script.settings != "usual" and options.server:
            return "it needs other settings than those of a running server"
        if script.name.endswith("-import") and options.server:
            return "it needs the peer port of the server"

    servers_of, waves_of = functools.partial(serve, options), functools.partial(waves, options)
    comparison = Comparison("differential", servers_of, waves_of, options, report)
    comparison.run(all_scripts(), skip_reason)

    if options.server and selected(name := "differential/matrix.outcomes_of_everlog", options):
        report.skip(name, "they are asserted only on a server that is known to be Everlog: use --everlog")
    if selected(name := "differential/matrix.has_no_empty_cell", options):
        report.add(Result(name, 0.0, "\n".join(coverage.gaps(comparison.recordings.answers))))


def waves(options, chosen):
    # The slowest first, so that their waiting overlaps with the others.
    ordered = sorted(chosen, key=lambda script: -script.seconds)
    yield [script for script in ordered if script.tight], min(options.jobs, TIGHT_JOBS_MAX)
    yield [script for script in ordered if not (script.tight or script.heavy)], options.jobs
    yield [script for script in ordered if script.heavy], min(options.jobs, HEAVY_JOBS_MAX)


@contextlib.contextmanager
def serve(options, chosen, is_temporal):
    """Starts a server for each kind of settings that the scripts need."""
    start = servers.reference if is_temporal else servers.under_test
    connections = {}
    with contextlib.ExitStack() as stack:
        for name in (name for name in SETTINGS if any(script.settings == name for script in chosen)):
            server = stack.enter_context(start(options, SETTINGS[name]))
            connection = wire.Connection(server.addresses, server.http, server.import_command())
            connections[name] = stack.enter_context(contextlib.closing(connection))
        run_one = transcript if is_temporal else checked_transcript
        yield Side(server.name, lambda script, nonce: run_one(script, connections[script.settings], nonce, options))


def checked_transcript(script, connection, nonce, options) -> list[str]:
    """The transcript, and a line for each field for which the field tables wrongly name this script."""
    if not table.is_named(script.name) or options.against_itself:
        return transcript(script, connection, nonce, options)
    watched = table.Watched(connection)
    lines = transcript(script, watched, nonce, options)
    return lines + [f"{ABORTED}fields/ names this script for {field}" for field in watched.unproven(script.name)]


def transcript(script, connection, nonce, options) -> list[str]:
    return play(script, Case(script, connection, nonce, options.timeout_scale))


def play(script, case) -> list[str]:
    """The answers of one server, as lines. Never raises: an exception becomes the last line."""
    try:
        script.function(case)
        case.conclude()
    except Exception as error:
        frames = (it for it in traceback.extract_tb(error.__traceback__) if it.filename.startswith(SOURCES))
        line = " > ".join(f"{it.filename}:{it.lineno}" for it in frames)
        case.lines.append(f"{ABORTED}{type(error).__name__}: {case.renderer.text(str(error))} ({line})")
    finally:
        case.clean_up()
    return case.lines
