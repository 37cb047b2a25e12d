"""Derives the SQL roles from Django's users and groups, and keeps the nodes' copy of them up to date.

The nodes need that copy to check privileges (docs/architecture/sql.md#privileges). Whoever changes
the users sends it at once. If that fails, the first server that follows the store (follower.py) does it.

*Invariant*: a slow sender cannot undo a later change. It reads the version of the nodes' copy first and the users
afterwards, and the nodes accept its list only if they still have that version.
"""

import threading
from functools import lru_cache

from django.db import connection
from msgspec.structs import replace

from monitoring.server import store
from monitoring.server.models import CREATE_DATABASE
from monitoring.server.state import remote, replica
from monitoring.server.state.access.accounts import SUPERUSER, Accounts
from txstore.errors import Conflict, StoreError, Unavailable
from txstore.protocol import roles
from txstore.protocol.roles import BUILT_IN, Role, role_name

ATTEMPTS = 5

has_failed = False  # True after a failed `publish`, so that log-ins do not wait for another one
_lock = threading.Lock()
_published: tuple[str, ...] = ()  # the versions of the tables from which the nodes' copy is known to come


def current() -> dict[int, Role]:
    """Returns all roles by their ids, as this host's replica has them."""
    # An open transaction may have changes that the versions do not show yet, so it bypasses the cache.
    versions = () if connection.in_atomic_block else _versions()
    return _cached(versions) if versions else _derive()


def _versions() -> tuple[str, ...]:
    """Returns the replica's versions of the tables that the roles follow from."""
    return tuple(
        [version.id for name, version in sorted(replica.head().items()) if name.startswith(replica.ROLE_TABLES)]
    )


@lru_cache(maxsize=1)
def _cached(versions: tuple[str, ...]) -> dict[int, Role]:
    """Derives the roles once for each state of the tables. `versions` is only the key of the cache."""
    return _derive()


def _derive() -> dict[int, Role]:
    """Builds all roles from the replica's tables.

    If two have the same name, a user keeps it before a group, and a group before a built-in role.
    """
    accounts = Accounts.present()
    ids = {*accounts.names, *[role.id for role in BUILT_IN]}
    by_id: dict[int, Role] = {}
    names = set[str]()
    for id, name in sorted(accounts.names.items()):
        by_id[id] = Role(
            id,
            role_name(name, id, name in names),
            tuple(sorted(ids & accounts.member_of(id))),
            may_log_in=id in accounts.users and bool(accounts.users[id]["is_active"]),
            may_create_databases=accounts.has_directly(id, CREATE_DATABASE),
            is_superuser=SUPERUSER in accounts.direct_rights[id],
        )
        names.add(by_id[id].name)
    return by_id | {
        role.id: replace(role, name=f"txstore_{role.name}") if role.name in names else role for role in BUILT_IN
    }


def publish() -> None:
    """Returns once the nodes have the roles of this replica, or newer ones, and sends them if necessary.

    Raises StoreError if that fails.
    """
    global has_failed
    if _versions() == _published:
        return
    if not _lock.acquire(timeout=remote.TIMEOUT_S):
        raise Unavailable("an earlier change of the users has not reached the nodes yet")
    try:
        _publish()
        has_failed = False
    except StoreError:
        has_failed = True
        raise
    finally:
        _lock.release()


def _publish() -> None:
    global _published
    for _ in range(ATTEMPTS):
        if _versions() == _published:
            return
        # The version is read before the users, as the module's invariant requires.
        on_nodes = store.cluster().roles_version(remote.TIMEOUT_S)
        replica.pull(remote.TIMEOUT_S)
        versions = _versions()
        wanted = tuple(current().values())
        if versions != _versions():  # another process has changed the replica between two queries
            continue
        if roles.digest_of(wanted) == on_nodes.digest:
            _published = versions
            return
        # The next round of the loop checks whether this has taken effect.
        sql = roles.system_statement(roles.SET_ROLES, (on_nodes.version, wanted))
        store.cluster().execute(sql, timeout=remote.TIMEOUT_S)
    raise Conflict("the users keep changing, so the nodes do not have the newest ones yet")
