"""Ends the leases of named locks that lose their token or their user, in the transaction of that change of access.

A lease that was taken over REST has a tag that names its token (monitoring/server/api/endpoints/locks.py). So the end
of a token leaves the user's other leases alone, such as those of its SQL sessions.
"""

from monitoring.server.accounts.tokens import ADMIN_TOKEN_TAG, lease_tag
from monitoring.server.models import ADMIN_USER, WRITE
from monitoring.server.state.access.accounts import SUPERUSER, TOKENS, USERS, Accounts, Right, RightKind, Transition
from monitoring.server.state.tables import ADMIN_TOKEN
from txstore.protocol import lock_table
from txstore.protocol.requests import Statement
from txstore.protocol.roles import FIRST_USER

_MAY_LOCK = frozenset({SUPERUSER, Right(RightKind.PERMISSION, WRITE)})


def revocations(transition: Transition) -> list[Statement]:
    """Returns the statements that delete the leases which do not survive the transition."""
    former = _locking_tokens(transition.before)
    tokens = former - _locking_tokens(transition.after)
    if transition.changed(ADMIN_TOKEN):
        tokens |= {(user, tag) for user, tag in former if tag == ADMIN_TOKEN_TAG}
    users = {old["id"] for old, new in transition.changed(USERS) if old and not (new and new["is_active"])}
    return lock_table.revoke(users, tokens) if users or tokens else []


def _locking_tokens(accounts: Accounts) -> set[tuple[int, str]]:
    """Returns the user and the tag of each token that may take a lease."""
    tokens = {(token["user_id"], lease_tag(token["digest"])) for token in accounts.all(TOKENS)}
    tokens |= {(user["id"], ADMIN_TOKEN_TAG) for user in accounts.users.values() if user["username"] == ADMIN_USER}
    owners = {user for user, _ in tokens}
    writers = {user for user in owners if not _MAY_LOCK.isdisjoint(accounts.rights(FIRST_USER + user))}
    return {(user, tag) for user, tag in tokens if user in writers}
