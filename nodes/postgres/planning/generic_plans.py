"""Decides whether a statement may run by a *generic plan*, which PostgreSQL makes once for all values.

A plan for given values computes all that depends only on these, even if the statement finds no row. So `1 / $1` fails
for 0, and `1 / a > 0 OR $1` does not. A generic plan would differ in both cases, and a client whose literals have
become parameters (templates.py) must not notice that. It cannot differ if each one is only compared, stored or shown.
"""

from __future__ import annotations

import re
from collections.abc import Callable

from nodes.sql.tree import Node

# These functions never fail, and neither does the planner's estimate of them.
_COMPARES = re.compile(r"(int\d+|float\d+|numeric|bool|text|bpchar|uuid|date|time|timestamp(tz)?)_?(eq|ne|lt|le|gt|ge)")
_WIDENS = ("313", "481", "754", "1740", "1781", "1782")  # the ids of the casts of integers to larger ones and NUMERIC
_EXTERNAL = "0"  # the kind of a client's parameter


def may_be_generic(nodes: list[Node], function: Callable[[str], str]) -> bool:
    """Returns whether a generic plan with these `tree.operations` gives the same answers and errors as a plan for any
    values other than NULL. `function` gives the name of a function by its id.
    """
    parameters = set[int]()
    harmless = set[int]()
    for node in nodes:
        if node[""] == "PARAM" and node["paramkind"] == _EXTERNAL:
            parameters.add(id(node))
        harmless.update([id(_without_casts(operand)) for operand in _unevaluated(node, function) if operand])
    return parameters <= harmless


def _unevaluated(node: Node, function: Callable[[str], str]) -> list[Node]:
    """Returns the operands from whose values the planner cannot compute this node."""
    if node[""] == "TARGETENTRY":
        return [node["expr"]]
    if node[""] == "LIMIT":
        return [node["limitOffset"], node["limitCount"]]
    if node[""] in ("OPEXPR", "SCALARARRAYOPEXPR") and _COMPARES.fullmatch(function(node["opfuncid"])):
        operands: list[Node] = node["args"]
        return operands if any(_without_casts(operand)[""] == "VAR" for operand in operands) else []
    return []


def _without_casts(node: Node) -> Node:
    """Returns the operand below the casts that cannot fail."""
    while node[""] == "RELABELTYPE" or node.get("funcid") in _WIDENS:
        node = node.get("arg") or node["args"][0]
    return node
