"""Finds what could run code, or reach beyond the moved tables, in a DDL statement for the source (way_back.py).

The store's writers have the privileges of all its roles. At the source such a role may have far more, above all if it
is a superuser. So a writer can act as it only with the kinds of statements listed here, which are those that the usual
migrations send, and only with functions and types that run nobody's code.
"""

from __future__ import annotations

from nodes.grammar import Node
from nodes.postgres.catalog.database import EmbeddedDatabase
from nodes.postgres.ddl.older_servers import nodes_in
from nodes.sql.schema import ROUTINES
from txstore.protocol.quoting import quote_literal

_STATEMENTS = frozenset(
    (
        *("CreateStmt", "AlterTableStmt", "IndexStmt", "CreateSeqStmt", "AlterSeqStmt", "CreateSchemaStmt"),
        *("CreateEnumStmt", "AlterEnumStmt", "CreateExtensionStmt", "RenameStmt", "AlterObjectSchemaStmt", "DropStmt"),
        *("CommentStmt", "GrantStmt", "AlterDefaultPrivilegesStmt", "RefreshMatViewStmt"),
    )
)
# These take over what others have defined, or contain further statements.
_CLAUSES = {"TableLikeClause": "LIKE", "inhRelations": "INHERITS", "schemaElts": "an object within CREATE SCHEMA"}
_GRANTED = ("OBJECT_TABLE", "OBJECT_SEQUENCE", "OBJECT_SCHEMA", "OBJECT_DATABASE", "OBJECT_TYPE")
_NAME_FIELDS = ("relname", "schemaname", "newname", "newschema")
_RESERVED = ("pg_", "txstore_", "information_schema")
# These are not immutable, but usual in defaults.
_HARMLESS = frozenset(
    (
        *("now", "statement_timestamp", "transaction_timestamp", "clock_timestamp", "nextval", "random", "concat"),
        *("gen_random_uuid", "uuid_generate_v4", "uuidv4", "uuidv7", "to_char", "jsonb_build_object"),
    )
)
_IS_PURE = """SELECT 1 FROM pg_catalog.pg_proc WHERE proname = {} AND oid < 16384
    HAVING bool_or(provolatile = 'i') AND NOT bool_or(provolatile = 'v')"""
# A domain has CHECKs, and a row or a range of users can contain a domain.
_MAY_HAVE_CHECKS = """SELECT 1 FROM pg_catalog.pg_type AS named JOIN pg_catalog.pg_type AS part
        ON part.oid IN (named.oid, named.typelem)
    WHERE named.typname = {} AND part.oid >= 16384 AND part.typtype NOT IN ('b', 'e')"""
_IS_TRUSTED = "SELECT 1 FROM pg_catalog.pg_available_extension_versions WHERE name = {} AND trusted"


def unchecked_code(database: EmbeddedDatabase, tree: Node, is_transfer: bool) -> str:
    """Names a part of the statement that a writer may not send, or returns "". It `is_transfer` if it changes owners.

    The database must hold the entries that the statement mentions.
    """
    ((type, root),) = tree["stmts"][0]["stmt"].items()
    if is_transfer:
        return "a new owner"
    if type not in _STATEMENTS or (type == "GrantStmt" and root["objtype"] not in _GRANTED):
        return "this kind of statement"
    if type == "CreateExtensionStmt" and not _finds(database, _IS_TRUSTED, root["extname"]):
        return f"the extension {root['extname']}"
    names = _strings_in([root.get("objects"), root.get("object")])
    for key, node in nodes_in(tree):
        if key in _CLAUSES:
            return _CLAUSES[key]
        names += [node[field] for field in _NAME_FIELDS if field in node]
        for function in _called(key, node):
            if not _is_harmless(database, function, _strings_in(node.get("funcname"))):
                return f"the function {function}"
        for type_name in _strings_in(node.get("names"), last_only=True):
            if _finds(database, _MAY_HAVE_CHECKS, type_name):
                return f"the type {type_name}"
    return next((f"the name {name}" for name in names if name.startswith(_RESERVED)), "")


def _called(key: str, node: Node) -> list[str]:
    """Returns the names of the functions that a node may call. PostgreSQL also reads `a.f` and `(a).f` as `f(a)`."""
    if key == "A_Indirection":
        return _strings_in([item for item in node["indirection"] if "String" in item])
    if key == "ColumnRef" and len(node["fields"]) > 1:
        return _strings_in(node["fields"], last_only=True)
    return _strings_in(node.get("funcname"), last_only=True)


def _is_harmless(database: EmbeddedDatabase, function: str, schemas: list[str]) -> bool:
    mentioned = database.entries.mentioned({function, *schemas})
    if any(entry.kind in ROUTINES and entry.short_name == function for entry in mentioned):
        return False
    if _finds(database, _MAY_HAVE_CHECKS, function):  # such a call is a cast
        return False
    return function in _HARMLESS or _finds(database, _IS_PURE, function)


def _finds(database: EmbeddedDatabase, query: str, name: str) -> bool:
    return bool(database.connection.rows(query.format(quote_literal(name))))


def _strings_in(items: list[Node] | None, last_only: bool = False) -> list[str]:
    chosen = (items or [])[-1:] if last_only else items
    return [node["sval"] for key, node in nodes_in({"items": chosen}) if key == "String" and "sval" in node]
