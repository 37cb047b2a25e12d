"""Decides which role of the store stands for each role of the source, and creates the missing ones.

A role of the store holds for all its databases, so a move must let nobody in:

| the source's role | in the store |
|---|---|
| a superuser | is not copied; the built-in role `postgres` gets its objects and privileges |
| its name is free | is created, with its SCRAM verifier and its members |
| the operator maps it, or a move has created it | is that role, whose password, settings and members stay as they are |
| another ordinary role of the same kind has its name | is an obstacle, because that role may be somebody else's |
| its name is reserved, or is that of any other role | gets the database's name in front, as in `shop_admin` |

No attribute but LOGIN is copied, and no membership in a predefined role. The notes tell the user of each such case.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import count

from django.contrib.auth.models import User

from monitoring.server import store
from monitoring.server.accounts import scram
from monitoring.server.moving import role_origins
from monitoring.server.moving.errors import MoveError
from monitoring.server.moving.findings import Finding, listed
from monitoring.server.moving.record import Identity, Record
from monitoring.server.moving.role_origins import ALL_MOVES, StoreRole
from monitoring.server.moving.source.address import Connection, source_errors
from monitoring.server.roles.editor import RoleChange, RoleEditor
from monitoring.server.state import follower, roles
from txstore.client import Cluster
from txstore.errors import NotSupported
from txstore.protocol.roles import ADMIN, BUILT_IN, FIRST_GROUP, FIRST_USER, NAME_BYTES, Role, is_reserved, memberships

# These predefined roles mean the same on both sides, so they can keep their privileges.
_SHARED = {"pg_database_owner", *[role.name for role in BUILT_IN if role.name.startswith("pg_")]}

# It finds the roles that own or may use something in this database, and their members. pg_shdepend leaves out the
# predefined roles and the first superuser. Since PostgreSQL 16, a member may be a mere administrator of its role.
_ROLES = """
WITH RECURSIVE here AS (SELECT oid FROM pg_database WHERE datname = current_database()),
membership AS (
    SELECT roleid, member FROM pg_auth_members AS granted
    WHERE coalesce((to_jsonb(granted) ->> 'set_option')::bool OR (to_jsonb(granted) ->> 'inherit_option')::bool, true)
), used AS (
    SELECT refobjid AS oid FROM pg_shdepend, here WHERE refclassid = 'pg_authid'::regclass
        AND (dbid = here.oid OR (classid = 'pg_database'::regclass AND objid = here.oid))
    UNION SELECT member FROM membership JOIN used ON roleid = used.oid JOIN pg_roles ON pg_roles.oid = roleid
        WHERE NOT rolsuper
)
SELECT oid, rolname, rolsuper, rolcanlogin, coalesce(rolvaliduntil < now(), false),
    ARRAY(SELECT DISTINCT pg_get_userbyid(roleid)::text FROM membership WHERE member = pg_roles.oid)
