"""Opens and reads the log of the schema changes that the store has made since the cutover.

txstore/protocol/schema_log.py defines the log. The functions take a client in the default database.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import groupby
from typing import Any, NamedTuple

import msgspec

from monitoring.server.backups.jobs import TIMEOUT_S
from monitoring.server.moving import reading, role_origins
from monitoring.server.moving.access import source_change, submit
from monitoring.server.moving.record import Identity, Record
from monitoring.server.moving.roles import RolePlan, read_roles
from monitoring.server.moving.source.address import Connection, source_errors
from monitoring.server.moving.source.catalog import USER_RELATIONS
from monitoring.server.state import roles as store_roles
from txstore.client import Cluster
from txstore.protocol.roles import ADMIN
from txstore.protocol.schema_log import CREATE_TABLE, TABLE, LoggedStatement, SourceServer
from txstore.protocol.versions import DefinitionVersion

_SERVER = "SELECT current_database()::text, current_setting('server_version_num')::int / 10000, session_user::text"
_NAMES = """SELECT proname::text FROM pg_catalog.pg_proc UNION SELECT typname::text FROM pg_catalog.pg_type
    UNION SELECT collname::text FROM pg_catalog.pg_collation"""
_BUILT_IN_NAMES = """
SELECT proname::text FROM pg_catalog.pg_proc WHERE pronamespace = 11 AND oid < 16384
UNION SELECT typname::text FROM pg_catalog.pg_type WHERE typnamespace = 11 AND oid < 16384
UNION SELECT collname::text FROM pg_catalog.pg_collation WHERE collnamespace = 11"""
_EXTENSIONS = "SELECT DISTINCT name::text FROM pg_available_extension_versions WHERE trusted OR NOT superuser OR %s"
_SETTINGS = "SELECT lower(name) FROM pg_settings WHERE context = 'user'"
# The code of a superuser's table runs as that superuser anyway. Without such a table, no statement of the store does.
_ROLES = f"""
SELECT oid, rolname::text, rolsuper, pg_has_role(oid, 'MEMBER')
    AND (NOT rolsuper OR oid IN (SELECT relowner FROM ({USER_RELATIONS}) relation WHERE relkind = 'r'))
FROM pg_roles WHERE rolname !~ '^pg_' AND (rolsuper OR rolname <> session_user) ORDER BY 3, 4, oid DESC"""
_PREDEFINED_ROLES = "SELECT rolname::text FROM pg_roles WHERE rolname ~ '^pg_'"


class Migration(NamedTuple):
    """The schema changes of one commit. Each of the `statements` has an id that is unique within the cluster."""

    ts: int
    statements: dict[str, LoggedStatement]


@source_errors()
def open_log(cluster: Cluster, database: str, conn: Connection) -> None:
    """Describes the source to the nodes. They then log the schema changes that it can run, and refuse others."""
    store = cluster.in_database(database)
    ((name, version, mover),) = conn.execute(_SERVER)
    roles, actors = source_roles(cluster, database, conn)
    missing_names = _texts(store.stream(_BUILT_IN_NAMES, timeout=TIMEOUT_S)) - _texts(conn.execute(_NAMES))
    extensions = _texts(conn.execute(_EXTENSIONS, [ADMIN in actors]))
    server = SourceServer(
        name,
        version,
        mover,
        tuple(sorted(roles.items())),
        tuple(sorted(actors)),
        tuple(sorted(missing_names)),
        tuple(sorted(extensions)),
        tuple(sorted(_texts(conn.execute(_SETTINGS)))),
        tuple(sorted(_texts(conn.execute(_PREDEFINED_ROLES)))),
    )
    cluster.execute(CREATE_TABLE, timeout=TIMEOUT_S)
    submit(cluster, [source_change(database, server)])


def source_roles(cluster: Cluster, database: str, conn: Connection) -> tuple[dict[int, str], set[int]]:
    """Returns the source's names for the ids of the store's roles, and the ids as which the mover can act there."""
    ids = _store_ids(cluster, database, conn)
    names: dict[int, str] = {}
    actors = set[int]()
    for oid, name, is_superuser, may_act in conn.execute(_ROLES):
        if id := ADMIN if is_superuser else ids.get(oid):
            names[id] = name
            actors |= {id} if may_act else set()
    return names, actors


def _store_ids(cluster: Cluster, database: str, conn: Connection) -> dict[int, int]:
    """Returns the ids of the store's roles by the oids of the source's. A later role of the same name stands for
    nobody."""
    identity = Record(cluster, database).read(Identity)
    if identity is None or identity.roles is not None:
        return {int(oid): role.id for oid, role in role_origins.read(cluster, database).items()}
    used = read_roles(conn)  # a move of 0.5.0 has not saved its choices
    plan = RolePlan(used, database)
    ids = {role.name: role.id for role in store_roles.current().values()}
    return {role.oid: ids[name] for role in used if (name := plan.name_of(role.name) or "") in ids}


def _texts(rows: Iterable[Sequence[Any]]) -> set[str]:
    return {text for (text,) in rows}


def read_migrations(
    cluster: Cluster, database: str, definitions: Iterable[DefinitionVersion], after: int, until: int
) -> list[Migration]:
    """Returns the migrations that have committed above `after` and up to `until`, in their order.

    `definitions` are those at `until`. If `after` is 0, it needs no history, and returns the log as one migration.
    """
    ids = [version.object.id for version in definitions if version.object.name == TABLE]
    entries = sorted(
        (row.ts if after else until, int(str(row.values[1])), int(str(row.values[2])), str(row.values[3]))
        for page in reading.version_pages(cluster, ids, after, until)
        for row in page.rows
        if row.values is not None and row.values[0] == database
    )
    return [
        Migration(ts, {id: statement for *_, version, text in of_commit for id, statement in _decoded(version, text)})
        for ts, of_commit in groupby(entries, key=lambda entry: entry[0])
    ]


def _decoded(version: int, text: str) -> list[tuple[str, LoggedStatement]]:
    statements = msgspec.json.decode(text, type=list[LoggedStatement])
    return [(f"{version}.{number}", statement) for number, statement in enumerate(statements, 1)]
