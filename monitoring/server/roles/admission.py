"""Decides whom the servers let through to the nodes, which then check the privileges for each object.

A user needs one of Django's *permissions*, which cover the whole store, or a *privilege* from SQL's GRANT. So one who
has neither cannot even read the schema, and one who may only read takes no locks.
"""

from enum import StrEnum

from django.contrib.auth.models import User

from monitoring.server import store
from monitoring.server.models import CONNECT, READ, WRITE
from monitoring.server.state import remote, roles
from monitoring.server.state.base import connection
from txstore.errors import Unavailable
from txstore.protocol.roles import FIRST_USER, READ_ALL, READ_ALL_STATS, WRITE_ALL, memberships


class Action(StrEnum):
    """Something that a privilege on a single object admits a user to, even without a permission."""

    READ_SOME = "read some"
    WRITE_SOME = "write some"
    HOLD_LOCKS = "hold locks"  # while its SQL session is idle


# The permission that admits a user to each action, whatever the privileges are.
PERMISSIONS = {Action.READ_SOME: READ, Action.WRITE_SOME: WRITE, Action.HOLD_LOCKS: WRITE}


def is_admitted(user: User, action: Action, asks: bool = True) -> bool:
    """Returns whether the user may attempt the action, which is a key of PERMISSIONS. Raises StoreError.

    For a user without the permission, it asks the nodes about privileges. Like Django's permissions, a positive answer
    is cached on this object of the user. Without `asks`, only that cache is used.
    """
    if user.has_perm(PERMISSIONS[action]):
        return True
    if asks and action not in getattr(user, "admitted_actions", ()):
        user.admitted_actions = _by_privileges(user)  # type: ignore[attr-defined]
    return action in getattr(user, "admitted_actions", ())


def _by_privileges(user: User) -> tuple[Action, ...]:
    """Asks the nodes what the user's roles were granted, and returns the actions that follow from it."""
    if not connection.is_replica:  # these users belong to no cluster
        return ()
    role_ids = memberships(roles.current(), FIRST_USER + user.pk)
    summary = store.cluster().access_summary(sorted(role_ids), remote.TIMEOUT_S)  # any node can answer this
    if not summary.version:
        raise Unavailable("the nodes have no list of roles yet, so they cannot check privileges; nothing was done")
    if summary.may_write or WRITE_ALL in role_ids:
        return Action.READ_SOME, Action.WRITE_SOME, Action.HOLD_LOCKS
    # This permission lets a user without privileges try statements, each of which the nodes then allow or refuse.
    if user.has_perm(CONNECT):
        return Action.READ_SOME, Action.WRITE_SOME
    return (Action.READ_SOME,) if summary.object or role_ids & {READ_ALL, READ_ALL_STATS} else ()
