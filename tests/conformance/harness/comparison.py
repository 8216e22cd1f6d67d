"""Differential testing: runs cases on the server under test and compares their transcripts with Temporal's.

By default Temporal's transcripts are the recorded ones (`transcripts.py`). With `--live` Temporal runs each case at the
same time, and the server under test must match both it and the recording. `--record` replaces the recording.

A case in `known_differences.txt` must instead match its pin, which is Everlog's own recorded transcript, and must still
differ from Temporal.

Some cases run beside a timer of the server. If one differs and the machine stalled while it ran (`stalls.py`), the
attempt is void, and the case is repeated on fresh servers once the others have finished. A difference without a stall
is a failure at once.
"""

import collections
import concurrent.futures
import contextlib
import dataclasses
import difflib
import re
import secrets
import time

from harness import stalls, transcripts
from harness.parallel import Results, cancelling
from harness.report import Report, Result, known_differences, show, show_void
from harness.transcripts import abridged, depth

# The suffix of all ids. It is constant on fresh servers, so that recordings can contain it.
NONCE = "c0ffee"
# The prefix of the line that ends the transcript of a case that raised an exception.
ABORTED = "*** "
# Some answers of Temporal depend on the progress of its background work, and some on its own retries: a slow change of
# a deployment then overwrites what it has just set.
TEMPORAL_ATTEMPTS_MAX = 3
TRANSIENT = re.compile("! (Unavailable|DeadlineExceeded)")
# Recording any test removes the orphans; this one starts no server.
ORPHANS_TEST = "test_every_transcript_has_a_case"
REPEAT_JOBS_MAX = 4
DIFF_LINES_MAX = 120
DIFF_CONTEXT_LINES = 6
COMMON_LINES_MAX = 60
# Ids, and names derived from a case's id: they make equal differences look different.
NAMES = re.compile(r'<uuid \d+>|"[^"]*-[0-9a-f]{6}[^"]*"')


@dataclasses.dataclass
class Side:
    """The name of a running server, and the function `(case, nonce) -> lines` that runs a case on it."""

    name: str
    transcript: object


@dataclasses.dataclass
class Attempt:
    case: object
    server: str  # The name of the server under test.
    actual: list[str]
    answers: list[list[str]]  # The transcripts of the running Temporal server; empty without `--live`.
    start: float
    end: float


