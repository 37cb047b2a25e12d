"""Tells of which databases a user of the admin or of REST may see statements, keys and definitions."""

from typing import Any

from monitoring import collect
from txstore.errors import StoreError
from txstore.protocol.visibility import EVERYTHING, NOTHING, Visibility

# These are defined in monitoring/server/models.py, which this layer must not import.
READ = "txstore.read"
WRITE = "txstore.write"
TIMEOUT_S = 2.0


def visibility_of(user: Any, timeout_s: float = TIMEOUT_S, unanswered: Visibility = NOTHING) -> Visibility:
    """Returns the databases that a user who may read the store may also connect to. A writer may connect to all.

    Any other user sees nothing. While no node answers, a reader gets `unanswered`.
    """
    if not user.has_perm(READ):
        return NOTHING
    if user.has_perm(WRITE):
        return EVERYTHING
    try:
        return collect.cluster().on_behalf_of(user.pk).visibility(timeout_s)
    except StoreError:
        return unanswered
