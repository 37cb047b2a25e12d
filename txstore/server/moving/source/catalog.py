"""Reads the source's tables and sequences, and decides which columns identify a row."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from psycopg.sql import Identifier

from txstore.server.moving.changes import SequenceValue, Table
from txstore.server.moving.errors import MoveError, SourceUnavailable
from txstore.server.moving.source.address import Connection, source_errors
from txstore.server.moving.source.names import NAME_PATTERN
from txstore.server.moving.source.owners import run_as_owner

USER_SCHEMAS = f"""SELECT oid, nspname, nspowner, nspacl FROM pg_namespace
    WHERE nspname !~ '^pg_' AND nspname <> 'information_schema' AND nspname !~ '{NAME_PATTERN}'"""
# CREATE EXTENSION makes the members of an extension, so a move leaves them out.
USER_RELATIONS = f"""SELECT class.*, schema.nspname, format('%I.%I', schema.nspname, class.relname) AS sql_name
    FROM pg_class class JOIN ({USER_SCHEMAS}) schema ON schema.oid = class.relnamespace
    WHERE NOT EXISTS (SELECT FROM pg_depend
                      WHERE classid = 'pg_class'::regclass AND objid = class.oid AND deptype = 'e')"""

# A key is the index that the stream identifies rows by, if that is usable. With REPLICA IDENTITY FULL the stream has
# all old values, so any usable index will do, and `publish` does not change the choice. A deferrable index is not
# usable, because it allows duplicates within a transaction. Neither is one with generated columns, which a Table lacks.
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
    WHERE indrelid = relation.oid AND position <= indnkeyatts
      AND indisunique AND indimmediate AND indisvalid AND indpred IS NULL AND indexprs IS NULL
    GROUP BY indexrelid, indisprimary, indisreplident
    HAVING bool_and(attnotnull AND attgenerated = '')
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
# A view reads all that the views below it read, and those too. So it comes after them if the count gives the order.
_POPULATED_VIEWS = f"""
WITH RECURSIVE views AS (SELECT oid, sql_name FROM ({USER_RELATIONS}) relation WHERE relkind = 'm' AND relispopulated),
reads (view, relation) AS (
    SELECT oid, oid FROM views
    UNION
    SELECT view, refobjid FROM reads
    JOIN pg_rewrite rule ON ev_class = relation AND ev_type = '1'
    JOIN pg_depend ON classid = 'pg_rewrite'::regclass AND objid = rule.oid AND refclassid = 'pg_class'::regclass)
SELECT sql_name FROM views JOIN reads ON view = oid GROUP BY sql_name ORDER BY count(*), sql_name"""
# A view's query and the functions that it calls expect the settings of the database, and not those of a mover.
_USUAL_SETTINGS = "; ".join(
    f"SET LOCAL {setting} TO DEFAULT"
    for setting in ("search_path", "TimeZone", "DateStyle", "IntervalStyle", "lc_monetary", "row_security")
)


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
def set_sequences(conn: Connection, values: Iterable[SequenceValue]) -> None:
    values = list(values)
    names = [Identifier(value.schema, value.name).as_string() for value in values]
    conn.execute(_SET_SEQUENCES, [names, [value.last_value for value in values], [value.is_called for value in values]])


@source_errors()
def populated_views(conn: Connection) -> list[str]:
    """Returns the SQL names of the materialized views that are populated, each after those that it reads."""
    return [view for (view,) in conn.execute(_POPULATED_VIEWS)]


def refresh_views(conn: Connection) -> None:
    """Refreshes the materialized views that are populated. It works behind the fence, and waits for their readers."""
    for view in populated_views(conn):
        try:
            with source_errors():
                conn.execute(f"{_USUAL_SETTINGS}; REFRESH MATERIALIZED VIEW {view}")
        except SourceUnavailable:
            raise
        except MoveError as error:
            raise MoveError(f"{view} was not refreshed, because {error}") from error