class Comparison:
    """The comparison of one part's cases, each of which has a `name` and a `doc`.

    `serve(cases, is_temporal)` is a context manager that starts what the cases need and yields a `Side`.
    `waves(cases)` divides cases into groups that run one after another, each with its degree of parallelism.
    """

    def __init__(self, part, serve, waves, options, report=None):
        self.part = part
        self.serve = serve
        self.waves = waves
        self.options = options
        # Two Temporal servers have no differences, known or not.
        self.report = report or Report(known={} if options.against_itself else known_differences())
        self.recordings = transcripts.of_temporal(part)
        self.pins = transcripts.of_everlog(part)
        # A server that was already running may have seen the constant nonce before, which the recordings depend on.
        self.uses_recordings = not (options.server or options.temporal)
        self.nonce = NONCE if self.uses_recordings else new_nonce()

    def run(self, cases):
        """Runs all cases of a part to their end. The report then has the failures."""
        with self.running(cases, cases) as results:
            for case in cases:
                results.wait(case.name)

    @contextlib.contextmanager
    def running(self, chosen, every_case):
        """Yields the `Results` of the chosen cases. With `--record`, saves the transcripts if all have run."""
        if self.options.record:
            for name in self.recordings.answers.keys() - {case.name for case in every_case}:
                del self.recordings.answers[name]
            for name in self.stale_pins():
                del self.pins.answers[name]

        with Results(self.rounds(chosen)) as results:
            yield results

        if self.options.record and len(results.finished) == len(chosen):
            self.recordings.save()
            self.pins.save()
        if self.options.common:
            show_common(result.complaint for result in self.report.failed)

    def orphans(self, every_case):
        """Yields a complaint for each recording, pin and known difference that no case uses."""
        names = {case.name for case in every_case}
        for name in sorted(self.recordings.answers.keys() - names):
            yield f"{name} is recorded but does not exist; {self.how_to_record(ORPHANS_TEST)}"
        for name in self.stale_pins():
            yield f"{name} is pinned but is not a known difference; {self.how_to_record(ORPHANS_TEST)}"
        for name in sorted(self.report.known.keys() - names):
            if name.startswith(f"{self.part}/"):
                yield f"{name} does not exist; remove its line from known_differences.txt"

    def stale_pins(self) -> list[str]:
        # Two Temporal servers have no known differences, so every pin would look stale.
        if self.options.against_itself:
            return []
        return sorted(self.pins.answers.keys() - self.report.known.keys())

    def rounds(self, cases):
        for number in range(1, stalls.ATTEMPTS_MAX + 1):
            if cases:
                cases = yield from self.round(cases, number)

    def round(self, cases, number):
        """Runs the cases on fresh servers. Yields their results, and returns the cases whose attempt was void."""
        void = []
        with contextlib.ExitStack() as stack:
            tested = stack.enter_context(self.serve(cases, is_temporal=False))
            temporal = stack.enter_context(self.serve(cases, is_temporal=True)) if self.options.live else None
            monitor = stack.enter_context(stalls.Monitor(self.part))
            for wave, jobs in self.waves(cases):
                executor = concurrent.futures.ThreadPoolExecutor(jobs if number == 1 else min(jobs, REPEAT_JOBS_MAX))
                stack.enter_context(cancelling(executor))
                futures = [executor.submit(self.attempt, case, tested, temporal) for case in wave]
                for future in concurrent.futures.as_completed(futures):
                    attempt = future.result()
                    if result := self.conclude(attempt, monitor, may_repeat=number < stalls.ATTEMPTS_MAX):
                        yield result
                    else:
                        void.append(attempt.case)
        return void

    def attempt(self, case, tested, temporal) -> Attempt:
        start, answers = time.monotonic(), []
        with concurrent.futures.ThreadPoolExecutor(1) as executor:
            first = temporal and executor.submit(self.transcript, temporal, case, self.nonce)
            actual = self.transcript(tested, case, self.nonce)
        if temporal:
            answers.append(first.result())
            while len(answers) < TEMPORAL_ATTEMPTS_MAX and self.needs_another(case, actual, answers):
                answers.append(self.transcript(temporal, case, new_nonce()))
        return Attempt(case, tested.name, actual, answers, start, time.monotonic())

    def transcript(self, side, case, nonce) -> list[str]:
        text = "\n".join(side.transcript(case, nonce))
        lines = normalised(text.replace(nonce, self.nonce), f"{case.name.partition('/')[2]}-{self.nonce}")
        return without(lines, self.options.ignore)

    def needs_another(self, case, actual, answers) -> bool:
        """Whether Temporal is to run the case again."""
        if is_aborted(answers[-1]):
            return True
        if case.name in self.report.known:
            return self.uses_recordings and abridged(answers[-1]) not in self.recorded(case.name)
        return actual not in answers

    def recorded(self, name) -> list[list[str]]:
        return [without(answer, self.options.ignore) for answer in self.recordings.answers.get(name, ())]

    def conclude(self, attempt, monitor, may_repeat) -> Result | None:
        """The result of an attempt, unless it is void."""
        name = attempt.case.name
        live = [answer for answer in attempt.answers if not is_aborted(answer)]
        if self.options.record and live:
            self.record(attempt, live)

        recorded = self.recorded(name)
        result = Result(name)
        if attempt.answers and not live:
            result.complaint = "\n".join(["the case does not work on Temporal:", *attempt.answers[-1]])
        elif self.uses_recordings and not recorded:
            result.complaint = f"not recorded with the pinned version of Temporal; {self.how_to_record(name)}"
        elif name in self.report.known:
            result.shown = f"known difference: {self.report.known[name]}\n"
            result.complaint = self.check_known_difference(attempt, live, recorded)
        else:
            result.complaint = self.difference(attempt, live, recorded)
        if self.options.show:
            result.shown += "\n".join([attempt.case.doc or "", *(live or recorded or [[]])[-1], ""])

        if result.complaint and may_repeat and (stall := monitor.stall(attempt.start, attempt.end)):
            show_void(result, stall, self.report.out)
            return None
        if result.complaint:
            self.report.failed.append(result)
        return result

    def record(self, attempt, live):
        name = attempt.case.name
        if name not in self.report.known:
            self.recordings.answers[name] = worth_recording(live)
            return

        self.recordings.answers[name] = [abridged(live[-1])]
        if not is_aborted(attempt.actual):
            self.pins.answers[name] = [attempt.actual]

    def difference(self, attempt, live, recorded) -> str:
        name = attempt.case.name
        if live and attempt.actual not in live:
            return diff(live, attempt.actual, "Temporal", attempt.server)
        if live:
            return self.check_recording(name, attempt.actual, recorded)

        actual = abridged(attempt.actual)
        if actual in recorded:
            return ""
        advice = f"differs from the recording; if the case was changed, {self.how_to_record(name)}"
        return f"{advice}\n{diff(recorded, actual, 'recorded', attempt.server)}"

    def check_known_difference(self, attempt, live, recorded) -> str:
        name = attempt.case.name
        # The pin also applies to a server that was already running, which has another nonce.
        actual = [line.replace(self.nonce, NONCE) for line in attempt.actual]
        if abridged(actual) in recorded or (live and attempt.actual == live[-1]):
            return "no longer differs from Temporal; if that is intended, remove its line from known_differences.txt"

        pinned = [without(answer, self.options.ignore) for answer in self.pins.answers.get(name, ())]
        if not pinned:
            return "\n".join([f"has no pin; {self.how_to_record(name)}", *actual[-DIFF_CONTEXT_LINES:]])
        if actual not in pinned:
            advice = f"differs from its pin; if that is intended, {self.how_to_record(name)}"
            return f"{advice}\n{diff(pinned, actual, 'pinned', attempt.server)}"

        return self.check_recording(name, live[-1], recorded) if live else ""

    def check_recording(self, name, answer, recorded) -> str:
        """A complaint if this answer of the running Temporal server is not a recorded one."""
        if not self.uses_recordings or abridged(answer) in recorded:
            return ""
        advice = f"Temporal's answer differs from its recording; {self.how_to_record(name)}"
        return f"{advice}\n{diff(recorded, abridged(answer), 'recorded', 'Temporal')}"

    def how_to_record(self, name) -> str:
        return f"run `tests/conformance/run.py --record -k {name.rpartition('/')[2]} {self.part}`"


