"""The list of topics that the programs of every SDK cover, and the check that they do."""

import pathlib
import re

import pytest

DIRECTORY = pathlib.Path(__file__).parent
LIST = DIRECTORY / "topics.txt"
PROGRAMS = {
    "python": ("programs", ".py"),
    "typescript": ("typescript/programs", ".js"),
    "rust": ("rust/src/programs", ".rs"),
    "go": ("go/programs", ".go"),
    "java": ("java/programs", ".java"),
}


@pytest.mark.parametrize("language", PROGRAMS)
def test_every_topic_has_a_program(language):
    topics, exceptions = read()
    directory, suffix = PROGRAMS[language]
    there = {snake_case(file.stem) for file in (DIRECTORY / directory).glob(f"*{suffix}")} - {"__init__"}
    excused = exceptions.get(language, set())

    assert there | excused == topics
    assert not there & excused, "these have a program now: remove their exceptions"


def snake_case(name: str) -> str:
    return re.sub(r"\B(?=[A-Z])", "_", name).lower()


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
