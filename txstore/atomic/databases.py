"""Decides which of a project's databases can take part in a distributed transaction."""

from __future__ import annotations

from django.db import Error, connections

# This expression names the database and the present run of its server, as `SYSTEM/OID/START`. It is the same for all
# programs, whatever address they use. Servers that began as copies of each other differ only in their start time.
IDENTITY = """concat_ws('/', (pg_control_system()).system_identifier,
    (SELECT oid FROM pg_database WHERE datname = current_database()),
    (extract(epoch FROM pg_postmaster_start_time()) * 1000000)::bigint)"""
REGISTERED = "registered."  # the alias prefix of databases that an admin has registered (monitoring/server/databases)


def name_of(alias: str) -> str:
    """Returns the name by which users know the database: its alias without the prefix of registered databases."""
    return alias.removeprefix(REGISTERED)


def sqlstate(error: Error) -> str:
    """Returns PostgreSQL's code for the error, or "" if it has none, as when the connection broke."""
    return getattr(error.__cause__, "sqlstate", None) or ""


def postgresql_aliases() -> list[str]:
    """Returns the aliases of the databases that may hold branches of distributed transactions."""
    return [alias for alias in connections if is_postgresql(alias)]


def is_backend(alias: str) -> bool:
    """Returns whether the database is the store itself."""
    return bool(connections[alias].display_name == "txstore")


def is_postgresql(alias: str) -> bool:
    """Returns whether the database uses Django's backend for PostgreSQL, and is not marked as the store."""
    return connections[alias].vendor == "postgresql" and not is_backend(alias)


def is_within_test(alias: str) -> bool:
    """Returns whether the innermost atomic block belongs to Django's TestCase, which never commits."""
    blocks = connections[alias].atomic_blocks
    return bool(blocks) and blocks[-1]._from_testcase  # type: ignore[attr-defined]  # private in Django


def check_can_participate(alias: str, caller: str) -> None:
    """Raises RuntimeError unless the database is PostgreSQL, and a new transaction can begin in it.

    `caller` is the name of the decorator, for the message.
    """
    if not is_postgresql(alias):
        raise RuntimeError(f"the database {alias} is not PostgreSQL; nothing was done")
    check_no_transaction(alias, caller)


def check_no_transaction(alias: str, caller: str) -> None:
    """Raises RuntimeError if the database is in an atomic block, or has autocommit switched off."""
    connection = connections[alias]
    if connection.in_atomic_block:
        raise RuntimeError(
            f"the database {alias} is in a transaction already, so {caller} cannot begin one; nothing was done."
            " Leave out the outer atomic(); if that is ATOMIC_REQUESTS, decorate the view itself"
        )
    if not connection.get_autocommit():
        raise RuntimeError(f"autocommit is off for the database {alias}; switch it on. Nothing was done")
