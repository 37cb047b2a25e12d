"""Carries out CREATE, ALTER and DROP ROLE, and changes of memberships, on Django's users and groups.

A role that is created with LOGIN is a user, and any other one is a group. A later NOLOGIN makes a user inactive.
Superusers manage the roles. Everybody else may only change their own password and settings.

A role's id is FIRST_USER or FIRST_GROUP plus the primary key of its user or group. Lower ids are built-in roles.
"""

from dataclasses import dataclass, field

from django.contrib.auth.models import Group, Permission, User
from django.core.exceptions import ValidationError

from monitoring.server import store
from monitoring.server.accounts import scram, tokens
from monitoring.server.models import CONNECT, CREATE_DATABASE, RoleOptions
from monitoring.server.state import remote, roles
from txstore.errors import BadRequest, NotSupported
from txstore.protocol.roles import BUILT_IN, FIRST_GROUP, FIRST_USER, is_reserved, memberships


@dataclass
class RoleChange:
    """The options of one CREATE ROLE or ALTER ROLE statement. Options that it does not mention stay unchanged.

    `flags` may have "login", "superuser" and "createdb". `password` comes from `scram.hash_password`. `member_of` names
    the roles that a new role joins, and `members` those that join it.
    """

    flags: dict[str, bool] = field(default_factory=dict)
    password: tuple[str, scram.Verifier | None] | None = None
    member_of: list[str] = field(default_factory=list)
    members: list[str] = field(default_factory=list)


