"""Runs the store's schema changes at the source, within a transaction of the way back.

The source's table `replacements` has the texts that run in place of some statements. One that is done gets an empty
text there, so it never runs twice. An operator can add a text for a statement on which the source fails.

*Invariant*: each statement runs as its own role, and can leave nothing behind in the mover's session (owners.py).
"""

from __future__ import annotations

import psycopg
from psycopg.sql import SQL, Identifier

from monitoring.server.backups.terminal import one_line
from monitoring.server.moving.changes import Table
from monitoring.server.moving.errors import Blocked, SchemaChanged, SourceUnavailable
from monitoring.server.moving.source import write_fence
from monitoring.server.moving.source.address import Connection, move_error
from monitoring.server.moving.source.catalog import materialized_views
from monitoring.server.moving.source.locks import write_fence_pass
from monitoring.server.moving.source.owners import run_as, run_as_owner
from txstore.protocol.schema_log import LoggedStatement

_CREATE_REPLACEMENTS = "CREATE TABLE IF NOT EXISTS {name}.replacements (id text PRIMARY KEY, sql text NOT NULL)"
_MARK_AS_DONE = "INSERT INTO {name}.replacements SELECT unnest(%s::text[]), '' ON CONFLICT (id) DO UPDATE SET sql = ''"
_REPLACEMENTS = "SELECT id, sql FROM {name}.replacements WHERE id = ANY(%s)"
_FIND_TABLE = "SELECT to_regclass(quote_ident(%s) || '.' || quote_ident(%s))::oid"
# The store names a view as for the search path "public".
_FIND_VIEW = """SELECT to_regclass(CASE cardinality(parse_ident(%(view)s)) WHEN 1 THEN 'public.' ELSE '' END
    || %(view)s)::oid"""
_UNPOPULATED_VIEW = "SELECT oid::regclass::text FROM pg_class WHERE oid = %s::oid AND NOT relispopulated"
# A view's query and the functions that it calls expect the settings of the database, and not those of a mover.
_USUAL_SETTINGS = "; ".join(
    f"SET LOCAL {setting} TO DEFAULT"
    for setting in ("search_path", "TimeZone", "DateStyle", "IntervalStyle", "lc_monetary", "row_security")
)


class StatementFailed(SchemaChanged):
    """The source has failed on a statement of the store. `table` is the oid of the one that it has named, or 0."""

    def __init__(self, message: str, table: int) -> None:
        super().__init__(message)
        self.table = table


def prepare(conn: Connection, name: str) -> None:
    """Readies the source of the move `name` for schema changes."""
    with conn.transaction():
        conn.execute(f"{write_fence_pass(name)}; {_CREATE_REPLACEMENTS.format(name=name)}")
        # A table whose deletions are published could not lose its primary key.
        if conn.execute("SELECT FROM pg_publication WHERE pubname = %s AND pubdelete", [name]).rowcount:
            conn.execute(f"ALTER PUBLICATION {name} SET (publish = '')")


class Migrator:
    """Runs the `statements`, which are given by their ids, for the move `name`.

    The methods raise StatementFailed, or psycopg's errors.
    """

    def __init__(self, conn: Connection, name: str, statements: dict[str, LoggedStatement]) -> None:
        self._conn = conn
        self._name = name
        self._statements = statements
        self._views: dict[int, bool] = {}  # whether the source has populated them, by the oids of the filled ones

    @property
    def changes_schema(self) -> bool:
        return not all(statement.view for statement in self._statements.values())

    def has_work(self) -> bool:
        return bool(self._texts())

    def run(self) -> None:
        """Runs all statements in the open transaction, and extends the write fence to the new tables."""
        self._conn.execute(write_fence_pass(self._name))
        self._views = {}
        for id, sql in self._texts().items():
            if view := self._statements[id].view:
                ((oid,),) = self._conn.execute(_FIND_VIEW, {"view": view})
                self._views[oid] = self._populate(oid)
            else:
                self._run(id, sql)
        self._mark_as_done(list(self._statements))
        write_fence.extend_write_fence(self._conn, self._name)

    def filled_views(self) -> list[Table]:
        """Returns the materialized views that need the store's rows. Call it once the tables have theirs."""
        for oid in [oid for oid, is_populated in self._views.items() if not is_populated]:
            self._populate(oid)
        views = materialized_views(self._conn) if self._views else []
        return [view.table for view in views if view.is_populated and view.table.oid in self._views]

    def _populate(self, oid: int) -> bool:
        """Makes a view readable, which only a run of its query can. Returns False if that fails.

        Such a view must not hold up the tables, and `verify` reports it.
        """
        for (view,) in self._conn.execute(_UNPOPULATED_VIEW, [oid]).fetchall():
            try:
                with self._conn.transaction():
                    run_as_owner(self._conn, oid, f"{_USUAL_SETTINGS}; REFRESH MATERIALIZED VIEW {view}")
            except psycopg.DatabaseError as error:
                if _is_passing(error):
                    raise
                return False
        return True

    def commit_labels(self) -> bool:
        """Adds the new labels of enums in a transaction of their own, and returns whether there were any.

        PostgreSQL lets no transaction use a label that it has added.
        """
        texts = self._texts()
        enums = {self._statements[id].enum for id, sql in texts.items() if sql.lstrip().lower().startswith("alter")}
        ids = [id for id in texts if self._statements[id].enum in enums - {""}]
        with self._conn.transaction():
            self._conn.execute(write_fence_pass(self._name))
            for id in ids:
                self._run(id, texts[id])
            self._mark_as_done(ids)
        return bool(ids)

    def _mark_as_done(self, ids: list[str]) -> None:
        self._conn.execute(_MARK_AS_DONE.format(name=self._name), [ids])

    def _texts(self) -> dict[str, str]:
        """Returns the texts that are to run, by their ids."""
        rows = self._conn.execute(_REPLACEMENTS.format(name=self._name), [list(self._statements)])
        replacements: dict[str, str] = dict(rows.fetchall())
        return {id: sql for id, statement in self._statements.items() if (sql := replacements.get(id, statement.sql))}

    def _run(self, id: str, sql: str) -> None:
        statement = self._statements[id]
        # The store has checked the bodies of functions, unless its client has asked it not to.
        settings = {**statement.settings, "check_function_bodies": "off"}
        steps = [SQL("SELECT pg_catalog.set_config({}, {}, true)").format(*item) for item in settings.items()]
        try:
            with self._conn.transaction():
                run_as(self._conn, statement.role, f"{SQL('; ').join(steps).as_string(self._conn)}; {sql}")
        except psycopg.Error as error:
            if _is_passing(error) or isinstance(error, psycopg.errors.UnsafeNewEnumValueUsage):
                raise
            raise self._failure(id, sql, error) from error

    def _failure(self, id: str, sql: str, error: psycopg.Error) -> StatementFailed:
        diag = error.diag
        ((table,),) = self._conn.execute(_FIND_TABLE, [diag.schema_name, diag.table_name])
        reason = "; ".join(filter(None, [diag.message_primary, diag.message_detail]))
        role = Identifier(self._statements[id].role).as_string()
        message = (
            f"the source cannot run `{' '.join(sql.split()):.500}` as {role} ({reason:.500}), so it stays as it was "
            "before that transaction. Remove the cause there, and start the mover again. To run another statement in "
            f"its place, or none, first run there: INSERT INTO {self._name}.replacements VALUES ('{id}', '')"
        )
        return StatementFailed(one_line(message), table or 0)


def _is_passing(error: psycopg.Error) -> bool:
    return isinstance(move_error(error), SourceUnavailable | Blocked)
