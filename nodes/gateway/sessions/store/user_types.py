"""Looks up the enums, composite types and domains behind the type ids in a session's messages.

The session needs their definitions to cast parameters, and to convert values from and to the binary format.

The layout of a type stays the same under its id, so a session asks only once for each. The exception is the row type of
a table or a view, which changes with its columns, and is looked up at each use. The session forgets all definitions
after its own DDL, and after an error.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import msgspec

from nodes.gateway.sessions.base.users import MeteredDict, UserState
from nodes.gateway.sessions.store.runner import SessionRunner
from nodes.pgwire import types
from nodes.pgwire.commands import split
from nodes.pgwire.types import UserType
from txstore.errors import NotSupported
from txstore.protocol.requests import FIRST_EXTENSION_TYPE_ID, FIRST_TYPE_ID, TYPE_BY_ID

MAX_PARTS = 2_000  # fields of a statement's types in all, because their converters are built on the event loop

# This returns a JSON object that maps each id in $1 to the fields of its `UserType`.
(_DEFINITIONS,) = split("""SELECT coalesce(json_object_agg(oid, json_build_array(format_type(oid, NULL),
    CASE WHEN typelem <> 0 THEN 'a' ELSE typtype END,
    ARRAY(SELECT atttypid::int8 FROM pg_attribute WHERE attrelid = typrelid AND attnum > 0 ORDER BY attnum)
        || array_remove(ARRAY[typelem::int8, typbasetype::int8], 0),
    EXISTS (SELECT FROM pg_class WHERE reltype IN (t.oid, typelem) AND relkind <> 'c'))), '{}')
FROM pg_type AS t WHERE oid = ANY ($1::text::oid[])""")


class UserTypeCache:
    """Caches the type definitions of one session. The coroutines raise StoreError."""

    def __init__(self, user: UserState, runner: SessionRunner) -> None:
        self._runner = runner
        self._cache: MeteredDict[UserType] = MeteredDict(user)

    def clear(self) -> None:
        self._cache.clear()

    async def casts(self, oids: Sequence[int], is_ddl: bool = False) -> list[str]:
        """Returns the SQL that names each type in a cast, or "" if the type is unknown.

        Another session may have renamed a user's type, so the cast names it by its id (TYPE_BY_ID). The real name is
        used for the types of extensions, and in DDL, for which it is looked up afresh.
        """
        if is_ddl:
            self.clear()
        names = {
            oid: definition.sql if is_ddl or oid >= FIRST_EXTENSION_TYPE_ID else f"{TYPE_BY_ID}{oid}"
            for oid, definition in (await self._definitions(oids)).items()
        }
        return [names.get(oid) or types.cast_to(oid) for oid in oids]

    async def with_parts(self, oids: Iterable[int]) -> dict[int, UserType]:
        """Returns the user's types among these, and those that they consist of."""
        definitions: dict[int, UserType] = {}
        for _ in range(types.MAX_DEPTH):
            if not (new := await self._definitions(oids)):
                break
            definitions |= new
            if sum([len(definition.parts) for definition in definitions.values()]) > MAX_PARTS:
                raise NotSupported(f"the binary format of types with over {MAX_PARTS} fields: use the text format")
            oids = {part for definition in new.values() for part in definition.parts} - definitions.keys()
        return definitions

    async def _definitions(self, oids: Iterable[int]) -> dict[int, UserType]:
        """Returns the definitions of the user's types among these ids.

        It asks the store for those that are not cached.
        """
        user_oids = {oid for oid in oids if oid >= FIRST_TYPE_ID}
        if missing := [
            str(oid) for oid in user_oids if (cached := self._cache.get(str(oid))) is None or cached.may_change
        ]:
            answer = await self._runner.evaluate(_DEFINITIONS, [f"{{{','.join(missing)}}}"])
            for key, definition in msgspec.json.decode(answer or "", type=dict[str, UserType]).items():
                self._cache.put(key, definition, len(definition.sql) + 40 * len(definition.parts))
        return {oid: cached for oid in user_oids if (cached := self._cache.get(str(oid))) is not None}
