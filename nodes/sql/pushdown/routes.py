"""Translates a WHERE clause, and chooses the shards and locks that it needs."""

from __future__ import annotations

from collections.abc import Sequence
from math import prod

from nodes.sql.binding import MAX_COMBINED, MAX_KEYS
from nodes.sql.plan import Route
from nodes.sql.pushdown.expressions import MOST_LENGTH, Scope, Typed, Untranslatable, conjuncts, joined
from nodes.sql.schema import TableDef
from nodes.sql.tree import Node
from txstore.protocol.requests import Value

Equalities = dict[int, list[Typed]]
"""Maps a column's position to the constants or parameters that WHERE allows for it."""


class Pool:
    """Collects the constants of a plan, which follow its parameters and the transaction's time."""

    def __init__(self, parameters: int) -> None:
        self.first = parameters + 1
        self.constants: list[Value] = []

    def position(self, source: Typed) -> int:
        if not source.is_source:
            raise Untranslatable
        if source.parameter >= 0:
            return source.parameter
        self.constants.append(source.constant)
        return self.first + len(self.constants) - 1


def where(scope: Scope, node: Node | None) -> tuple[str, Equalities]:
    """Returns the SQL of a WHERE clause or "", and its equalities.

    The engine evaluates conjuncts in any order, but locks cover only the equalities of the key. So a conjunct that may
    fail is evaluated only after all that cannot, or else a row that is not locked could cause an error.
    """
    equalities: Equalities = {}
    items = []
    for part in conjuncts(node):
        items.append(scope.translate(part))
        if (equality := scope.equality(part)) and equality[0].column >= 0:
            column, values = equality[0].column, equality[1]
            if values and all(value.is_source for value in values):
                equalities[column] = min(values, equalities.get(column, values), key=len)
    safe = [item.sql for item in items if not item.may_fail]
    failing = [item.sql for item in items if item.may_fail]
    if failing:
        guards = "".join(f" WHEN {each} IS NOT 1 THEN 0" for each in [*safe, *failing])
        safe.append(f"CASE{guards} ELSE 1 END" if len(items) > 1 else failing[0])
    condition = f" WHERE {joined('AND', safe)}" if safe else ""
    if len(condition) > MOST_LENGTH:
        raise Untranslatable
    return condition, equalities


def route(
    table: TableDef, equalities: Equalities, pool: Pool, writes: bool, changed: Sequence[int] = (), skips: bool = False
) -> Route:
    """The statement locks the deepest nodes that it names, or their ancestors if there are too many.

    If a `changed` column belongs to the key, the row moves, so the lock covers both its old and its new key. A
    statement that `skips` locked rows does not lock the range that it searches, only each row that it finds.
    """
    key = table.primary_key
    reach = min((key.index(column) for column in changed if column in key), default=len(key))
    depth = next((at for at, column in enumerate(key[:reach]) if column not in equalities), reach)
    while not _are_few(key[:depth], equalities):
        depth -= 1
    named = list(key[:depth])
    if all(column in equalities for column in table.shard_by):
        with_shard = [*named, *(column for column in table.shard_by if column not in named)]
        named = with_shard if _are_few(with_shard, equalities) else named
    parts = [[pool.position(source) for source in equalities[column]] for column in named]
    intention, whole = ("IX", "SIX") if writes else ("IS", "S")
    if depth == len(key):
        mode = "X" if writes else "S"
    else:
        mode = intention if skips else whole
    return Route(named, depth, parts, intention, mode)


def _are_few(named: Sequence[int], equalities: Equalities) -> bool:
    """Limits the combinations of values, because every bind enumerates them on the node's event loop."""
    lists = [len(equalities[column]) for column in named if len(equalities[column]) > 1]
    return prod(lists) <= (MAX_KEYS if len(lists) < 2 else min(MAX_KEYS, MAX_COMBINED))
