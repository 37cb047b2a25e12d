"""Prepares Django's database at start-up: checks its migrations, waits for them, and sets its journal mode."""

import logging
import pkgutil
import time
from importlib import import_module
from importlib.util import find_spec

from django.apps import apps
from django.db import DatabaseError, InterfaceError, connection
from django.db.migrations.loader import MigrationLoader
from django.db.migrations.recorder import MigrationRecorder

from txstore.config.data_dir import DataDirError
from txstore.version import VERSION

POLL_S = 0.5

logger = logging.getLogger(__name__)


def check_version() -> None:
    """Raises DataDirError if Django's database is newer than this version of txstore, or too old for it to migrate.

    It is newer if it has applied a migration that this version does not have. It is too old if it has applied only some
    of the migrations that a squashed one replaces.
    """
    applied = set(MigrationRecorder(connection).applied_migrations())
    loader = MigrationLoader(connection=None)
    replaced_sets = [set(squashed.replaces) for squashed in loader.replacements.values()]
    labels = {app.label for app in apps.get_app_configs() if app.name.startswith(("txstore", "monitoring"))}
    for label, name in sorted(applied.difference(loader.disk_migrations, *replaced_sets)):
        if label in labels:
            message = f"Django's database has the migration {label}.{name}, which txstore {VERSION} does not know"
            raise DataDirError(f"{message}: start the version of txstore that wrote it.")
    # Django skips a squashed migration that is partly applied, and would run the later ones without its tables.
    for replaced in replaced_sets:
        if replaced & applied and replaced - applied:
            label, name = min(replaced - applied)
            message = f"Django's database is older than txstore 0.4.0, because it lacks the migration {label}.{name}"
            raise DataDirError(f"{message}. It is unchanged. Upgrade to 0.4.0 first.")


def enable_wal() -> None:
    """Switches SQLite's file to WAL mode, which gave four writing processes four times the throughput.

    The file keeps the mode. Switching may fail while others use the file, so it is not done for every connection.
    """
    with connection.cursor() as cursor:
        cursor.execute("PRAGMA journal_mode=WAL")


def wait_until_migrated() -> None:
    """Blocks until all migrations are applied, and logs what it waits for."""
    logged = ""
    while reason := _not_ready_reason():
        if reason != logged:
            logger.warning("waiting for Django's database: %s", reason)
        logged = reason
        time.sleep(POLL_S)
    connection.close()


def _not_ready_reason() -> str:
    """Returns what is missing, or "". It compares only names, because loading the migrations costs memory.

    `migrate` records the name of a squashed migration also in a database that has applied the replaced ones.
    """
    try:
        applied = set(MigrationRecorder(connection).applied_migrations())
    except (DatabaseError, InterfaceError) as error:
        connection.close()
        return str(error).strip()
    missing = sorted(_migrations_on_disk() - applied)
    return f"{len(missing)} migrations are to be applied, the first {missing[0]}" if missing else ""


def _migrations_on_disk() -> set[tuple[str, str]]:
    """Returns the app label and the name of each migration that this version has."""
    migrations = set()
    for config in apps.get_app_configs():
        if find_spec(f"{config.name}.migrations"):
            package = import_module(f"{config.name}.migrations")
            migrations |= {(config.label, module.name) for module in pkgutil.iter_modules(package.__path__)}
    return migrations
