"""The rounds of the benchmark: their seeded faults, their course, and their report."""

import collections
import datetime
import itertools
import random
import statistics
import time
from collections.abc import Callable, Iterator
from typing import NamedTuple

from deployment import QUEUES, SDKS, Deployment, Host
from workflows import Timeline, Workflow

STALL_SECONDS_MAX = 20
WORKFLOWS_PER_QUEUE = 6
# Some activities end before their lease is first checked, and some after.
STEP_MILLIS = (200, 2500)
WARMUP_SECONDS = (1, 2)
# Progress before this time does not end a fault, because the victim's open polls may still take tasks.
FAULT_SECONDS_MIN = 10
FAULT_SECONDS_MAX = 30
# Longer than the limit, so that a workflow that does not complete has also exceeded it.
FINISH_SECONDS_MAX = 25
READ_EVERY_SECONDS = 0.5

NODE, WORKER, BOTH = "node", "worker", "node and worker"


class Fault(NamedTuple):
    target: str
    kind: str


FAULTS = [Fault(*it) for it in itertools.product((NODE, WORKER, BOTH), ("kill", "freeze", "cut off"))]
FAULTS.insert(3, Fault(NODE, "partition"))


def schedule(deployment: Deployment, rng: random.Random) -> Iterator[tuple[Fault, list[Host]]]:
    """Each fault once with its victims, in a random order, and so on without end."""
    node = None
    while True:
        for fault in rng.sample(FAULTS, len(FAULTS)):
            victims: list[Host] = []
            if fault.target != WORKER:
                # The last victim may not lead any shard yet.
                node = rng.choice([it for it in deployment.nodes if it is not node])
                victims.append(node)
            if fault.target != NODE:
                victims += [rng.choice([it for it in deployment.workers if it.queue == queue]) for queue in QUEUES]
            yield fault, victims


def wait_for(workflows: list[Workflow], is_done: Callable[[Workflow], bool], deadline: float) -> None:
    while (workflows := [it for it in workflows if not is_done(it)]) and time.time() < deadline:
        time.sleep(READ_EVERY_SECONDS)
        for workflow in workflows:
            if time.time() < deadline:
                workflow.read()


def play(deployment: Deployment, workflows: list[Workflow], fault: Fault, victims: list[Host]) -> Timeline:
    """Injects and heals a fault, and lets the workflows finish."""
    names = ", ".join(f"{it.name} (process {it.process.pid})" for it in victims)
    began = time.time()
    deployment.inject(fault.kind, victims)
    time.sleep(FAULT_SECONDS_MIN)
    wait_for(workflows, lambda it: it.has_progressed(began + FAULT_SECONDS_MIN), began + FAULT_SECONDS_MAX)

    healed = time.time()
    deployment.heal(fault.kind, victims)
    recovered = time.time()
    for workflow in workflows:
        workflow.stop()
    wait_for(workflows, Workflow.is_completed, time.time() + FINISH_SECONDS_MAX)
    return [(began, f"FAULT {fault.kind}: {names}"), (healed, "HEALED"), (recovered, "RECOVERED")]


def check(workflow: Workflow, faults: Timeline) -> bool:
    """Whether the workflow was right and in time. If not, it prints what happened."""
    wrong, seconds = workflow.wrong_result(), workflow.stall_seconds()
    if not wrong and seconds <= STALL_SECONDS_MAX:
        return True

    print(f"\n{workflow.id} stood still for {seconds:.1f} s" + (f", and {wrong}" if wrong else ""))
    for at, what in sorted(workflow.timeline() + faults, key=lambda it: it[0]):
        clock = datetime.datetime.fromtimestamp(at, datetime.UTC).time().isoformat("milliseconds")
        print(f"  {clock}Z {at - faults[0][0]:+6.1f} s  {what}")
    return False


def run(deployment: Deployment, faults: int, seed: int) -> bool:
    """Plays rounds until so many nodes and workers were hit, and prints the report. Returns whether all passed."""
    rng = random.Random(seed)
    hit = collections.Counter[Fault]()
    # The longest stall of each queue in each round.
    stalls = collections.defaultdict[tuple[Fault, str], list[float]](list)
    verdicts = []

    for number, (fault, victims) in enumerate(schedule(deployment, rng), 1):
        places = itertools.product(QUEUES, range(WORKFLOWS_PER_QUEUE))
        workflows = [Workflow(deployment, f"round-{number}-{queue}-{index}", queue) for queue, index in places]
        for index, workflow in enumerate(workflows):
            # An activity on the workflow's own queue starts eagerly, and one on another queue goes through a poll.
            queues = [it for it in QUEUES if QUEUES[it] == QUEUES[workflow.queue]]
            workflow.start(rng.randint(*STEP_MILLIS), queues[index % len(queues)])
        time.sleep(rng.uniform(*WARMUP_SECONDS))
        timeline = play(deployment, workflows, fault, victims)

        hit[fault] += len(victims)
        longest = {queue: max(it.stall_seconds() for it in workflows if it.queue == queue) for queue in QUEUES}
        for queue, seconds in longest.items():
            stalls[fault, QUEUES[queue]].append(seconds)
        shown = ", ".join(f"{queue} {seconds:.1f} s" for queue, seconds in longest.items())
        print(f"round {number}, {hit.total()} faults, {fault.kind} ({fault.target}): {shown}")
        verdicts += [check(it, timeline) for it in workflows]
        if hit.total() >= faults:
            break

    print_table(hit, stalls)
    print(f"{sum(verdicts)} of {len(verdicts)} workflows were right, with no stall above {STALL_SECONDS_MAX} s")
    return all(verdicts)


def print_table(hit: dict[Fault, int], stalls: dict[tuple[Fault, str], list[float]]) -> None:
    columns = [f"{sdk}, {measure}" for sdk in SDKS for measure in ("median", "maximum")]
    print(f"\n| victim | fault | faults | {' | '.join(columns)} |")
    print(f"| --- | --- | ---: |{' ---: |' * len(columns)}")
    for fault in filter(hit.get, FAULTS):
        cells = [f"{measure(stalls[fault, sdk]):.1f} s" for sdk in SDKS for measure in (statistics.median, max)]
        print(f"| {fault.target} | {fault.kind} | {hit[fault]} | {' | '.join(cells)} |")
    print()
