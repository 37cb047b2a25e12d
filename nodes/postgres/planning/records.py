"""Finds the types of the fields of a result's anonymous records, such as `ROW(id, name)` or `array_agg((id, name))`.

The binary format of a record names the type of each field. But the nodes pass values on as texts, and PostgreSQL
describes such a column only as `record`. So the types are read from the statement's tree, by following the value back
to the place where it is built.

*Invariant*: a column has `fields` only if all of its records have them. Otherwise it has no binary format.

*Left out*: records from functions without OUT parameters of fixed types, from recursive queries, and those
without a field.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from msgspec.structs import replace

from nodes.postgres.catalog.database import EmbeddedDatabase
from nodes.sql.tree import Node, RTEKind, SubLinkType
from txstore.protocol.requests import Column

# These limit the search. A query that uses the previous one twice would double the work at each level.
MAX_VISITS = 2_000
MAX_DEPTH = 40

_RECORD_TYPES = ("RECORD", "RECORD[]")
_BOOLEAN_ID = "16"
_BOOLEAN_NODES = ("BOOLEXPR", "BOOLEANTEST", "NULLTEST", "ROWCOMPAREEXPR", "SCALARARRAYOPEXPR")
# Most expressions have the id of their type in one of these fields.
_TYPE_FIELDS = (
    "vartype", "consttype", "paramtype", "aggtype", "wintype", "funcresulttype", "opresulttype", "refrestype",
    "resulttype", "casetype", "array_typeid", "row_typeid", "coalescetype", "minmaxtype",
)  # fmt: skip
# These functions return the records of their first argument: array_agg of values and of arrays, and unnest.
_PASSING_FUNCTIONS = ("2335", "4053", "2331")
# This finds the id and the kind of the type of each output of a function.
_OUTPUTS = """SELECT pg_type.oid, typtype FROM pg_catalog.pg_proc, pg_catalog.pg_type,
    pg_catalog.generate_subscripts(proargmodes, 1) AS place
WHERE pg_proc.oid = {} AND proargmodes[place] IN ('o', 'b', 't') AND pg_type.oid = proallargtypes[place]
ORDER BY place"""

Fields = tuple[Column, ...]
Scopes = tuple[Node, ...]  # a query, after those that enclose it


class _UnknownFields(Exception):
    """The tree does not say that all records of a column have the same fields."""


def with_fields(database: EmbeddedDatabase, columns: Sequence[Column], query: Node) -> tuple[Column, ...]:
    """Returns the result columns of a query, with the `fields` of those that are records or arrays of them."""
    search = _FieldSearch(database)
    described = list(columns)
    for position, column in enumerate(columns):
        if column.type in _RECORD_TYPES:
            try:
                described[position] = replace(column, fields=search.of_output((query,), position, 0))
            except _UnknownFields:
                continue
    return tuple(described)


def _outputs(query: Node) -> list[Node]:
    """Returns the expressions of a query's result columns."""
    targets = query["returningList"] or query["targetList"] or []
    return [target["expr"] for target in targets if target["resjunk"] == "false"]


def _agreed(alternatives: list[Fields]) -> Fields:
    """Returns the fields that all alternatives have. One without fields is NULL, and fits any other."""
    distinct = {fields for fields in alternatives if fields}
    if len(distinct) > 1:
        raise _UnknownFields
    return distinct.pop() if distinct else ()


