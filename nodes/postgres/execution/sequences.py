"""Gives the embedded database's sequences their states before a run, and reads them back after it."""

from __future__ import annotations

from nodes.postgres.catalog.database import EmbeddedDatabase
from nodes.postgres.client.connection import cells
from nodes.postgres.client.prepared import Command, script_of
from nodes.sql.schema import SequenceState, TableDef
from nodes.sql.sequences import definition_of
from txstore.protocol.quoting import quote_literal


def set_sequences_sql(sequences: list[TableDef], states: list[SequenceState]) -> str:
    """Returns the statements that give the sequences these states, and mark all sequences as unused."""
    # DISCARD SEQUENCES at the end makes `read_sequences` see only the values that are drawn afterwards.
    return script_of([*set_sequences_commands(sequences, states), Command("DISCARD SEQUENCES")])


def set_sequences_commands(sequences: list[TableDef], states: list[SequenceState]) -> list[Command]:
    commands = []
    for sequence, state in zip(sequences, states, strict=True):
        definition = definition_of(sequence)
        # A stored value may be out of range, because version 0.3.0 did not check it against new limits.
        clamped = min(max(state.last_value, definition.min_value), definition.max_value)
        values = sequence.sql_name, str(clamped), str(state.is_called)
        commands.append(Command("SELECT pg_catalog.setval($1, $2, $3)", values))
    return commands


def read_sequences(database: EmbeddedDatabase, sequences: list[TableDef]) -> list[SequenceState | None]:
    """Returns the state of each sequence. None stands for one that is marked as called, and has given out no value
    since its `set_sequences_sql`.
    """
    (result,) = database.connection.fetch([sequences_query(sequences)])
    return [SequenceState(int(last), is_called == b"t") if last else None for last, is_called in cells(result)]


def sequences_query(sequences: list[TableDef]) -> Command:
    state = "SELECT CASE WHEN is_called THEN txstore_last_value({0}) ELSE last_value END, is_called"
    state += " FROM pg_get_sequence_data({0})"
    return Command(" UNION ALL ".join(state.format(quote_literal(sequence.sql_name)) for sequence in sequences))
