"""Words a schema change for the source that follows its database (txstore/protocol/schema_log.py).

The source gets the client's own text, with its own names for roles and for the database, and without what only the
store has. No statement fills a table there, because the mover brings the store's rows.

*Invariant*: a statement runs at the source as a role whose privileges its author has in the store.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import pairwise, product

from msgspec.structs import replace

from nodes.grammar import Node, syntax_of, tree_of
from nodes.postgres.catalog.privileges import OWNED_KINDS
from nodes.postgres.ddl import grants
from nodes.postgres.ddl.older_servers import nodes_in, unknown_feature
from nodes.postgres.planning.creation import read_creation
from nodes.sql import text
from nodes.sql.access import access_for, is_about_rows
from nodes.sql.catalog import Catalog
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


def with_logged_statements(entries: Catalog, request: DdlRequest, plan: DdlPlan) -> DdlPlan:
    """Gives the plan the statements for the sources of the databases that it changes, and returns it.

    Raises BadRequest if a source could not run one.
    """
    if plan.planned.fragment is None or request.is_restore:
        return plan
    for sql in request.statements:
        if grants.is_on_database(sql) or database_commands.is_database_command(sql):
            databases = [entry for entry in plan.planned.change.put if entry.kind == EntryKind.DATABASE]
        else:
            databases = [entries.database]
        for database in databases:
            source = database_def(database).source
            is_followed = access_for(database, request.context) == DatabaseAccess.KEEPS_SCHEMA
            if source is None or not is_followed:
                continue
            if logged := _Translation(entries, request, plan, database, source).statements(sql):
                plan.logged.setdefault(database.short_name, []).extend(logged)
    return plan


class _Translation:
    """Words the statements of one planned change for the `source` of the `database`."""

    def __init__(
        self, entries: Catalog, request: DdlRequest, plan: DdlPlan, database: TableDef, source: SourceServer
    ) -> None:
        self._entries = entries
        self._request = request
        self._plan = plan
        self._database = database
        self._source = source
        self._roles = Roles(entries.table(ROLES_ENTRY))
        self._names = dict(source.roles)
        self._author = request.context.role_id

    def statements(self, sql: str) -> list[LoggedStatement]:
        stmt = without_database(text.read(sql, ParameterStyle.NUMBERED), self._database.short_name)
        creation = read_creation(stmt)
        if view := self._plan.fill and self._plan.fill.context.refilled:
            refresh = LoggedStatement(f"REFRESH MATERIALIZED VIEW {view}", view=view)
            without_rows = stmt.edited(list(creation.edits)).sql
            return [refresh] if creation.kind == "refresh" else [*self._logged(without_rows), refresh]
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
        return [logged for part in _by_grantee(stmt) for logged in self._logged(part)]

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
                if (actor := self._actor([], [entry])) is not None:
                    sql = f"REVOKE ALL ON {target} FROM {quote(name)} CASCADE"
                    logged.append(LoggedStatement(sql, self._names[actor], {"search_path": "public"}, (name,)))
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
        """Returns the statement for the source, or none if it is a change of privileges that cannot be made there."""
        tree = tree_of(sql)
        if feature := unknown_feature(self._source, self._entries, sql, tree):
            raise self._refusal(f"it has version {self._source.version}, and lacks {feature}")
        self._refuse_temporary(tree)
        type, node = _root_of(tree)
        named = {token: self._role_of(spec) for token, spec in _role_tokens(sql, tree)}
        names = {token: self._name_of(role) for token, role in named.items()}
        actor = self._actor(self._required_roles(type, node))
        if type == "AlterRoleSetStmt" and actor != ADMIN:  # no member of a role may change its settings
            actor = next((role for role in named.values() if role in self._source.actors), None)
        changes_privileges = syntax_of(sql).changes_privileges
        if actor is None or not all(names.values()):
            reason = (
                "it has no role for one of those named"
                if actor
                else "the mover cannot act there as a role that may do this"
            )
            if not changes_privileges:
                raise self._refusal(reason)
            # Operators must be able to let somebody in, and to lock somebody out, at any time.
            message = f"the PostgreSQL database that follows this one does not get this change, because {reason}"
            self._plan.warnings = [
                *self._plan.warnings,
                {"severity": "WARNING", "sqlstate": "01000", "message": message},
            ]
            return []
        edits = [(token, quote(role)) for token, role in names.items()]
        edits += _user_triggers(sql) if type == "AlterTableStmt" and actor != ADMIN else []
        sql = StatementText(sql, TextKind.DDL).edited(edits).sql
        is_enum = type == "CreateEnumStmt" or (type == "AlterEnumStmt" and "oldVal" not in node)
        enum = node["typeName"][-1]["String"]["sval"] if is_enum else ""
        named_roles = tuple(names.values()) if changes_privileges else ()
        return [LoggedStatement(sql, self._names[actor], self._settings(), named_roles, enum)]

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

    def _refusal(self, reason: str) -> BadRequest:
        message = (
            f'the PostgreSQL database from which "{self._database.short_name}" was moved still follows it, and could '
            f"not run this statement, because {reason}; nothing was changed. Change the statement, or run "
            "`txstore move finish`, which gives up the way back"
        )
        return BadRequest(message, sqlstate="55000")

    # -- roles

    def _role_of(self, spec: Node) -> int:
        """Returns the role that a RoleSpec stands for. An author whom the source lacks is replaced by its actor."""
        if "rolename" in spec:
            role = self._roles.by_name.get(spec["rolename"])
            return DATABASE_OWNER if role is None else role.id
        return self._author if self._author in self._names else self._actor([]) or self._author

    def _name_of(self, role: int) -> str:
        """Returns the name of a role at the source, or "" if that name belongs to somebody else there."""
        if role in self._names:
            return self._names[role]
        own_name = "pg_database_owner" if role == DATABASE_OWNER else self._roles.by_id[role].name
        is_taken = role == ADMIN or own_name in self._names.values() or own_name == self._source.mover
        return "" if is_taken else own_name

    def _required_roles(self, type: str, node: Node) -> list[int]:
        """Returns the roles whose own objects or default privileges the statement is about."""
        if type == "ReassignOwnedStmt":
            return [self._role_of(item["RoleSpec"]) for item in node["roles"]]
        if type == "AlterDefaultPrivilegesStmt":
            specs = [spec for key, spec in nodes_in({"options": node.get("options")}) if key == "RoleSpec"]
            return list(map(self._role_of, specs)) or [self._author]
        return []

    def _actor(self, required: list[int], changed: Sequence[TableDef] = ()) -> int | None:
        """Returns the role as which the source runs the statement, which has the privileges of the `required` ones.

        That is the author if the mover can act as it. But a superuser of the store is none at the source, so it acts as
        the owner of what it changes.
        """
        roles = self._roles
        change = self._plan.planned.change
        changed = changed or [*[self._entries.by_id[id] for id in change.dropped], *change.put]
        old_entries = [self._entries.by_id.get(entry.id) for entry in changed if entry.kind in OWNED_KINDS]
        owners = [entry.privileges.owner for entry in old_entries if entry is not None]
        if all(entry.kind == EntryKind.DATABASE for entry in changed) and not required:
            required = [require_database(self._entries.table, self._database.short_name).privileges.owner]
        first = [*owners, self._author] if ADMIN in roles.of(self._author) else [self._author, *owners]
        candidates = [*required, *first, ADMIN, self._database.privileges.owner, *self._source.actors]
        for role in candidates:
            may_act = role in self._source.actors and roles.is_member(self._author, role)
            if may_act and all(roles.is_member(role, other) for other in required):
                return role
        return None


def _target_of(entry: TableDef) -> str:
    """Returns what follows ON in a REVOKE of the entry's privileges."""
    return f"{OWNED_KINDS[entry.kind][1]} {entry.sql_name}"


def _user_triggers(sql: str) -> list[tuple[Token, str]]:
    """Returns the edits with which ALTER TABLE leaves the triggers of foreign keys alone, which needs no superuser."""
    pairs = pairwise(tokenize(sql))
    return [(token, "USER") for before, token in pairs if (before.text, token.text) == ("trigger", "all")]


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
