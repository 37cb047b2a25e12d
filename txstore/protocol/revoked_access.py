"""Decides which users, memberships and credentials a restore of the whole store or a recovery brings back.

It works on the rows of STATE_TABLE (monitoring/server/state/remote.py), as they were saved and as they were last seen.

*Invariant*: whoever has a right or a token afterwards had it at both times. Passwords are the newest ones,
also those of registered databases.
"""

import json
import secrets
from collections import defaultdict
from collections.abc import Iterable
from typing import Any

import msgspec

from txstore.protocol.roles import FIRST_GROUP, FIRST_USER, LINKS
from txstore.protocol.versions import DefinitionVersion

StateRow = list[str | None]  # the kind, the key, and the data as JSON
_Tables = dict[str, dict[str, Any]]  # the data by kind and key

# The archive has no idempotency keys, and takes long to restore. So a recovery prefers it to the survivors only if it
# is this much newer.
ARCHIVE_LEAD_MS = 60_000

# These are kinds of rows.
USERS = "auth_user"
GROUPS = "auth_group"
_TOKENS = "knox_authtoken"
_ROLE_OPTIONS = "txstore_roleoptions"
_ENDED_SESSIONS = "txstore_endedsession"
_DATABASES = "databases_database"  # the registered ones
_SERVICES = "txstore_serviceinstance"
_SECRETS = ("txstore_sqlpassword", "txstore_admintoken")
_HEAD = "head"
KINDS = (USERS, GROUPS, _TOKENS, _ROLE_OPTIONS, _ENDED_SESSIONS, _DATABASES, *_SECRETS, *LINKS, _HEAD)
"""Only the newest rows of these kinds matter."""

_FLAGS = ("is_active", "is_staff", "is_superuser")  # of a user


class KindRows(msgspec.Struct):
    """Has the data of one kind's rows at the timestamp `as_of`, by key. That of a deleted row is None.

    Unless it `is_complete`, it has only the rows that have changed lately.
    """

    as_of: int
    rows: dict[str, str | None]
    is_complete: bool = True


class LaterAccess(msgspec.Struct):
    """Holds what the survivors or the archive know of the time after that to which a recovery goes back.

    `definitions` are the later versions of objects, and `kinds` has the newest rows, as far as they are known.
    """

    definitions: list[DefinitionVersion] = []
    kinds: dict[str, KindRows] = {}

    def add(self, other: LaterAccess) -> None:
        """Adds what another source knows. For each kind, the newer rows count."""
        self.definitions += other.definitions
        for kind, new in other.kinds.items():
            old = self.kinds.get(kind)
            if new.is_complete and (old is None or old.as_of < new.as_of):
                self.kinds[kind] = new
            elif old is not None and old.as_of < new.as_of:
                self.kinds[kind] = KindRows(new.as_of, old.rows | new.rows, old.is_complete)

    def rows(self) -> list[StateRow]:
        return [[kind, key, data] for kind, known in self.kinds.items() for key, data in known.rows.items() if data]


def created_second(user: dict[str, Any]) -> str:
    """Returns when a user was created, without the fraction, which the admin's form drops when it saves the user."""
    return str(user["date_joined"]).partition(".")[0]


def without_revoked(saved_rows: Iterable[StateRow], newest_rows: Iterable[StateRow]) -> list[StateRow]:
    """Returns the saved rows without the access that the newest ones lack."""
    saved = _parsed(saved_rows)
    newest = _parsed(newest_rows)
    # A table without users was never filled, or was dropped.
    changed = _access(saved, newest) if saved[USERS] and newest[USERS] else {}
    for kind, rows in changed.items():
        # Another version makes each host copy the table. No id is given out again, not even one of a later user.
        last_id = max(tables[_HEAD][""].get(kind, ("", 0))[1] for tables in (saved, newest))
        saved[_HEAD][""][kind] = secrets.token_hex(8), last_id
        saved[kind] = rows
    return [[kind, key, _text(data)] for kind, rows in saved.items() for key, data in rows.items()]


def _access(saved: _Tables, newest: _Tables) -> _Tables:
    """Returns the new rows of the tables that decide about access."""

    def in_both(kind: str) -> list[tuple[str, Any, Any]]:
        return [(key, row, newest[kind][key]) for key, row in saved[kind].items() if key in newest[kind]]

    users = {
        key: new | {flag: old[flag] and new[flag] for flag in _FLAGS}
        for key, old, new in in_both(USERS)
        if created_second(old) == created_second(new)
    }
    tables = {kind: {key: new for key, _, new in in_both(kind)} for kind in (GROUPS, _TOKENS, _DATABASES)}
    tables |= {kind: newest[kind] for kind in _SECRETS}
    for kind in LINKS:
        links = set(map(_ends, newest[kind].values()))
        tables[kind] = {key: row for key, row in saved[kind].items() if _ends(row) in links}
    roles = {FIRST_USER + int(key) for key in users} | {FIRST_GROUP + int(key) for key in tables[GROUPS]}
    tables[_ROLE_OPTIONS] = {
        key: old | {"member_of": json.dumps(_common(old, newest[_ROLE_OPTIONS].get(key)))}
        for key, old in saved[_ROLE_OPTIONS].items()
        if old["role"] in roles or old["role"] < FIRST_USER
    }
    tables[_SERVICES] = {key: row for key, row in saved[_SERVICES].items() if str(row["owner_id"]) in users}
    # After a recovery, the kinds were last seen at different times, so a row may have outlived what it refers to.
    parents = {"user_id": users, "group_id": tables[GROUPS], "database_id": tables[_DATABASES]}

    def has_parents(row: dict[str, Any]) -> bool:
        return all(str(row[column]) in keys for column, keys in parents.items() if column in row)

    return {USERS: users, _ENDED_SESSIONS: saved[_ENDED_SESSIONS] | newest[_ENDED_SESSIONS]} | {
        kind: {key: row for key, row in rows.items() if has_parents(row)} for kind, rows in tables.items()
    }


def _ends(link: dict[str, Any]) -> frozenset[tuple[str, Any]]:
    """Returns what a row of a many-to-many relation connects."""
    return frozenset((column, value) for column, value in link.items() if column != "id")


def _common(old: dict[str, Any], new: dict[str, Any] | None) -> list[int]:
    """Returns the memberships that both versions of a role's options have."""
    return [role for role in json.loads(old["member_of"]) if new and role in json.loads(new["member_of"])]


def _parsed(rows: Iterable[StateRow]) -> _Tables:
    tables: _Tables = defaultdict(dict)
    for kind, key, data in rows:
        tables[str(kind)][str(key)] = json.loads(str(data))
    return tables


def _text(data: object) -> str:
    """Returns JSON as SQLite writes it, because the hosts compare these texts."""
    return json.dumps(data, ensure_ascii=False, separators=(",", ":"))