class RoleEditor:
    """Changes roles on behalf of the user with the primary key `user`, within one transaction.

    After SET ROLE to `role`, it has only the rights that both have. `notices` collects messages for the client. The
    methods raise StoreError.
    """

    def __init__(self, user: int, role: str) -> None:
        self._ids = {known_role.name: known_role.id for known_role in roles.current().values()}
        self._own = FIRST_USER + user
        # These are the ids of the user's own role and of the one from SET ROLE.
        self._acting = {self._own, self._id(role) if role else self._own}
        self.notices: list[str] = []

    def create(self, name: str, change: RoleChange) -> None:
        """Creates a user if the change has LOGIN, and a group otherwise."""
        self._require_superuser("create role")
        # A new user's password is unusable until `alter` sets one.
        account = User(password=scram.hash_password(None)[0]) if change.flags.get("login") else Group()
        self._save_as(account, name)
        self._ids[name] = (FIRST_USER if isinstance(account, User) else FIRST_GROUP) + account.pk
        self.alter(name, change)
        # A later LOGIN only activates the user, so it does not bring this back after it was taken away.
        _set_permission(account, CONNECT, isinstance(account, User))
        self.set_membership(change.member_of, [name], True)
        self.set_membership([name], change.members, True)

    def alter(self, name: str, change: RoleChange) -> None:
        """Applies the flags and the password. Only a superuser may change flags, or another role than the own one."""
        account = self._account(name)
        flags = change.flags
        if flags or self._acting != {self._id(name)}:
            self._require_superuser("alter role")
        if isinstance(account, User):
            account.is_active = flags.get("login", account.is_active)
            account.is_superuser = flags.get("superuser", account.is_superuser)
            account.save()
            if change.password is not None:
                scram.set_password(account, *change.password)
                revoked = map(tokens.describe, tokens.revoked_by_new_password(account))
                self.notices += [f"the new password revokes the API token {token}" for token in revoked]
        elif flags.get("login") or flags.get("superuser") or change.password is not None:
            raise NotSupported(f'LOGIN, SUPERUSER or PASSWORD for the group "{name}": create the role with LOGIN')
        if "createdb" in flags:
            _set_permission(account, CREATE_DATABASE, flags["createdb"])

    def rename(self, name: str, new_name: str) -> None:
        account = self._account(name)
        if self._id(name) in self._acting:
            raise NotSupported("session user cannot be renamed")
        self._require_superuser("rename role")
        self._save_as(account, new_name)

    def set_default(self, name: str, setting: str, value: str | None) -> None:
        """Sets the default of a setting for the role's sessions. None resets it, or every setting for "all"."""
        self.alter(name, RoleChange())  # An empty change only checks the right to alter this role.
        options, _ = RoleOptions.objects.get_or_create(role=self._id(name))
        options.settings = {key: old for key, old in options.settings.items() if setting not in (key, "all")}
        options.settings |= {} if value is None else {setting: value}
        options.save()

    def drop(self, names: list[str], if_exists: bool) -> None:
        """Deletes the roles. As in PostgreSQL, one that owns an object or has a privilege cannot be dropped."""
        self._require_superuser("drop role")
        for name in names:
            if if_exists and name not in self._ids:
                self.notices.append(f'role "{name}" does not exist, skipping')
                continue
            account = self._account(name)
            id = self._ids.pop(name)
            if id in self._acting:
                raise BadRequest("current user cannot be dropped", sqlstate="55006")
            if used := store.cluster().access_summary([id], remote.TIMEOUT_S).object:
                message = f'role "{name}" cannot be dropped because some objects depend on it'
                detail = {
                    "more": f"ownership of or privileges for {used}",
                    "hint": "Use REASSIGN OWNED and DROP OWNED.",
                }
                raise BadRequest(message, sqlstate="2BP01", detail=detail)
            account.delete()
            RoleOptions.objects.filter(role=id).delete()

    def set_membership(self, granted: list[str], members: list[str], is_member: bool) -> None:
        """Grants each role of `granted` to each of `members`, or revokes it if not `is_member`."""
        for name, member in [(name, member) for name in granted for member in members]:
            id = self._id(name)
            account = self._account(member)
            self._require_superuser(f'{"grant" if is_member else "revoke"} role "{name}"')
            # Memberships must not form a cycle.
            if is_member and self._id(member) in memberships(roles.current(), id):
                raise BadRequest(f'role "{name}" is a member of role "{member}"', sqlstate="0LP01")
            # Django has a table for the groups of a user. RoleOptions has all other memberships.
            if isinstance(account, User) and id >= FIRST_GROUP:
                (account.groups.add if is_member else account.groups.remove)(id - FIRST_GROUP)
                continue
            options, _ = RoleOptions.objects.get_or_create(role=self._id(member))
            options.member_of = sorted({*options.member_of, id} if is_member else {*options.member_of} - {id})
            options.save()
            # The membership is still there, so it follows from Django's permission to read or write (state/roles.py).
            if not is_member and id in roles.current()[options.role].member_of:
                raise NotSupported(f'revoking "{name}" where it follows from a permission: remove that in the admin')

    def _require_superuser(self, action: str) -> None:
        """Raises BadRequest unless the user, and the role from SET ROLE, are active superusers. A group is
        never one."""
        pks = [id - FIRST_USER for id in self._acting]
        if User.objects.filter(pk__in=pks, is_superuser=True, is_active=True).count() < len(pks):
            detail = {"more": "Only superusers manage roles."}
            raise BadRequest(f"permission denied to {action}", sqlstate="42501", detail=detail)

    def _id(self, name: str) -> int:
        if name in self._ids:
            return self._ids[name]
        if name.startswith("pg_"):
            supported = ", ".join([role.name for role in BUILT_IN if role.name.startswith("pg_")])
            raise NotSupported(f"the predefined role {name}: there are {supported}")
        raise BadRequest(f'role "{name}" does not exist', sqlstate="42704")

    def _account(self, name: str) -> User | Group:
        if (id := self._id(name)) < FIRST_USER:
            raise NotSupported(f'changing the built-in role "{name}": create a role of your own')
        return Group.objects.get(pk=id - FIRST_GROUP) if id >= FIRST_GROUP else User.objects.get(pk=id - FIRST_USER)

    def _save_as(self, account: User | Group, name: str) -> None:
        """Validates a new name, and saves the user or group with it."""
        if is_reserved(name):
            raise BadRequest(f'role name "{name}" is reserved', sqlstate="42939")
        if name in self._ids:
            raise BadRequest(f'role "{name}" already exists', sqlstate="42710")
        setattr(account, "username" if isinstance(account, User) else "name", name)
        try:
            account.clean_fields()
        except ValidationError:
            raise NotSupported(f'the user name "{name}": use only letters, digits and @.+-_') from None
        account.save()


def _set_permission(account: User | Group, permission: str, is_given: bool) -> None:
    app_label, codename = permission.split(".")
    row = Permission.objects.get(content_type__app_label=app_label, codename=codename)
    permissions = account.user_permissions if isinstance(account, User) else account.permissions
    if is_given:
        permissions.add(row)
    else:
        permissions.remove(row)
