"""Binds a plan to its parameters and returns the shards' fragments. Every statement takes this hot path.

Binding checks the parameters, picks the shards and lists the locks; the plan has precomputed the rest. The *pool* of a
statement holds its parameter values and then the plan's constants. A plan refers to values by their position in it.

*Invariants*: only `nodes.sql.keys` maps keys to shards. A key that contains NULL matches no row and is not locked.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from itertools import product
from math import prod
from typing import Any, Protocol

from nodes.errors import BadRequest
from nodes.requests import Column, Params, Value
from nodes.sql import keys
from nodes.sql.bound import Bound, Decoded
from nodes.sql.schema import BYTEA, Lock, TableDef
from nodes.sql.types import DECODE, ENCODE, encode_bytea

MAX_KEYS = 1_000  # a statement that names more keys locks their parent in the lock tree instead
MAX_COMBINED = 100  # the same limit for combinations of several lists, where a short text can name many keys


def decoded(columns: Sequence[Column]) -> Decoded:
    return tuple([i for i, column in enumerate(columns) if column.type in DECODE])


class Plan(Protocol):
    """A statement that was parsed, typed and planned; it may be bound any number of times.

    `kind` is "select", "insert", "update", "delete" or "ddl".
    """

    kind: str
    reads_only: bool
    columns: tuple[Column, ...]
    table: TableDef | None
    arguments: Arguments

    def bind(self, statement_number: int, params: Params, shards: int, expect_rows: int = -1, now: int = 0) -> Bound:
        """Returns the fragments for `shards` user shards. `now` is the transaction's time in microseconds since 1970.
        Raises BadRequest for missing or invalid parameters."""


class Arguments:
    """Checks a statement's parameters. With `uses_now`, the transaction's time is appended as one more."""

    __slots__ = ("encoders", "names", "uses_now", "has_bytes")

    def __init__(self, types: Sequence[str], names: list[str] | None, uses_now: bool = False) -> None:
        self.encoders: list[Callable[[Value], Value]] = [ENCODE[name] for name in types]
        self.names = names
        self.uses_now = uses_now
        self.has_bytes = BYTEA in types

    def refuse_base64(self, params: Params) -> None:
        """Raises BadRequest if a BYTEA parameter is a string, which is allowed only in JSON requests."""
        given = [params.get(name) for name in self.names or ()] if isinstance(params, dict) else params
        for encode, value in zip(self.encoders, given, strict=False):
            if encode is encode_bytea and type(value) is str:
                raise BadRequest("a parameter of type bytea takes bytes, not a text", sqlstate="22P02")

    def values(self, params: Params, now: int) -> list[Value]:
        """Returns the values in order, in the engine's form. Raises 42P02 for too few and 08P01 for too many."""
        if self.names is not None:
            params = self._named(params)
        elif isinstance(params, dict):
            if params:
                raise BadRequest("the statement has no named parameters", sqlstate="42P02")
            params = []
        if len(params) != len(self.encoders):
            sqlstate = "42P02" if len(params) < len(self.encoders) else "08P01"
            raise BadRequest(f"{len(params)} parameters given, {len(self.encoders)} needed", sqlstate=sqlstate)
        values = [encode(value) for encode, value in zip(self.encoders, params, strict=True)]
        if self.uses_now:
            values.append(now)
        return values

    def _named(self, params: Params) -> list[Value]:
        assert self.names is not None, "the statement has named parameters"
        if not isinstance(params, dict):
            raise BadRequest("the statement has named parameters: give an object", sqlstate="42P02")
        for name in self.names:
            if name not in params:
                raise BadRequest(f"the parameter :{name} is missing", sqlstate="42P02")
        return [params[name] for name in self.names]


# Maps each shard that a statement touches to the locks that it needs there.
Targets = dict[int, list[Lock]]


class Keys:
    """Locates rows. `named` lists column positions: the first `depth` columns of the primary key, and then the
    remaining columns of the shard key."""

    __slots__ = ("encode_shard", "path", "shard_at", "shard_depth", "table")

    def __init__(self, table: TableDef, named: Sequence[int], depth: int) -> None:
        self.table = table.id
        self.path = keys.path_encoder(tuple(table.columns[i].type for i in named[:depth]))
        width = len(table.shard_by)
        self.shard_depth = width if width <= depth and table.shard_by == tuple(named[:width]) else 0
        self.encode_shard = keys.encoder(tuple(table.columns[i].type for i in table.shard_by))
        self.shard_at = [named.index(i) for i in table.shard_by if i in named]

    def locate(self, values: Sequence[Value], shards: int) -> tuple[list[bytes], int]:
        """Returns the lock-tree path over the first `depth` values, and the number of the shard."""
        path = self.path(values)
        if self.shard_depth:
            part = path[self.shard_depth - 1]
        else:
            part = self.encode_shard([values[i] for i in self.shard_at])
        return path, keys.shard_of_slot(keys.slot_of(part), shards)

    def locks(self, whole: Lock, path: list[bytes], intention: str, mode: str) -> list[Lock]:
        """Returns the table lock `whole`, `intention` locks along the path, and a `mode` lock on its last node."""
        if len(path) == 1:
            return [whole, Lock(self.table, path[0], mode)]
        locks = [whole, *[Lock(self.table, key, intention) for key in path]]
        if path:
            locks[-1] = Lock(self.table, path[-1], mode)
        return locks


