"""Checks that the matrix has no empty cell, and no missing row."""

import pathlib
import re

from .columns import COLUMNS
from .rows import ROWS

NODE = pathlib.Path(__file__).resolve().parents[4] / "node"
ENGINE = NODE / "engine/src/workflow"
STATE = NODE / "state/src/workflow"
# The parts of a run that need no row here.
WITHOUT_ROW = {
    "claim": "Temporal has no slots; their rows are in the engine's scenarios",
    "external_payloads": "it only counts what is in the history",
    "resets": "it is the record of a column",
}


def gaps(recorded):
    parts = set(re.findall(r"#\[serde\(skip\)\]\s+pub (\w+):", (STATE / "execution.rs").read_text()))
    covered = {part for row in ROWS.values() for part in row.state} | WITHOUT_ROW.keys()
    yield from (f"Execution.{part} has no row in the matrix" for part in sorted(parts - covered))
    yield from (f"the matrix names Execution.{part}, which does not exist" for part in sorted(covered - parts))
    for name, row in ROWS.items():
        yield from (f"{name} has a reason for the unknown column {it}" for it in row.impossible.keys() - COLUMNS.keys())
        for column in COLUMNS:
            if f"differential/matrix.{name}-{column}" not in recorded and not row.impossible.get(column):
                yield f"{name}-{column} has neither a recorded script nor a reason why it cannot occur"
    # The scenarios match on their columns exhaustively. One column there stands for its variants here.
    scenarios = (ENGINE / "decide/scenarios/matrix.rs").read_text()
    of_scenarios = tuple(re.findall(r"\w+", re.search(r"const COLUMNS.*=([^;]*)", scenarios)[1].lower()))
    for column in COLUMNS:
        if not column.replace("_", "").startswith(of_scenarios):
            yield f"the engine's scenarios lack the column {column}"
