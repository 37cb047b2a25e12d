"""Decides which saved owners and grants hold again when one table or database is restored among today's roles.

Privileges name roles by their ids (txstore/protocol/roles.py). A whole restore brings the users of the backup along, so
it needs none of this.

*Invariant*: a privilege goes only to the role that had it, and never to another one that has its name or its id today.
"""

import json
from collections.abc import Iterable
from typing import NamedTuple

from msgspec.structs import replace
from psycopg.sql import Identifier

from txstore.client import Cluster
from txstore.protocol.requests import SchemaObject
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
from txstore.server.backups import dump, schema
from txstore.server.backups.jobs import TIMEOUT_S
from txstore.server.backups.snapshot import Snapshot

# These are kinds of rows in STATE_TABLE.
USERS = "auth_user"
GROUPS = "auth_group"

# GRANT has these words for some kinds of objects, and the kind itself for the others.
_GRANT_WORDS = {schema.VIEW: "TABLE", "domain": "TYPE", **dict.fromkeys(schema.ROUTINES, "ROUTINE")}
# PostgreSQL's letters for the kinds of objects that have default privileges.
_DEFAULT_WORDS = {"r": "TABLES", "S": "SEQUENCES", "f": "ROUTINES", "T": "TYPES", "n": "SCHEMAS", "L": "LARGE OBJECTS"}


class Omission(NamedTuple):
    """Says why a restore has left something out. The `statements` would add it, and the `advice` introduces them."""

    reason: str
    statements: list[str]
    advice: str = "To change that, run"


class _Account(NamedTuple):
    """A user or a group. Only a user has the time at which it was `created`."""

    name: str
    created: str

    @property
    def created_second(self) -> str:
        """Returns that time without its fraction, which the admin's form drops when it saves a user."""
        return self.created.partition(".")[0]


def _accounts(rows: Iterable[Iterable[object]]) -> dict[int, _Account]:
    """Returns the users and groups among the rows of STATE_TABLE, by the ids of their roles."""
    accounts = {}
    for kind, _, data in rows:
        if kind == USERS:
            user = json.loads(str(data))
            accounts[FIRST_USER + user["id"]] = _Account(user["username"], user["date_joined"])
        elif kind == GROUPS:
            group = json.loads(str(data))
            accounts[FIRST_GROUP + group["id"]] = _Account(group["name"], "")
    return accounts


