"""Runs statements at the source as the owner of a table, so that the owner's code never has the mover's rights.

Any query of a table can run such code, because the planner computes the constants in its indexes. A write also runs its
CHECKs, casts and generated columns. SET ROLE would not help, since the code could reset it. SECURITY DEFINER would let
it leave a setting, a cursor or a deferred trigger behind for the mover. PostgreSQL prevents all that in a
*security-restricted operation*, which is how ANALYZE computes the condition of a partial index as its table's owner.

So each owner gets a *runner*: a temporary table with one row, and an index whose condition runs the statements. These
go in through settings, and their rows come back as notices.

PostgreSQL lets statements write a materialized view only while a REFRESH … CONCURRENTLY applies its differences. So for
such statements, the runner is in turn analysed by the condition of an index on a scratch view that is being refreshed.

*Invariant*: the mover itself uses the tables of users only in ways that plan no query, such as LOCK and COPY.
"""

from __future__ import annotations

import json
from typing import Any

from psycopg.errors import Diagnostic
from psycopg.sql import SQL, Composed, Identifier

from monitoring.server.moving.errors import MoveError, SourceUnavailable
from monitoring.server.moving.source.address import Connection
from monitoring.server.moving.source.names import NAME_PATTERN

# These are the sqlstates of the notices.
_ROW = "TXM01"
_DONE = "TXM02"

_FIND_OWNER = "SELECT pg_get_userbyid(relowner) FROM pg_class WHERE oid = %s"
_FIND_RUNNER = """
SELECT 'txstore_runner_' || role.oid, EXISTS (
    SELECT FROM pg_class WHERE relnamespace = pg_my_temp_schema()
        AND (relname, relowner) = ('txstore_runner_' || role.oid, role.oid))
FROM pg_roles AS role WHERE rolname = %s"""
# The first statement passes the write fence, which would refuse the GRANT. An index needs a function that claims to be
# IMMUTABLE, and only one that does not may write. REASSIGN OWNED may have given an earlier runner away.
_CREATE_RUNNER = f"""
SELECT set_config('txstore.mover', nspname, true) FROM pg_namespace
    WHERE nspname ~ '{NAME_PATTERN}' AND pg_has_role(nspowner, 'MEMBER');
SET LOCAL txstore.owner = '';
CREATE OR REPLACE FUNCTION pg_temp.txstore_run() RETURNS bool LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    commands text := current_setting('txstore.commands', true);
    query text := current_setting('txstore.query', true);
    result record;
BEGIN
    IF current_user = current_setting('txstore.owner') THEN
        IF commands <> '' THEN EXECUTE commands; END IF;
        IF query <> '' THEN
            FOR result IN EXECUTE query LOOP
                RAISE INFO SQLSTATE '{_ROW}' USING MESSAGE = pg_catalog.row_to_json(result);
            END LOOP;
        END IF;
        RAISE INFO SQLSTATE '{_DONE}';
    END IF;
    RETURN false;
END $$;
CREATE OR REPLACE FUNCTION pg_temp.txstore_condition(bool) RETURNS bool IMMUTABLE LANGUAGE plpgsql
    AS 'BEGIN RETURN pg_temp.txstore_run(); END';
GRANT EXECUTE ON FUNCTION pg_temp.txstore_run(), pg_temp.txstore_condition(bool) TO PUBLIC;
DROP TABLE IF EXISTS {{runner}};
CREATE TABLE {{runner}} AS SELECT true AS flag;
CREATE INDEX ON {{runner}} (flag) WHERE pg_temp.txstore_condition(flag);
ALTER TABLE {{runner}} ALTER flag SET STATISTICS 0, OWNER TO {{owner}}"""
_RUN = """SET LOCAL txstore.owner = {owner}; SET LOCAL txstore.commands = {commands}; SET LOCAL txstore.query = {query};
    {start}"""