class _FieldSearch:
    """Follows records through the tree of one statement. The methods raise _UnknownFields."""

    def __init__(self, database: EmbeddedDatabase) -> None:
        self._database = database
        self._visits = 0

    def of_output(self, scopes: Scopes, position: int, depth: int) -> Fields:
        """Returns the fields of the records in a result column of the innermost query."""
        self._count_visit(depth)
        query = scopes[-1]
        if query["setOperations"]:
            branches = [(*scopes, entry["subquery"]) for entry in query["rtable"] if entry.get("subquery")]
            return _agreed([self.of_output(branch, position, depth + 1) for branch in branches])
        outputs = _outputs(query)
        if position >= len(outputs):  # the result of a CALL, or a column that SEARCH or CYCLE adds
            raise _UnknownFields
        return self._of_expression(scopes, outputs[position], depth + 1)

    def _count_visit(self, depth: int) -> None:
        self._visits += 1
        if self._visits > MAX_VISITS or depth > MAX_DEPTH:
            raise _UnknownFields

    def _of_expression(self, scopes: Scopes, node: Node, depth: int) -> Fields:
        """Returns the fields of the records that an expression gives, alone or in an array."""
        self._count_visit(depth)
        kind = node[""]
        sources: list[Node]
        if kind == "ROWEXPR":
            return self._described(scopes, node["args"] or [], depth)
        if kind == "VAR":
            return self._of_variable(scopes, node, depth)
        if kind == "SUBLINK":
            return self.of_output((*scopes, node["subselect"]), 0, depth + 1)
        if kind == "CONST" and node["constisnull"] == "true":
            return ()
        if kind == "ARRAYEXPR":
            sources = node["elements"] or []
        elif kind == "COALESCEEXPR":
            sources = node["args"]
        elif kind == "CASEEXPR":
            sources = [*[branch["result"] for branch in node["args"]], node["defresult"]]
        elif kind == "SUBSCRIPTINGREF":
            sources = [node["refexpr"]]
        elif node.get("aggfnoid") in _PASSING_FUNCTIONS:
            sources = [node["args"][0]["expr"]]
        elif node.get("winfnoid", node.get("funcid")) in _PASSING_FUNCTIONS:
            sources = node["args"][:1]
        elif kind == "FUNCEXPR":
            return self._of_function(node["funcid"])
        else:
            raise _UnknownFields
        return _agreed([self._of_expression(scopes, source, depth + 1) for source in sources])

    def _of_variable(self, scopes: Scopes, variable: Node, depth: int) -> Fields:
        """Returns the fields of the records in a column of a FROM item, or those of the item's whole row."""
        scopes = scopes[: len(scopes) - int(variable["varlevelsup"])]
        entry = scopes[-1]["rtable"][int(variable["varno"]) - 1]
        position = int(variable["varattno"]) - 1  # -1 stands for the whole row
        if entry["rtekind"] in (RTEKind.RTE_SUBQUERY, RTEKind.RTE_CTE):
            inner = _scopes_within(scopes, entry)
            if position < 0:
                return self._described(inner, _outputs(inner[-1]), depth)
            return self.of_output(inner, position, depth + 1)
        if position < 0 and entry["rtekind"] == RTEKind.RTE_FUNCTION and entry["funcordinality"] == "false":
            calls = [function["funcexpr"] for function in entry["functions"]]
            if len(calls) == 1 and calls[0][""] == "FUNCEXPR":
                return self._of_function(calls[0]["funcid"])
        rows: list[Any] = entry.get("values_lists") or [entry.get("joinaliasvars") or entry.get("groupexprs")]
        if position < 0 or not rows[0]:
            raise _UnknownFields
        return _agreed([self._of_expression(scopes, row[position], depth + 1) for row in rows])

    def _of_function(self, id: str) -> Fields:
        """Returns the fields of the records of a function with several OUT parameters."""
        outputs = self._database.connection.rows(_OUTPUTS.format(int(id)))
        if len(outputs) < 2 or any(kind == "p" for _, kind in outputs):  # a pseudo-type depends on the call
            raise _UnknownFields
        return tuple([Column("", *self._database.names.result_type(type_id)) for type_id, _ in outputs])

    def _described(self, scopes: Scopes, expressions: list[Node], depth: int) -> Fields:
        """Returns the fields of a record that consists of these expressions."""
        if not expressions:
            raise _UnknownFields
        fields = []
        for expression in expressions:
            self._count_visit(depth)
            field = Column("", *self._type_of(expression))
            if field.type in _RECORD_TYPES:
                if scopes[-1]["setOperations"]:  # its expressions name only the first of its branches
                    raise _UnknownFields
                field = replace(field, fields=self._of_expression(scopes, expression, depth + 1))
            fields.append(field)
        return tuple(fields)

    def _type_of(self, node: Node) -> tuple[str, int]:
        """Returns the `type` and the `type_id` of an expression, as a `Column` has them."""
        while node[""] == "COLLATEEXPR" or node.get("subLinkType") == SubLinkType.EXPR_SUBLINK:
            node = node["arg"] if node[""] == "COLLATEEXPR" else _outputs(node["subselect"])[0]
        if node.get("subLinkType") == SubLinkType.ARRAY_SUBLINK:
            name, id = self._type_of(_outputs(node["subselect"])[0])
            if id:
                raise _UnknownFields
            return f"{name.removesuffix('[]')}[]", 0
        if node[""] in (*_BOOLEAN_NODES, "SUBLINK"):
            return self._database.names.result_type(_BOOLEAN_ID)
        for name in _TYPE_FIELDS:
            if name in node:
                return self._database.names.result_type(node[name])
        raise _UnknownFields


def _scopes_within(scopes: Scopes, entry: Node) -> Scopes:
    """Returns the scopes of the subquery or the WITH query for which an entry of the range table stands."""
    if entry["rtekind"] == RTEKind.RTE_SUBQUERY:
        return (*scopes, entry["subquery"])
    outer = scopes[: len(scopes) - int(entry["ctelevelsup"])]
    definitions = [cte for cte in outer[-1]["cteList"] if cte["ctename"] == entry["ctename"]]
    if len(definitions) != 1 or definitions[0]["cterecursive"] == "true":
        raise _UnknownFields
    return (*outer, definitions[0]["ctequery"])
