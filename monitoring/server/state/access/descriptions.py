"""Describes changes of access for the audit log.

*Invariant*: a description has no password, hash or token, and no value of a role's setting, which may be a key.
"""

from collections.abc import Iterator

from monitoring.server.state.access.accounts import DATABASES, TOKENS, USERS, Row, Transition
from monitoring.server.state.tables import ADMIN_TOKEN
from txstore.protocol.audit import AccessChange

_DATABASE_FIELDS = ("name", "host", "port", "database", "user", "sslmode")


def describe(transition: Transition) -> list[AccessChange]:
    """Returns one change for each user, group, registered database and token. It is empty if no access has changed."""
    changes = [_database(old, new) for old, new in transition.changed(DATABASES)]
    changes += filter(None, [_role(transition, id) for id in transition.changed_roles])
    changes += [AccessChange("rotate the admin token") for _ in transition.changed(ADMIN_TOKEN)]
    return changes + [_token(transition, old, new) for old, new in transition.changed(TOKENS)]


def _role(transition: Transition, id: int) -> AccessChange | None:
    if id not in transition.after.names:
        return AccessChange(f"delete {transition.before.title(id)}")
    details = "; ".join(_role_details(transition, id))
    if id not in transition.before.names:
        return AccessChange(f"create {transition.after.title(id)}", details)
    return AccessChange(f"change {transition.after.title(id)}", details) if details else None


def _role_details(transition: Transition, id: int) -> Iterator[str]:
    before = transition.before
    after = transition.after
    if before.names.get(id, after.names[id]) != after.names[id]:
        yield f"renamed from {before.names[id]}"
    if user := after.users.get(id):
        old = before.users.get(id, user | {"is_active": True})
        if old["password"] != user["password"]:
            yield "new password"
        if old["is_active"] != user["is_active"]:
            yield "activated" if user["is_active"] else "deactivated"
    for verb, having, lacking in (("gets", after, before), ("loses", before, after)):
        if rights := having.direct_rights[id] - lacking.direct_rights[id]:
            yield f"{verb} {', '.join(sorted(map(having.describe, rights)))}"
    if settings := {name for name, _ in before.settings[id].items() ^ after.settings[id].items()}:
        yield f"new default for {', '.join(sorted(settings))}"


def _database(old: Row | None, new: Row | None) -> AccessChange:
    row = new or old or {}
    details = [f"{field} {row[field]}" for field in _DATABASE_FIELDS[1:]]
    if old is None or new is None:
        return AccessChange(f"{'register' if new else 'unregister'} database {row['name']}", "; ".join(details))
    details = [f"{field} {new[field]}, was {old[field]}" for field in _DATABASE_FIELDS if old[field] != new[field]]
    if old["password_encrypted"] != new["password_encrypted"]:
        details.append("new password")
    return AccessChange(f"change registered database {new['name']}", "; ".join(details))


def _token(transition: Transition, old: Row | None, new: Row | None) -> AccessChange:
    token = new or old or {}
    user = (transition.after if new else transition.before).row(USERS, token["user_id"]) or {}
    verb = "revoke" if new is None else "create" if old is None else "change"
    expiry = f"expires at {token['expiry'][:19]} UTC" if token["expiry"] else "does not expire"
    return AccessChange(f"{verb} token {token['token_key']} of {user.get('username')}", expiry if new else "")
