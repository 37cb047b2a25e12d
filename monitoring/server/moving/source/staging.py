"""Writes the store's changes to the source: it copies them into a temporary table, and lets PostgreSQL apply them.

An *image* is the text of a whole row, such as `(1,"Ada")`. A change *loses* the old image of its row, and *gains* the
new one. The sum of the gains and losses of each image is the net effect of any number of commits, in whatever order
they are read. All lost rows are deleted before the gained ones are inserted, so rows can swap their unique values.

*Invariant*: no trigger of a user and no action of a foreign key runs, because the store has run them already. All other
code of a table runs as its owner (owners.py), who sees only the images of its own tables.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from enum import IntEnum
from typing import Any

import psycopg
from psycopg.sql import SQL, Composable, Identifier, Literal

from monitoring.server.backups.terminal import one_line
from monitoring.server.moving.changes import Table
from monitoring.server.moving.errors import Diverged, SchemaChanged
from monitoring.server.moving.source.address import Connection
from monitoring.server.moving.source.locks import write_fence_pass
from monitoring.server.moving.source.owners import run_as_owner

_BEGIN = """
SET LOCAL session_replication_role = replica;
SET LOCAL jit = off;
SET LOCAL work_mem = '32MB'"""
_HAS_IMAGES = "SELECT to_regclass('pg_temp.txstore_images') IS NOT NULL"
_CREATE_IMAGES = """
CREATE TEMPORARY TABLE txstore_all_images (table_oid oid, sign int, image text COLLATE "C") ON COMMIT DELETE ROWS;
CREATE INDEX ON pg_temp.txstore_all_images (table_oid);
CREATE TEMPORARY VIEW txstore_images WITH (security_barrier) AS SELECT * FROM pg_temp.txstore_all_images
    WHERE table_oid IN (SELECT oid FROM pg_class WHERE pg_has_role(relowner, 'USAGE')) WITH CHECK OPTION;
GRANT SELECT, INSERT, UPDATE ON pg_temp.txstore_images TO PUBLIC"""
# The functions of CHECKs, indexes and generated columns may rely on the database's usual search path. Users may be able
# to create objects there, so the statements below use only qualified functions, and operators that match exactly.
_USUAL_PATH = """
SELECT set_config('search_path', concat_ws(', ', 'pg_catalog', nullif(reset_val, ''), 'pg_temp'), true)
    FROM pg_settings WHERE name = 'search_path'"""
_COPY = "COPY pg_temp.txstore_all_images FROM STDIN"
# The store writes some values differently than PostgreSQL, so its images are first given PostgreSQL's spelling.
_LOSE_ALL = """
UPDATE pg_temp.txstore_images SET image = image::{table}::text WHERE table_oid = {oid}::oid;
INSERT INTO pg_temp.txstore_images SELECT {oid}, -1, ROW(target.*)::text FROM ONLY {table} AS target"""
# The rows that are older than a column all have the same value in it, so one of them tells whether that is right.
_SET_COLUMN = """UPDATE ONLY {table} SET {column} = {value}::{type}
    WHERE (SELECT {column}::text COLLATE "C" FROM ONLY {table} LIMIT 1) IS DISTINCT FROM {value}::{type}::text"""
_TYPE_OF = "SELECT format_type(atttypid, atttypmod) FROM pg_attribute WHERE attrelid = %s::oid AND attname = %s"
_NET = """SELECT image::{table} AS fields, pg_catalog.abs(pg_catalog.sum(sign)) AS copies FROM pg_temp.txstore_images
    WHERE table_oid = {oid}::oid GROUP BY image HAVING pg_catalog.sum(sign) * {sign} > 0"""
_DELETE = """WITH lost AS MATERIALIZED ({net}), deleted AS (DELETE FROM ONLY {table} AS target {which} RETURNING 1)
    SELECT (SELECT coalesce(pg_catalog.sum(copies), 0) FROM lost), (SELECT pg_catalog.count(*) FROM deleted)"""
_BY_KEY = "USING lost AS net WHERE {matches}"
# Texts are compared because some types have no equality, and others call 1.0 and 1.00 equal.
_BY_VALUES = """WHERE ctid = ANY(ARRAY(SELECT id FROM (
    SELECT present.ctid AS id, lost.copies, pg_catalog.row_number() OVER (PARTITION BY lost.image) AS number
    FROM ONLY {table} AS present JOIN (SELECT ROW({fields})::text COLLATE "C" AS image, copies FROM lost AS net) AS lost
        ON ROW({columns})::text COLLATE "C" = lost.image) AS candidates WHERE number <= copies))"""
_INSERT = """WITH gained AS MATERIALIZED ({net}) INSERT INTO {table} {columns} OVERRIDING SYSTEM VALUE
    SELECT {fields} FROM gained AS net, pg_catalog.generate_series(1::int8, copies)"""
# This finds how the table's unique indexes compare each column. A plain `=` might miss the operator of an extension.
_EQUALITIES = """
SELECT attname, oprnamespace::regnamespace::text, oprname, pg_catalog.format_type(opcintype, -1)
FROM pg_index CROSS JOIN pg_catalog.generate_series(0, indnkeyatts - 1) AS number
JOIN pg_attribute ON attrelid = indrelid AND attnum = indkey[number]
JOIN pg_opclass AS class ON class.oid = indclass[number]
JOIN pg_amop ON amopfamily = opcfamily AND amoplefttype = opcintype AND amoprighttype = opcintype AND amopstrategy = 3
JOIN pg_operator AS operator ON operator.oid = amopopr
WHERE indrelid = %s::oid AND indisunique AND indimmediate AND indpred IS NULL ORDER BY indisprimary"""
# These triggers fire in spite of session_replication_role. Those of the write fence let the mover pass.
_EAGER_TRIGGERS = """
SELECT tgrelid, tgname, CASE tgenabled WHEN 'A' THEN 'ALWAYS' ELSE 'REPLICA' END
FROM pg_trigger JOIN pg_proc AS routine ON routine.oid = tgfoid
WHERE tgrelid = ANY(%s::oid[]) AND tgenabled IN ('A', 'R') AND pronamespace <> %s::regnamespace::oid"""


class Sign(IntEnum):
    """Says whether a table loses or gains an image."""

    LOST = -1
    GAINED = 1


def image_of(values: Iterable[str | None]) -> str:
    """Returns the image of a row, given all its values in the order of the source's columns."""
    fields = ["" if value is None else '"' + value.replace("\\", "\\\\").replace('"', '""') + '"' for value in values]
    return f"({','.join(fields)})"


