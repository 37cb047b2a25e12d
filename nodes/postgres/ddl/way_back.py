"""Words a schema change for the source that follows its database (txstore/protocol/schema_log.py).

The source gets the client's own text, with its own names for roles and for the database, and without what only the
store has. No statement fills a table there, because the mover brings the store's rows.

*Invariants*:
- A statement runs at the source as a role whose privileges its author has in the store: its *actor*. The store runs it
  as that role too, so new objects get the same owner on both sides.
- A writer may take any role in the store, but gains nothing at the source from that (code_checks.py).
- What would leave the sides different is refused.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import product

from msgspec.structs import replace

from nodes.grammar import Node, syntax_of, tree_of
from nodes.postgres.catalog.database import EmbeddedDatabase
from nodes.postgres.catalog.privileges import OWNED_KINDS
from nodes.postgres.catalog.rewriting import ddl_time_literals, mentions_relative_time
from nodes.postgres.ddl import grants
from nodes.postgres.ddl.code_checks import unchecked_code
from nodes.postgres.ddl.key_triggers import read_switch
from nodes.postgres.ddl.older_servers import nodes_in, unknown_feature
from nodes.postgres.loader import set_clock_sql
from nodes.postgres.planning.creation import read_creation
from nodes.postgres.session.context import enter
from nodes.sql import text
from nodes.sql.access import access_for, is_about_rows
from nodes.sql.database_prefixes import without_database
from nodes.sql.databases import database_def, require_database
from nodes.sql.ddl.planner import DdlPlan, DdlRequest
from nodes.sql.privileges import ROLES_ENTRY, Roles
from nodes.sql.schema import EntryKind, TableDef
from nodes.sql.text import ParameterStyle, StatementText, TextKind
from txstore.errors import BadRequest
from txstore.protocol import database_commands, temporary
from txstore.protocol.database_commands import DatabaseAction
from txstore.protocol.lexer import Token, tokenize
from txstore.protocol.quoting import quote
from txstore.protocol.requests import DatabaseAccess
from txstore.protocol.roles import ADMIN, DATABASE_OWNER
from txstore.protocol.schema_log import LoggedStatement, SourceServer

_MEMBERSHIP_REMEDY = "Make the mover a member of the owner there and start it again"


class NeedsOtherRole(Exception):
    """The change must be planned again as the `role`, because the source will run it as that."""

    def __init__(self, role: int) -> None:
        super().__init__()
        self.role = role


def with_logged_statements(embedded: EmbeddedDatabase, request: DdlRequest, plan: DdlPlan) -> DdlPlan:
    """Gives the plan the statements for the sources of the databases that it changes, and returns it.

    Raises NeedsOtherRole, or BadRequest if a source could not run one.
    """
    if plan.planned.fragment is None or request.is_restore:
        return plan
    for sql in request.statements:
        if grants.is_on_database(sql) or database_commands.is_database_command(sql):
            databases = [entry for entry in plan.planned.change.put if entry.kind == EntryKind.DATABASE]
        else:
            databases = [embedded.entries.database]
        for database in databases:
            source = database_def(database).source
            is_followed = access_for(database, request.context) == DatabaseAccess.FOLLOWED
            if source is None or not is_followed:
                continue
            if logged := _Translation(embedded, request, plan, database, source).statements(sql):
                plan.logged.setdefault(database.short_name, []).extend(logged)
    return plan


class _Translation:
    """Words the statements of one planned change for the `source` of the `database`."""

    def __init__(
        self, embedded: EmbeddedDatabase, request: DdlRequest, plan: DdlPlan, database: TableDef, source: SourceServer
    ) -> None:
        self._embedded = embedded
        self._entries = embedded.entries
        self._request = request
        self._plan = plan
        self._database = database
        self._source = source
        self._roles = Roles(embedded.entries.table(ROLES_ENTRY))
        self._names = dict(source.roles)
        self._author = request.context.role_id
        self._database_owner = require_database(embedded.entries.table, database.short_name).privileges.owner

    def statements(self, sql: str) -> list[LoggedStatement]:
        stmt = without_database(text.read(sql, ParameterStyle.NUMBERED), self._database.short_name)
        creation = read_creation(stmt)
        if view := self._plan.fill and self._plan.fill.context.refilled:
            refresh = LoggedStatement(f"REFRESH MATERIALIZED VIEW {view}", view=view)
            without_rows = stmt.edited(list(creation.edits)).sql
            return [refresh] if creation.kind == "refresh" else [*self._logged(self._with_times(without_rows)), refresh]
        if is_about_rows(sql) and creation.kind != "refresh":
            return []
        if creation.kind == "table" and creation.query:
            # The query may have parameters or read temporary tables, and the source needs only its columns.
            (table,) = [entry for entry in self._plan.planned.change.put if entry.kind == EntryKind.TABLE]
            return [replace(logged, settings={"search_path": "public"}) for logged in self._logged(table.script)]
        if grants.is_on_database(sql) or database_commands.is_database_command(sql):
            return self._of_database(stmt)
        type, node = _root_of(tree_of(stmt.sql))
        if type == "DropOwnedStmt":
            return self._revocations([self._role_of(item["RoleSpec"]) for item in node["roles"]])
        keys = self._invalidated_keys() if read_switch(stmt.sql) else []
        return keys + [logged for part in _by_grantee(stmt) for logged in self._logged(self._with_times(part))]

    def _with_times(self, sql: str) -> str:
        """Writes out 'now' and the like as the dry run has done, since the source has another clock."""
        if not mentions_relative_time(sql):
            return sql
        connection = self._embedded.connection
        try:
            connection.run(f"BEGIN; {set_clock_sql(self._request.now_us, self._request.session)}")
            enter(self._embedded, self._request.times)
            return StatementText(sql, TextKind.DDL).edited(ddl_time_literals(connection, sql)).sql
        finally:
            self._embedded.roll_back()

    def _invalidated_keys(self) -> list[LoggedStatement]:
        """Adds those foreign keys anew that DISABLE TRIGGER ALL has made NOT VALID. PostgreSQL leaves them valid."""
        logged = []
        for key in self._plan.planned.change.put:
            old = self._entries.table(key.name)
            if key.kind == EntryKind.FOREIGN_KEY and old and key.may_have_orphans and not old.may_have_orphans:
                child = self._entries.by_name[key.depends_on[0]]
                sql = f"ALTER TABLE {child.sql_name} DROP CONSTRAINT {quote(key.short_name)}; {key.script}"
                logged.append(self._as_owner(child, sql))
        return logged

    def _as_owner(self, entry: TableDef, sql: str) -> LoggedStatement:
        """Returns a statement of the store's own wording, which changes the entry."""
        return LoggedStatement(sql, self._names[self._actor(self._owners([entry]))], {"search_path": "public"})

    def _revocations(self, grantees: list[int]) -> list[LoggedStatement]:
        """Words a DROP OWNED as the REVOKEs of the objects' owners. No ordinary role could run it at the source."""
        change = self._plan.planned.change
        if change.dropped or self._plan.needs_staging:
            raise self._refusal("DROP OWNED would drop the mover's objects too, so name the others")
        logged = []
        for entry, grantee in product(change.put, grantees):
            is_database = entry.name == self._database.name
            if (is_database or entry.kind in OWNED_KINDS) and (name := self._name_of(grantee)):
                target = f"DATABASE {quote(self._source.database)}" if is_database else _target_of(entry)
                logged.append(self._as_owner(entry, f"REVOKE ALL ON {target} FROM {quote(name)} CASCADE"))
        return logged

    def _of_database(self, stmt: StatementText) -> list[LoggedStatement]:
        tokens = tokenize(stmt.sql)
        words = [token.text for token in tokens]
        first = last = words.index("database") + 1
        while words[last + 1 : last + 2] == [","]:
            last += 2
        if not grants.is_on_database(stmt.sql):
            command = database_commands.parse(stmt.sql)
            if command.action == DatabaseAction.ALTER and "owner" not in command.options:
                return []  # the other options say who may connect to the store's database, or copy it
            if command.role and self._roles.named(command.role, self._request.context) not in self._names:
                return []
            if command.setting and command.setting not in self._source.settings and self._actor([]) != ADMIN:
                raise self._refusal(f"it does not let an ordinary role set {command.setting}")
        names = Token("", tokens[first].start, tokens[last].end)
        texts = _by_grantee(stmt.edited([(names, quote(self._source.database))]))
        return [logged for part in texts for logged in self._logged(part)]

    def _logged(self, sql: str) -> list[LoggedStatement]:
        """Returns the statement for the source, or none if it revokes from a role that has nothing there."""
        tree = tree_of(sql)
        if feature := unknown_feature(self._source, self._entries, sql, tree):
            raise self._refusal(f"it has version {self._source.version}, and lacks {feature}")
        self._refuse_temporary(tree)
        type, node = _root_of(tree)
        named = {token: self._role_of(spec) for token, spec in _role_tokens(sql, tree)}
        for role in [role for role in named.values() if not self._name_of(role)]:
            if _revokes(type, node):
                return []
            remedy = "Create one there and start the mover again with --map-role, or GRANT it one of the moved roles"
            raise self._refusal(f'it has no role for "{self._store_name_of(role)}"', remedy)
        syntax = syntax_of(sql)
        is_transfer = syntax.changes_owner or type == "ReassignOwnedStmt"
        if type == "AlterRoleSetStmt" and (own := [role for role in named.values() if role in self._source.actors]):
            actor = own[0]  # no member of a role may change its settings
        elif is_transfer:
            actor = self._actor_of_transfer([role for role in named.values() if role != DATABASE_OWNER])
        else:
            actor = self._actor(self._required_roles(type, node))
        if not self._may_run_code(actor) and (code := unchecked_code(self._embedded, tree, is_transfer)):
            name = self._names[actor]
            remedy = "Log in as a superuser" if actor == ADMIN else "Log in as a member of that role or as a superuser"
            raise self._refusal(f'{code} would give a writer the rights of "{name}" there', remedy)
        switch = read_switch(sql)
        # The others create nothing, and some need the rights of a superuser.
        may_create = not (switch or syntax.changes_privileges or database_commands.is_database_command(sql))
        if actor != self._author and (may_create or type == "AlterDefaultPrivilegesStmt"):
            raise NeedsOtherRole(actor)
        edits = [(token, quote(self._name_of(role))) for token, role in named.items()]
        edits += switch.edits if switch and actor != ADMIN else []
        sql = StatementText(sql, TextKind.DDL).edited(edits).sql
        is_enum = type == "CreateEnumStmt" or (type == "AlterEnumStmt" and "oldVal" not in node)
        enum = node["typeName"][-1]["String"]["sval"] if is_enum else ""
        return [LoggedStatement(sql, self._names[actor], self._settings(), enum)]

    def _settings(self) -> dict[str, str]:
        times = self._request.times
        path = [schema for schema in self._request.context.search_path if not temporary.schema_of(schema)]
        settings = {"TimeZone": times.zone, "DateStyle": times.date_style, "IntervalStyle": times.interval_style}
        changed = {setting: value for setting, value in settings.items() if value}
        return {"search_path": database_commands.setting_text("search_path", path), **changed}

    def _refuse_temporary(self, tree: Node) -> None:
        for schema, relation in _relations_in(tree):
            mentioned = self._entries.mentioned({relation}) if schema in ("", temporary.ALIAS) else []
            own = self._request.context.temp_schema
            if own and any(temporary.schema_of(entry.name) == own for entry in mentioned):
                raise self._refusal(f'it does not have the temporary "{relation}"')

    def _refusal(self, reason: str, remedy: str = "Change the statement") -> BadRequest:
        message = (
            f'the PostgreSQL database from which "{self._database.short_name}" was moved still follows it, and could '
            f"not run this statement, because {reason}; nothing was changed. {remedy}, or run "
            "`txstore move finish`, which gives up the way back"
        )
        return BadRequest(message, sqlstate="55000")

    # -- roles

    def _role_of(self, spec: Node) -> int:
        """Returns the role that a RoleSpec stands for. All superusers count as one."""
        if "rolename" in spec:
            role = self._roles.by_name.get(spec["rolename"])
        elif spec["roletype"] == "ROLESPEC_SESSION_USER":
            role = self._roles.by_id[self._request.context.session_role_id]
        else:
            role = self._roles.by_id[self._author]
        if role is None:
            return DATABASE_OWNER
        return ADMIN if role.is_superuser else role.id

    def _name_of(self, role: int) -> str:
        """Returns the name of a role at the source, or "" if that has none for it."""
        if role in self._names:
            return self._names[role]
        own_name = self._store_name_of(role)
        return own_name if own_name in self._source.predefined_roles else ""

    def _store_name_of(self, role: int) -> str:
        return "pg_database_owner" if role == DATABASE_OWNER else self._roles.by_id[role].name

    def _required_roles(self, type: str, node: Node) -> list[int]:
        """Returns the roles whose objects or default privileges the statement is about."""
        if type == "CreateSchemaStmt" and "authrole" in node:
            return [self._role_of(node["authrole"])]
        if type == "AlterDefaultPrivilegesStmt":
            specs = [spec for key, spec in nodes_in({"options": node.get("options")}) if key == "RoleSpec"]
            return list(map(self._role_of, specs))
        # A GRANT without the owner's rights would only warn.
        is_own_grant = self._author in self._source.actors and ADMIN not in self._roles.of(self._author)
        return self._owners(self._old_entries()) if type == "GrantStmt" and not is_own_grant else []

    def _may_run_code(self, actor: int) -> bool:
        """Returns whether the user has the actor's rights at the source, and not only as one of the store's writers."""
        login = self._request.context.session_role_id
        is_superuser = login == ADMIN or self._roles.by_id[login].is_superuser
        return is_superuser or (actor != ADMIN and actor in self._roles.of(login))

    def _old_entries(self) -> list[TableDef]:
        """Returns the entries that the plan changes, as they were before it."""
        change = self._plan.planned.change
        ids = [*change.dropped, *[entry.id for entry in change.put]]
        return [self._entries.by_id[id] for id in ids if id in self._entries.by_id]

    def _owners(self, entries: list[TableDef]) -> list[int]:
        owned = [entry for entry in entries if entry.kind in OWNED_KINDS or entry.name == self._database.name]
        owners = [entry.privileges.owner for entry in owned]
        return [self._database_owner if owner == DATABASE_OWNER else owner for owner in owners]

    def _actor_of_transfer(self, named: list[int]) -> int:
        """Returns the actor of a change of owners, which needs the privileges of the old and the new ones."""
        if not set(named) <= set(self._source.actors):
            raise self._refusal("the mover cannot act there as the new owner", _MEMBERSHIP_REMEDY)
        return self._actor([*named, *self._owners(self._old_entries())])

    def _actor(self, required: list[int]) -> int:
        """Returns the role as which the source runs the statement, which has the privileges of the `required` ones.

        That is the author if the mover can act as it. But a superuser of the store is none at the source, so it acts as
        the owner of what it changes. Raises BadRequest if there is no such role.
        """
        roles = self._roles
        if not required and {entry.kind for entry in self._plan.planned.change.put} == {EntryKind.DATABASE}:
            required = [self._database_owner]
        owners = self._owners(self._old_entries())
        first = [*owners, self._author] if ADMIN in roles.of(self._author) else [self._author, *owners]
        for role in [*required, *first, ADMIN, self._database_owner, *self._source.actors]:
            may_act = role in self._source.actors and roles.is_member(self._author, role)
            if may_act and all(roles.is_member(role, other) for other in required):
                return role
        raise self._refusal("the mover cannot act there as a role that may do this", _MEMBERSHIP_REMEDY)


