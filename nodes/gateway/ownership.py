"""Whose a transaction is, and so who may use it: its id says who began it, which every node can read.

An operator may use everybody's. A program that holds the credential of clients is user 0 when it asks for itself, which
is a user like any other; but it may ask for every user, as the web server does. Everybody may ask what became of a
transaction.
A client key is a name that its user chose, so each user has keys of its own: what another one does under the same key
meets neither the record nor the request of the first.

*Left out*: permissions of Django's users.
"""

from __future__ import annotations

from nodes import ids
from nodes.errors import Forbidden, NotFound, StoreError
from nodes.workload import owner_of

PROGRAM = 0
EVERYBODY = -1  # an operator; no client can say this of itself


def foreign(txn: bytes, user: int) -> Forbidden | None:
    """The refusal for a user who may not use this transaction; None for one who may."""
    if user in (EVERYBODY, ids.owner_of(txn)):
        return None
    words = "the transaction belongs to another user, so nothing was done: begin one of your own"
    return Forbidden(f"{words}; an operator can end this one, by a rollback or a fence", transaction=ids.to_text(txn))


def may_not_cancel(id: str, user: int) -> StoreError | None:
    """Returns the refusal if `id` is malformed or names a request of another user."""
    try:
        is_allowed = user in (EVERYBODY, owner_of(id))
    except ValueError as error:
        return NotFound(f"no such request: {error}")
    return None if is_allowed else Forbidden("the request belongs to another user, so only an operator can end it")


def key_of(text: str, user: int) -> bytes:
    """The 16 bytes under which the store keeps a user's client key; ValueError for what is no key."""
    return ids.kept_key(text, PROGRAM if user == EVERYBODY else user)
