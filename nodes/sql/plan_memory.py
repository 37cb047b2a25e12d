"""Lets cached plans share their equal parts, and counts their memory.

A plan comes from a worker with its own copy of each table's definition and of its result columns, which are most of its
objects. The plans of an application have only a few hundred different ones.
"""

from __future__ import annotations

from enum import Enum
from sys import getsizeof
from typing import Any, NamedTuple

from msgspec import Struct
from msgspec.structs import astuple, force_setattr

from nodes.sql.plans.kinds import ExplainPlan, Plan, QueryPlan
from nodes.sql.schema import TableDef
from txstore.protocol.requests import Column

# A plan gets further objects when it is used. These are those of its `Binder`, and those for each table or scan of an
# inline plan (`operators_of`).
BINDER_BYTES = 1_500
OPERATOR_BYTES = 5_000

Part = TableDef | tuple[Column, ...]


class SharedPart:
    """Holds a definition or the columns of a result, with its memory and the number of its uses in plans."""

    def __init__(self, value: Part) -> None:
        self.value = value
        self.size = size_of(value)
        self.uses = 0


class PlanMemory(NamedTuple):
    """Holds the bytes that belong to one plan alone, and the parts that it shares."""

    size: int
    parts: list[SharedPart]


class SharedParts:
    """Keeps one copy of each part that a plan uses. `size` is their memory in bytes."""

    def __init__(self) -> None:
        self.size = 0
        self._parts: dict[Part, SharedPart] = {}

    def share(self, plan: Plan) -> PlanMemory:
        """Makes the plan refer to the shared copies. Call `release` when it is no longer kept."""
        parts: list[SharedPart] = []
        size = BINDER_BYTES + self._share_within(plan, parts) + getsizeof(parts)
        query = plan.query if isinstance(plan, ExplainPlan) else plan
        if isinstance(query, QueryPlan) and query.gathered is not None and query.gathered.inline_plan is not None:
            size += OPERATOR_BYTES * (len(query.gathered.scans) + len(query.gathered.written))
        return PlanMemory(size, parts)

    def release(self, memory: PlanMemory) -> None:
        for part in memory.parts:
            part.uses -= 1
            if not part.uses:
                self.size -= part.size
                del self._parts[part.value]

    def _share_within(self, container: Any, parts: list[SharedPart]) -> int:
        """Replaces the parts within a struct or a list, and appends them to `parts`. Returns the size of the rest."""
        size = getsizeof(container)
        is_list = type(container) is list
        for position, value in enumerate(container if is_list else astuple(container)):
            kind = type(value)
            if kind is TableDef or (kind is tuple and value and type(value[0]) is Column):
                if is_list:
                    container[position] = self._shared(value, parts)
                else:
                    force_setattr(container, container.__struct_fields__[position], self._shared(value, parts))
            elif kind is list or isinstance(value, Struct):
                size += self._share_within(value, parts)
            elif kind is not bool and value is not None:
                size += size_of(value)
        return size

    def _shared(self, value: Part, parts: list[SharedPart]) -> Part:
        part = self._parts.get(value)
        if part is None:
            part = self._parts[value] = SharedPart(value)
            self.size += part.size
        part.uses += 1
        parts.append(part)
        return part.value


def size_of(value: Any) -> int:
    """Returns the bytes of a decoded value with all that it contains, except for what Python has only once."""
    kind = type(value)
    if kind is str:
        return getsizeof(value) if len(value) > 1 else 0
    if value is None or kind is bool or (kind is int and value <= 256) or isinstance(value, Enum):
        return 0
    if kind is tuple or kind is list:
        return getsizeof(value) + sum(map(size_of, value)) if value or kind is list else 0
    if kind is dict:
        return getsizeof(value) + size_of(list(value.items()))
    return getsizeof(value) + (sum(map(size_of, astuple(value))) if isinstance(value, Struct) else 0)