def _revokes(type: str, node: Node) -> bool:
    grant = node["action"] if type == "AlterDefaultPrivilegesStmt" else node
    return type in ("GrantStmt", "AlterDefaultPrivilegesStmt") and not grant.get("is_grant")


def _target_of(entry: TableDef) -> str:
    """Returns what follows ON in a REVOKE of the entry's privileges."""
    return f"{OWNED_KINDS[entry.kind][1]} {entry.sql_name}"


def _root_of(tree: Node) -> tuple[str, Node]:
    """Returns the type and the node of the first statement."""
    ((type, node),) = tree["stmts"][0]["stmt"].items()
    return type, node


def _role_tokens(sql: str, tree: Node) -> list[tuple[Token, Node]]:
    """Returns each role but PUBLIC that the statement names, as its token and its RoleSpec."""
    specs = [node for _, node in nodes_in(tree) if node.get("roletype", "ROLESPEC_PUBLIC") != "ROLESPEC_PUBLIC"]
    return list(zip(_tokens_of(sql, specs), specs, strict=True))


def _tokens_of(sql: str, nodes: list[Node]) -> list[Token]:
    """Returns the tokens at which the nodes begin. Their locations count bytes."""
    by_start = {token.start: token for token in tokenize(sql)} if nodes else {}
    encoded = sql.encode()
    return [by_start[len(encoded[: node["location"]].decode())] for node in nodes]


def _by_grantee(stmt: StatementText) -> list[str]:
    """Splits a statement with several grantees into one for each, because the source may lack some of them."""
    specs = [item["RoleSpec"] for _, node in nodes_in(tree_of(stmt.sql)) for item in node.get("grantees", [])]
    grantees = _tokens_of(stmt.sql, specs)
    if len(grantees) < 2:
        return [stmt.sql]
    whole_list = Token("", grantees[0].start, grantees[-1].end)
    return [stmt.edited([(whole_list, stmt.sql[token.start : token.end])]).sql for token in grantees]


def _relations_in(tree: Node) -> Iterator[tuple[str, str]]:
    """Yields the schema, or "", and the name of each relation that the statement reads, changes or drops."""
    for type, node in nodes_in(tree):
        if "relname" in node:
            yield node.get("schemaname", ""), node["relname"]
        for item in node["objects"] if type == "DropStmt" else ():
            if parts := [part["String"]["sval"] for part in item.get("List", {}).get("items", []) if "String" in part]:
                yield ["", *parts][-2], parts[-1]
