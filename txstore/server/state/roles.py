"""Derives the SQL roles from Django's users and groups, and keeps the nodes' copy of them up to date.

The nodes need that copy to check privileges (docs/decisions/020-postgresql-checks-the-privileges.md). Whoever changes
the users sends it at once. If that fails, the first server that follows the store (follower.py) does it.

*Invariant*: a slow sender cannot undo a later change. It reads the version of the nodes' copy first and the users
afterwards, and the nodes accept its list only if they still have that version.
"""

import threading
from collections import defaultdict
from functools import lru_cache

from django.contrib.auth.models import Group, User
from django.db import connection
from msgspec.structs import replace

from txstore.errors import Conflict, StoreError, Unavailable
from txstore.protocol import roles
from txstore.protocol.roles import ADMIN, BUILT_IN, FIRST_GROUP, FIRST_USER, READ_ALL, Role, role_name
from txstore.server import store
from txstore.server.models import CREATE_DATABASE, READ, WRITE, RoleOptions
from txstore.server.state import remote, replica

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
    users = User.objects.order_by("pk").values_list("pk", "username", "is_active", "is_superuser")
    by_id = {
        FIRST_USER + pk: Role(FIRST_USER + pk, name, may_log_in=is_active, is_superuser=is_superuser)
        for pk, name, is_active, is_superuser in users
    }
    by_id |= {
        FIRST_GROUP + group.pk: Role(FIRST_GROUP + group.pk, group.name) for group in Group.objects.order_by("pk")
    }
    # Memberships come from SQL's GRANT, from Django's groups, and from the permissions to read and to write.
    member_of = defaultdict(list, RoleOptions.objects.values_list("role", "member_of"))
    for user, group in User.groups.through.objects.values_list("user", "group"):
        member_of[FIRST_USER + user].append(FIRST_GROUP + group)
    # READ_ALL is the built-in role pg_read_all_data, and ADMIN is the role postgres.
    for permission, built_in in ((READ, READ_ALL), (WRITE, ADMIN)):
        for id in _holders(permission):
            member_of[id].append(built_in)
    ids = {*by_id, *[role.id for role in BUILT_IN]}
    creators = _holders(CREATE_DATABASE)
    names = set[str]()
    # Give each role its final name, and drop its memberships in roles that have been deleted.
    for id, role in by_id.items():
        name = role_name(role.name, id, role.name in names)
        memberships = tuple(sorted(ids.intersection(member_of[id])))
        by_id[id] = replace(role, name=name, member_of=memberships, may_create_databases=id in creators)
        names.add(name)
    return by_id | {
        role.id: replace(role, name=f"txstore_{role.name}") if role.name in names else role for role in BUILT_IN
    }


def _holders(permission: str) -> set[int]:
    """Returns the ids of the superusers, and of the roles that have the permission directly."""
    app_label, codename = permission.split(".")
    having = {"permission__content_type__app_label": app_label, "permission__codename": codename}
    users = User.user_permissions.through.objects.filter(**having).values_list("user", flat=True)
    superusers = User.objects.filter(is_superuser=True).values_list("pk", flat=True)
    groups = Group.permissions.through.objects.filter(**having).values_list("group", flat=True)
    return {FIRST_USER + pk for pk in (*users, *superusers)} | {FIRST_GROUP + pk for pk in groups}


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
