"""Supports the dry run of the statements that change owners and privileges, and reads their effects.

These are GRANT, REVOKE, ALTER … OWNER, ALTER DEFAULT PRIVILEGES, DROP OWNED and REASSIGN OWNED. PostgreSQL runs them
like any other DDL (changes.py), and the resulting privileges are stored in the entries
(docs/architecture/sql.md#privileges).
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise

import msgspec
from msgspec.structs import replace

from nodes.grammar import syntax_of
from nodes.postgres.catalog.database import EmbeddedDatabase
from nodes.postgres.catalog.privileges import OWNED_KINDS, as_json, database_sql, hand_over_sql
from nodes.postgres.session.context import enter, leave
from nodes.sql.catalog import Catalog
from nodes.sql.databases import all_databases, require_database
from nodes.sql.ddl.introspection import PgObject
from nodes.sql.ddl.planner import DdlPlan, DdlRequest, planned_change
from nodes.sql.prepare import RESERVED_PREFIX
from nodes.sql.privileges import PUBLIC_DROPPED, with_owner
from nodes.sql.schema import EntryKind, TableDef
from txstore.errors import BadRequest, NotSupported
from txstore.protocol.lexer import name, tokenize
from txstore.protocol.quoting import quote, quote_literal
from txstore.protocol.roles import ADMIN, Privileges

# The catalog has no entries for these kinds of objects.
_WITHOUT_ENTRIES = (["language"], ["parameter"], ["tablespace"], ["large", "object"], ["foreign"])
# If one of these follows, the word after ON is the name of a table, and not a kind of object.
_AFTER_A_TABLE = (["to"], ["from"], [","], ["."])
# This finds the functions that an extension must not offer. They belong to the superuser, whose id is 10.
_REVOKED_MEMBERS = "SELECT oid FROM pg_proc WHERE oid >= 16384 AND proowner = 10 AND proacl IS NOT NULL"
_FIXED_PRIVILEGES = {
    "grant": {"pg_stat_statements_reset"},
    "revoke": {"pg_stat_statements", "pg_stat_statements_info"},
}
_PUBLIC_ID = 2200  # of the schema public
# The names of roles follow the first of these words.
_BEFORE_ROLES = ("to", "from", "authorization", "role", "user", "by")


def _token_texts(sql: str) -> list[str]:
    """Returns the texts of a statement's tokens, without semicolons."""
    return [token.text for token in tokenize(sql) if token.text != ";"]


def _lexemes(sql: str) -> list[str]:
    """Returns the texts of a statement's tokens if it changes only owners or privileges, and otherwise []."""
    lexemes = _token_texts(sql)
    return lexemes if syntax_of(sql, lexemes).changes_privileges else []


def _target(lexemes: list[str]) -> list[str]:
    """Returns all that follows the first ON."""
    return lexemes[lexemes.index("on") + 1 :] if "on" in lexemes else []


def unnamed_objects(statements: Sequence[str], entries: Catalog) -> set[str]:
    """Returns identifiers for what the statements may change without naming it, so that these entries get loaded. That
    concerns DROP OWNED, REASSIGN OWNED and ON ALL … IN SCHEMA. It leaves out the store's own tables.
    """
    identifiers = set[str]()
    for lexemes in map(_lexemes, statements):
        is_by_owner = lexemes[1:2] == ["owned"]
        if is_by_owner or ("on", "all") in pairwise(lexemes):
            for entry in entries.by_name.values():
                # The objects of another schema than public come with that schema.
                is_needed = is_by_owner or all(
                    related.kind != EntryKind.SCHEMA for related in (entry, *entries.dependencies(entry))
                )
                if (
                    is_needed
                    and entry.kind in OWNED_KINDS
                    and not (entry.job_id or entry.name.startswith(RESERVED_PREFIX))
                ):
                    identifiers |= {entry.short_name, entry.kind} if is_by_owner else {entry.short_name}
    return identifiers


