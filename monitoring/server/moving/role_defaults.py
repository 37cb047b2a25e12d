"""Gives the source the settings that ALTER ROLE … SET has changed in the store, when the application returns.

Roles belong to no database, so the schema log lacks these statements. The source gets each value for the moved database
alone, and its other databases stay as they are.
"""

from __future__ import annotations

import psycopg
from psycopg.sql import Identifier

from monitoring.server.backups.terminal import one_line
from monitoring.server.moving import schema_log, settings
from monitoring.server.moving.findings import listed
from monitoring.server.moving.source.address import Connection, source_errors
from monitoring.server.moving.source.locks import write_fence_pass
from monitoring.server.moving.source.owners import run_as
from monitoring.server.state import roles
from txstore.client import Cluster
from txstore.protocol.database_commands import setting_clause


@source_errors()
def send_back(cluster: Cluster, database: str, conn: Connection, name: str) -> list[str]:
    """Changes the settings that differ, each as its own role. Returns a warning if some remain.

    `name` is that of the move.
    """
    store = settings.of_store(cluster, database)
    source = settings.of_source(conn)
    source_names, actors = schema_log.source_roles(cluster, database, conn)
    users = {source_names[id]: role for id, role in roles.current().items() if id in source_names and role.may_log_in}
    plan = settings.SettingsPlan(source, lambda role: users[role].name if role in users else None, list(users))
    remaining = []
    for role, user in users.items():
        present = plan.by_role.get(user.name, {})
        own = store.by_role.get(user.name, {})
        for setting, value in (store.settings | own).items():
            # The value of "role" is a name, which may stand for somebody else at the source.
            if setting == "role" or (setting not in own and setting not in present):
                continue
            is_equal = value == (plan.settings | present).get(setting)
            if not is_equal and not (user.id in actors and _set(conn, name, role, setting_clause(setting, value))):
                remaining.append(f"{setting} of {role}")
    return [one_line(f"Give the source these settings of the store: {listed(remaining)}.")] if remaining else []


def _set(conn: Connection, name: str, role: str, clause: str) -> bool:
    """Returns whether the source has accepted the SET clause."""
    subject = f"ROLE {Identifier(role).as_string()} IN DATABASE {Identifier(conn.info.dbname).as_string()}"
    try:
        with conn.transaction():
            conn.execute(write_fence_pass(name))
            run_as(conn, role, f"ALTER {subject} {clause}")
    except psycopg.ProgrammingError, psycopg.DataError:
        return False
    return True
