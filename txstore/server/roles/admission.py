"""Decides whom the servers let through to the nodes, which then check the privileges for each object.

A user needs a permission or a privilege for that. So one who has neither cannot even read the schema, and one who may
only read takes no locks.
"""

from django.contrib.auth.models import User
from django.db import connection

from txstore.protocol.roles import FIRST_USER, READ_ALL, WRITE_ALL, memberships
from txstore.server import store
from txstore.server.models import CONNECT, READ, WRITE
from txstore.server.state import remote, roles

READ_SOME = "read some"
WRITE_SOME = "write some"
HOLD_LOCKS = "hold locks"  # while its SQL session is idle
PERMISSIONS = {READ_SOME: READ, WRITE_SOME: WRITE, HOLD_LOCKS: WRITE}


def is_admitted(user: User, action: str, asks: bool = True) -> bool:
    """The action is one of PERMISSIONS. Like Django's permissions, a positive answer lasts as long as this object
    of the user. Unless it `asks` the nodes, only such an answer counts. Raises StoreError."""
    if user.has_perm(PERMISSIONS[action]):
        return True
    if asks and action not in getattr(user, "admitted_actions", ()):
        user.admitted_actions = _by_privileges(user)
    return action in getattr(user, "admitted_actions", ())


def _by_privileges(user: User) -> tuple[str, ...]:
    if not connection.is_replica:  # these users belong to no cluster
        return ()
    ids = memberships(roles.current(), FIRST_USER + user.pk)
    found = store.cluster().access_summary(sorted(ids), remote.read_timeout_s())
    if not found.version:  # the nodes cannot tell users apart yet
        return ()
    if found.may_write or WRITE_ALL in ids:
        return READ_SOME, WRITE_SOME, HOLD_LOCKS
    if user.has_perm(CONNECT):
        return READ_SOME, WRITE_SOME
    return (READ_SOME,) if found.object or READ_ALL in ids else ()
