"""Reads the source's tables and sequences, and decides which columns identify a row."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from psycopg.sql import Identifier

from monitoring.server.moving.changes import SequenceValue, Table
from monitoring.server.moving.source.address import Connection, source_errors
from monitoring.server.moving.source.names import NAME_PATTERN
from monitoring.server.moving.source.owners import run_as_owner

USER_SCHEMAS = f"""SELECT oid, nspname, nspowner, nspacl FROM pg_namespace
    WHERE nspname !~ '^pg_' AND nspname <> 'information_schema' AND nspname !~ '{NAME_PATTERN}'"""
# CREATE EXTENSION makes the members of an extension, so a move leaves them out.
USER_RELATIONS = f"""SELECT class.*, schema.nspname, format('%I.%I', schema.nspname, class.relname) AS sql_name
    FROM pg_class class JOIN ({USER_SCHEMAS}) schema ON schema.oid = class.relnamespace
    WHERE NOT EXISTS (SELECT FROM pg_depend
                      WHERE classid = 'pg_class'::regclass AND objid = class.oid AND deptype = 'e')"""

# A key is the index that the stream identifies rows by, if that is usable. With REPLICA IDENTITY FULL the stream has
# all old values, so any usable index will do, and `publish` does not change the choice. An index is not usable if:
# - it allows duplicates, as an invalid, a partial or a deferrable one does;
# - it has expressions or generated columns, which a Table lacks;
# - a column may have NULLs, as it still does under NOT NULL … NOT VALID;
# - it compares otherwise than the way back, which uses a B-tree's equality and the column's collation.
_TABLES = f"""
SELECT relation.oid, nspname, relname,
       ARRAY(SELECT attname::text FROM pg_attribute
             WHERE attrelid = relation.oid AND attnum > 0 AND NOT attisdropped AND attgenerated = '' ORDER BY attnum),
       coalesce(key.columns, '{{}}'),
       coalesce(relreplident = 'f' OR relreplident = 'd' AND key.indisprimary OR key.indisreplident, false)
FROM ({USER_RELATIONS}) relation
LEFT JOIN LATERAL (
    SELECT indisprimary, indisreplident, array_agg(attname::text ORDER BY position) AS columns
    FROM pg_index
    CROSS JOIN unnest(indkey::int2[]) WITH ORDINALITY AS part (number, position)
    JOIN pg_attribute ON attrelid = indrelid AND attnum = number
    LEFT JOIN pg_collation own ON own.oid = attcollation
    LEFT JOIN pg_constraint unchecked
        ON conrelid = indrelid AND contype = 'n' AND NOT convalidated AND conkey[1] = attnum
    WHERE indrelid = relation.oid AND position <= indnkeyatts
      AND indisunique AND indimmediate AND indisvalid AND NOT indisexclusion AND indpred IS NULL AND indexprs IS NULL
    GROUP BY indexrelid, indisprimary, indisreplident
    HAVING bool_and(attnotnull AND unchecked.oid IS NULL AND attgenerated = ''
                    AND (own.collisdeterministic IS NOT false OR indcollation[position - 1] = attcollation))
    ORDER BY indisreplident DESC, indisprimary DESC, indexrelid LIMIT 1
) key ON true
WHERE relkind = 'r' ORDER BY nspname, relname"""
_DATABASE_ID = """SELECT system_identifier || '/' || oid FROM pg_control_system(), pg_database
    WHERE datname = current_database()"""
_SIZES = f"""SELECT oid, greatest(reltuples::bigint, pg_stat_get_live_tuples(oid)),
                    coalesce(pg_table_size(oid), 0), coalesce(pg_indexes_size(oid), 0)
             FROM ({USER_RELATIONS}) relation WHERE relkind = 'r'"""
# This has a row for each owner: one of its sequences, and a query for the states of all. pg_sequences would hide the
# value of a sequence that was restarted and not yet called.
_SEQUENCE_QUERIES = f"""
SELECT min(oid), string_agg(format('SELECT %L, %L, last_value, is_called FROM %s', nspname, relname, sql_name),
                            ' UNION ALL ')
