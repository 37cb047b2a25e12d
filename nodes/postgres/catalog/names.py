"""Asks the embedded PostgreSQL what the ids in a typed tree stand for: operators, functions, types and collations.

The planners in nodes/sql do no I/O, so they get these answers through `OidResolver`. Most answers are cached for as
long as the connection lasts.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import cached_property

import msgspec

from nodes.postgres.catalog.oids import type_id
from nodes.postgres.client.connection import FILE_FUNCTIONS, FIRST_USER_ID, PostgresConnection
from nodes.sql.schema import TableDef
from nodes.sql.values import collations, types
from txstore.protocol.quoting import quote_literal
from txstore.protocol.requests import DEFAULT_TIMES, FIRST_TYPE_ID

_decode_collation = msgspec.json.Decoder(collations.Collation).decode

# This describes a type, with domains resolved. It gives its id, the id of its element (or its own), that element's
# relation (or 0), whether it is an array, and the element's name.
_TYPE = """SELECT concat_ws(' ', t.oid, e::oid, (SELECT typrelid FROM pg_type WHERE oid = e), e <> t.oid,
    format_type(e, NULL)) FROM pg_type AS given JOIN pg_type AS t ON t.oid = pg_basetype(given.oid),
    pg_basetype(CASE WHEN t.typname LIKE '\\_%' AND t.typelem <> 0 THEN t.typelem ELSE t.oid END) AS e
    WHERE given.oid = """


class NameResolver:
    """The `OidResolver` of one connection. `entry_of` returns the catalog's entry for an object id, or None."""

    def __init__(self, connection: PostgresConnection, entry_of: Callable[[str], TableDef | None]) -> None:
        self._connection = connection
        self._entry_of = entry_of
        self.times = DEFAULT_TIMES  # of the statement that is being analysed
        self.literals: list[int] = []  # the parameters of a template that stand for literals; see `OidResolver`
        self._names: dict[tuple[str, str], str] = {}  # caches the answers of `_name`

    def operator(self, id: str) -> str:
        """Returns the name of the operator with this id."""
        return self._name("SELECT txstore_qualified(oid, oprname) FROM pg_operator WHERE oid = ", id)

    def function(self, id: str) -> str:
        """Returns the name of the function with this id."""
        return self._name("SELECT txstore_qualified(oid, proname) FROM pg_proc WHERE oid = ", id)

    def volatility(self, id: str) -> str:
        """Returns "i" if the function with this id is immutable, "s" if it is stable, and "v" if it is volatile."""
        return self._name("SELECT provolatile FROM pg_proc WHERE oid = ", id)

    def is_polymorphic(self, id: str) -> bool:
        """Returns whether the function with this id takes other types than it declares, as through VARIADIC."""
        pseudo_types = "ARRAY(SELECT t.oid FROM pg_type AS t WHERE typtype = 'p')"
        query = f"SELECT provariadic <> 0 OR proargtypes::oid[] && {pseudo_types} FROM pg_proc WHERE oid = "
        return self._name(query, id) == "t"

    def is_immutable(self, id: str) -> bool:
        """Returns whether the function with this id is IMMUTABLE. It must not be a user's, which may be altered."""
        return self._name("SELECT provolatile FROM pg_proc WHERE oid = ", id) == "i"

    def is_self_contained(self, id: str) -> bool:
        """Returns whether the function with this id is built in, has no effects, and runs no SQL."""
        query = """SELECT prolang = (SELECT oid FROM pg_language WHERE lanname = 'internal') AND provolatile <> 'v'
            AND proparallel = 's' AND proname !~ '^txstore_' FROM pg_proc WHERE oid = """
        return 0 < int(id) < FIRST_USER_ID and self._name(query, id) == "t"

    @cached_property
    def missing_functions(self) -> dict[str, str]:
        """Maps the ids of the built-in functions that the store does not have to their names."""
        query = f"""SELECT oid, proname FROM pg_proc WHERE oid < {FIRST_USER_ID} AND proacl IS NOT NULL
            AND proname !~ '^(txstore_|{FILE_FUNCTIONS})' AND NOT has_function_privilege('public', oid, 'EXECUTE')"""
        return dict(self._connection.rows(query))

    def type(self, id: str) -> str:
        """Returns our name of a type. A domain has the name of its base type, and a user's type its own."""
        return self.result_type(id)[0]

    def result_type(self, id: str) -> tuple[str, int]:
        """Returns the `type` and the `type_id` of a `Column` with this type: our name for it, and an id that is the
        same on all nodes. That id is 0 unless it is a user's type or a row type.
        """
        if int(id) in types.NATIVE:
            return types.NATIVE[int(id)], 0
        oid, base, relation, is_array, name = self._name(_TYPE, id).split(" ", 4)
        name = types.NATIVE.get(int(base)) or (name.upper() if int(base) < FIRST_USER_ID else name)
        if int(oid) >= FIRST_TYPE_ID or 0 < int(relation) < FIRST_USER_ID:
            stable_id = int(oid)
        else:
            stable_id = type_id(entry) + int(is_array == "t") if (entry := self._entry_of(relation)) else 0
        return f"{name}[]" if is_array == "t" else name, stable_id

    def operand_type(self, operator: str) -> str:
        """Returns the id of the type of an operator's left operand."""
        return self._name("SELECT oprleft FROM pg_operator WHERE oid = ", operator)

    def extension_type(self, id: str) -> str:
        """Returns the name of a type without its schema if an extension defines it, or else ""."""
        query = "SELECT max(typname) FROM pg_type WHERE typtype = 'b' AND typelem = 0 AND oid = "
        return self._name(query, id) if int(id) >= FIRST_USER_ID else ""

    def extensions_of(self, ids: Iterable[str]) -> dict[str, str]:
        """Maps those of the ids that belong to an extension to the id of that extension."""
        own = [id for id in ids if int(id) >= FIRST_USER_ID]
        query = f"SELECT id, extension FROM txstore_members WHERE id IN ({', '.join(map(quote_literal, own))})"
        return dict(self._connection.rows(query)) if own else {}

    def collation(self, id: str) -> collations.Collation:
        if id == collations.NONE:
            return collations.C
        return _decode_collation(self._name("SELECT txstore_collation(oid) FROM pg_collation WHERE oid = ", id))

    def is_enum(self, id: str) -> bool:
        return self._name("SELECT count(*) FROM pg_type WHERE typtype = 'e' AND oid = ", id) == "1"

    def field_types(self, type: str) -> list[str]:
        """Returns our names of the types of a composite type's fields, or [] for another type."""
        fields = f"pg_attribute JOIN pg_type ON typrelid = attrelid WHERE pg_type.oid = {quote_literal(type)}::regtype"
        return [self.type(id) for (id,) in self._connection.rows(f"SELECT atttypid FROM {fields} ORDER BY attnum")]

    def _name(self, query: str, id: str) -> str:
        """Completes `query` with the id, and returns its single value. The answer is cached, except for the description
        of a user's type.
        """
        if (query, id) not in self._names or (query is _TYPE and int(id) >= FIRST_USER_ID):
            self._names[query, id] = self._connection.rows(f"{query}{int(id)}")[0][0]
        return self._names[query, id]
