"""Prepares Django's database at start-up: checks its migrations, waits for them, and sets its journal mode."""

import logging
import pkgutil
import time
from importlib import import_module
from importlib.util import find_spec

from django.apps import apps
from django.db import DatabaseError, InterfaceError, connection
from django.db.migrations.recorder import MigrationRecorder

from txstore.server.config.data_dir import DataDirError
from txstore.version import VERSION

POLL_S = 0.5

logger = logging.getLogger(__name__)


def check_not_newer() -> None:
    """Raises DataDirError if a newer version of txstore has migrated the database."""
    labels = {app.label for app in apps.get_app_configs() if app.name.startswith(("txstore", "monitoring"))}
    for label, name in sorted(MigrationRecorder(connection).applied_migrations().keys() - _migrations_on_disk()):
        if label in labels:
            message = f"Django's database has the migration {label}.{name}, which txstore {VERSION} does not know"
            raise DataDirError(f"{message}: start the version of txstore that wrote it.")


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
    """Returns what is missing, or "". It compares only names, because loading the migrations costs memory."""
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