FROM pg_roles WHERE oid IN (TABLE used) OR oid = 10 ORDER BY rolname"""
_ORDINARY_ROLES = """SELECT rolname::text, oid::text FROM pg_roles
    WHERE NOT rolsuper AND rolname !~ '^pg_' AND rolname <> session_user"""


@dataclass
class SourceRole:
    """A role that matters to the source's database. `password` is its hash, or "" if that is hidden or has expired.

    `server` has the address beside the system identifier, because a staging server may be a copy of the real one.
    """

    server: str
    oid: int
    name: str
    is_superuser: bool
    may_log_in: bool
    member_of: list[str]
    password: str = field(repr=False)

    @property
    def origin(self) -> str:
        return f"{self.oid} of {self.server}"


def read_roles(conn: Connection) -> list[SourceRole]:
    """Returns the roles that own or may use something in the database, and their members."""
    passwords: dict[str, str | None] = {}
    with source_errors():
        ((sees_passwords,),) = conn.execute("SELECT has_table_privilege('pg_authid', 'SELECT')")
        if sees_passwords:
            passwords = dict(conn.execute("SELECT rolname, rolpassword FROM pg_authid").fetchall())
        rows = conn.execute(_ROLES).fetchall()
        ((system,),) = conn.execute("SELECT system_identifier FROM pg_control_system()")
    server = f"{system} at {conn.info.host}:{conn.info.port}"
    source_roles = []
    for oid, name, is_superuser, may_log_in, has_expired, member_of in rows:
        password = "" if has_expired else passwords.get(name) or ""
        source_roles.append(SourceRole(server, oid, name, is_superuser, may_log_in, member_of, password))
    return source_roles


class RolePlan:
    """Maps the source's roles to those of the store. Making a plan changes nothing.

    `admin` is the name of the built-in role that has the privileges of all others. `mapped` has the operator's choices
    of the store's names, by the source's. It defaults to those of the move into the database.
    """

    def __init__(self, source_roles: list[SourceRole], database: str, mapped: dict[str, str] | None = None) -> None:
        follower.catch_up()
        follower.require_filled()
        self._store_roles = roles.current()
        self._existing = {role.name: role for role in self._store_roles.values()}
        self._source_roles = source_roles
        self._copied = [role for role in source_roles if not role.is_superuser]
        self.admin = self._store_roles[ADMIN].name
        self.store_superusers = {role.name for role in self._store_roles.values() if role.is_superuser}
        self._names = {role.name: self.admin for role in source_roles if role.is_superuser}
        self._database = database
        with store.operator_client() as cluster:
            identity = Record(cluster, database).read(Identity) if mapped is None else None
            self._created = role_origins.read(cluster, ALL_MOVES)
            settled = role_origins.read(cluster, database)
        self._mapped = mapped or (identity and identity.roles) or {}
        # A move of 0.5.0 has given out the rights already.
        self._trusts_names = identity is not None and identity.roles is None
        self._unfit_choices: list[str] = []
        self._unmapped: list[str] = []
        for role in sorted(self._copied, key=lambda role: role.name not in self._mapped):
            known = settled.get(str(role.oid))
            present = self._store_roles.get(known.id) if known else None
            self._names[role.name] = present.name if present else self._choose_name(role)
        self._new = [role for role in self._copied if self._names[role.name] not in self._existing]

    def name_of(self, source_name: str) -> str | None:
        """Returns the name in the store, or None for a predefined role that the store lacks, or for an obstacle."""
        if source_name in self._unmapped:
            return None
        return source_name if source_name in _SHARED else self._names.get(source_name)

    def is_in_store(self, source_name: str) -> bool:
        return source_name in _SHARED or self.name_of(source_name) in self._existing

    def obstacles(self) -> list[Finding]:
        """Returns what the operator must settle before the roles can be created."""
        unknown = sorted(self._mapped.keys() - {role.name for role in self._copied})
        example = next(iter(self._unmapped), "")
        cases = [
            (
                self._unmapped,
                "The store has roles with these names, which may be somebody else's and would get the source's rights",
                f"Give `--map-role {example}=NEW_NAME` to create another role, or `--map-role {example}={example}` if"
                " both are the same. Repeat the option for each role.",
            ),
            (
                unknown,
                "--map-role names superusers, or roles that the source's database does not use",
                "Leave them out.",
            ),
            (
                self._unfit_choices,
                "These choices of --map-role do not fit",
                "Choose a name for one role only. It must be free, or belong to a role without built-in rights which"
                " can log in just if the source's can.",
            ),
        ]
        return [Finding(f"{problem}: {listed(items)}.", remedy) for items, problem, remedy in cases if items]

    def _choose_name(self, role: SourceRole) -> str:
        if (chosen := self._mapped.get(role.name)) is not None:
            if not 0 < len(chosen.encode()) <= NAME_BYTES or not self._fits(role, chosen):
                self._unfit_choices.append(f"{role.name}={chosen}")
            return chosen
        created = self._created.get(role.origin)
        present = self._existing.get(created.name) if created else None
        if present and (present.id, present.name) == created and self._fits(role, present.name):
            return present.name
        name = next(
            name
            for name in _candidates(role, self._database)
            if self._fits(role, name) and (name == role.name or name not in self._existing or self._trusts_names)
        )
        if name in self._existing and not self._trusts_names:
            self._unmapped.append(name)
        return name

    def _fits(self, role: SourceRole, name: str) -> bool:
        """Returns whether the store's role with this name, which may not exist yet, can stand for the source's."""
        is_other_roles = name != role.name and any(name == other.name for other in self._source_roles)
        if is_reserved(name) or is_other_roles or name in self._names.values():
            return False
        if role.may_log_in and not re.fullmatch(r"[\w.@+-]+", name):  # Django's rule for users
            return False
        existing = self._existing.get(name)
        return existing is None or (self._is_ordinary(existing) and (existing.id < FIRST_GROUP) == role.may_log_in)

    def _is_ordinary(self, role: Role) -> bool:
        """Returns whether it has no built-in role. Its views and SECURITY DEFINER functions would have those rights."""
        return min(memberships(self._store_roles, role.id)) >= FIRST_USER

    def create(self) -> None:
        """Creates the new roles in one transaction, and returns once the nodes know them.

        Raises a StoreError, or MoveError if an obstacle has come up since the move began.
        """
        for obstacle in self.obstacles():
            raise MoveError(f"the roles cannot be copied, so run `txstore move abandon`, and start again. {obstacle}")
        with store.operator_client() as cluster:
            if self._new:
                follower.change(lambda: self._create_all(cluster))
            settled = {str(role.oid): store_role for role, store_role in self._in_store(self._copied)}
            role_origins.save(cluster, self._database, settled)
        roles.publish()

    def _in_store(self, source_roles: list[SourceRole]) -> list[tuple[SourceRole, StoreRole]]:
        by_name = {role.name: StoreRole(role.id, role.name) for role in roles.current().values()}
        return [(role, by_name[self._names[role.name]]) for role in source_roles]

    def _create_all(self, cluster: Cluster) -> None:
        superuser = User.objects.filter(is_superuser=True, is_active=True).first()
        if superuser is None:
            raise MoveError("the store has no active superuser, in whose name roles are made: run `createsuperuser`")
        editor = RoleEditor(superuser.pk, "")
        for role in self._new:
            editor.create(self._names[role.name], RoleChange({"login": role.may_log_in}, _password(role)))
        for group in self._new:
            members = [self._names[role.name] for role in self._copied if group.name in role.member_of]
            editor.set_membership([self._names[group.name]], members, True)
        # This precedes the commit, so a killed mover knows its roles again. Without that commit, no role will match.
        role_origins.save(cluster, ALL_MOVES, {role.origin: created for role, created in self._in_store(self._new)})

    def notes(self) -> list[Finding]:
        """Returns all in which the roles of the store differ from the source's."""
        names = self._names
        new_users = [role for role in self._new if role.may_log_in]
        cases = [
            (
                [role.name for role in self._source_roles if role.is_superuser],
                f"Superusers are not copied, and the built-in role {self.admin} gets their objects",
                "If the application logs in as one, create a user for it in the store, in the group writers.",
            ),
            (
                [f"{role.name} becomes {names[role.name]}" for role in self._copied if names[role.name] != role.name],
                "These roles get other names, because theirs are taken or not allowed in the store",
                "Use the new names after the cutover, or change them with ALTER ROLE … RENAME TO.",
            ),
            (
                [
                    names[role.name]
                    for role in self._copied
                    if role not in self._new and role.name not in self._unmapped
                ],
                "These roles exist in the store already. They keep their passwords and their members, and get the"
                " objects and privileges of the source's roles",
                "If one should not, give the source's role another name with --map-role.",
            ),
            (
                [names[role.name] for role in new_users if _password(role) is not None],
                "These users can log in to the store with their passwords, and no pg_hba.conf limits them there",
                "Use ALTER ROLE … NOLOGIN in the store for those who should not.",
            ),
            (
                [names[role.name] for role in new_users if _password(role) is None],
                "These users have no password in the store, because the source shows no usable one",
                "After the start of the move, set one in the store with ALTER ROLE … PASSWORD.",
            ),
            (
                self._missing_memberships(),
                "These memberships are not copied, because they could give rights beyond this database",
                "If one is needed, GRANT the role or its privileges in the store.",
            ),
        ]
        return [Finding(f"{problem}: {listed(items)}.", remedy) for items, problem, remedy in cases if items]

    def _missing_memberships(self) -> list[str]:
        new_names = {role.name for role in self._new}
        return [
            f"{role.name} in {group}"
            for role in self._copied
            for group in role.member_of
            if (group in self._names or group.startswith("pg_"))
            and group not in new_names
            and not self._is_member(self._names[role.name], self.name_of(group) or "")
        ]

    def _is_member(self, name: str, group: str) -> bool:
        if name not in self._existing or group not in self._existing:
            return False
        return self._existing[group].id in memberships(self._store_roles, self._existing[name].id)


