"""Computes with the state of a sequence, and writes the SQL for the row that keeps it.

A sequence is stored like a table with one row, whose key is the sequence's id. That row is created on first use. It has
what PostgreSQL keeps: the last value, and whether it was given out. So it stays valid when the sequence is altered.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache

import msgspec

from nodes.sql.binding import KeyLocator, placeholders
from nodes.sql.fragments import Fragment
from nodes.sql.locks import Lock, LockMode
from nodes.sql.schema import BIGINT, ColumnDef, SequenceDef, SequenceState, TableDef
from nodes.sql.shard_map import ShardMap

# Despite its name, the key column "one" holds the sequence's id.
COLUMNS = tuple([ColumnDef(name, BIGINT, True) for name in ("one", "last_value", "is_called")])


class SequenceUpdate(msgspec.Struct, frozen=True):
    """Changes the row of a sequence if the `condition` holds. The `values` are the parameters from `?2` on."""

    assignments: str
    values: list[int]
    condition: str = "1"


def definition_of(sequence: TableDef) -> SequenceDef:
    assert isinstance(sequence.detail, SequenceDef), "the entry is a sequence"
    return sequence.detail


def initial(sequence: TableDef) -> SequenceState:
    """Returns the state that the sequence has until its row exists."""
    return SequenceState(definition_of(sequence).first, definition_of(sequence).is_called)


def after(sequence: TableDef, state: SequenceState, count: int) -> SequenceState:
    """Returns the state after `count` more values, or after as many as are left."""
    increment = definition_of(sequence).increment
    # Unless the last value has been given out, the first of the values takes no step.
    steps = min(count - 1 + state.is_called, (_end(sequence) - state.last_value) // increment)
    return SequenceState(state.last_value + increment * max(steps, 0), True) if count else state


def arbitrary_value(sequence: TableDef, fraction: float = 0.0) -> int:
    """Returns a value that rows are unlikely to have. Each `fraction` from 0 to 1 gives another one.

    A trial run starts the sequence there, to learn how many real values a statement needs.
    """
    definition = definition_of(sequence)
    span = definition.max_value - definition.min_value
    # The values lie between four and five sevenths of the range.
    return definition.min_value + span * 5 // 7 - int(span // 7 * fraction)


def distance(sequence: TableDef, start: SequenceState, end: SequenceState) -> int:
    """Returns the number of values between two states."""
    return (end.last_value - start.last_value) // definition_of(sequence).increment + end.is_called - start.is_called


def is_ahead(sequence: TableDef, state: SequenceState, other: SequenceState) -> bool:
    """Returns whether `state` has come further than `other`, in the direction in which the sequence counts."""
    increment = definition_of(sequence).increment
    return (state.last_value * increment, state.is_called) > (other.last_value * increment, other.is_called)


def _end(sequence: TableDef) -> int:
    """Returns the limit towards which the sequence counts."""
    definition = definition_of(sequence)
    return definition.max_value if definition.increment > 0 else definition.min_value


# -- the row


def to_row(state: SequenceState) -> list[int]:
    """Returns the values of the columns after the key."""
    return [state.last_value, int(state.is_called)]


def from_row(row: Sequence[int]) -> SequenceState:
    """Reverses `to_row`.

    The history of a sequence that was dropped just before the upgrade from 0.4.0 may have only its next value.
    """
    return SequenceState(row[0], len(row) > 1 and bool(row[1]))


def update_to_advance(sequence: TableDef, count: int) -> SequenceUpdate:
    """Returns the update that does to the row what `after` computes. ?2 is the count, ?3 the increment and ?4 the
    limit.
    """
    increment = definition_of(sequence).increment
    # If `?4 - last_value` overflows, SQLite computes it as a large float, and `min` takes the count.
    steps = "max(0, min(?2 - 1 + is_called, (?4 - last_value) / ?3))"
    assignments = f"last_value = last_value + ?3 * {steps}, is_called = 1"
    return SequenceUpdate(assignments, [count, increment, _end(sequence)], "?2 > 0")


def update_to_set(sequence: TableDef, state: SequenceState, only_ahead: bool) -> SequenceUpdate:
    """Returns the update that gives the row this state. With `only_ahead`, it never moves the sequence back."""
    behind = "<" if definition_of(sequence).increment > 0 else ">"
    condition = f"last_value {behind} ?2 OR last_value = ?2 AND NOT is_called" if only_ahead else "1"
    return SequenceUpdate("last_value = ?2, is_called = ?3", to_row(state), condition)


def shard_of(sequence: TableDef, shards: ShardMap) -> str:
    """Returns the name of the shard that has the sequence's row."""
    return f"s{_locator_of(sequence).locate([sequence.id], shards)[1]}"


@lru_cache(maxsize=2_048)
def _locator_of(sequence: TableDef) -> KeyLocator:
    return KeyLocator(sequence, (0,), 1)


def locks_of(sequence: TableDef) -> list[Lock]:
    """Returns the locks for writing the sequence's row."""
    keys = _locator_of(sequence)
    return keys.locks(Lock(sequence.id, b"", LockMode.IX), keys.path([sequence.id]), LockMode.IX, LockMode.X)


def fragments_of(sequence: TableDef, update: SequenceUpdate) -> list[Fragment]:
    """Returns three fragments, which create the row if it is missing, read it, and then update it."""
    name = sequence.physical
    tables = [(sequence.id, sequence.version)]
    locks = locks_of(sequence)
    columns = ", ".join([column.sql for column in sequence.columns[1:]])
    row = [sequence.id, *to_row(initial(sequence))]
    params_sql = placeholders(len(row), 1, 0)[1:-1]
    create = f'INSERT INTO {name} ("one", {columns}) SELECT {params_sql} WHERE NOT EXISTS (SELECT 1 FROM {name})'
    head = f"UPDATE {name} SET {update.assignments}"
    sql = f'{head} WHERE "one" = ?1 AND ({update.condition})'
    values = [sequence.id, *update.values]
    return [
        Fragment(0, create, row, tables, locks, writes=True, point=True),
        Fragment(0, f"SELECT {columns} FROM {name}", [], tables, locks, writes=False, point=True),
        Fragment(0, sql, values, tables, locks, writes=True, point=True, condition=(len(head), len(sql))),
    ]
