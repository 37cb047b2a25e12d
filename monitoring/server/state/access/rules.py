"""Refuses the changes of access that nobody, or not this actor, may make (docs/how-to/access.md).

*Invariants*:
- A user who is no superuser changes only users and groups that have no right which it lacks itself, before and after.
  So it can neither give such a right, nor get it by taking an account over.
- Credentials that have just been revoked change nothing, even if a server still has them in its cache.
- If there was an active superuser, there still is one.
- No new name of a user is that of a group, nor the reverse.
"""

from django.conf import settings
from knox.crypto import hash_token

from monitoring.server import store
from monitoring.server.accounts import session_versions
from monitoring.server.accounts.actors import Actor
from monitoring.server.state import remote
from monitoring.server.state.access.accounts import (
    DATABASES,
    SUPERUSER,
    TOKENS,
    USERS,
    Accounts,
    Right,
    RightKind,
    Transition,
    is_active_superuser,
)
from txstore.errors import Forbidden
from txstore.protocol.roles import ADMIN, BUILT_IN, FIRST_USER


def check(transition: Transition, actor: Actor) -> None:
    """Raises Forbidden if the transition breaks a rule."""
    if transition.changed_roles:
        _keep_a_superuser(transition)
        _keep_names_apart(transition)
    if actor.user is None:
        return
    user = transition.before.row(USERS, actor.user)
    is_revoked = actor.token is not None and not _is_valid(actor.token, transition.before)
    is_outdated = actor.session_version is not None and actor.session_version != session_versions.version_of(actor.user)
    if user is None or not user["is_active"] or is_revoked or is_outdated:
        raise _refusal("Your log-in or token is not valid any more")
    if not user["is_superuser"] and (transition.changed_roles or transition.changed(DATABASES)):
        _require_rights(transition, FIRST_USER + actor.user)


def _is_valid(token: str, accounts: Accounts) -> bool:
    if token in accounts.rows(TOKENS):
        return True
    return bool(settings.DATA_DIR.api_token_file.exists() and token == hash_token(settings.DATA_DIR.api_token()))


def _keep_a_superuser(transition: Transition) -> None:
    before = _superusers(transition.before)
    after = _superusers(transition.after)
    if before and not after:
        raise _refusal("The last active superuser cannot be removed: make another one first")
    # Without the staff status, it could not open the admin to get that back.
    if len(after) == 1 and all(before.get(id) and not is_staff for id, is_staff in after.items()):
        raise _refusal("The last active superuser cannot lose its staff status: make another one first")


def _superusers(accounts: Accounts) -> dict[int, bool]:
    """Returns whether each active superuser has the staff status."""
    return {id: user["is_staff"] for id, user in accounts.users.items() if is_active_superuser(user)}


def _keep_names_apart(transition: Transition) -> None:
    after = transition.after
    for id, name in _new_names(transition).items():
        for other, other_name in after.names.items():
            if other_name == name and other != id:
                raise _refusal(f"There is a {after.title(other)}, and in SQL both would be one role: use another name")


def _new_names(transition: Transition) -> dict[int, str]:
    return {id: name for id, name in transition.after.names.items() if transition.before.names.get(id) != name}


def _require_rights(transition: Transition, actor: int) -> None:
    """Raises Forbidden unless the role `actor` had all rights of the roles and databases that it has changed."""
    before = transition.before
    own = before.rights(actor)
    for old, new in transition.changed(DATABASES):
        if old is None and new is not None:  # who registers a database has shown its password
            own.add(Right(RightKind.DATABASE, new["id"]))
        elif old is not None and Right(RightKind.DATABASE, old["id"]) not in own:
            raise _refusal(f"You may not use the registered database {old['name']}, so you cannot change it")
    if reserved := {role.name for role in BUILT_IN}.intersection(_new_names(transition).values()):
        raise _refusal(f"{min(reserved)} is a built-in role, whose name only a superuser may give away")
    for accounts, problem in ((before, "has"), (transition.after, "would have")):
        for id in filter(accounts.names.__contains__, transition.changed_roles):
            if right := lacking_right(accounts, id, own):
                raise _refusal(f"The {accounts.title(id)} {problem} the {right}, which you lack: ask a superuser")


def lacking_right(accounts: Accounts, role: int, own: set[Right]) -> str:
    """Describes a right of `role` that exceeds the `own` ones, or returns "". Raises StoreError."""
    right = _first_lacking(accounts.rights(role) - own, own)
    if right is None:
        return ""
    return accounts.describe(right) + (" and its privileges in SQL" if right.kind == RightKind.ROLE else "")


def _first_lacking(rights: set[Right], own: set[Right]) -> Right | None:
    """Returns one of the `rights` that gives more than the `own` ones do, or None."""
    if others := [right for right in rights if right.kind != RightKind.ROLE]:
        return SUPERUSER if SUPERUSER in others else min(others)
    if Right(RightKind.ROLE, ADMIN) in own:  # it has the privileges of all roles
        return None
    # A user or a group matters only if it owns something or has a privilege.
    for right in sorted(rights):
        id = int(right.key)
        if id < FIRST_USER or store.cluster().access_summary([id], remote.TIMEOUT_S).object:
            return right
    return None


def _refusal(reason: str) -> Forbidden:
    return Forbidden(f"{reason}. Nothing was changed.")