def map_further_roles(cluster: Cluster, database: str, conn: Connection, mapped: dict[str, str]) -> None:
    """Lets roles of the store stand for roles of the source that the move has not copied, so that grants to them can
    go back. `mapped` has the store's names by the source's. Raises MoveError, and then changes nothing.
    """
    follower.catch_up()
    store_ids = {role.name: id for id, role in roles.current().items() if id >= FIRST_USER and not role.is_superuser}
    with source_errors():
        oids: dict[str, str] = dict(conn.execute(_ORDINARY_ROLES).fetchall())
    settled = role_origins.read(cluster, database)
    for source_name, name in mapped.items():
        if source_name not in oids or name not in store_ids:
            raise MoveError(f"--map-role {source_name}={name} needs an ordinary role with its name on each side")
        oid = oids[source_name]
        if any((known_oid == oid) != (known.id == store_ids[name]) for known_oid, known in settled.items()):
            raise MoveError(f"--map-role {source_name}={name} names a role that the move has mapped otherwise")
        settled[oid] = StoreRole(store_ids[name], name)
    role_origins.save(cluster, database, settled)


def _candidates(role: SourceRole, database: str) -> Iterator[str]:
    """Yields the names that the role could have in the store, from the best one on."""
    yield role.name
    yield _valid_name(f"{database}_{role.name}")
    for number in count(1):
        yield _valid_name(f"moved{number}_{role.name}")


def _valid_name(text: str) -> str:
    return re.sub(r"[^\w.@+-]", "_", text).encode()[:NAME_BYTES].decode(errors="ignore")


def _password(role: SourceRole) -> tuple[str, scram.Verifier | None] | None:
    """Returns the password for a `RoleChange`, or None unless the role is a user whose verifier the store accepts."""
    if not role.may_log_in or not role.password.startswith("SCRAM-SHA-256$"):
        return None
    try:
        return scram.hash_password(role.password)
    except NotSupported:  # it has another number of iterations
        return None