class SavedRoles:
    """Knows which roles of a snapshot the cluster still has. The others are *gone*.

    A cluster never gives out an id again, so there a role is known by its id, even after a change of its name. In
    another cluster, only a user that a whole restore or a recovery has brought along is recognized, by its id, its name
    and the microsecond of its creation. A group has no such time.
    """

    def __init__(self, cluster: Cluster, snapshot: Snapshot) -> None:
        self.is_same_cluster = dump.cluster_id(cluster) == snapshot.cluster_id
        saved = _accounts(snapshot.state_rows())
        self._today = {}
        if any(obj.name == STATE_TABLE for obj in cluster.definitions(TIMEOUT_S)):
            query = f"SELECT kind, key, data FROM {STATE_TABLE} WHERE kind IN ('{USERS}', '{GROUPS}')"
            self._today = _accounts(cluster.stream(query, timeout=TIMEOUT_S))
        common = saved.keys() & self._today.keys()
        users = [id for id in common if id < FIRST_GROUP]
        # A whole restore may have replaced all users of this cluster with those of another one.
        has_same_users = any(saved[id].created_second == self._today[id].created_second for id in users)
        if self.is_same_cluster and has_same_users:
            self._remaining = common
        else:
            self._remaining = {id for id in users if saved[id] == self._today[id]}
        accounts = saved | {id: self._today[id] for id in self._remaining}
        self._names = {id: role_name(account.name, id) for id, account in accounts.items()}
        self._names |= {role.id: role.name for role in BUILT_IN} | {DATABASE_OWNER: "pg_database_owner"}

    def _is_gone(self, role: int) -> bool:
        return role >= FIRST_USER and role not in self._remaining

    def name(self, role: int) -> str:
        """Returns the role's name for SQL: that of today, or the saved one if it is gone."""
        return "PUBLIC" if role == PUBLIC else Identifier(self._names.get(role, str(role))).as_string()

    def owner(self, saved: SchemaObject) -> int:
        """Returns the owner for a restored object. The code of a user must never come to belong to `postgres`."""
        return ORPHAN if self._is_gone(saved.privileges.owner) else saved.privileges.owner

    def is_trusted(self, saved: SchemaObject, present: SchemaObject) -> bool:
        """Returns whether a restored object may use the cluster's `present` object in place of the `saved` one.

        It must belong to its old owner or to `postgres`. Another role could put any code into a function of that name,
        or delete the children of the rows in its own table. What acts with the rights of its owner must have the old
        one, because an interrupted restore leaves the code of users with `postgres`.
        """
        owner = present.privileges.owner
        if owner >= FIRST_USER and owner not in self._today:
            owner = ORPHAN
        return owner == self.owner(saved) or (owner == ADMIN and not _acts_as_owner(present))

    def is_original(self, saved: SchemaObject, present: SchemaObject) -> bool:
        """Returns whether the `present` object is the `saved` one itself, whoever owns it now."""
        return self.is_same_cluster and present.id == saved.id

    def without_grants(self, saved: SchemaObject) -> SchemaObject:
        """Returns the object with only its owner."""
        owner = self.owner(saved)
        # By default everybody may call a routine, so one that had its own grants is restricted to its owner.
        is_closed = schema.is_definer(saved) or (saved.kind in schema.ROUTINES and saved.privileges.acl is not None)
        acl = (Grant(owner, owner, "EXECUTE"),) if is_closed else None
        return replace(saved, privileges=Privileges(owner, acl))

    def with_grants(self, saved: SchemaObject, closed_because: str = "") -> tuple[SchemaObject, list[Omission]]:
        """Returns the object with its owner and those grants that hold again, and the grants that it lacks.

        With a reason why it is `closed_because`, only its owner keeps its grants.
        """
        old = saved.privileges
        owner = self.owner(saved)
        omissions = []
        # Such an object would let others reach the objects of all roles that are gone.
        if owner != old.owner and _acts_as_owner(saved):
            closed_because = "Views, aggregates and SECURITY DEFINER routines whose owner is gone have no grants"

        def remaining(acl: Acl, target: str, column: str = "", prefix: str = "") -> Acl:
            """Filters one ACL. The other arguments are those of `_grant_statements`."""
            kept = []
            for grant in acl:
                # As after OWNER TO, the new owner takes the place of the old one. Default privileges do not follow.
                grantee, grantor = (
                    owner if role == old.owner and not prefix else role for role in (grant.grantee, grant.grantor)
                )
                reason = "" if grantee == owner or prefix else closed_because
                for role in filter(self._is_gone, (grantor, grantee)):
                    reason = (
                        f"The role {self.name(role)} of that time is gone, so the grants to it and by it are left out"
                    )
                if reason:
                    omissions.append(Omission(reason, self._grant_statements(grant, target, column, prefix)))
                else:
                    kept.append(replace(grant, grantee=grantee, grantor=grantor))
            return tuple(kept)

        acl = _explicit_acl(saved) if closed_because else old.acl
        if acl is not None:
            acl = remaining(acl, _target(saved))
        columns = [(name, remaining(column_acl, _target(saved), name)) for name, column_acl in old.columns]
        defaults = [
            (role, kind, remaining(default_acl, _DEFAULT_WORDS[kind], prefix=self._defaults_prefix(saved, role)))
            for role, kind, default_acl in old.defaults
        ]
        privileges = Privileges(
            owner,
            acl,
            tuple((name, column_acl) for name, column_acl in columns if column_acl),
            tuple(default for default in defaults if not self._is_gone(default[0])),
        )
        return replace(saved, privileges=privileges), omissions

    def lost_owner(self, saved: SchemaObject) -> list[Omission]:
        """Returns an omission if the object's owner is gone, and otherwise none."""
        owner = saved.privileges.owner
        reason = f"The role {self.name(owner)} of that time is gone, so txstore_orphan owns its objects"
        return [Omission(reason, self._owner_statements(saved))] if self._is_gone(owner) else []

    def creation(self, saved: SchemaObject) -> list[str]:
        """Returns the statements with which a superuser could create the object, with its owner and its grants."""
        first, *others = schema.statements(saved.script)
        # The owner comes early, because a later statement may run the query of a materialized view.
        statements = [first, *self._owner_statements(saved), *others]
        if saved.kind in schema.ROUTINES and saved.privileges.acl is not None:
            statements.append(f"REVOKE ALL ON {_target(saved)} FROM PUBLIC")
        for column, acl in [("", saved.privileges.acl or ()), *saved.privileges.columns]:
            for grant in acl:
                if grant.grantee != saved.privileges.owner:
                    statements += self._grant_statements(grant, _target(saved), column)
        # If only OWNER TO failed, the superuser would own a user's code. If only CREATE did, a namesake would get
        # the owner and the grants.
        return ["BEGIN", *statements, "COMMIT"] if len(statements) > 1 else statements

    def _owner_statements(self, saved: SchemaObject) -> list[str]:
        """Returns the statement that gives an object its owner, or none if it needs none or SQL has none."""
        if saved.privileges.owner == ADMIN or saved.kind == "extension":
            return []
        word = "ROUTINE" if saved.kind in schema.ROUTINES else saved.kind.upper()
        return [f"ALTER {word} {saved.sql_name} OWNER TO {self.name(saved.privileges.owner)}"]

    def _defaults_prefix(self, saved: SchemaObject, role: int) -> str:
        place = f" IN SCHEMA {saved.sql_name}" if saved.kind == "schema" else ""
        return f"ALTER DEFAULT PRIVILEGES FOR ROLE {self.name(role)}{place} "

    def _grant_statements(self, grant: Grant, target: str, column: str = "", prefix: str = "") -> list[str]:
        """Returns the statements that make a grant on the `target`, or on one `column` of it.

        A `prefix` makes them set default privileges.
        """
        grantable = [name for name in grant.grantable.split(",") if name]
        plain = [name for name in grant.privileges.split(",") if name not in grantable]
        columns = f" ({Identifier(column).as_string()})" if column else ""
        statements = []
        for names, option in ((plain, ""), (grantable, " WITH GRANT OPTION")):
            if names:
                privileges = ", ".join(name + columns for name in names)
                statements.append(f"{prefix}GRANT {privileges} ON {target} TO {self.name(grant.grantee)}{option}")
        return statements


def _acts_as_owner(obj: SchemaObject) -> bool:
    return obj.kind == schema.VIEW or schema.is_definer(obj)


def _target(obj: SchemaObject) -> str:
    """Returns what follows ON in a GRANT for the object."""
    return f"{_GRANT_WORDS.get(obj.kind, obj.kind.upper())} {obj.sql_name}"


def _explicit_acl(obj: SchemaObject) -> Acl | None:
    """Returns the object's ACL. For a routine or a database without one, it writes out PostgreSQL's default."""
    owner = obj.privileges.owner
    if obj.privileges.acl is None and obj.kind in schema.ROUTINES:
        return Grant(PUBLIC, owner, "EXECUTE"), Grant(owner, owner, "EXECUTE")
    if obj.privileges.acl is None and obj.kind == "database":
        return Grant(PUBLIC, owner, "TEMPORARY,CONNECT"), Grant(owner, owner, "CREATE,TEMPORARY,CONNECT")
    return obj.privileges.acl
