"""Decides who may use a transaction. Its id names the user who began it, so every node can check.

An operator may use all transactions, and anybody may ask for a status. A program with the client credential is user 0,
an ordinary user, but it may also act for any other user, as the web server does. An application is one user.

Users choose their own idempotency keys, so each user has a separate key space.
*Left out*: permissions of Django's users.
"""

from __future__ import annotations

from txstore.errors import Forbidden, NotFound, StoreError
from txstore.protocol import ids
from txstore.protocol.workload import owner_of

SYSTEM_USER = 0  # a program that acts for itself
ANY_USER = -1  # stands for an operator; a client cannot claim this number


def ownership_error(txn: bytes, user: int) -> Forbidden | None:
    """Returns the refusal if the user may not use this transaction."""
    if user in (ANY_USER, ids.owner_of(txn)):
        return None
    message = "the transaction belongs to another user, so nothing was done: begin one of your own"
    return Forbidden(f"{message}; an operator can end this one, by a rollback or a fence", transaction=ids.to_text(txn))


def cancel_error(id: str, user: int) -> StoreError | None:
    """Returns the refusal if `id` is malformed or names a request of another user."""
    try:
        is_allowed = user in (ANY_USER, owner_of(id))
    except ValueError as error:
        return NotFound(f"no such request: {error}")
    return None if is_allowed else Forbidden("the request belongs to another user, so only an operator can end it")


def key_of(text: str, user: int) -> bytes:
    """Returns the 16 bytes under which a user's idempotency key is stored. Raises ValueError for a malformed key."""
    return ids.stored_key(text, SYSTEM_USER if user == ANY_USER else user)


def missing_right(right: str) -> Forbidden:
    """Returns the error for an application whose credential lacks this right."""
    return Forbidden(f"this credential lacks the right `{right}`; nothing happened. Issue one that has it in --rights")