class ByKey:
    """Routes a statement over one table: finds the lock-tree nodes that its WHERE names, and their shards.

    A node is the table (`depth` 0), a prefix of `depth` primary key columns, or a full key. Its ancestors get intention
    locks. `named` is as in `Keys`; if it does not cover the shard key, the statement goes to every shard.
    """

    __slots__ = ("every_shard", "intention", "keys", "mode", "none", "parts", "point", "single", "table")

    def __init__(
        self, table: TableDef, named: Sequence[int], depth: int, parts: list[list[int]], intention: str, mode: str
    ) -> None:
        """`parts` holds, for each named column, the pool positions of its possible values."""
        self.point = depth == len(table.primary_key)
        self.every_shard = not set(table.shard_by) <= set(named)
        self.keys = Keys(table, named, depth)
        self.parts = parts
        self.single = [part[0] for part in parts] if all(len(part) == 1 for part in parts) else None
        self.intention, self.mode = intention, mode
        self.none = Lock(table.id, b"", intention)  # a NULL key matches nothing, so no row needs a lock
        self.table = self.none if depth else Lock(table.id, b"", mode)

    def targets(self, pool: Sequence[Value], shards: int) -> Targets:
        if self.single is not None:
            values: Sequence[Value] = [pool[i] for i in self.single]
            return {1: [self.none]} if None in values else self._targets(values, shards)
        found: dict[int, dict[bytes, Lock]] = {}
        for values in product(*([pool[i] for i in part] for part in self.parts)):
            if None not in values:
                for shard, locks in self._targets(values, shards).items():
                    found.setdefault(shard, {}).update([(lock.key, lock) for lock in locks])
        return {shard: list(locks.values()) for shard, locks in found.items()} or {1: [self.none]}

    def _targets(self, values: Sequence[Value], shards: int) -> Targets:
        """Routes one combination of values of the named columns."""
        if self.every_shard:
            locks = self.keys.locks(self.table, self.keys.path(values), self.intention, self.mode)
            return dict.fromkeys(range(1, shards + 1), locks)
        path, shard = self.keys.locate(values, shards)
        return {shard: self.keys.locks(self.table, path, self.intention, self.mode)}


class OneShard:
    """Routes to a fixed shard: the system shard for catalog tables, or any shard for a SELECT without a table."""

    __slots__ = ("shard", "locks")
    point = False

    def __init__(self, shard: int, locks: list[Lock]) -> None:
        self.shard = shard
        self.locks = locks

    def targets(self, pool: Sequence[Value], shards: int) -> Targets:
        return {self.shard: self.locks}


Route = ByKey | OneShard


class Pool:
    """Collects the constants of a plan, which are numbered after its parameters."""

    def __init__(self, parameters: int) -> None:
        self.parameters = parameters
        self.constants: list[Value] = []

    def position(self, source: Any) -> int:
        """Returns the pool position of a parameter or constant (a `Typed` with `is_source`)."""
        if source.parameter >= 0:
            return int(source.parameter)
        self.constants.append(source.constant)
        return self.parameters + len(self.constants) - 1


_QUOTED = re.compile(r"""'[^']*'|"[^"]*["]""")
_NUMBERED = re.compile(r"\?(\d+)")


def without_quoted(text: str) -> str:
    """Removes string literals and quoted names."""
    return _QUOTED.sub("", text)


def last_parameter(text: str) -> int:
    """Returns the highest parameter number in the text. The engine requires exactly that many values."""
    return max((int(number) for number in _NUMBERED.findall(without_quoted(text))), default=0)


def route(
    table: TableDef,
    equalities: dict[int, list[Any]],
    pool: Pool,
    writes: bool,
    changed: Sequence[int] = (),
    skips: bool = False,
) -> Route:
    """Chooses shards and locks. `equalities` maps column positions to the values that WHERE allows.

    The statement locks the deepest nodes that it names, or their ancestors if there are too many. If a `changed` column
    belongs to the key, the row moves, so the lock covers both its old and its new key. A statement that `skips` locked
    rows does not lock the range that it searches, only each row that it finds.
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
    return ByKey(table, named, depth, parts, intention, mode)


def _are_few(named: Sequence[int], equalities: dict[int, list[Any]]) -> bool:
    """Limits the combinations of values, because every bind enumerates them on the node's event loop."""
    lists = [len(equalities[column]) for column in named if len(equalities[column]) > 1]
    return prod(lists) <= (MAX_KEYS if len(lists) < 2 else min(MAX_KEYS, MAX_COMBINED))
