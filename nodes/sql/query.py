"""Analyzes the clauses of one SELECT, and infers their types in the same order as PostgreSQL.

*Invariant*: a grouped query is typed twice, as written and then over its groups (`grouped`). Only the second pass finds
columns that are neither grouped nor aggregated (42803).
*Left out*: joins, subqueries, grouping sets, set operations, windows.
"""

from __future__ import annotations

from typing import NamedTuple

from sqlglot import exp

from nodes.errors import BadRequest, NotSupported
from nodes.requests import Value
from nodes.sql.binding import Pool
from nodes.sql.expressions import GroupKey, Parameters, Scope, integer_literal, only, translate
from nodes.sql.locking import Locking
from nodes.sql.parse import Parsed
from nodes.sql.schema import BIGINT, SKIP_LOCKED, TEXT, TableDef
from nodes.sql.semantics import INT_MAX, INT_MIN
from nodes.sql.targets import Output, outputs, settle, where
from nodes.sql.typed import Typed, mismatch
from nodes.sql.types import INTEGERS, NUMBERS, UNKNOWN

_AMBIGUOUS = -2


class Bounds(NamedTuple):
    """Holds the pool positions of LIMIT and OFFSET, or -1 for an absent clause."""

    limit: int
    offset: int

    def values(self, pool: list[Value]) -> tuple[int, int]:
        """Returns (limit or -1, offset). Raises 2201W or 2201X for a negative value."""
        limit = pool[self.limit] if self.limit >= 0 else None
        offset = pool[self.offset] if self.offset >= 0 else None
        if offset is not None and offset < 0:
            raise BadRequest("OFFSET must not be negative", sqlstate="2201X")
        if limit is not None and limit < 0:
            raise BadRequest("LIMIT must not be negative", sqlstate="2201W")
        return -1 if limit is None else limit, offset or 0


class Sort(NamedTuple):
    """Describes an ORDER BY item. `place` is its result column or -1, and `way` is SQL like `DESC NULLS FIRST`."""

    place: int
    item: Typed
    way: str
    node: exp.Expr


class Grouped(NamedTuple):
    """Describes a query over partial groups, whose columns are k0.. (keys), d0.. (arguments of DISTINCT aggregates) and
    c0.. (`partials`). Each item of `order` is (result column or -1, expression, direction)."""

    outputs: list[Typed]
    having: str
    order: list[tuple[int, Typed, str]]
    distinct: list[str]
    partials: list[str]
    aggregates: list[Typed]


