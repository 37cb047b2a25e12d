"""Finds what an older PostgreSQL would not understand in a DDL statement, from its parse tree.

The syntax is that of the release notes of PostgreSQL 14 to 18. The source itself says which names it lacks. The bodies
of functions are left out, because the source does not check them.
"""

from __future__ import annotations

import re
from collections.abc import Iterator

from nodes.grammar import Node
from nodes.sql.catalog import Catalog
from txstore.protocol.lexer import is_number, tokenize
from txstore.protocol.schema_log import SourceServer

# Each of these has the version that has brought a feature, and its name. They go by a field of a node, by the value of
# a field, and by the type of a node.
_FIELDS = {
    "sql_body": (14, "a body of SQL without quotes"),
    "compression": (14, "COMPRESSION"),
    "groupDistinct": (14, "GROUP BY DISTINCT"),
    "search_clause": (14, "SEARCH"),
    "cycle_clause": (14, "CYCLE"),
    "join_using_alias": (14, "an alias after USING"),
    "grantor": (14, "GRANTED BY"),
    "nulls_not_distinct": (15, "NULLS NOT DISTINCT"),
    "fk_del_set_cols": (15, "a list of columns after ON DELETE"),
    "storage_name": (16, "STORAGE in the definition of a column"),
    "without_overlaps": (18, "WITHOUT OVERLAPS"),
    "fk_with_period": (18, "PERIOD"),
    "alterEnforceability": (18, "ENFORCED"),
    "alterInheritability": (18, "ALTER CONSTRAINT … INHERIT"),
}
_VALUES = {
    ("subtype", "AT_SetCompression"): (14, "SET COMPRESSION"),
    ("subtype", "AT_SetAccessMethod"): (15, "SET ACCESS METHOD"),
    ("defname", "security_invoker"): (15, "security_invoker"),
    ("defname", "rules"): (16, "the rules of a collation"),
    ("op", "SVFOP_SYSTEM_USER"): (16, "SYSTEM_USER"),
    ("subtype", "AT_SetExpression"): (17, "SET EXPRESSION"),
    ("priv_name", "maintain"): (17, "the privilege MAINTAIN"),
    ("generated_kind", "v"): (18, "a generated column that is not STORED"),
    ("contype", "CONSTR_ATTR_ENFORCED"): (18, "ENFORCED"),
    ("contype", "CONSTR_ATTR_NOT_ENFORCED"): (18, "NOT ENFORCED"),
}
_TYPES = {
    "MergeStmt": (15, "MERGE"),
    **dict.fromkeys(
        ("JsonObjectConstructor", "JsonArrayConstructor", "JsonArrayQueryConstructor", "JsonObjectAgg", "JsonArrayAgg"),
        (16, "a constructor of SQL/JSON"),
    ),
    "JsonIsPredicate": (16, "IS JSON"),
    **dict.fromkeys(
        ("JsonFuncExpr", "JsonTable", "JsonParseExpr", "JsonScalarExpr", "JsonSerializeExpr"),
        (17, "a function of SQL/JSON"),
    ),
}
_NAME_FIELDS = ("funcname", "names", "collname")  # of a function, a type and a collation
_NEW_NUMBER = re.compile("[xob_]", re.I)


def nodes_in(tree: Node) -> Iterator[tuple[str, Node]]:
    """Yields all nodes of a parse tree. Each comes with its type, or else with the field that has it."""
    pending = list(tree.items())
    while pending:
        key, value = pending.pop()
        if isinstance(value, dict):
            yield key, value
            pending += value.items()
        elif isinstance(value, list):
            pending += [(key, item) for item in value]


def unknown_feature(source: SourceServer, entries: Catalog, sql: str, tree: Node) -> str:
    """Names something in the statement that the source does not have, or returns ""."""
    for type, node in nodes_in(tree):
        for version, feature in _features(type, node):
            if version > source.version:
                return f"{feature}, which needs PostgreSQL {version}"
        if type == "CreateExtensionStmt" and node["extname"] not in source.extensions:
            return f"the extension {node['extname']}"
        for field in node.keys() & _NAME_FIELDS:
            name = node[field][-1].get("String", {}).get("sval", "")
            if name in source.missing_names and not entries.mentioned({name}):
                return f'the built-in "{name}"'
    numbers = [token.text for token in tokenize(sql) if is_number(token.text)] if source.version < 16 else []
    return next((f"the number {text}, which needs PostgreSQL 16" for text in numbers if _NEW_NUMBER.search(text)), "")


def _features(type: str, node: Node) -> Iterator[tuple[int, str]]:
    """Yields the features of one node that not every version has."""
    yield from [_FIELDS[field] for field in node if field in _FIELDS]
    yield from [feature for (field, value), feature in _VALUES.items() if node.get(field) == value]
    if type in _TYPES:
        yield _TYPES[type]
    if type == "CreateTrigStmt" and node.get("replace"):
        yield 14, "CREATE OR REPLACE TRIGGER"
    if type == "StatsElem" and "expr" in node:
        yield 14, "statistics on an expression"
    if type == "CreateStatsStmt" and "defnames" not in node:
        yield 16, "statistics without a name"
    if type == "RangeSubselect" and "alias" not in node:
        yield 16, "a subquery without an alias"
    if node.get("subtype") == "AT_SetStorage" and node["def"]["String"]["sval"] == "default":
        yield 16, "SET STORAGE DEFAULT"
    if node.get("subtype") == "AT_SetStatistics" and "def" not in node:
        yield 17, "SET STATISTICS DEFAULT"
    if node.get("contype") == "CONSTR_NOTNULL" and node.keys() & {"keys", "is_no_inherit"}:
        yield 18, "NOT NULL as a constraint of its own"
    if node.get("contype") in ("CONSTR_CHECK", "CONSTR_FOREIGN") and not node.get("is_enforced"):
        yield 18, "NOT ENFORCED"
