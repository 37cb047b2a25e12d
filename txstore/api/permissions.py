"""Checks the Django permissions `read`, `write` and `operate`.

A view's `needs` maps each HTTP method to a permission, or to a tuple of which any one is enough. A method that is not
listed needs only a token. A transaction belongs to the user who began it, but an operator may end it too.
"""

from __future__ import annotations

from typing import Any

from django.contrib.auth.models import AbstractUser
from rest_framework.exceptions import PermissionDenied
from rest_framework.permissions import BasePermission
from rest_framework.request import Request

from nodes import ids
from nodes.workload import owner_of
from txstore.models import OPERATE, READ, WRITE

Needs = dict[str, str | tuple[str, ...]]

ENDING = (WRITE, OPERATE)
DEFAULT_NEEDS: Needs = {"GET": READ, "POST": WRITE}
WORDS = {
    READ: "read the store: that takes the group readers or writers",
    WRITE: "write: that takes the group writers",
    OPERATE: "say who leads and which nodes there are: that takes the group operators",
}


class HasPermission(BasePermission):
    """DRF's door; False without a user, which is then told to send a token."""

    def has_permission(self, request: Request, view: Any) -> bool:
        if request.user is None:
            return False
        needed = getattr(view, "needs", DEFAULT_NEEDS).get("GET" if request.method == "HEAD" else request.method)
        any_of = (needed,) if isinstance(needed, str) else needed or ()
        if any_of and not any(map(request.user.has_perm, any_of)):
            raise PermissionDenied(refusal(request, any_of[0]))
        return True


def ends_as_operator(user: AbstractUser, id: str) -> bool:
    """Is it another user's transaction, which this one may end as an operator? Never with a key: those are its own."""
    if ids.is_key(id) or owner_of(id) == user.pk:
        return False
    return bool(user.has_perm(OPERATE))


def refusal(request: Request, needed: str) -> str:
    """Why the user may not do this."""
    return f"The user {request.user.get_username()} may not {WORDS[needed]}."
