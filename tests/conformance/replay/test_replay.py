"""Three SDKs run the same programs, and each replays the histories of all.

The program of an SDK takes `work QUEUE MODE`, with the address in TEMPORAL_ADDRESS, and `replay FILE..`, which writes a
line of JSON for each file. A worker in the mode `sealed` has a codec and a deployment version, and Everlog's no cache.
Histories that were changed on purpose show that each replayer detects nondeterminism.
"""

import concurrent.futures
import functools
import multiprocessing
import pathlib
import subprocess
import sys
import tempfile

import pytest
from harness import cargo, servers
from harness.parallel import cancelling, selected
from sdk import go, java, rust, typescript
from sdk.batch import parsed

from . import candidates
from .record import FORGED, MODES, record
from .scenarios import SCENARIOS

SECONDS_MAX = 120
ROLLOUTS_AT_A_TIME = 2
SDKS = ("everlog", "python", "rust")
# These have only a worker for `candidates.py`.
OTHER_SDKS = {"go": go, "java": java, "typescript": typescript}
ORIGINS = (*SDKS, FORGED)
CASES = [(sdk, mode, scenario) for mode in MODES for scenario in SCENARIOS for sdk in SDKS]


def program(sdk, options) -> list:
    match sdk:
        case "everlog":
            return [cargo.beside_server(options, "everlog-cross-replay")]
        case "python":
            return [sys.executable, pathlib.Path(__file__).with_name("python.py")]
        case "rust":
            return [rust.program().path]
        case "go":
            return [go.program(*go.RELEASES[0])]
        case "java":
            return java.program("current", java.VERSIONS["current"], "harness.Candidate")
        case "typescript":
            env, bundle = typescript.build()
            return ["env", f"NODE_PATH={env['NODE_PATH']}", "node", typescript.DIRECTORY / "candidate.js", bundle.name]


def child_processes(count):
    """An executor that keeps the SDK's native threads out of the suite's own process."""
    return cancelling(concurrent.futures.ProcessPoolExecutor(count, multiprocessing.get_context("spawn")))


@functools.cache
def output(limit, *command) -> list[str]:
    """Cached, because one process replays the histories of all origins."""
    return subprocess.run(command, capture_output=True, text=True, timeout=limit).stdout.splitlines()


@pytest.fixture(scope="module")
def limit(options):
    return SECONDS_MAX * options.timeout_scale


@pytest.fixture(scope="module")
def directory():
    with tempfile.TemporaryDirectory(prefix="conformance-replay-") as directory:
        yield pathlib.Path(directory)


@pytest.fixture(scope="module")
def outcomes(request, options, directory, limit):
    programs = {sdk: program(sdk, options) for sdk in SDKS}
    cases = selected(request, "case") or CASES
    with servers.under_test(options) as server, child_processes(1) as child:
        return child.submit(record, programs, cases, server.addresses[0], directory, limit).result()


@pytest.fixture(scope="module")
def histories(outcomes, directory):
    return sorted(directory.glob("*.json"))


@pytest.mark.parametrize("case", CASES, ids=lambda case: "-".join(case).replace(":", "").replace(" ", "-"))
def test_program(case, outcomes):
    _sdk, _mode, scenario = case
    assert outcomes[case] == SCENARIOS[scenario]


@pytest.mark.parametrize("origin", ORIGINS)
@pytest.mark.parametrize("sdk", SDKS)
def test_replayer(sdk, origin, histories, options, limit):
    lines = map(parsed, output(limit, *program(sdk, options), "replay", *histories))
    check(origin, histories, {line["case"]: line["complaint"] for line in lines if line})


@pytest.mark.parametrize("origin", ORIGINS)
@pytest.mark.parametrize("sdk", SDKS)
def test_replay_command(sdk, origin, histories, options, limit):
    plain = [file for file in histories if "-plain-" in file.name]
    gate = [cargo.beside_server(options, "everlog"), "replay", "--port", "0", "--task-queue", "gate"]
    lines = output(limit, *gate, *plain, "--", *program(sdk, options), "work", "gate", "plain")
    check(origin, plain, dict(line[5:].partition(": ")[::2] for line in lines if line[:5] in ("ok   ", "FAIL ")))


def check(origin, histories, complaints):
    """Every history of an SDK must replay, and no forged one."""
    own = [str(file) for file in histories if file.name.startswith(f"{origin}-")]
    assert own, f"the selected programs have left no history named {origin}-*"

    wrong = [
        f"{file}: {complaints.get(file, 'not reported') or 'it replays'}"
        for file in own
        if file not in complaints or bool(complaints[file]) != (origin == FORGED)
    ]
    assert not wrong, "\n".join(wrong)


def missing(sdk):
    return sdk in OTHER_SDKS and OTHER_SDKS[sdk].missing()


@pytest.fixture(scope="module")
def rollouts(request, options, directory, limit):
    if options.against_itself:
        pytest.skip("the command needs an Everlog server")

    everlog = cargo.beside_server(options, "everlog")
    programs = {sdk: program(sdk, options) for sdk in selected(request, "candidate") if not missing(sdk)}
    with servers.under_test(options, nodes=3) as server, child_processes(ROLLOUTS_AT_A_TIME) as children:
        yield {
            sdk: children.submit(candidates.check, limit, sdk, command, everlog, server.addresses, directory)
            for sdk, command in programs.items()
        }


@pytest.mark.parametrize("candidate", [*SDKS, *OTHER_SDKS])
def test_check_version(candidate, rollouts):
    if reason := missing(candidate):
        pytest.skip(reason)
    rollouts[candidate].result()
