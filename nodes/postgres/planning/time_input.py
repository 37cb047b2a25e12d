"""Finds the statements that convert texts to times without a cast, and so would read 'now' by PostgreSQL's own clock.

Such a statement, and any with code, runs with our input functions for times (setup/10-base.sql). These raise an error
for an invalid text. Only the built-in ones can report a *soft error* instead, which SQL/JSON needs for its ON ERROR.
"""

from __future__ import annotations

import re
from collections.abc import Iterable

from nodes.postgres.catalog.database import EmbeddedDatabase
from nodes.postgres.catalog.rewriting import TIME_TYPES, mentions_relative_time
from nodes.sql import tree
from nodes.sql.plans.gathered import TimeInput
from nodes.sql.tree import Node
from txstore.protocol.quoting import quote_literal

REPLACE_SQL = "CALL txstore_replace_time_input()"
INVALID_TIME_STATES = ("22007", "22008", "22009", "22023")  # the sqlstates of the input functions' errors
SOFT_ERROR_REFUSAL = (
    "an invalid time for SQL/JSON in a statement with code, with a computed text, or with one such as 'now':"
    " return a text, and test it with pg_input_is_valid"
)

_CONVERTS = re.compile(r"(jsonb?_to_|jsonb?_populate_|hstore\.populate_)record\w*|(array|domain|record|\w*range)_in")
# These functions return a text that they have not made.
_KEEPS_WORDS = re.compile(r"jsonb?_\w+_text|text|varchar|bpchar|name|lower|upper|min|max|txstore_\w+")
_TEXT_TYPES = {"18", "19", "25", "142", "1009", "1015", "1042", "1043"}  # the ids of the types of texts, and arrays
_JSONB = "3802"  # the id of this type, whose constants have nothing between their strings
_WORD_PART = re.compile(rb"now|today|tomorrow|yesterday", re.I)
_ESCAPED_LETTER = re.compile(r"\\u00[4-7]")
_DELIMITER = re.compile(r"""['"{}()\[\],\x00-\x1f]|\\[tnrf]\B|\\""")
_QUOTING = re.compile(r'[\\"]')  # the text of an array or a record may have these within a word
_TIMES = """SELECT FROM unnest(ARRAY[{}]) AS piece
    WHERE txstore_real_pg_input_is_valid(piece, 'timestamptz') OR txstore_real_pg_input_is_valid(piece, 'timetz')"""
_TESTS_RECORD = "6338"  # the id of jsonb_populate_record_valid
_RAISES = "1"  # JSON_BEHAVIOR_ERROR
_TEXT = "25"  # the id of this type
_RECORD = "2249"  # the id of this type, which stands for any here
# A type may have a time if it, or its element, is a composite type, a time, a range, an array or a record.
_WITH_TIMES = """SELECT FROM pg_type AS t JOIN pg_type AS e ON e.oid = coalesce(nullif(t.typelem, 0), t.oid)
    WHERE t.oid = ANY('{{{}}}') AND e.typcategory IN ('C', 'D', 'R', 'A', 'P')"""


def time_input_of(database: EmbeddedDatabase, statement: Node, nodes: list[Node]) -> TimeInput:
    """Returns how a plan converts texts to times, apart from its code. `nodes` are its `tree.operations`."""
    if has_times(database, {id for node in nodes for id in _tried_types(node)}):
        is_composed = _may_compose(database, _inputs(database, statement))
        return TimeInput.COMPOSED_WITH_SOFT_ERRORS if is_composed else TimeInput.WITH_SOFT_ERRORS
    converts = has_times(database, {id for node in nodes for id in _converted_types(database, node)})
    return TimeInput.STRICT if converts else TimeInput.NONE


def tried_types(printed: str) -> set[str]:
    """Returns the ids of the types to which a printed plan converts texts with soft errors."""
    if "{JSONEXPR " not in printed and f" :funcid {_TESTS_RECORD} " not in printed:
        return set()
    return {id for node in tree.walk(tree.parse(printed, is_wrapped=False)) for id in _tried_types(node)}


