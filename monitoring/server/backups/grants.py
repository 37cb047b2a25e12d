"""Decides which saved owners and grants hold again among the roles that the cluster has after the restore.

Privileges name roles by their ids (txstore/protocol/roles.py). revocations.py knows what was taken away meanwhile.

*Invariant*: a privilege goes only to the role that had it, and never to another one that has its name or its id today.
"""

import json
import re
from collections.abc import Iterable
from typing import NamedTuple

from msgspec.structs import replace
from psycopg.sql import Identifier

from monitoring.server.backups import schema
from monitoring.server.backups.jobs import TIMEOUT_S
from monitoring.server.backups.revocations import Revocations
from txstore.client import Cluster
from txstore.protocol.requests import SchemaObject
from txstore.protocol.revoked_access import GROUPS, USERS, created_second
from txstore.protocol.revoked_grants import Place, explicit_acl
from txstore.protocol.roles import (
    ADMIN,
    BUILT_IN,
    DATABASE_OWNER,
    FIRST_GROUP,
    FIRST_USER,
    ORPHAN,
    PUBLIC,
    STATE_TABLE,
    Acl,
    Grant,
    Privileges,
    role_name,
)
from txstore.protocol.schema_objects import acts_as_owner

# GRANT has these words for some kinds of objects, and the kind itself for the others.
_GRANT_WORDS = {schema.VIEW: "TABLE", "domain": "TYPE", **dict.fromkeys(schema.ROUTINES, "ROUTINE")}
# PostgreSQL's letters for the kinds of objects that have default privileges.
_DEFAULT_WORDS = {"r": "TABLES", "S": "SEQUENCES", "f": "ROUTINES", "T": "TYPES", "n": "SCHEMAS", "L": "LARGE OBJECTS"}
_ROLE_SETTING = re.compile(r'ALTER ROLE "(\d+)" IN DATABASE ')
_REVOKED = "These grants were revoked later, so they are left out"
_MAYBE_REVOKED = "The archive does not show whether these grants were revoked later, so they are left out"

Rows = Iterable[Iterable[object]]  # of STATE_TABLE


class Omission(NamedTuple):
    """Says why a restore has left something out. The `statements` would add it, and the `advice` introduces them."""

    reason: str
    statements: list[str]
    advice: str = "To change that, run"


class _Account(NamedTuple):
    """A user or a group. Only a user has the time at which it was `created`."""

    name: str
    created: str = ""
    created_second: str = ""


def present_users(cluster: Cluster) -> Rows:
    """Returns the cluster's rows of users and groups."""
    if not any(obj.name == STATE_TABLE for obj in cluster.definitions(TIMEOUT_S)):
        return []
    query = f"SELECT kind, key, data FROM {STATE_TABLE} WHERE kind IN ('{USERS}', '{GROUPS}')"
    return cluster.stream(query, timeout=TIMEOUT_S)


def _accounts(rows: Rows) -> dict[int, _Account]:
    """Returns the users and groups among the rows of STATE_TABLE, by the ids of their roles."""
    accounts = {}
    for kind, _, data in rows:
        if kind == USERS:
            user = json.loads(str(data))
            accounts[FIRST_USER + user["id"]] = _Account(user["username"], user["date_joined"], created_second(user))
        elif kind == GROUPS:
            group = json.loads(str(data))
            accounts[FIRST_GROUP + group["id"]] = _Account(group["name"])
    return accounts