class Query:
    """`keys` are the non-constant GROUP BY expressions. `condition` and `having` are whole SQL clauses, or ""."""

    def __init__(self, parsed: Parsed, node: exp.Select, table: TableDef | None, name: str) -> None:
        known = ("expressions", "from_", "where", "group", "having", "order", "limit", "offset", "distinct", "kind")
        only(node, *known)
        if not node.expressions:
            raise NotSupported("an empty result list")
        self.parsed, self.node, self.table = parsed, node, table
        self.parameters = Parameters(parsed.parameters)
        self.scope = Scope(table, name, self.parameters)
        self.is_distinct = node.args.get("distinct") is not None
        if self.is_distinct:
            only(node.args["distinct"])
        self.is_grouped = node.args.get("group") is not None
        self._type()

    def _type(self) -> None:
        """Types the clauses in PostgreSQL's order: result list, WHERE, HAVING, ORDER BY, GROUP BY, OFFSET, LIMIT."""
        scope = self.scope
        scope.aggregates = []
        self.found = outputs(scope, self.node.expressions, "SELECT")
        self.places = _places(self.found)
        aggregates, scope.aggregates = scope.aggregates, None
        self.condition, self.equalities = where(scope, self.node.args.get("where"))
        scope.aggregates = aggregates
        self.having = self._having(scope)
        order = [self._sort(node) for node in self._ordered()]
        self.order = [sort for sort in order if sort.place >= 0 or not sort.item.is_source]
        self.aggregates, scope.aggregates = scope.aggregates, None
        self.all_keys = self._group_keys()
        self.keys = [item for _, item in self.all_keys if not item.is_source]
        self.pool = Pool(self.parameters.total)
        offset = self._bound("offset")
        limit = self._bound("limit")
        self.bounds = Bounds(limit, offset) if limit >= 0 or offset >= 0 else None
        self.outputs = settle(scope, self.found)
        self.aggregated = self.is_grouped or bool(self.having or self.aggregates)
        self.locking = self._locking(scope)

    def _locking(self, scope: Scope) -> Locking | None:
        """Checks the locking clause. Raises 0A000 if the query combines rows, and 42P01 for a table not in FROM."""
        found = self.parsed.locking
        if found is None:
            return None
        barred = {
            "DISTINCT clause": self.is_distinct,
            "GROUP BY clause": self.is_grouped,
            "HAVING clause": bool(self.having),
            "aggregate functions": self.aggregated,
        }
        for what, is_there in barred.items():
            if is_there:
                raise NotSupported(f"{found.words} is not allowed with {what}")
        for name in found.of:
            if self.table is None or name != scope.name:
                raise mismatch("42P01", f'relation "{name}" in {found.words} clause not found in FROM clause')
        if found.wait == SKIP_LOCKED and self.bounds is not None and self.bounds.offset >= 0:
            raise NotSupported("OFFSET with SKIP LOCKED")
        return found

    def _having(self, scope: Scope) -> str:
        node = self.node.args.get("having")
        if node is None:
            return ""
        only(node, "this")
        scope.clause = "HAVING"
        return f" HAVING {scope.boolean(translate(scope, node.this), 'HAVING').sql}"

    # -- ORDER BY and GROUP BY

    def _ordered(self) -> list[exp.Ordered]:
        order = self.node.args.get("order")
        if order is None:
            return []
        only(order, "expressions")
        return list(order.expressions)

    def _sort(self, node: exp.Ordered) -> Sort:
        only(node, "this", "desc", "nulls_first")
        way = " DESC" if node.args.get("desc") else ""
        way += " NULLS FIRST" if node.args.get("nulls_first") else " NULLS LAST"
        place = self._numbered(node.this, "ORDER BY")
        place = self._named(node.this, "ORDER BY") if place < 0 else place
        if place >= 0:
            return Sort(place, self._settled(place), way, node.this)
        self.scope.clause = "ORDER BY"
        item = translate(self.scope, node.this)
        item = self.scope.coerce(item, TEXT) if item.type == UNKNOWN else item
        same = [i for i, o in enumerate(self.found) if (o.item.type, o.item.sql) == (item.type, item.sql)]
        if not same and self.is_distinct:
            raise mismatch("42P10", "for SELECT DISTINCT, ORDER BY expressions must appear in select list")
        return Sort(same[0] if same else -1, item, way, node.this)

    def _group_keys(self) -> list[tuple[exp.Expr, Typed]]:
        group = self.node.args.get("group")
        if group is None:
            return []
        only(group, "expressions")
        return [self._group_key(node) for node in group.expressions]

    def _group_key(self, node: exp.Expr) -> tuple[exp.Expr, Typed]:
        """Resolves a name as a column of the table first, and as a result column second."""
        self.scope.clause = "GROUP BY"
        place = self._numbered(node, "GROUP BY")
        bare = _bare(node)
        if place < 0 and bare is not None and self.scope.fold(bare) not in self.scope.columns:
            place = self._named(node, "GROUP BY")
        if place < 0:
            item = translate(self.scope, node)
            while isinstance(node, exp.Cast | exp.Paren) and translate(self.scope, node.this).type == item.type:
                node = node.this  # a cast to the same type changes nothing
            return node, self.scope.coerce(item, TEXT) if item.type == UNKNOWN else item
        output = self.found[place]
        if output.aggregated:
            raise mismatch("42803", "aggregate functions are not allowed in GROUP BY")
        item = self._settled(place)
        return (node if output.node is None else output.node), item

    def _settled(self, place: int) -> Typed:
        """Returns a result column that another clause refers to. If it is still untyped, it becomes TEXT."""
        item = self.found[place].item
        if item.type == UNKNOWN:
            item = self.scope.coerce(item, TEXT)
            self.found[place] = self.found[place]._replace(item=item)
        return item

    def _numbered(self, node: exp.Expr, clause: str) -> int:
        """Returns the result column that a number refers to, or -1. Raises 42P10, or 42601 for other constants."""
        number = integer_literal(node)
        if number is not None:
            if not INT_MIN <= number <= INT_MAX:
                raise mismatch("42601", f"non-integer constant in {clause}")
            if not 1 <= number <= len(self.found):
                raise mismatch("42P10", f"{clause} position {number} is not in select list")
            return number - 1
        while isinstance(node, exp.Paren) or (isinstance(node, exp.Neg) and isinstance(node.this, exp.Literal)):
            node = node.this
        if isinstance(node, exp.Literal | exp.Boolean | exp.Null):
            raise mismatch("42601", f"non-integer constant in {clause}")
        return -1

    def _named(self, node: exp.Expr, clause: str) -> int:
        """Returns the result column that a name refers to, or -1. Raises 42702 if the name is ambiguous."""
        bare = _bare(node)
        if bare is None:
            return -1
        name = self.scope.fold(bare)
        place = self.places.get(name, -1)
        if place == _AMBIGUOUS:
            raise mismatch("42702", f'{clause} "{name}" is ambiguous')
        return place

    def _bound(self, clause: str) -> int:
        """Returns the pool position of LIMIT or OFFSET, or -1. The value must be a BIGINT literal or parameter."""
        node = self.node.args.get(clause)
        if node is None:
            return -1
        if not isinstance(node, exp.Limit | exp.Offset):
            raise NotSupported("FETCH")
        only(node, "expression")
        if isinstance(node.expression, exp.Var) and str(node.expression.this).upper() == "ALL":
            return -1
        self.scope.clause = clause.upper()
        before = len(self.scope.used_columns)
        item = translate(self.scope, node.expression)
        if len(self.scope.used_columns) > before:
            raise mismatch("42P10", f"argument of {clause.upper()} must not contain variables")
        if item.type != UNKNOWN and item.type not in INTEGERS:
            if item.type in NUMBERS:
                raise NotSupported(f"{clause.upper()} of type {item.type}")
            raise mismatch("42804", f"argument of {clause.upper()} must be type bigint, not type {item.type.lower()}")
        item = self.scope.coerce(item, BIGINT)
        if not item.is_source:
            raise NotSupported(f"{clause.upper()} with an expression")
        return self.pool.position(item)

    # -- over partial groups

    def grouped(self) -> Grouped:
        """Rewrites the query over partial groups. Raises 42803 for a column that is not grouped or aggregated."""
        scope = Scope(self.table, self.scope.name, self.parameters)
        scope.aggregates, scope.merged, scope.forms = [], True, self.scope.forms
        scope.keys = self._carried()
        found: list[Output] = settle(scope, outputs(scope, self.node.expressions, "SELECT"))
        having = self._having(scope)
        order = [(s.place, s.item if s.place >= 0 else translate(scope, s.node), s.way) for s in self.order]
        if scope.loose_column and not self._names_rows():
            words = "must appear in the GROUP BY clause or be used in an aggregate function"
            raise mismatch("42803", f'column "{scope.loose_column}" {words}')
        items = [output.item for output in found]
        return Grouped(items, having, order, scope.distinct, scope.partials, scope.aggregates)

    def _carried(self) -> list[GroupKey]:
        """Pairs each key that refers to a column with its column in the partial groups."""
        found: list[GroupKey] = []
        columns = (f"k{i}" for i in range(len(self.keys)))
        for node, item in self.all_keys:
            carried = item if item.is_source else Typed(item.type, next(columns))
            carried.low, carried.high = item.low, item.high
            if node.find(exp.Column) is not None:
                found.append(GroupKey(self.scope.form(node), carried))
        return found

    def _names_rows(self) -> bool:
        """Returns whether GROUP BY covers the primary key, so that every column has one value per group. As in
        PostgreSQL, `coalesce(id)` does not count as a column. A number here refers to a column of `*`."""
        columns = {key.column for node, key in self.all_keys if isinstance(node.unnest(), exp.Column | exp.Literal)}
        return self.table is not None and columns.issuperset(self.table.primary_key)

    @property
    def groups_are_local(self) -> bool:
        """Returns whether GROUP BY covers the shard key, so that no group spans two shards."""
        columns = {key.column for key in self.keys}
        return self.table is not None and columns.issuperset(self.table.shard_by)


def _places(found: list[Output]) -> dict[str, int]:
    """Maps each name to its first result column, or to _AMBIGUOUS if different columns share the name."""
    places: dict[str, int] = {}
    for place, output in enumerate(found):
        first = places.setdefault(output.name, place)
        if first != _AMBIGUOUS and found[first].item.sql != output.item.sql:
            places[output.name] = _AMBIGUOUS
    return places


def _bare(node: exp.Expr) -> exp.Expr | None:
    """Returns the identifier of an unqualified column reference, or None for any other node."""
    while isinstance(node, exp.Paren):
        node = node.this
    if isinstance(node, exp.Column) and node.args.get("table") is None and not isinstance(node.this, exp.Star):
        return node.this  # type: ignore[no-any-return]
    return None