def prepare(database: EmbeddedDatabase, sql: str) -> None:
    """Lets the dry run of a statement that changes privileges behave as it would in a real PostgreSQL. Call it just
    before.

    Raises NotSupported for effects that no entry would record, and BadRequest for the store's own tables.
    """
    lexemes = _token_texts(sql)
    syntax = syntax_of(sql, lexemes)
    if syntax.changes_owner:
        for position, pair in enumerate(pairwise(lexemes[:-1])):
            if pair == ("owner", "to"):
                _allow_new_owner(database, lexemes[position + 2])
    if not syntax.changes_privileges:
        return
    target = _target(lexemes)
    for kind in _WITHOUT_ENTRIES:
        if target[: len(kind)] == kind and target[1:2] not in _AFTER_A_TABLE:
            raise NotSupported(f"privileges ON {' '.join(kind).upper()}")
    roles = lexemes[next((at for at, lexeme in enumerate(lexemes) if lexeme in _BEFORE_ROLES), 0) :]
    _refuse_internal_roles(roles)
    _refuse_fixed_privileges(database, lexemes[0], target)
    if lexemes[0] == "reassign":
        _allow_new_owner(database, lexemes[-1])
    if ("on", "all") in pairwise(lexemes):
        _own_internal_objects(database)
    elif target and any(
        entry.name.startswith(RESERVED_PREFIX) for entry in database.entries.mentioned(set(map(name, target)))
    ):
        raise BadRequest("permission denied for the store's own tables", sqlstate="42501")


def _refuse_internal_roles(lexemes: list[str]) -> None:
    if {"session_user", "txstore", "txstore_login", "txstore_superuser"} & set(map(name, lexemes)):
        raise NotSupported("SESSION_USER or an internal role as an owner or a grantee: name a user or a group")


def _refuse_fixed_privileges(database: EmbeddedDatabase, command: str, target: list[str]) -> None:
    """Raises NotSupported if a GRANT or a REVOKE asks for other rights on pg_stat_statements than those that hold."""
    named = _FIXED_PRIVILEGES.get(command, set()) & set(map(name, target))
    # A user's own object may have such a name.
    named -= {entry.short_name for entry in database.entries.mentioned(named) if entry.kind != EntryKind.EXTENSION}
    if named:
        raise NotSupported(
            f"{command.upper()} on {min(named)}: every role may read these statistics, pg_read_all_stats shows the"
            " texts of others, and only writers may reset them"
        )


def _allow_new_owner(database: EmbeddedDatabase, lexeme: str) -> None:
    """Lets the store's superusers give objects to this role, although they are no superusers in the embedded server."""
    _refuse_internal_roles([lexeme])
    if database.is_admin:
        database.connection.run(f"CALL pg_catalog.txstore_let_own({quote_literal(name(lexeme))}, {ADMIN})")


def _own_internal_objects(database: EmbeddedDatabase) -> None:
    """Makes the role the owner of the store's own tables, and of the functions that an extension must not offer, until
    the rollback. Otherwise PostgreSQL would refuse ON ALL because of them.
    """
    owner = Privileges(database.context.role_id)
    loaded = [database.entries.table(obj.name) for obj in database.objects.by_id().values()]
    script = [
        hand_over_sql(entry, owner, False) for entry in loaded if entry and entry.name.startswith(RESERVED_PREFIX)
    ]
    for (id,) in database.connection.rows(_REVOKED_MEMBERS):
        script.append(f"CALL txstore_set_privileges({id}, 'function', {as_json(owner)})")
    database.connection.run("; ".join(script))


def describe(database: EmbeddedDatabase, objects: dict[str, PgObject]) -> None:
    """Sets the `privileges` of the objects to those in PostgreSQL. The store's own tables never get any, not even by
    default.
    """
    owned = {
        id: obj for id, obj in objects.items() if obj.kind in OWNED_KINDS and not obj.name.startswith(RESERVED_PREFIX)
    }
    values = ", ".join([f"({id}::oid, '{obj.kind}')" for id, obj in owned.items()])
    query = f"SELECT pg_catalog.txstore_privileges(column1, column2) FROM (VALUES {values}) v"
    for obj, (text,) in zip(owned.values(), database.connection.rows(query) if owned else [], strict=True):
        obj.privileges = database.roles.effective(msgspec.json.decode(text, type=Privileges))


def _read(database: EmbeddedDatabase, id: int, kind: EntryKind) -> Privileges:
    """Returns the owner and the privileges of one object. The id 0 stands for the current database."""
    ((text,),) = database.connection.rows(f"SELECT pg_catalog.txstore_privileges({id}, '{kind}')")
    return database.roles.effective(msgspec.json.decode(text, type=Privileges))


