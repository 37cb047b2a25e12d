"""Translates aggregates. Importing this module registers them with `nodes.sql.expressions`.

An aggregate has three SQL forms: *whole* runs over the rows of one database, *partial* runs on each shard, and *merged*
combines the partial rows. `Scope.merged` chooses between whole and merged. The argument of DISTINCT becomes a key of
the partial groups, and the merge removes its duplicates again.

*Invariant*: merging the partial rows gives the whole result to the last digit, in any order of rows and shards.
*Left out*: FILTER, ORDER BY inside a call, SUM(DISTINCT) of BIGINT, aggregates of NUMERIC.
"""

from __future__ import annotations

from nodes.errors import NotSupported
from nodes.sql.calls import special, undefined
from nodes.sql.dialect import Call
from nodes.sql.expressions import Scope, translate
from nodes.sql.schema import BIGINT, DOUBLE, INT, TEXT, TIMESTAMPTZ
from nodes.sql.typed import Typed, comparable, mismatch
from nodes.sql.types import INTEGERS, NUMERIC, UNKNOWN


@special("count", "sum", "min", "max", "avg")
def _aggregate(scope: Scope, node: Call) -> Typed:
    if scope.aggregates is None:
        raise mismatch("42803", f"aggregate functions are not allowed in {scope.clause}")
    if scope.in_aggregate:
        raise mismatch("42803", "aggregate function calls cannot be nested")
    scope.in_aggregate = True
    result = _call(scope, node.this, node)
    scope.in_aggregate = False
    scope.aggregates.append(result)
    return result


def _call(scope: Scope, name: str, node: Call) -> Typed:
    if node.args.get("star") and name == "count":
        return _merging(scope, BIGINT, "count(*)", "coalesce(sum({}), 0)", "count(*)")
    items = [translate(scope, item) for item in node.expressions]
    if name == "count" and not items:
        raise mismatch("42809", "count(*) must be used to call a parameterless aggregate function")
    if len(items) != 1:
        raise undefined(name, [item.type for item in items])
    (item,), distinct = items, node.args.get("distinct")
    if item.type == UNKNOWN:
        raise NotSupported(f"{name} of a literal or parameter of unknown type")
    if item.type == NUMERIC and name != "count":
        raise NotSupported(f"{name} of NUMERIC")
    if distinct and name not in ("min", "max"):
        return _of_distinct(scope, name, item)
    if name == "count":
        return _merging(scope, BIGINT, f"count({item.sql})", "coalesce(sum({}), 0)", f"count({item.sql})")
    if name in ("sum", "avg"):
        return _sum(scope, item) if name == "sum" else _average(scope, item)
    if item.type not in (*INTEGERS, TEXT, DOUBLE, TIMESTAMPTZ):
        raise undefined(name, [item.type])
    return _merging(scope, item.type, f"{name}({item.sql})", f"{name}({{}})", f"{name}({item.sql})")


def _sum(scope: Scope, item: Typed) -> Typed:
    """SUM of INT is a BIGINT. SUM of BIGINT is an exact NUMERIC, which adds the upper and lower 32 bits separately."""
    x = item.sql
    if item.type == INT:
        return _merging(scope, BIGINT, f"sum({x})", "sum({})", f"sum({x})")
    if item.type == BIGINT:
        return _merging(scope, NUMERIC, f"pg_exact_sum({', '.join(_halves(x))})", _EXACT_SUM, *_halves(x))
    if item.type == DOUBLE:
        return _merging(scope, DOUBLE, f"pg_double_sum({x})", "pg_double_total({})", f"pg_double_parts({x})")
    raise undefined("sum", [item.type])


def _average(scope: Scope, item: Typed) -> Typed:
    """Divides the sum by the count. The average of integers is an exact NUMERIC."""
    x = item.sql
    count = f"count({x})"
    if item.type == INT:
        whole = f"pg_average(sum({x}), {count})"
        return _merging(scope, NUMERIC, whole, "pg_average(sum({}), sum({}))", f"sum({x})", count)
    if item.type == BIGINT:
        whole = f"pg_average(pg_exact_sum({', '.join(_halves(x))}), {count})"
        return _merging(scope, NUMERIC, whole, f"pg_average({_EXACT_SUM}, sum({{}}))", *_halves(x), count)
    if item.type == DOUBLE:
        whole = f"pg_double_divide(pg_double_sum_to_average({x}), {count})"
        merged = "pg_double_divide(pg_double_total_to_average({}), sum({}))"
        return _merging(scope, DOUBLE, whole, merged, f"pg_double_parts({x})", count)
    raise undefined("avg", [item.type])


_EXACT_SUM = "pg_exact_sum(sum({}), sum({}))"


def _halves(x: str) -> tuple[str, str]:
    return f"sum(({x}) >> 32)", f"sum(({x}) & 4294967295)"


def _of_distinct(scope: Scope, name: str, item: Typed) -> Typed:
    """Translates a DISTINCT aggregate. The value is a key of the partial groups, so the same SQL can merge them."""
    if name != "count" and item.type == BIGINT:
        raise NotSupported(f"{name.upper()}(DISTINCT) of BIGINT")
    value = comparable(item) if name == "count" else item.sql
    if scope.merged:
        if value not in scope.distinct:
            scope.distinct.append(value)
        value = f"d{scope.distinct.index(value)}"
    if name == "count":
        return Typed(BIGINT, f"count(DISTINCT {value})")
    if item.type == INT and name == "sum":
        return Typed(BIGINT, f"sum(DISTINCT {value})")
    if item.type == INT:
        return Typed(NUMERIC, f"pg_average(sum(DISTINCT {value}), count(DISTINCT {value}))")
    if item.type != DOUBLE:
        raise undefined(name, [item.type])
    if name == "sum":
        return Typed(DOUBLE, f"pg_double_sum(DISTINCT {value})")
    total = f"pg_double_sum_to_average(DISTINCT {value})"
    return Typed(DOUBLE, f"pg_double_divide({total}, count(DISTINCT {value}))")


def _merging(scope: Scope, to: str, whole: str, merged: str, *partials: str) -> Typed:
    """Returns the form that the scope asks for. Each {} in `merged` stands for one partial column."""
    if not scope.merged:
        return Typed(to, whole)
    names = [f"c{len(scope.partials) + i}" for i in range(len(partials))]
    scope.partials += partials
    return Typed(to, merged.format(*names))
