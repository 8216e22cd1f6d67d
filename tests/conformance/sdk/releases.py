"""Common code for the SDKs that run in two releases, the current one and one that is about two years old."""

import subprocess

from .batch import WITHOUT_CACHE, Batch

BATCH_SECONDS_MAX = 600


def batches(language, version, program, chosen):
    """A batch with and one without the workflow cache: starting a process costs more than most cases.

    `program LABEL` lists the cases, and `program LABEL ADDRESSES NONCE CASE..` runs them.
    """
    major, minor, _ = version.split(".")
    program = [*program, f"{language}-{major}.{minor}"]
    cases = subprocess.run(program, stdout=subprocess.PIPE, text=True, check=True).stdout.splitlines()
    for without_cache in (False, True):
        # In reverse, because the cases of the topics `workers` and `updates` wait longest.
        if names := [name for name in cases[::-1] if chosen(name) and name.endswith(WITHOUT_CACHE) == without_cache]:
            yield Batch(names, command_of(program, names), BATCH_SECONDS_MAX)


def command_of(program, names):
    return lambda addresses, nonce: [*program, ",".join(addresses), nonce, *names]
