"""Publishes the source's tables for a move, and removes all that a move has made there.

*Invariant*: a published table has a replica identity. PostgreSQL would refuse its UPDATEs and DELETEs otherwise. So an
identity is set before its table is published, and is restored after the publication is gone.
"""

from __future__ import annotations

import secrets

from monitoring.server.moving.changes import Table
from monitoring.server.moving.errors import MoveError
from monitoring.server.moving.source import write_fence
from monitoring.server.moving.source.address import Connection, source_errors
from monitoring.server.moving.source.catalog import USER_RELATIONS, list_tables, tables_without_identity
from monitoring.server.moving.source.locks import change_schema
from monitoring.server.moving.source.names import NAME_PREFIX
from monitoring.server.moving.source.owners import owner_sql
from monitoring.server.moving.source.slots import drop_slot

LOCK_TIMEOUT_S = 60.0
_LOCK_KEY = int.from_bytes(b"txs move", "big")
_VERSION_18 = 180000

_CREATE_SCHEMA = """CREATE SCHEMA IF NOT EXISTS {name};
    CREATE TABLE IF NOT EXISTS {name}.replica_identities (relation oid PRIMARY KEY, kind "char", index name)"""
_SET_FULL_IDENTITY = """INSERT INTO {name}.replica_identities
    SELECT oid, relreplident, (SELECT relname FROM pg_index JOIN pg_class ON oid = indexrelid
                               WHERE indrelid = {oid} AND indisreplident)
    FROM pg_class WHERE oid = {oid} ON CONFLICT DO NOTHING;
    ALTER TABLE ONLY {table} REPLICA IDENTITY FULL"""
# A table keeps FULL if another publication has it, because that may depend on it by now.
_OLD_IDENTITIES = """
SELECT class.oid, class.oid::regclass::text,
       CASE WHEN kind = 'd' THEN 'DEFAULT'
            WHEN EXISTS (SELECT FROM pg_index JOIN pg_class ON oid = indexrelid
                         WHERE indrelid = relation AND relname = index) THEN 'USING INDEX ' || quote_ident(index)
            ELSE 'NOTHING' END
FROM {name}.replica_identities JOIN pg_class class ON class.oid = relation
WHERE relreplident = 'f' AND relation NOT IN (SELECT prrelid FROM pg_publication_rel)"""
_PUBLISHED = "SELECT prrelid FROM pg_publication_rel JOIN pg_publication p ON p.oid = prpubid WHERE pubname = %s"
_UNLOGGED = f"SELECT sql_name FROM ({USER_RELATIONS}) relation WHERE relkind = 'r' AND relpersistence = 'u' ORDER BY 1"
_WITH_VIRTUAL_COLUMNS = f"""SELECT oid, sql_name, relreplident = 'f' FROM ({USER_RELATIONS}) relation
    WHERE relkind = 'r' AND oid IN (SELECT attrelid FROM pg_attribute WHERE attgenerated = 'v' AND NOT attisdropped)"""
_HELPER_TABLES = "SELECT format('%%I.%%I', schemaname, tablename) FROM pg_tables WHERE schemaname = %s"


def new_name() -> str:
    """Returns a name for a move's slot, publication and schema. It needs no quotes."""
    return f"{NAME_PREFIX}{secrets.token_hex(4)}"


@source_errors()
def try_lock(conn: Connection) -> bool:
    """Says whether this is the only mover of the source's database. The lock lasts as long as the connection."""
    return conn.execute("SELECT pg_try_advisory_lock(%s)", [_LOCK_KEY]).fetchone() == (True,)


@source_errors()
def publish(conn: Connection, name: str, timeout_s: float = LOCK_TIMEOUT_S) -> list[Table]:
    """Publishes all tables and returns them. Raises MoveError if one cannot be published, or stays locked."""
    tables = list_tables(conn)
    unidentified = tables_without_identity(conn)
    _refuse_unpublishable(conn, unidentified)
    conn.execute(_CREATE_SCHEMA.format(name=name))
    for table in unidentified:
        sql = _SET_FULL_IDENTITY.format(name=name, oid=table.oid, table=table.sql_name)
        change_schema(conn, name, [table.sql_name], sql, timeout_s)
    if not conn.execute("SELECT FROM pg_publication WHERE pubname = %s", [name]).rowcount:
        # PostgreSQL 18 refuses an UPDATE if the identity has a generated column that is not published.
        options = "WITH (publish_generated_columns = stored)" if conn.info.server_version >= _VERSION_18 else ""
        conn.execute(f"CREATE PUBLICATION {name} {options}")
    if missing := [table.sql_name for table in unpublished(conn, name, tables)]:
        change_schema(
            conn, name, missing, f"ALTER PUBLICATION {name} ADD TABLE ONLY {', ONLY '.join(missing)}", timeout_s
        )
    return tables


@source_errors()
def unpublished(conn: Connection, name: str, tables: list[Table]) -> list[Table]:
    """Returns those of the `tables` that the publication lacks."""
    published = {oid for (oid,) in conn.execute(_PUBLISHED, [name])}
    return [table for table in tables if table.oid not in published]


def _refuse_unpublishable(conn: Connection, unidentified: list[Table]) -> None:
    if unlogged := [table for (table,) in conn.execute(_UNLOGGED)]:
        raise MoveError(
            f"nothing was published, because the source does not log the changes of {', '.join(unlogged)}: "
            "run ALTER TABLE ... SET LOGGED there"
        )
    unidentified_oids = {table.oid for table in unidentified}
    for oid, table, has_full_identity in conn.execute(_WITH_VIRTUAL_COLUMNS):
        if has_full_identity or oid in unidentified_oids:
            raise MoveError(
                f"nothing was published, because the source would then refuse to update {table}, which has a virtual "
                "generated column: give that table a primary key and REPLICA IDENTITY DEFAULT"
            )


@source_errors()
def remove_all(conn: Connection, name: str, keeps_write_fence: bool = False, timeout_s: float = LOCK_TIMEOUT_S) -> None:
    """Removes what the move has made at the source. If it `keeps_write_fence`, `DROP SCHEMA name CASCADE` removes the
    rest.

    Raises MoveError if a table stays locked. The fence is lifted and the slot is gone by then, and a new call goes on.
    """
    if not keeps_write_fence:
        write_fence.lift_write_fence(conn, name)
    drop_slot(conn, name)
    change_schema(conn, name, [], f"DROP PUBLICATION IF EXISTS {name}", timeout_s)
    helper_tables = [table for (table,) in conn.execute(_HELPER_TABLES, [name])]
    if f"{name}.replica_identities" in helper_tables:
        for oid, table, identity in conn.execute(_OLD_IDENTITIES.format(name=name)).fetchall():
            sql = f"ALTER TABLE ONLY {table} REPLICA IDENTITY {identity}"
            if identity.startswith("USING INDEX"):  # PostgreSQL computes the constants of whichever index has that name
                sql = owner_sql(conn, oid, sql).as_string(conn)
            change_schema(conn, name, [table], sql, timeout_s)
    for table in helper_tables:
        change_schema(conn, name, [table], f"DROP TABLE {table}", timeout_s)
    if not keeps_write_fence:
        write_fence.drop_triggers(conn, name, timeout_s)
        change_schema(conn, name, [], f"DROP SCHEMA IF EXISTS {name} CASCADE", timeout_s)
