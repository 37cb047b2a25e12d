"""The SQL for the row of a sequence agrees with what the gateway computes."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from itertools import product

import pytest
from msgspec.structs import replace

from nodes.sql import sequences
from nodes.sql.ddl.introspection import PgObject, entry
from nodes.sql.schema import SequenceDef, SequenceState, TableDef
from nodes.sql.sequences import SequenceUpdate


def updated(sequence: TableDef, state: SequenceState, update: SequenceUpdate) -> SequenceState:
    with closing(sqlite3.connect(":memory:")) as engine:
        engine.execute(f"CREATE TABLE s ({', '.join(each.sql for each in sequence.columns)})")
        engine.execute(f"INSERT INTO s VALUES {(1, *sequences.to_row(state))}")
        engine.execute(f"UPDATE s SET {update.assignments} WHERE {update.condition}", [1, *update.values])
        return sequences.from_row(engine.execute("SELECT * FROM s").fetchone()[1:])


@pytest.mark.parametrize("end", [9, 2**63 - 1])
def test_a_row_advances_to_the_end_of_its_sequence_and_is_not_set_back(end):
    for sign, is_called, count in product((1, -1), (False, True), (0, 1, 2, 50)):
        sequence = replace(entry(PgObject(), SequenceDef(-3 * sign, 2 * sign, -end, end, 1)), columns=sequences.COLUMNS)
        start = SequenceState(-3 * sign, is_called)
        later = sequences.after(sequence, start, count)
        assert updated(sequence, start, sequences.update_to_advance(sequence, count)) == later
        assert updated(sequence, start, sequences.update_to_set(sequence, later, only_ahead=True)) == later
        assert updated(sequence, later, sequences.update_to_set(sequence, start, only_ahead=True)) == later
        assert updated(sequence, later, sequences.update_to_set(sequence, start, only_ahead=False)) == start
