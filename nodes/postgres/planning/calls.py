"""Tells whether a new function could change what the calls of a statement mean."""

from __future__ import annotations

import re

from nodes.postgres.catalog.database import EmbeddedDatabase
from nodes.sql import tree
from nodes.sql.tree import CoercionForm, Node

_CALLS = ("FUNCEXPR", "AGGREF", "WINDOWFUNC", "COERCEVIAIO", "RELABELTYPE")  # a cast may be written as a call
_TEXT = "25"  # the id of that type
_QUALIFIED = re.compile(rb"pg_catalog\.", re.I)
_TYPED_LITERAL = re.compile(rb"[-.\d]|true|false", re.I)


def calls_in(query: Node) -> list[Node]:
    """Returns the nodes of a typed tree that may have been written as calls."""
    return [node for node in tree.operations(query) if node[""] in _CALLS and node["location"] != "-1"]


def may_be_overloaded(database: EmbeddedDatabase, calls: list[Node], sql: str) -> bool:
    """Returns False if no new function could take over one of these calls of built-in functions in the text `sql`.

    A call is safe if it names its schema, or if its arguments fit exactly while pg_catalog is searched first.
    """
    text = sql.encode()
    is_first = "pg_catalog" not in database.context.search_path[1:]
    return any(
        _form(call) == CoercionForm.COERCE_EXPLICIT_CALL
        and not _QUALIFIED.match(text, int(call["location"]))
        and not (is_first and _fits_exactly(database, call, text))
        for call in calls
    )


def _form(node: Node) -> str:
    forms = [value for field, value in node.items() if field.endswith("format")]
    return forms[0] if forms else CoercionForm.COERCE_EXPLICIT_CALL


def _fits_exactly(database: EmbeddedDatabase, call: Node, text: bytes) -> bool:
    function = call.get("funcid") or call.get("aggfnoid") or call.get("winfnoid")
    if function is None or database.names.is_polymorphic(function):
        return False
    return all(_has_own_type(argument, text) for argument in call["args"] or ())


def _has_own_type(argument: Node, text: bytes) -> bool:
    """Returns False if the argument may have got its type from the function. A literal or a parameter without a type
    prefers `text` to any other.
    """
    if argument[""] in ("TARGETENTRY", "NAMEDARGEXPR"):
        return _has_own_type(argument.get("expr") or argument["arg"], text)
    if argument[""] == "PARAM":
        return bool(argument["paramtype"] == _TEXT)
    if argument[""] == "CONST":
        return argument["consttype"] == _TEXT or _TYPED_LITERAL.match(text, int(argument["location"])) is not None
    return _form(argument) != CoercionForm.COERCE_IMPLICIT_CAST
