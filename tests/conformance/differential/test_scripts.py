"""Runs the scripts, each on a server with the settings it needs; `harness/comparison.py` compares the transcripts."""

import contextlib
import functools

import pytest
from fields import table
from harness import servers
from harness.comparison import ABORTED, Comparison, Side
from harness.parallel import selected

from .matrix import coverage
from .playback import SETTINGS, all_scripts, transcript

# Heavy scripts finish last, so their tests wait last.
SCRIPTS = sorted(all_scripts(), key=lambda script: script.heavy)
# More heavy scripts at a time are no faster, and make each other's tasks time out.
HEAVY_JOBS_MAX = 4
# Few enough that calls do not queue, even on an unoptimized server.
TIGHT_JOBS_MAX = 4


@pytest.fixture(scope="module")
def comparison(options):
    return Comparison("differential", functools.partial(serve, options), functools.partial(waves, options), options)


@pytest.fixture(scope="module")
def results(request, comparison, options):
    chosen = [script for script in selected(request, "script") if not skip_reason(script, options)]
    with comparison.running(chosen, SCRIPTS) as results:
        yield results


@pytest.mark.parametrize("script", SCRIPTS, ids=lambda script: script.name.removeprefix("differential/"))
def test_script(script, results, options):
    if reason := skip_reason(script, options):
        pytest.skip(reason)
    results.check(script.name)


@pytest.mark.usefixtures("results")
def test_every_transcript_has_a_case(comparison):
    orphans = list(comparison.orphans(SCRIPTS))
    assert not orphans, "\n".join(orphans)


def test_matrix_has_no_empty_cell(comparison, options):
    gaps = list(coverage.gaps(comparison.recordings.answers))
    assert not gaps, "\n".join(gaps)
    if options.server:
        pytest.skip("the cells assert Everlog's own outcomes only with --everlog")


def skip_reason(script, options):
    if options.server and script.settings != "usual":
        return "it needs other settings than those of a running server"
    if options.server and script.name.endswith("-import"):
        return "it needs the peer port of the server"
    return None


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
            connections[name] = server.connect()
        run_one = transcript if is_temporal else checked_transcript
        yield Side(server.name, lambda script, nonce: run_one(script, connections[script.settings], nonce, options))


def checked_transcript(script, connection, nonce, options) -> list[str]:
    """The transcript, and a line for each field for which the field tables wrongly name this script."""
    if not table.is_named(script.name) or options.against_itself:
        return transcript(script, connection, nonce, options)
    watched = table.Watched(connection)
    lines = transcript(script, watched, nonce, options)
    return lines + [f"{ABORTED}fields/ names this script for {field}" for field in watched.unproven(script.name)]