def changed_built_ins(database: EmbeddedDatabase, statements: Sequence[str]) -> list[TableDef]:
    """Returns new entries for the schema public and for the databases, where the dry run has changed their owners or
    privileges. These are not among the objects that a dry run describes.

    Raises NotSupported if DROP OWNED has dropped the schema public.
    """
    if not (changes := list(filter(None, map(_lexemes, statements)))):
        return []
    has_public = bool(database.connection.rows(f"SELECT 1 FROM pg_namespace WHERE oid = '{_PUBLIC_ID}'"))
    if not has_public and database.public_schema.script != PUBLIC_DROPPED:
        raise NotSupported("DROP OWNED by the owner of the schema public: drop that schema first")
    entries_with_privileges = (
        [(database.public_schema, _read(database, _PUBLIC_ID, EntryKind.SCHEMA))] if has_public else []
    )
    for entry in all_databases(database.entries.by_name.values()):
        new = database.roles.effective(entry.privileges)
        if entry.name == database.entries.database.name:
            new = replace(new, defaults=_read(database, 0, EntryKind.DATABASE).defaults)
        for lexemes in [change for change in changes if change[1] == "owned"]:
            new = _after_owned(database, lexemes, new)
        entries_with_privileges.append((entry, new))
    return [
        replace(old, privileges=new)
        for old, new in entries_with_privileges
        if new != database.roles.effective(old.privileges)
    ]


def _after_owned(database: EmbeddedDatabase, lexemes: list[str], old: Privileges) -> Privileges:
    """Returns a database's privileges after a DROP OWNED or a REASSIGN OWNED, which PostgreSQL has allowed. PostgreSQL
    cannot apply that itself, because the store's databases are only entries of the catalog.
    """
    roles = _roles_after_owned(database, lexemes)
    if lexemes[0] == "reassign":
        return with_owner(old, roles[-1]) if old.owner in roles[:-1] else old
    gone = set(roles) - {old.owner}
    return replace(
        old, acl=old.acl and tuple([grant for grant in old.acl if gone.isdisjoint((grant.grantee, grant.grantor))])
    )


def _roles_after_owned(database: EmbeddedDatabase, lexemes: list[str]) -> list[int]:
    """Returns the roles that follow OWNED BY, with commas or TO between them."""
    return [database.roles.named(name(word), database.context) for word in lexemes[3::2]]


def dropping_owners(database: EmbeddedDatabase, statements: Sequence[str]) -> set[int]:
    """Returns the roles that a DROP OWNED among the statements names."""
    drops = [lexemes for lexemes in map(_lexemes, statements) if lexemes[:2] == ["drop", "owned"]]
    return {role for lexemes in drops for role in _roles_after_owned(database, lexemes)}


def is_on_database(sql: str) -> bool:
    """Returns whether the statement is a GRANT or a REVOKE … ON DATABASE."""
    target = _target(_lexemes(sql))
    return target[:1] == ["database"] and target[1:2] not in _AFTER_A_TABLE


def plan_for_databases(database: EmbeddedDatabase, request: DdlRequest) -> DdlPlan:
    """Plans a GRANT or a REVOKE … ON DATABASE. The embedded database stands in for each database that it names."""
    if len(request.statements) > 1:
        raise NotSupported("privileges ON DATABASE together with other statements: send them alone")
    (sql,) = request.statements
    connection = database.connection
    put = dict[str, TableDef]()
    connection.describe(sql)  # this only checks the syntax
    prepare(database, sql)
    connection.warnings = []
    tokens = tokenize(sql)
    lexemes = _lexemes(sql)
    first = lexemes.index("on") + 2
    end = lexemes.index("to" if lexemes[0] == "grant" else "from")
    ((own_name,),) = connection.rows("SELECT pg_catalog.txstore_real_current_database()")
    for entry in [require_database(database.entries.table, name(word)) for word in lexemes[first:end:2]]:
        try:
            connection.run(f"BEGIN; {database_sql(database.roles.effective(entry.privileges), is_trial=True)}")
            enter(database, request.times)
            connection.execute(f"{sql[: tokens[first].start]} {quote(own_name)} {sql[tokens[end].start :]}")
            leave(database, request.times)
            put[entry.name] = replace(entry, privileges=_read(database, 0, EntryKind.DATABASE))
            for warning in connection.warnings:
                warning["message"] = warning["message"].replace(own_name, entry.short_name)
        except BadRequest as error:
            error.info.message = error.info.message.replace(f"database {own_name}", f"database {entry.short_name}")
            raise
        finally:
            database.roll_back()
    return DdlPlan(
        planned_change(request, database.entries, list(put.values()), []), list(put), warnings=connection.warnings
    )