_WITHIN_REFRESH = """
CREATE OR REPLACE FUNCTION pg_temp.txstore_start() RETURNS bool LANGUAGE plpgsql
    AS $$ BEGIN EXECUTE pg_catalog.current_setting('txstore.start'); RETURN false; END $$;
CREATE OR REPLACE FUNCTION pg_temp.txstore_starting(bool) RETURNS bool IMMUTABLE LANGUAGE plpgsql
    AS 'BEGIN RETURN pg_temp.txstore_start(); END';
SET LOCAL txstore.start = '';
CREATE MATERIALIZED VIEW {scratch} AS SELECT true AS flag WHERE pg_catalog.current_setting('txstore.start') <> '';
CREATE UNIQUE INDEX ON {scratch} (flag);
CREATE INDEX ON {scratch} (flag) WHERE pg_temp.txstore_starting(flag);
SET LOCAL txstore.start = {start};
REFRESH MATERIALIZED VIEW CONCURRENTLY {scratch};
DROP MATERIALIZED VIEW {scratch}"""


def owner_sql(conn: Connection, relation: int, commands: str) -> Composed:
    """Returns the statements that run the `commands` as the owner of the relation with this oid.
    Send them through `conn`, in one message.
    """
    return _role_sql(conn, _owner_of(conn, relation), commands, query="")


def _owner_of(conn: Connection, relation: int) -> str:
    for (owner,) in conn.execute(_FIND_OWNER, [relation]):
        return str(owner)
    raise SourceUnavailable("a table or a sequence was dropped at the source meanwhile")


def _role_sql(conn: Connection, role: str, commands: str, query: str, scratch_schema: str = "") -> Composed:
    row = conn.execute(_FIND_RUNNER, [role]).fetchone()
    if row is None:
        raise MoveError(f"the source has no role {Identifier(role).as_string()} any more: create it again")
    runner_name, has_runner = row
    runner = Identifier("pg_temp", runner_name)
    if not has_runner:
        conn.execute(SQL(_CREATE_RUNNER).format(runner=runner, owner=Identifier(role)))
    start = SQL("ANALYZE {}").format(runner)
    if scratch_schema:
        start = SQL(_WITHIN_REFRESH).format(scratch=Identifier(scratch_schema, "scratch"), start=start.as_string(conn))
    return SQL(_RUN).format(owner=role, commands=commands, query=query, start=start)


def run_as_owner(
    conn: Connection, relation: int, commands: str = "", query: str = "", scratch_schema: str = ""
) -> list[tuple[Any, ...]]:
    """Works like `run_as`, for the owner of the relation with this oid."""
    return run_as(conn, _owner_of(conn, relation), commands, query, scratch_schema)


def run_as(
    conn: Connection, role: str, commands: str = "", query: str = "", scratch_schema: str = ""
) -> list[tuple[Any, ...]]:
    """Runs the `commands` and then the `query` as the role with this name. Raises psycopg's errors.

    Returns the query's rows, with their values as in JSON. Settings that the commands change end with the call. With a
    `scratch_schema` of the mover, the statements may write the role's materialized views.
    """
    rows: list[tuple[Any, ...]] = []
    is_done = False

    def on_notice(notice: Diagnostic) -> None:
        nonlocal is_done
        is_done |= notice.sqlstate == _DONE
        if notice.sqlstate == _ROW:
            rows.append(json.loads(notice.message_primary or "", object_pairs_hook=_values))

    statements = _role_sql(conn, role, commands, query, scratch_schema)
    conn.add_notice_handler(on_notice)
    try:
        conn.execute(statements)
    finally:
        conn.remove_notice_handler(on_notice)
    if not is_done:  # ANALYZE only warns about a table that it may not analyse
        raise MoveError("the source has not run a statement as a table's owner: make the move's role a member of it")
    return rows


def _values(fields: list[tuple[str, Any]]) -> tuple[Any, ...]:
    return tuple(value for _, value in fields)
