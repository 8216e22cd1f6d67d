"""The list of topics that the programs of every SDK cover, and the check that they do."""

import pathlib
import re

from harness.report import Result

DIRECTORY = pathlib.Path(__file__).parent
LIST = DIRECTORY / "topics.txt"
PROGRAMS = {
    "python": ("programs", ".py"),
    "typescript": ("typescript/programs", ".js"),
    "rust": ("rust/src/programs", ".rs"),
    "go": ("go/programs", ".go"),
    "java": ("java/programs", ".java"),
}


def check():
    """A case for each language: it must have a program for each topic, and none for an unlisted topic."""
    topics, exceptions = read()
    for language, (directory, suffix) in PROGRAMS.items():
        there = {snake_case(file.stem) for file in (DIRECTORY / directory).glob(f"*{suffix}")} - {"__init__"}
        excused = exceptions.get(language, set())
        complaints = [f"no program: {name}" for name in sorted(topics - there - excused)]
        complaints += [f"has a program now, remove its exception: {name}" for name in sorted(there & excused)]
        complaints += [f"not in the list: {name}" for name in sorted((there | excused) - topics)]
        yield Result(f"sdk/topics.{language}", 0.0, "\n".join(complaints))


def snake_case(name: str) -> str:
    return re.sub(r"\B(?=[A-Z])", "_", name).lower()


def of(case: str) -> str:
    """The topic in the name of a case, which is `SDK/TOPIC.CASE`."""
    return case.partition("/")[2].partition(".")[0]


def read():
    topics, exceptions = set(), {}
    for line in LIST.read_text().splitlines():
        words = line.split()
        if not words or line.startswith("#"):
            continue
        if line.startswith("."):
            exceptions.setdefault(words[0][1:], set()).add(words[1])
        else:
            topics.add(words[0])
    return topics, exceptions
