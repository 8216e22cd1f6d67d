"""Finds the scripts, and runs one on a server."""

import importlib
import pkgutil
import traceback

from harness import servers
from harness.comparison import ABORTED

from . import lowered, matrix, opted_in, scripts
from .case import SCRIPTS, Case

# The directories of the lines that an aborted transcript names.
SOURCES = (*scripts.__path__, *matrix.__path__)
SETTINGS = {
    "usual": servers.OLDER_DEFAULTS | servers.SWITCHED_ON,
    "default": servers.OLDER_DEFAULTS,
    "lowered": servers.OLDER_DEFAULTS | servers.SWITCHED_ON | lowered.SETTINGS,
    "opted in": servers.SWITCHED_ON | opted_in.SETTINGS,
}


def all_scripts():
    for module in pkgutil.iter_modules(scripts.__path__):
        importlib.import_module(f"{scripts.__name__}.{module.name}")
    return SCRIPTS


def transcript(script, connection, nonce, options) -> list[str]:
    return play(script, Case(script.name, connection, nonce, options.timeout_scale))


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
