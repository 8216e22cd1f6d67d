"""The interface to an SDK: processes that run cases and report each with a line of JSON."""

import dataclasses
import json
import os

# The suffix of a case that runs without the SDK's workflow cache.
WITHOUT_CACHE = " without cache"


@dataclasses.dataclass
class Batch:
    """One process. A case that it does not report has failed, with the process's other output as the reason."""

    names: list[str]
    # Called with the addresses of the nodes and a nonce that makes the ids of this run unique.
    command: object
    seconds: float
    env: dict = dataclasses.field(default_factory=os.environ.copy)


def parsed(line):
    """The result of a case, if the line is one."""
    try:
        value = json.loads(line)
    except ValueError:
        return None
    return value if isinstance(value, dict) and "case" in value else None
