"""Copies the PostgreSQL database of DATABASE_URL, where earlier versions could keep Django's tables, into SQLite.

*Invariants*: that database is only read. It is not even opened once this host's rows have reached the store, or have
come from there. Until then, each start copies it afresh.
"""

from collections.abc import Iterator
from contextlib import closing, contextmanager
from typing import Any

from django.conf import settings
from django.db import DatabaseError, InterfaceError, connection, connections, transaction
from django.db.migrations.executor import MigrationExecutor
from django.db.migrations.recorder import MigrationRecorder
from django.db.utils import ConnectionHandler

from txstore.server.config.data_dir import DataDirError
from txstore.server.launcher.database import check_not_newer
from txstore.server.models import ReplicaState

ALIAS = "former"


def check_reachable() -> None:
    """Raises DataDirError if the database is still needed, and is unusable."""
    if _is_needed():
        with _connected():
            pass


def copy_if_needed() -> None:
    """Leaves SQLite with the same migrations and rows. Raises DataDirError."""
    if not _is_needed():
        return
    with _connected() as former:
        check_not_newer(former)
        if not (applied := MigrationRecorder(former).applied_migrations()):
            return
        _set_file_aside()
        executor = MigrationExecutor(connection)
        plan = executor.migration_plan(executor.loader.graph.leaf_nodes())
        state = executor.migrate([], [step for step in plan if (step[0].app_label, step[0].name) in applied])
        with transaction.atomic(), transaction.atomic(ALIAS):
            former.cursor().execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ, READ ONLY")
            for model in state.apps.get_models(include_auto_created=True):
                if model._meta.managed and not model._meta.proxy:
                    _copy_table(model)


def _is_needed() -> bool:
    if settings.FORMER_DATABASE is None:
        return False
    if not settings.DATA_DIR.database_file.exists():
        return True
    return (
        ReplicaState._meta.db_table not in connection.introspection.table_names() or not ReplicaState.objects.exists()
    )


@contextmanager
def _connected() -> Iterator[Any]:
    connections[ALIAS] = former = ConnectionHandler({"default": {}, ALIAS: settings.FORMER_DATABASE})[ALIAS]
    try:
        with closing(former):
            former.ensure_connection()
            yield former
    except (DatabaseError, InterfaceError) as error:
        advice = "Start it, or unset the variable if the store has its users already."
        raise DataDirError(
            f"The database of DATABASE_URL cannot be imported: {str(error).strip()}\n{advice}"
        ) from error
    finally:
        del connections[ALIAS]


def _set_file_aside() -> None:
    """The file is from before DATABASE_URL was set, or from an earlier attempt. The oldest one is kept."""
    file = settings.DATA_DIR.database_file
    kept = file.with_name("django-before-import.sqlite3")
    if file.exists() and not kept.exists():
        connection.cursor().execute("VACUUM INTO %s", [str(kept)])
    connection.close()
    for each in file.parent.glob(f"{file.name}*"):
        each.unlink()


def _copy_table(model: Any) -> None:
    """The ORM would replace the times of creation."""
    table, fields = model._meta.db_table, model._meta.concrete_fields
    rows = model._base_manager.using(ALIAS).values_list(*(each.attname for each in fields)).iterator()
    columns = ", ".join(f'"{each.column}"' for each in fields)
    with connection.cursor() as cursor:
        cursor.execute(f"DELETE FROM {table}")
        cursor.executemany(
            f"INSERT INTO {table} ({columns}) VALUES ({', '.join(['%s'] * len(fields))})",
            (
                [each.get_db_prep_save(value, connection) for each, value in zip(fields, row, strict=True)]
                for row in rows
            ),
        )