class SavedRoles:
    """Knows which roles of a snapshot the cluster still has. The others are *gone*.

    A cluster never gives out an id again, so there a role is known by its id, even after a change of its name. In
    another cluster, only a user that a whole restore or a recovery has brought along is recognized, by its id, its name
    and the microsecond of its creation. A group has no such time.
    """

    def __init__(self, saved_rows: Rows, present_rows: Rows, is_same_cluster: bool, revocations: Revocations) -> None:
        self.is_same_cluster = is_same_cluster
        self._revocations = revocations
        saved = _accounts(saved_rows)
        self._today = _accounts(present_rows)
        common = saved.keys() & self._today.keys()
        users = [id for id in common if id < FIRST_GROUP]
        # A whole restore may have replaced all users of this cluster with those of another one.
        has_same_users = any(saved[id].created_second == self._today[id].created_second for id in users)
        if self.is_same_cluster and has_same_users:
            self._remaining = set(self._today)
        else:
            self._remaining = {id for id in users if saved[id] == self._today[id]}
        # Such users come from the backup's cluster. What this one has revoked since is not in that cluster's archive.
        self._has_moved_on = not is_same_cluster and bool(self._remaining) and not revocations.are_ignored
        accounts = saved | {id: self._today[id] for id in self._remaining}
        self._names = {id: role_name(account.name, id) for id, account in accounts.items()}
        self._names |= {role.id: role.name for role in BUILT_IN} | {DATABASE_OWNER: "pg_database_owner"}

    def _is_gone(self, role: int) -> bool:
        return role >= FIRST_USER and role not in self._remaining

    def with_role_settings(self, database: SchemaObject) -> SchemaObject:
        """Returns a database's entry without the settings of roles that are gone, whose ids others may have today."""
        kept = [
            sql
            for sql in schema.statements(database.script)
            if not ((setting := _ROLE_SETTING.match(sql)) and self._is_gone(int(setting[1])))
        ]
        return replace(database, script="; ".join(kept))

    def name(self, role: int) -> str:
        """Returns the role's name for SQL: that of today, or the saved one if it is gone."""
        return "PUBLIC" if role == PUBLIC else Identifier(self._names.get(role, str(role))).as_string()

    def owner(self, saved: SchemaObject) -> int:
        """Returns the owner for a restored object. The code of a user must never come to belong to `postgres`."""
        owner = self._revocations.owner(saved)
        return ORPHAN if self._is_gone(owner) else owner

    def is_trusted(self, saved: SchemaObject, present: SchemaObject) -> bool:
        """Returns whether a restored object may use the cluster's `present` object in place of the `saved` one.

        It must belong to its old owner, to the one that got it later, or to `postgres`. Another role could put any code
        into a function of that name, or delete the children of the rows in its own table. What acts with the rights of
        its owner must have the old one.
        """
        owner = present.privileges.owner
        if owner >= FIRST_USER and owner not in self._today:
            owner = ORPHAN
        owners = [saved.privileges.owner]
        if not acts_as_owner(present):
            owners += [self._revocations.last_owner(saved), ADMIN]
        return owner in [ORPHAN if self._is_gone(role) else role for role in owners]

    def is_original(self, saved: SchemaObject, present: SchemaObject) -> bool:
        """Returns whether the `present` object is the `saved` one itself, whoever owns it now."""
        return self.is_same_cluster and present.id == saved.id

    def while_loading(self, saved: SchemaObject) -> SchemaObject:
        """Returns the object as a hidden database has it while the rows are loaded.

        It has its owner. What only computes is open to all, so that a later REVOKE cannot keep rows from coming back.
        """
        if schema.is_definer(saved):
            return self.with_grants(saved)[0]
        owner = self.owner(saved)
        acl = (Grant(PUBLIC, owner, "USAGE"),) if saved.kind == schema.SCHEMA else None
        return replace(saved, privileges=Privileges(owner, acl))

    def all_with_grants(self, objects: list[SchemaObject]) -> tuple[list[SchemaObject], list[Omission]]:
        """Returns the objects with the owners and grants that hold again, and what they lack."""
        owned = schema.tables_of_sequences(objects)
        granted = []
        omissions = []
        for obj in objects:
            with_grants, lacking = self.with_grants(obj)
            granted.append(with_grants)
            omissions += lacking
            # The sequence of a column changes its owner only together with its table.
            if obj.id not in owned:
                omissions += self.lost_owner(obj)
        return granted, omissions

    def without_grants(self, saved: SchemaObject) -> SchemaObject:
        """Returns the object with only its owner. An ordinary routine or type that everybody may use stays so."""
        granted = self.with_grants(saved)[0]
        owner = granted.privileges.owner
        is_open_by_default = saved.kind in (*schema.ROUTINES, *schema.TYPES)
        is_closed = schema.is_definer(saved) or (is_open_by_default and granted.privileges.acl is not None)
        own_acl = tuple(grant for grant in explicit_acl(granted) or () if grant.grantee == owner) if is_closed else None
        return replace(saved, privileges=Privileges(owner, own_acl))

    def with_grants(self, saved: SchemaObject, closed_because: str = "") -> tuple[SchemaObject, list[Omission]]:
        """Returns the object with its owner and those grants that hold again, and the grants that it lacks.

        With a reason why it is `closed_because`, only its owner keeps its grants.
        """
        old = saved.privileges
        owner = self.owner(saved)
        omissions: list[Omission] = []
        # Such an object would let others reach the objects of all roles that are gone.
        if owner == ORPHAN != old.owner and acts_as_owner(saved):
            closed_because = "Views, aggregates and SECURITY DEFINER routines of txstore_orphan have no grants"

        def remaining(acl: Acl, place: Place) -> Acl:
            """Filters one ACL, and notes what it leaves out."""
            kept = []
            for saved_grant in acl:
                grant, lacking = self._split(saved, place, saved_grant, closed_because)
                omissions.extend(Omission(why, self._grant_statements(saved, place, part)) for why, part in lacking)
                # As after OWNER TO, the new owner takes the place of the old one. Default privileges do not follow.
                if grant is not None and isinstance(place, str):
                    grantee, grantor = (owner if role == old.owner else role for role in (grant.grantee, grant.grantor))
                    kept += (
                        []
                        if grant.grantee == owner != old.owner
                        else [replace(grant, grantee=grantee, grantor=grantor)]
                    )
                elif grant is not None:
                    kept.append(grant)
            return tuple(kept)

        acl = remaining(explicit_acl(saved) or (), "")
        is_default = old.acl is None and not omissions
        columns = [(name, remaining(column_acl, name)) for name, column_acl in old.columns]
        defaults = [(role, kind, remaining(default_acl, (role, kind))) for role, kind, default_acl in old.defaults]
        privileges = Privileges(
            owner,
            None if is_default else acl,
            tuple((name, column_acl) for name, column_acl in columns if column_acl),
            tuple(default for default in defaults if not self._is_gone(default[0])),
        )
        return replace(saved, privileges=privileges), omissions

    def _split(
        self, saved: SchemaObject, place: Place, grant: Grant, closed_because: str
    ) -> tuple[Grant | None, list[tuple[str, Grant]]]:
        """Returns the part of a grant that holds again, and the other parts, each with its reason."""
        is_default = isinstance(place, tuple)
        for role in filter(self._is_gone, (grant.grantee, grant.grantor)):
            if is_default or role != saved.privileges.owner:
                reason = f"The role {self.name(role)} of that time is gone, so the grants to it and by it are left out"
                return None, [(reason, grant)]
        if grant.grantee == saved.privileges.owner and not is_default:
            return grant, []
        is_known = self._revocations.is_known(saved) and not self._has_moved_on
        kept, revoked = self._revocations.split(saved, place, grant, is_known)
        lacking = [(_REVOKED if is_known else _MAYBE_REVOKED, revoked)] if revoked else []
        if kept and closed_because and not is_default:
            return None, [*lacking, (closed_because, kept)]
        return kept, lacking

    def lost_owner(self, saved: SchemaObject) -> list[Omission]:
        """Returns an omission if the object does not get the last owner that it had, and otherwise none."""
        owner = self._revocations.last_owner(saved)
        if self._is_gone(owner):
            reason = f"The role {self.name(owner)} of that time is gone, so txstore_orphan owns its objects"
        else:
            reason = "txstore_orphan owns what has changed hands since, because the next owner may not trust its code"
        return [Omission(reason, self._owner_statements(saved))] if self.owner(saved) != owner else []

    def creation(self, saved: SchemaObject) -> list[str]:
        """Returns the statements with which a superuser could create the object, with its owner and its grants."""
        first, *others = schema.statements(saved.script)
        granted = self.with_grants(saved)[0].privileges
        # The owner comes early, because a later statement may run the query of a materialized view.
        statements = [first, *self._owner_statements(saved), *others]
        if saved.kind in schema.ROUTINES and granted.acl is not None:
            statements.append(f"REVOKE ALL ON {_target(saved)} FROM PUBLIC")
        for column, acl in [("", granted.acl or ()), *granted.columns]:
            for grant in acl:
                if grant.grantee != granted.owner:
                    statements += self._grant_statements(saved, column, grant)
        # If only OWNER TO failed, the superuser would own a user's code. If only CREATE did, another object of that
        # name would get the owner and the grants.
        return ["BEGIN", *statements, "COMMIT"] if len(statements) > 1 else statements

    def _owner_statements(self, saved: SchemaObject) -> list[str]:
        """Returns the statement that gives an object its owner, or none if it needs none or SQL has none."""
        owner = self._revocations.last_owner(saved)
        if owner == saved.privileges.owner == ADMIN or saved.kind == "extension":
            return []
        word = "ROUTINE" if saved.kind in schema.ROUTINES else saved.kind.upper()
        return [f"ALTER {word} {saved.sql_name} OWNER TO {self.name(owner)}"]

    def _grant_statements(self, saved: SchemaObject, place: Place, grant: Grant) -> list[str]:
        """Returns the statements that make a grant at this place of the object."""
        prefix = columns = ""
        target = _target(saved)
        if isinstance(place, tuple):
            in_schema = f" IN SCHEMA {saved.sql_name}" if saved.kind == schema.SCHEMA else ""
            prefix = f"ALTER DEFAULT PRIVILEGES FOR ROLE {self.name(place[0])}{in_schema} "
            target = _DEFAULT_WORDS[place[1]]
        elif place:
            columns = f" ({Identifier(place).as_string()})"
        grantable = [name for name in grant.grantable.split(",") if name]
        plain = [name for name in grant.privileges.split(",") if name not in grantable]
        statements = []
        for names, option in ((plain, ""), (grantable, " WITH GRANT OPTION")):
            if names:
                privileges = ", ".join(name + columns for name in names)
                statements.append(f"{prefix}GRANT {privileges} ON {target} TO {self.name(grant.grantee)}{option}")
        return statements


def _target(obj: SchemaObject) -> str:
    """Returns what follows ON in a GRANT for the object."""
    return f"{_GRANT_WORDS.get(obj.kind, obj.kind.upper())} {obj.sql_name}"