def worth_recording(answers) -> list[list[str]]:
    """Temporal's distinct answers, without those that have more transient errors than another one."""
    errors = [sum(bool(TRANSIENT.search(line)) for line in answer) for answer in answers]
    distinct = {tuple(abridged(answer)) for answer, count in zip(answers, errors) if count == min(errors)}
    return [list(answer) for answer in distinct]


def new_nonce() -> str:
    return secrets.token_hex(len(NONCE) // 2)


def normalised(text, case_id) -> list[str]:
    """The lines of a transcript, with placeholders for the id of its case and for trailing spaces."""
    return re.sub(r"(?m) $", "<space>", text.replace(case_id, "<id>")).split("\n")


def without(lines, pattern) -> list[str]:
    """The lines without those that match `pattern`, if there is one, and without those indented under them."""
    kept, dropping = [], None
    for line in lines:
        if dropping is not None and depth(line) > dropping:
            continue
        dropping = depth(line) if pattern and re.search(pattern, line) else None
        if dropping is None:
            kept.append(line)
    return kept


def is_aborted(lines) -> bool:
    return any(line.startswith(ABORTED) for line in lines)


def diff(answers, actual, origin, server) -> str:
    """The difference from the most similar of the expected answers."""
    diffs = (difflib.unified_diff(it, actual, origin, server, n=DIFF_CONTEXT_LINES, lineterm="") for it in answers)
    lines = min(map(list, diffs), key=len)
    if len(lines) > DIFF_LINES_MAX:
        lines = [*lines[:DIFF_LINES_MAX], f".. {len(lines) - DIFF_LINES_MAX} more lines"]
    return "\n".join(lines)


def show_common(complaints):
    """Prints the differing lines by the number of cases that have them, most frequent first."""
    cases = collections.Counter()
    for complaint in complaints:
        changed = {line for line in complaint.splitlines() if re.match(r"[-+] ", line)}
        cases.update({re.sub(r"\s+", " ", NAMES.sub("..", line)) for line in changed})
    show("\n".join(f"{count:4} cases  {line}" for line, count in cases.most_common(COMMON_LINES_MAX)))
