"""Refuses statements that depend on where and how PostgreSQL stores rows, because the mirror stores them only briefly.

It reads the typed tree, which includes views and defaults. setup.sql takes care of the functions about the server.
"""

from __future__ import annotations

import re

from nodes.postgres.connection import FIRST_USER_ID
from nodes.postgres.mirror import Mirror
from nodes.sql import tree
from nodes.sql.gather.planner import DELETE, INSERT, UPDATE
from nodes.sql.tree import Node
from txstore.errors import NotSupported
from txstore.protocol.lexer import tokens_of

_SYSTEM_COLUMNS = {"-1": "ctid", "-2": "xmin", "-3": "cmin", "-4": "xmax", "-5": "cmax", "-6": "tableoid"}
_SIZES = re.compile("pg_(relation|total_relation|table|indexes|database|tablespace)_size")
_TIDS, _REGCLASS, _RECORD = ("27", "1010"), "2205", "2249"  # ids of types; the second is tid[]
_TYPE_FIELDS = ("vartype", "consttype", "paramtype", "resulttype", "funcresulttype", "aggtype", "wintype")
_COMPARING = ("OPEXPR", "SCALARARRAYOPEXPR", "TARGETENTRY", "WINDOWFUNC", "RANGETBLENTRY")


def refuse_physical(mirror: Mirror, query: Node) -> None:
    """Raises NotSupported."""
    nodes = list(tree.walk(query))
    for node in nodes:
        if node[""] == "TABLESAMPLECLAUSE" and node["repeatable"]:
            raise NotSupported("TABLESAMPLE with REPEATABLE: choose the rows by a hash of their key")
        if node[""] == "CURRENTOFEXPR":
            raise NotSupported("WHERE CURRENT OF: name the row by its primary key")
        is_size = node[""] == "FUNCEXPR" and _SIZES.fullmatch(mirror.function(node["funcid"]))
        if is_size and all(each[""] != "VAR" for each in tree.walk(node["args"])):  # listings show NULL
            raise NotSupported(f"the function {mirror.function(node['funcid'])}: the admin shows the store's sizes")
    columns = [node for node in nodes if _system_column(node)]
    if columns and any(node.get("relkind") == "r" and int(node["relid"]) >= FIRST_USER_ID for node in nodes):
        harmless = {id(each) for each in _harmless(mirror, query, nodes)}
        for name in [_system_column(each) for each in columns if id(each) not in harmless]:
            raise NotSupported(f"the system column {name}: use the primary key, or a column of your own")


def refuse_physical_conversion(ddl: str) -> None:
    """PostgreSQL prints no tree for the USING of a new type, but no other column of a table can have such a name."""
    words = [token.word.strip('"') for token in tokens_of(ddl)]
    if words[0] == "alter" and "using" in words:
        for at in range(words.index("using"), len(words)):
            if words[at] in _SYSTEM_COLUMNS.values() and words[at - 2 : at] != [")", "."]:  # that is a field
                raise NotSupported(f"the system column {words[at]} in USING: use a column of your own")


def _system_column(node: Node) -> str:
    return _SYSTEM_COLUMNS.get(node["varattno"], "") if node[""] == "VAR" else ""


def _harmless(mirror: Mirror, query: Node, nodes: list[Node]) -> list[Node]:
    """Returns the uses whose answers are right: `tableoid::regclass`, the `xmax = 0` that tells which rows an upsert
    has inserted, and a `ctid` that an UPDATE or a DELETE only compares with another one."""
    found = [node["arg"] for node in nodes if node[""] == "RELABELTYPE" and node["resulttype"] == _REGCLASS]
    for node in tree.walk(query["returningList"]) if query["commandType"] == INSERT else ():
        if node[""] == "OPEXPR" and not any(node["args"][-1].get("datum", b"\1")):
            found += [each for each in node["args"] if _system_column(each) == "xmax"]
    if query["commandType"] in (UPDATE, DELETE) and not any(map(_converts_tid, nodes)):
        outputs = tree.walk([[node["targetList"], node["returningList"]] for node in nodes if _is_write(node)])
        if all(_type(each) not in (*_TIDS, _RECORD) for each in outputs) and not _has_stored_tids(mirror, nodes):
            found += [node for node in nodes if _system_column(node) == "ctid"]
    return found


def _has_stored_tids(mirror: Mirror, nodes: list[Node]) -> bool:
    tables = filter(None, [mirror.entry_of(node["relid"]) for node in nodes if node.get("relkind") == "r"])
    return any(table.columns[at].type in ("TID", "TID[]") for table in tables for at in table.visible)


def _is_write(node: Node) -> bool:
    return int(node.get("resultRelation", 0)) > 0


def _converts_tid(node: Node) -> bool:
    """Returns whether the node makes a tid of something else, or something else of a tid."""
    if _type(node) in _TIDS:
        return node[""] not in ("VAR", "AGGREF", "WINDOWFUNC") and node.get("paramkind", "0") == "0"  # 0 is a client's
    children = [each for value in node.values() for each in (value if type(value) is list else [value])]
    return node[""] not in _COMPARING and any(type(each) is dict and _type(each) in _TIDS for each in children)


def _type(node: Node) -> str:
    return next((node[field] for field in _TYPE_FIELDS if field in node), "")
