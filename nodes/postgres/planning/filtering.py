"""Finds the queries that may call a volatile function for a row that they then leave out.

PostgreSQL makes such calls after the last row of the result too, but only once the client asks for a further row. A
write may also bring such a row into the result (nodes/gateway/sessions/store/unfetched.py).
"""

from __future__ import annotations

from nodes.postgres.catalog.database import EmbeddedDatabase
from nodes.postgres.session import effects
from nodes.sql import routines, tree
from nodes.sql.schema import ROUTINES, EntryKind, TableDef
from nodes.sql.tree import CmdType, Node

_FILTERS = ("quals", "havingQual", "distinctClause", "setOperations")  # with these fields, a node may leave rows out
_FILTERING_WORDS = {"where", "having", "join", "distinct", "union", "intersect", "except"}
_SEQUENCE_FUNCTIONS = ("nextval", "setval")


def filters_by_calls(database: EmbeddedDatabase, query: Node) -> bool:
    """Returns whether a parsed statement is such a query. In doubt, it is."""
    if query["commandType"] != CmdType.CMD_SELECT or not query["rtable"] or _has_at_most_one_row(database, query):
        return False
    # The select list is computed only for the rows that have passed the filters.
    computes_first = bool(query["distinctClause"]) or query["hasTargetSRFs"] == "true"
    nodes = list(tree.walk(query if computes_first else {**query, "targetList": None}))
    relations = filter(
        None, [database.entry_of(node["relid"]) for node in nodes if node[""] == "RANGETBLENTRY" and "relid" in node]
    )
    views = database.with_dependencies([entry for entry in relations if entry.kind == EntryKind.VIEW])
    words = set[str]().union(*[routines.names_in(entry.script) for entry in views if entry.kind == EntryKind.VIEW])
    has_filter = any(node.get(field) for node in nodes for field in _FILTERS) or not _FILTERING_WORDS.isdisjoint(words)
    if not (computes_first or has_filter):
        return False
    ids = {node[field] for node in nodes for field in ("funcid", "opfuncid") if field in node}
    called = [*views, *filter(None, map(database.entry_of, ids))]
    names = [*words, *map(database.names.function, ids)]
    return any(map(_is_volatile, called)) or any(map(_has_effects, names))


def _is_volatile(entry: TableDef) -> bool:
    return entry.kind in ROUTINES and routines.is_volatile(entry)


def _has_effects(name: str) -> bool:
    return name in _SEQUENCE_FUNCTIONS or effects.FUNCTIONS.fullmatch(name) is not None


def _has_at_most_one_row(database: EmbeddedDatabase, query: Node) -> bool:
    """Returns whether nothing is left to compute after the first row. Many drivers ask for only that."""
    limit = query["limitCount"]
    while limit is not None and limit[""] == "FUNCEXPR" and database.names.function(limit["funcid"]) == "int8":
        limit = limit["args"][0]
    if limit is not None and limit[""] == "CONST" and int.from_bytes(limit.get("datum", b""), "little") == 1:
        return bool(query["limitOption"] == tree.LimitOption.LIMIT_OPTION_COUNT)
    if query["hasAggs"] == "true" and not (query["groupClause"] or query["groupingSets"]):
        return True
    table = database.entry_of(query["rtable"][0].get("relid", tree.INVALID_OID))
    if len(query["rtable"]) > 1 or table is None or table.kind != EntryKind.TABLE or table.has_hidden_key:
        return False
    fixed = _fixed_columns(database, query["jointree"]["quals"])
    return set(table.primary_key) <= {column for number, column in enumerate(table.visible, 1) if number in fixed}


def _fixed_columns(database: EmbeddedDatabase, condition: Node | None) -> set[int]:
    """Returns the numbers of the columns that a condition requires to equal a constant or a parameter."""
    if condition is not None and condition[""] == "BOOLEXPR" and condition["boolop"] == "and":
        return set[int]().union(*[_fixed_columns(database, part) for part in condition["args"]])
    if condition is None or condition[""] != "OPEXPR" or database.names.operator(condition["opno"]) != "=":
        return set()
    column, value = [side["arg"] if side[""] == "RELABELTYPE" else side for side in condition["args"]]
    return {int(column["varattno"])} if column[""] == "VAR" and value[""] in ("CONST", "PARAM") else set()
