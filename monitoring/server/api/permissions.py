"""Checks the Django permissions `read`, `write` and `operate`.

A view's `required_permissions` maps each HTTP method to a permission, or to a tuple of which any one is enough. A
refusal names the first of them. A method that is not listed needs only a token. A transaction belongs to the user who
began it, but an operator may end it too.

READ_SOME and WRITE_SOME are weaker than READ and WRITE: a privilege from SQL's GRANT on one object is enough for them
(monitoring/server/roles/admission.py).
"""

from typing import Any

from django.contrib.auth.models import User
from rest_framework.exceptions import PermissionDenied
from rest_framework.permissions import BasePermission
from rest_framework.request import Request

from monitoring.server.models import OPERATE, READ, WRITE
from monitoring.server.roles.admission import PERMISSIONS, Action, is_admitted
from txstore.protocol import ids
from txstore.protocol.workload import owner_of

RequiredPermissions = dict[str, str | tuple[str, ...]]

ABORT_PERMISSIONS = (WRITE, OPERATE, Action.WRITE_SOME)  # any of these lets a user roll back or fence
# The nodes check each table.
TABLE_PERMISSIONS: RequiredPermissions = {"GET": Action.READ_SOME, "POST": Action.WRITE_SOME}
DEFAULT_PERMISSIONS: RequiredPermissions = {"GET": READ, "POST": WRITE}
DENIED_ACTIONS = {
    READ: "read the store: that requires the group readers or writers",
    WRITE: "write: that requires the group writers",
    OPERATE: "change leaders, nodes or shards: that requires the group operators",
}


class HasPermission(BasePermission):
    """Enforces a view's `required_permissions`. It returns False without a user, so that DRF asks for a token."""

    def has_permission(self, request: Request, view: Any) -> bool:
        if not isinstance(request.user, User):
            return False
        by_method = getattr(view, "required_permissions", DEFAULT_PERMISSIONS)
        needed = by_method.get("GET" if request.method == "HEAD" else request.method)
        any_of = (needed,) if isinstance(needed, str) else needed or ()
        if any_of and not has_any(request.user, any_of):
            raise PermissionDenied(denial_message(request, any_of[0]))
        return True


def has_any(user: User, needed: tuple[str, ...]) -> bool:
    """Returns whether the user has one of these permissions. It may ask the nodes for the user's privileges."""
    return any(
        is_admitted(user, permission) if isinstance(permission, Action) else user.has_perm(permission)
        for permission in needed
    )


def ends_as_operator(user: User, id: str) -> bool:
    """Returns whether the user is an operator, and `id` names another user's transaction.

    An idempotency key always belongs to the caller.
    """
    if ids.is_key(id) or owner_of(id) == user.pk:
        return False
    return bool(user.has_perm(OPERATE))


def denial_message(request: Request, needed: str) -> str:
    """Returns the message for a missing permission."""
    permission = PERMISSIONS[needed] if isinstance(needed, Action) else needed
    return f"The user {request.user.get_username()} may not {DENIED_ACTIONS[permission]}."
