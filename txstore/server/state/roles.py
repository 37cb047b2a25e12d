"""Derives the roles from the users and groups, and keeps the nodes' copy of them up to date (decision 020).

Whoever changes the users sends that copy at once. If that fails, the first server that follows the store does it.

*Invariant*: a copy replaces only the version that was read before the users were. So it cannot undo a later change.
"""

import threading
from collections import defaultdict
from functools import lru_cache

from django.contrib.auth.models import Group, User
from django.db import connection
from msgspec.structs import replace

from txstore.errors import Conflict, StoreError, Unavailable
from txstore.protocol import roles
from txstore.protocol.roles import ADMIN, BUILT_IN, FIRST_GROUP, FIRST_USER, READ_ALL, Role
from txstore.server import store
from txstore.server.models import CREATE_DATABASE, READ, WRITE, RoleOptions
from txstore.server.state import remote, replica

NAME_BYTES = 63
ATTEMPTS = 5

has_failed = False  # the last `publish` has, so log-ins do not wait for another one
_lock = threading.Lock()
_published: tuple[str, ...] = ()  # the versions of the tables from which the nodes' copy is known to come


def is_reserved(name: str) -> bool:
    return name in ("public", "none", "txstore") or name.startswith(("pg_", "txstore_")) or "#" in name


def role_name(name: str, id: int, is_taken: bool = False) -> str:
    """A name that PostgreSQL cannot have gets the role's id in front."""
    if is_taken or is_reserved(name) or len(name.encode()) > NAME_BYTES:
        return f"{id}#{name}".encode()[:NAME_BYTES].decode(errors="ignore")
    return name


def current() -> dict[int, Role]:
    """Returns all roles by their ids, as this host's replica has them."""
    versions = () if connection.in_atomic_block else _versions()
    return _cached(versions) if versions else _derive()


def _versions() -> tuple[str, ...]:
    return tuple(
        [version.id for name, version in sorted(replica.head().items()) if name.startswith(replica.ROLE_TABLES)]
    )


@lru_cache(maxsize=1)
def _cached(versions: tuple[str, ...]) -> dict[int, Role]:
    return _derive()


def _derive() -> dict[int, Role]:
    """If two have the same name, a user keeps it before a group, and a group before a built-in role."""
    users = User.objects.order_by("pk").values_list("pk", "username", "is_active")
    found = {FIRST_USER + pk: Role(FIRST_USER + pk, name, may_log_in=is_active) for pk, name, is_active in users}
    found |= {FIRST_GROUP + each.pk: Role(FIRST_GROUP + each.pk, each.name) for each in Group.objects.order_by("pk")}
    member_of = defaultdict(list, RoleOptions.objects.values_list("role", "member_of"))
    for user, group in User.groups.through.objects.values_list("user", "group"):
        member_of[FIRST_USER + user].append(FIRST_GROUP + group)
    for permission, built_in in ((READ, READ_ALL), (WRITE, ADMIN)):
        for id in _holders(permission):
            member_of[id].append(built_in)
    ids = {*found, *[each.id for each in BUILT_IN]}
    creators = _holders(CREATE_DATABASE)
    names = set[str]()
    for id, each in found.items():
        name = role_name(each.name, id, each.name in names)
        found[id] = Role(id, name, tuple(sorted(ids.intersection(member_of[id]))), each.may_log_in, id in creators)
        names.add(name)
    return found | {it.id: replace(it, name=f"txstore_{it.name}") if it.name in names else it for it in BUILT_IN}


def _holders(permission: str) -> set[int]:
    """Returns the roles that have a permission of their own."""
    app_label, codename = permission.split(".")
    having = {"permission__content_type__app_label": app_label, "permission__codename": codename}
    users = User.user_permissions.through.objects.filter(**having).values_list("user", flat=True)
    superusers = User.objects.filter(is_superuser=True).values_list("pk", flat=True)
    groups = Group.permissions.through.objects.filter(**having).values_list("group", flat=True)
    return {FIRST_USER + pk for pk in (*users, *superusers)} | {FIRST_GROUP + pk for pk in groups}


def publish() -> None:
    """Returns once the nodes have the roles of this replica, or newer ones. Raises StoreError."""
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
        copy = store.cluster().roles_version(remote.TIMEOUT_S)
        replica.pull(remote.TIMEOUT_S)
        versions = _versions()
        wanted = tuple(current().values())
        if versions != _versions():  # another process has changed the replica between two queries
            continue
        if roles.digest_of(wanted) == copy.digest:
            _published = versions
            return
        sql = roles.system_statement(roles.SET_ROLES, (copy.version, wanted))
        store.cluster().execute(sql, timeout=remote.TIMEOUT_S)
    raise Conflict("the users keep changing, so the nodes do not have the newest ones yet")