class Stage:
    """Collects the images of one transaction at the source, and applies them. Create it within that transaction.

    `name` is that of the move. The tables are materialized views if it is `for_views`. The methods raise psycopg's
    errors, and Diverged if a change does not fit.
    """

    def __init__(self, conn: Connection, name: str, for_views: bool = False) -> None:
        self._conn = conn
        self._name = name
        self._scratch_schema = name if for_views else ""
        self._signs: dict[Table, set[Sign]] = {}
        self._commands: dict[Table, list[Composable]] = {}  # these come before the images
        conn.execute(f"{write_fence_pass(name)}; {_BEGIN}")
        if conn.execute(_HAS_IMAGES).fetchone() == (False,):
            conn.execute(_CREATE_IMAGES)

    @property
    def tables(self) -> list[Table]:
        """The tables that have images."""
        return list(self._signs)

    def add(self, images: Iterable[tuple[Table, Sign, str]]) -> None:
        """Adds a page of images. It waits until the source has them, so that they cannot pile up in memory."""
        with _refusals("the store's database"), self._conn.cursor().copy(_COPY) as copy:
            for table, sign, image in images:
                self._signs.setdefault(table, set()).add(sign)
                copy.write_row((table.oid, sign.value, image))

    def lose_all(self, table: Table) -> None:
        """Makes the table lose all rows that it has now. Call it after adding all that it should have instead.

        The rows that it gains again stay untouched. Unlike TRUNCATE, this neither waits for readers nor disturbs them.
        """
        self._signs.setdefault(table, set()).add(Sign.LOST)
        with _refusals(str(table)):
            self._run(table, SQL(_LOSE_ALL).format(table=_name_of(table), oid=table.oid))

    def empty(self, table: Table) -> None:
        """Makes the table lose all rows that it has now. Unlike `lose_all`, it keeps none that it gains again."""
        self._commands.setdefault(table, []).append(SQL("DELETE FROM ONLY {}").format(_name_of(table)))

    def fill_column(self, table: Table, column: str, value: str) -> None:
        """Gives the table's present rows this value in a new column, if its default has given them another."""
        ((type,),) = self._conn.execute(_TYPE_OF, [table.oid, column])
        fields = {"table": _name_of(table), "column": Identifier(column), "value": value, "type": SQL(type)}
        self._commands.setdefault(table, []).append(SQL(_SET_COLUMN).format(**fields))

    def clear(self) -> None:
        """Forgets the images, so that the transaction can use another stage."""
        self._conn.execute("TRUNCATE pg_temp.txstore_all_images")

    def apply(self) -> None:
        by_oid = {table.oid: table for table in (*self._commands, *self._signs)}
        triggers = self._conn.execute(_EAGER_TRIGGERS, [list(by_oid), self._name]).fetchall()
        # Others never see a trigger disabled, because it is enabled again in the same transaction.
        for oid, trigger, _ in triggers:
            self._alter_trigger(by_oid[oid], trigger, "DISABLE")
        for table, commands in self._commands.items():
            with _refusals(str(table)):
                self._run(table, SQL("; ").join(commands))
        for table, signs in self._signs.items():
            with _refusals(str(table)):
                if Sign.LOST in signs:
                    self._delete(table)
                if Sign.GAINED in signs:
                    self._insert(table)
        for oid, trigger, mode in triggers:
            self._alter_trigger(by_oid[oid], trigger, f"ENABLE {mode}")

    def _run(self, table: Table, commands: Composable, query: Composable | None = None) -> list[tuple[Any, ...]]:
        """Runs the commands and then the query as the table's owner, and returns the query's rows."""
        script = f"{_USUAL_PATH}; {commands.as_string(self._conn)}"
        query_text = query.as_string(self._conn) if query else ""
        return run_as_owner(self._conn, table.oid, script, query_text, self._scratch_schema)

    def _alter_trigger(self, table: Table, trigger: str, action: str) -> None:
        statement = SQL("ALTER TABLE ONLY {} {} TRIGGER {}").format(_name_of(table), SQL(action), Identifier(trigger))
        self._conn.execute(statement)

    def _delete(self, table: Table) -> None:
        if table.key:
            which = SQL(_BY_KEY).format(matches=self._key_matches(table))
        else:
            columns = SQL(", ").join(Identifier("present", column) for column in table.columns)
            which = SQL(_BY_VALUES).format(table=_name_of(table), fields=_fields(table), columns=columns)
        # The planner has no statistics of the images. Without a key, a nested loop would read the table for each one.
        setting = SQL("SET LOCAL enable_nestloop = {}").format(bool(table.key))
        statement = SQL(_DELETE).format(net=_net(table, Sign.LOST), table=_name_of(table), which=which)
        ((lost, deleted),) = self._run(table, setting, statement)
        if deleted != lost:
            raise _diverged(f"the source lacks {lost - deleted} of the rows of {table} that the store has changed")

    def _key_matches(self, table: Table) -> Composable:
        equalities = {column: equality for column, *equality in self._conn.execute(_EQUALITIES, [table.oid])}
        if not equalities.keys() >= set(table.key):
            reason = f"the table {one_line(str(table))} has lost its key at the source"
            raise SchemaChanged(f"{reason}, so the source gets no more changes: create the key again")
        conditions = []
        for column in table.key:
            schema, operator, type = map(SQL, equalities[column])  # PostgreSQL has quoted these
            condition = SQL("target.{0}::{1} OPERATOR({2}.{3}) (net.fields).{0}::{1}")
            conditions.append(condition.format(Identifier(column), type, schema, operator))
        return SQL(" AND ").join(conditions)

    def _insert(self, table: Table) -> None:
        names = SQL(", ").join(map(Identifier, table.columns))
        columns = SQL("({})").format(names) if table.columns else SQL("")
        net = _net(table, Sign.GAINED)
        self._run(table, SQL(_INSERT).format(net=net, table=_name_of(table), columns=columns, fields=_fields(table)))


def _name_of(table: Table) -> Identifier:
    """Returns the name of the table, which is also that of the type of its rows."""
    return Identifier(table.schema, table.name)


def _net(table: Table, sign: Sign) -> Composable:
    """Returns the query for the rows that the table has lost or gained in the end, with their numbers of copies."""
    return SQL(_NET).format(table=_name_of(table), oid=table.oid, sign=Literal(sign.value))


def _fields(table: Table) -> Composable:
    return SQL(", ").join(SQL("(net.fields).{}").format(Identifier(column)) for column in table.columns)


@contextmanager
def _refusals(owner: str) -> Iterator[None]:
    """Raises Diverged if the source refuses a value or a row."""
    try:
        yield
    except (psycopg.IntegrityError, psycopg.DataError) as error:
        details = "; ".join(filter(None, [error.diag.message_primary, error.diag.message_detail]))
        raise _diverged(f"the source refuses a row of {owner} ({details:.500})") from error


def _diverged(reason: str) -> Diverged:
    advice = (
        "Correct that row or drop the source's constraint, and start the mover again. Or give up the way back with "
        "`txstore move finish`"
    )
    return Diverged(f"{one_line(reason)}. The source stays as it was before these changes. {advice}")