FROM ({USER_RELATIONS}) relation WHERE relkind = 'S' GROUP BY relowner"""
_SET_SEQUENCES = """SELECT setval(name::regclass, last_value, is_called)
    FROM unnest(%s::text[], %s::bigint[], %s::boolean[]) AS wanted (name, last_value, is_called)"""
# The store may have dropped a sequence, or widened its bounds, since the source last followed its schema.
_SET_FITTING_SEQUENCES = """SELECT setval(seqrelid, least(greatest(last_value, seqmin), seqmax), is_called)
    FROM unnest(%s::text[], %s::bigint[], %s::boolean[]) AS wanted (name, last_value, is_called)
    JOIN pg_sequence ON seqrelid = to_regclass(name)"""
# Each REFRESH writes the view's row in pg_class, even a concurrent one.
_MATERIALIZED_VIEWS = f"""
SELECT oid, nspname, relname,
       ARRAY(SELECT attname::text FROM pg_attribute
             WHERE attrelid = relation.oid AND attnum > 0 AND NOT attisdropped ORDER BY attnum),
       relispopulated, (SELECT xmin::text FROM pg_class WHERE oid = relation.oid) || ' ' || relfilenode
FROM ({USER_RELATIONS}) relation WHERE relkind = 'm' ORDER BY nspname, relname"""


class MaterializedView(NamedTuple):
    """A materialized view, which is read like a `table` without a key. Its `version` changes whenever its rows do."""

    table: Table
    is_populated: bool
    version: str


class TableSize(NamedTuple):
    """The estimated size of a table."""

    rows: int
    table_bytes: int
    index_bytes: int


@source_errors()
def database_id(conn: Connection) -> str:
    """Returns a text that tells this database from all others, except its standbys and copies of its files."""
    ((text,),) = conn.execute(_DATABASE_ID)
    return str(text)


def list_tables(conn: Connection) -> list[Table]:
    """Returns the ordinary tables of users, in the order of their names."""
    return [table for table, _ in _tables_with_identities(conn)]


def tables_without_identity(conn: Connection) -> list[Table]:
    """Returns the tables whose changed rows the stream could not identify. They need REPLICA IDENTITY FULL."""
    return [table for table, has_identity in _tables_with_identities(conn) if not has_identity]


@source_errors()
def _tables_with_identities(conn: Connection) -> list[tuple[Table, bool]]:
    return [
        (Table(oid, schema, name, tuple(columns), tuple(dict.fromkeys(key))), has_identity)
        for oid, schema, name, columns, key, has_identity in conn.execute(_TABLES)
    ]


@source_errors()
def table_sizes(conn: Connection) -> dict[int, TableSize]:
    """Returns the sizes by the tables' oids."""
    return {oid: TableSize(*size) for oid, *size in conn.execute(_SIZES)}


@source_errors()
def read_sequences(conn: Connection) -> list[SequenceValue]:
    """Returns the present state of all sequences. A sequence ignores snapshots."""
    queries = conn.execute(_SEQUENCE_QUERIES).fetchall()
    # The owner could put a view in the place of a sequence.
    states = [state for oid, query in queries for state in run_as_owner(conn, oid, query=query)]
    return [SequenceValue(*state) for state in sorted(states)]


@source_errors()
def set_sequences(conn: Connection, values: Iterable[SequenceValue], is_strict: bool = True) -> None:
    """Unless it `is_strict`, it skips a sequence that the source lacks, and keeps each value within its bounds."""
    values = list(values)
    names = [Identifier(value.schema, value.name).as_string() for value in values]
    params = [names, [value.last_value for value in values], [value.is_called for value in values]]
    conn.execute(_SET_SEQUENCES if is_strict else _SET_FITTING_SEQUENCES, params)


@source_errors()
def materialized_views(conn: Connection) -> list[MaterializedView]:
    return [
        MaterializedView(Table(oid, schema, name, tuple(columns), ()), is_populated, version)
        for oid, schema, name, columns, is_populated, version in conn.execute(_MATERIALIZED_VIEWS)
    ]
