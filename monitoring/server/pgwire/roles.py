"""Parses and runs the statements that manage roles: CREATE, ALTER and DROP ROLE, and GRANT or REVOKE of a membership.

They change Django's users and groups, so no node can run them. A session sends them here as `EditRoles`. The parser
turns each into a call of `RoleEditor`, which makes the change.
"""

from collections.abc import Callable

from monitoring.server.accounts import actors, scram
from monitoring.server.models import Via
from monitoring.server.pgwire import revocation
from monitoring.server.pgwire.relay import Relay
from monitoring.server.roles.editor import RoleChange, RoleEditor
from monitoring.server.state import roles
from nodes.pgwire import settings as guc
from nodes.pgwire.commands import SqlCommand
from nodes.pgwire.errors import sql_error
from nodes.pgwire.tokens import TokenStream
from txstore.errors import NotSupported, OutcomeUnknown, StoreError
from txstore.protocol.classifier import CommandKind
from txstore.protocol.lexer import tokenize
from txstore.protocol.relay import EditRoles

Edit = Callable[[RoleEditor], None]  # a parsed statement, which runs again after a conflict with another host

_FLAGS = ("login", "nologin", "superuser", "nosuperuser", "createdb", "nocreatedb")
# These options already hold for every role, so they are accepted and ignored.
_ALWAYS_TRUE = (
    "inherit", "nocreaterole", "noreplication", "nobypassrls", "connection limit - 1", "valid until 'infinity'",
)  # fmt: skip
_REFUSED = ("noinherit", "createrole", "replication", "bypassrls", "connection limit", "valid until", "admin", "sysid")


def run(request: EditRoles, session: Relay) -> list[str]:
    """Runs one statement of the session, and returns its notices. Raises StoreError."""
    # Parsing includes the slow hashing of a password, so it comes before the transaction.
    tokens = TokenStream(
        SqlCommand(request.sql, request.start, CommandKind.UTILITY, "", tokens=tuple(tokenize(request.sql)))
    )
    edit = _Parser(request, tokens).statement()
    tokens.end()

    def apply() -> list[str]:
        editor = RoleEditor(request.account.id, request.role)
        edit(editor)
        return editor.notices

    actor = actors.Actor(
        request.account.name, Via.SQL, request.address, request.account.id, session_version=session.session_version
    )
    with actors.find_actor.set(lambda: actor):
        notices = revocation.change_as(session, apply)
    try:
        # The nodes check privileges against their own list of roles.
        roles.publish()
    except StoreError as error:
        raise OutcomeUnknown(f"the change is saved, but takes effect only when all shards serve: {error}") from error
    return notices


class _Parser:
    """Reads one statement about roles. Each method reads one part of its grammar."""

    def __init__(self, request: EditRoles, tokens: TokenStream) -> None:
        self._tokens = tokens
        # These settings resolve CURRENT_USER, and validate the value of ALTER ROLE … SET.
        self._settings = guc.SessionSettings(request.account.role_name, 0)
        self._settings.set("role", request.role or None)

    def statement(self) -> Edit:
        tokens = self._tokens
        if (verb := tokens.next()) in ("grant", "revoke"):
            return self._membership(verb == "grant")
        noun = tokens.next()
        if verb == "drop":
            if_exists = bool(tokens.take("if exists"))
            names = self._names()
            return lambda editor: editor.drop(names, if_exists)
        if verb == "alter":
            return self._alter()
        name = self._name()
        change = self._options(is_new=True)
        change.flags.setdefault("login", noun == "user")  # only CREATE USER implies LOGIN
        return lambda editor: editor.create(name, change)

    def _alter(self) -> Edit:
        tokens = self._tokens
        if tokens.peek() == "all":
            raise NotSupported("ALTER ROLE ALL: use ALTER DATABASE … SET")
        name = self._name()
        if tokens.take("rename to"):
            new_name = tokens.name()
            return lambda editor: editor.rename(name, new_name)
        if action := tokens.take("add user", "drop user"):
            members = self._names()
            return lambda editor: editor.set_membership([name], members, action == "add user")
        if action := tokens.take("set", "reset"):
            setting = tokens.setting_name()
            text = tokens.setting_value(setting) if action == "set" else None
            value = None if text is None else guc.validate_initial(setting, text, self._settings)
            return lambda editor: editor.set_default(name, setting, value)
        change = self._options(is_new=False)
        return lambda editor: editor.alter(name, change)

    def _membership(self, is_member: bool) -> Edit:
        """Reads the rest of GRANT if `is_member`, and otherwise that of REVOKE."""
        tokens = self._tokens
        has_option = tokens.take("admin option for", "inherit option for", "set option for")
        granted = self._names()
        _ = tokens.expect("to" if is_member else "from")
        members = self._names()
        tokens.take(*(["with inherit true"] if is_member else ["cascade", "restrict"]))
        if has_option or tokens.take("with", "granted by", ","):
            raise NotSupported("ADMIN, INHERIT, SET and GRANTED BY for a membership: leave them out")
        return lambda editor: editor.set_membership(granted, members, is_member)

    def _options(self, is_new: bool) -> RoleChange:
        """Reads the options of CREATE ROLE if the role `is_new`, and otherwise those of ALTER ROLE."""
        tokens = self._tokens
        change = RoleChange()
        tokens.take("with")
        while tokens.peek():
            option = tokens.take(*_FLAGS, "password", "encrypted password")
            if option.removeprefix("no") in change.flags or (option.endswith("password") and change.password):
                raise sql_error("42601", "conflicting or redundant options")
            if option in _FLAGS:
                change.flags[option.removeprefix("no")] = not option.startswith("no")
            elif option:  # a password
                if tokens.peek() != "null" and not tokens.peek().endswith("'"):
                    raise tokens.syntax_error()
                change.password = scram.hash_password(tokens.value())
            elif is_new and tokens.take("in role", "in group"):
                change.member_of += self._names()
            elif is_new and tokens.take("role", "user"):
                change.members += self._names()
            elif not tokens.take(*_ALWAYS_TRUE):
                raise NotSupported(f"the option {tokens.expect(*_REFUSED).upper()} of a role: leave it out")
        return change

    def _name(self) -> str:
        if self._tokens.take("current_user", "current_role"):
            return self._settings.current_user
        return self._settings["session_authorization"] if self._tokens.take("session_user") else self._tokens.name()

    def _names(self) -> list[str]:
        names = [self._name()]
        while self._tokens.take(","):
            names.append(self._name())
        return names
