"""Tells of which databases a user of the admin or of REST may see statements, keys and definitions."""

from typing import Any

from monitoring import collect
from txstore.errors import StoreError
from txstore.protocol.visibility import EVERYTHING, NOTHING, Visibility

# These are defined in txstore/server/models.py, which this app must not import.
READ = "txstore.read"
WRITE = "txstore.write"
TIMEOUT_S = 2.0


def visibility_of(user: Any) -> Visibility:
    """Returns the databases that a user who may read the store may also connect to. A writer may connect to all.

    Any other user sees nothing, and neither does a reader while no node answers.
    """
    if not user.has_perm(READ):
        return NOTHING
    if user.has_perm(WRITE):
        return EVERYTHING
    try:
        return collect.cluster().on_behalf_of(user.pk).visibility(TIMEOUT_S)
    except StoreError:
        return NOTHING
