"""Loads the registered databases into Django's `connections`, where `billing` has the alias `registered.billing`.

Each request reloads the databases that it names, so changes apply at once. A thread reloads all of them every EVERY_S,
and starts the recovery of `txstore.atomic` for them, which settles the prepared transactions of dead processes.

*Invariants*: Django's dictionary of settings is replaced and never resized, because other threads iterate over it. Each
alias keeps one settings object, which is updated in place. Threads hold on to that object, and would otherwise connect
to the old database when a name is registered again.
"""

import logging
import threading
import time
from collections.abc import Collection, Iterable

from django.contrib.auth.models import User
from django.db import DatabaseError, InterfaceError, close_old_connections, connections
from django.db.models import Q

from monitoring.server.accounts.encryption import DecryptionError, decrypt
from monitoring.server.databases.models import Database
from txstore.atomic import recovery
from txstore.atomic.databases import REGISTERED

EVERY_S = 2.0
CONNECT_S = 3
# These options detect a server that has vanished silently, even while a statement runs.
KEEPALIVE = {"keepalives_idle": 5, "keepalives_interval": 2, "keepalives_count": 3, "tcp_user_timeout": 10_000}

logger = logging.getLogger(__name__)
_lock = threading.Lock()
_settings_of: dict[str, dict[str, object]] = {}  # by alias, including deleted registrations


def alias_of(name: str) -> str:
    return REGISTERED + name


def usable(user: User, names: Collection[str]) -> set[str]:
    """Returns the registered databases among `names` that the user may use, and loads their settings."""
    rows = Database.objects.filter(name__in=names)
    if not user.is_superuser:
        rows = rows.filter(Q(users=user.pk) | Q(groups__user=user.pk)).distinct()
    permitted = list(rows)
    with _lock:
        _put(permitted)
    return {row.name for row in permitted}


def refresh() -> list[str]:
    """Loads all registered databases, unloads deleted ones, and returns the names."""
    with _lock:  # lock before reading, or a database that a request loads meanwhile would seem deleted
        rows = list(Database.objects.all())
        _put(rows, prune=True)
    if rows:
        recovery.watch()
    return [row.name for row in rows]


def start() -> None:
    """Starts a thread that refreshes the registrations until the process exits."""
    threading.Thread(target=_run, name="registered databases", daemon=True).start()


def _run() -> None:
    while True:
        try:
            refresh()
        except (DatabaseError, InterfaceError) as error:
            logger.warning("the registered databases cannot be read: %s", str(error).strip())
        except Exception:
            logger.exception("the registered databases cannot be read")
        finally:
            close_old_connections()
        time.sleep(EVERY_S)


def _put(rows: Iterable[Database], prune: bool = False) -> None:
    """Loads the registrations into Django's `connections`. With `prune`, it unloads all others. Hold `_lock`."""
    requested: dict[str, dict[str, object]] = {}
    for row in rows:
        new = _settings(row)
        entry = _settings_of.setdefault(alias_of(row.name), new)
        requested[alias_of(row.name)] = entry
        if entry != new:
            entry.update(new)
    current = connections.settings
    deleted = ({alias for alias in current if alias.startswith(REGISTERED)} - requested.keys()) if prune else set()
    if deleted or requested.keys() - current.keys():
        connections.settings = requested | {alias: config for alias, config in current.items() if alias not in deleted}


def _settings(row: Database) -> dict[str, object]:
    """Converts a registration to an entry of Django's DATABASES, with all defaults."""
    try:
        password = decrypt(row.password_encrypted) if row.password_encrypted else ""
    except DecryptionError:
        logger.warning("the password of the database %s cannot be decrypted: enter it again in the admin", row.name)
        password = ""
    options = {"connect_timeout": CONNECT_S, "sslmode": row.sslmode, "application_name": "txstore", **KEEPALIVE}
    address = {"HOST": row.host, "PORT": str(row.port), "NAME": row.database, "USER": row.user, "PASSWORD": password}
    database = {"ENGINE": "django.db.backends.postgresql", "OPTIONS": options, **address}
    # Django fills in the defaults only for a whole DATABASES, which must have the alias "default".
    completed: dict[str, object] = connections.configure_settings({"default": {}, "registered": database})["registered"]
    return completed
