"""The scripts of the feature matrix, one for each cell: `matrix.ROW-COLUMN`."""

import contextlib
import functools
import itertools

from ..case import SCRIPTS, Script
from ..matrix.cell import Cell
from ..matrix.columns import COLUMNS
from ..matrix.rows import ROWS


def run(row, column, t):
    c = Cell(t, column, has_activities="activities" in ROWS[row].state)
    with contextlib.closing(c), contextlib.closing(ROWS[row].function(c)) as item:
        operation = COLUMNS[column](c)
        for part in (operation, item, operation, item, operation):
            next(part, None)
        if c.last_command:
            c.work()
            if c.open():
                c.step(c.last_command)
        next(item, None)
        c.record_histories()


for row, column in itertools.product(ROWS, COLUMNS):
    if column not in ROWS[row].impossible:
        name, function = f"differential/matrix.{row}-{column}", functools.partial(run, row, column)
        SCRIPTS.append(Script(name, COLUMNS[column].__doc__, function, seconds=1.0, settings="usual", heavy=False))