def has_times(database: EmbeddedDatabase, ids: set[str]) -> bool:
    """Returns whether a value of one of these types may be or contain a date or a time."""
    return bool(ids and database.connection.rows(_WITH_TIMES.format(",".join(ids))))


def has_relative_time(database: EmbeddedDatabase, values: Iterable[object]) -> bool:
    """Returns whether one of the values is a time such as 'now', or has one as an element. A sentence has none."""
    pieces = set[str]()
    for value in values:
        if isinstance(value, str):
            if _ESCAPED_LETTER.search(value):
                return True
            for text in {value, _QUOTING.sub("", value)}:
                pieces.update(filter(mentions_relative_time, _DELIMITER.split(text)))
    return bool(pieces and database.connection.rows(_TIMES.format(", ".join(map(quote_literal, pieces)))))


def _inputs(database: EmbeddedDatabase, statement: Node) -> list[Node]:
    """Returns the nodes of a plan, except those whose values certainly reach no conversion."""
    outputs = set[int]()
    plan = statement["planTree"]
    while plan is not None:
        own = tree.walk({**plan, "lefttree": None, "righttree": None})
        conversions = [
            node
            for node in own
            if node[""] == "ARRAYCOERCEEXPR" or _converted_types(database, node) or _tried_types(node)
        ]
        outputs |= set(map(id, tree.walk([plan["targetlist"], plan["qual"]]))) - set(map(id, tree.walk(conversions)))
        plan = None if conversions or plan["righttree"] or statement["subplans"] else plan["lefttree"]
    return [node for node in tree.walk(statement) if id(node) not in outputs]


def _may_compose(database: EmbeddedDatabase, nodes: list[Node]) -> bool:
    """Returns whether the nodes may give a word such as 'now' that is in no row and in no parameter."""
    for node in nodes:
        function = node.get("funcid") or node.get("opfuncid") or node.get("aggfnoid")
        type = node.get("funcresulttype") or node.get("opresulttype") or node.get("aggtype") or node.get("wintype")
        if type in _TEXT_TYPES and not _KEEPS_WORDS.fullmatch(database.names.function(function or node["winfnoid"])):
            return True
        if node.get("rowexpr") is not None and node.get("functype") == "0":  # XMLTABLE
            return True
        if node.get("consttype") == _JSONB and _WORD_PART.search(node.get("datum", b"")):
            return True
    return has_relative_time(database, [node["datum"].decode("latin1") for node in nodes if "datum" in node])


def _tried_types(node: Node) -> list[str]:
    if node[""] == "JSONEXPR" and node["on_error"]["btype"] != _RAISES:
        return [node["returning"]["typid"]]
    return [_RECORD] if node[""] == "FUNCEXPR" and node["funcid"] == _TESTS_RECORD else []


def _converted_types(database: EmbeddedDatabase, node: Node) -> list[str]:
    """Returns the ids of the types whose input functions a node calls, except within our own casts."""
    if node[""] == "JSONEXPR":
        return [node["returning"]["typid"]]
    if node[""] == "TABLEFUNC":
        return list(map(str, tree.numbers(node["coltypes"])))
    if node[""] == "FUNCEXPR" and _CONVERTS.fullmatch(database.names.function(node["funcid"])):
        return [node["funcresulttype"]]
    if node[""] == "FUNCEXPR" and database.names.function(node["funcid"]).startswith("pg_input_"):
        return [_RECORD]  # the CHECK of a domain may compare the time with the clock
    if node[""] == "COERCEVIAIO" and not _is_own_cast(database, node):
        return [node["resulttype"]]
    return []


def _is_own_cast(database: EmbeddedDatabase, cast: Node) -> bool:
    """Returns whether this is our cast from a text, which writes such words out first. The planner has inlined it."""
    source = cast["arg"]
    if source[""] == "CONST":
        return bool(source["consttype"] == _TEXT) and cast["resulttype"] in TIME_TYPES
    result = source["args"][0]["result"] if source[""] == "CASEEXPR" else source
    return result[""] == "FUNCEXPR" and database.names.function(result["funcid"]) == "txstore_write_out_built_in"
