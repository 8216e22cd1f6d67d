"""Every command of the CLI has a scenario that ran it with success, or a line in `without_scenario.txt` that says why
not.

The commands are those that the CLI itself names, from `temporal --help` down, so that a new version of it with a new
command fails the suite until it is reviewed.
"""

import concurrent.futures
import pathlib
import re
import shlex
import subprocess

from harness import servers

TABLE = pathlib.Path(__file__).parent / "without_scenario.txt"
JOBS_MAX = 4


def check(succeeded):
    """`succeeded` are the command lines that scenarios ran on the server under test with exit code 0."""
    there = every_command()
    shown = {command_of(line, there) for line in succeeded}
    excused = without_scenario()
    complaints = [f"has no scenario: {c}" for c in sorted(there - shown - excused.keys())]
    complaints += [f"has a scenario now, remove its line from {TABLE.name}: {c}" for c in sorted(shown & excused.keys())]
    complaints += [f"is in {TABLE.name}, but is not a command: {c}" for c in sorted(excused.keys() - there)]
    complaints += [f"has no reason in {TABLE.name}: {c}" for c, reason in sorted(excused.items()) if not reason]
    assert not complaints, "\n".join(complaints)


def without_scenario() -> dict[str, str]:
    """Maps each command in `without_scenario.txt` to its reason; a colon separates the two."""
    lines = (line.strip() for line in TABLE.read_text().splitlines())
    pairs = (line.partition(":") for line in lines if line and not line.startswith("#"))
    return {command.strip(): reason.strip() for command, _, reason in pairs}


def command_of(line, commands) -> str:
    """The command that a command line runs, by longest prefix match."""
    words = shlex.split(line)
    for count in range(len(words), 0, -1):
        if " ".join(words[:count]) in commands:
            return " ".join(words[:count])
    return line


def every_command() -> set[str]:
    """All runnable commands, including those that also have subcommands."""
    found, names = set(), [""]
    with concurrent.futures.ThreadPoolExecutor(JOBS_MAX) as executor:
        while names:
            below = []
            for name, (runs, children) in zip(names, executor.map(described, names)):
                if runs and name:
                    found.add(name)
                below += [f"{name} {child}".strip() for child in children]
            names = below
    return found


def described(name):
    """Whether a command is runnable, and its subcommands."""
    command = [servers.temporal_cli(), *name.split(), "--help"]
    text = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True).stdout
    runs = any(not line.endswith("[command]") for line in section(text, "Usage"))
    return runs, [line.split()[0] for line in section(text, "Available Commands")]


def section(text, title):
    """The lines of a section of a help text, which are indented and may have empty ones between them."""
    found = re.search(rf"^{title}:\n((?:(?:  .*)?\n)*)", text, re.MULTILINE)
    return [line for line in found[1].splitlines() if line] if found else []
