"""Keeps a rewind from giving back the access that was taken away after its timestamp.

A password is changed or a token is revoked without most shards, so that can go on long after one has lost its majority.
The rule is that of a restore (txstore/protocol/revoked_access.py). The servers then derive the roles from the rows.

*Left out*: a REVOKE, which is a schema change. The report names the objects whose privileges have changed.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, cast

from nodes.sql import keys
from nodes.sql.schema import Image, TableDef
from nodes.sql.shard_map import ShardMap
from nodes.storage.sqlite import rewind
from nodes.storage.sqlite.engine import SqliteEngine
from txstore.protocol import ids
from txstore.protocol.revoked_access import StateRow, without_revoked

StateRows = dict[tuple[str, str], tuple[int, str]]  # the commit timestamp and the data, by kind and key


class SharedState:
    """Reads and writes the `table` of users and tokens in the stores of user shards, which `engines` has by name.

    A row belongs to its shard in the map `shards`. If that has no store, the nearest ancestor stands in for it.
    """

    def __init__(self, table: TableDef, engines: Mapping[str, SqliteEngine], shards: ShardMap) -> None:
        self._table = table
        self._engines = engines
        self._shards = shards

    def _owner(self, kind: str) -> str:
        shard = self._shards.shard_of(keys.shard_slot([self._table.columns[0].type], [kind]))
        while shard and ids.group_name(shard) not in self._engines:
            shard = self._shards.parent_of(shard)
        return ids.group_name(shard)

    def rows(self) -> StateRows:
        return {
            (kind, key): (commit_ts, data)
            for name, engine in self._engines.items()
            for commit_ts, kind, key, data in cast(list[Any], rewind.current_rows(engine, self._table))
            if self._owner(kind) == name
        }

    def revoke(self, newest: StateRows, ts: int) -> None:
        """Takes away the access that the `newest` rows lack, and commits that at `ts`."""
        rewound = self.rows()
        if rewound == newest:
            return
        kept = without_revoked(_as_lists(rewound), _as_lists(newest))
        wanted = {(str(kind), str(key)): data for kind, key, data in kept}
        images: dict[str, list[Image]] = {}
        for key in sorted(rewound.keys() | wanted.keys()):
            old_ts, old_data = rewound.get(key, (0, None))
            if wanted.get(key) != old_data:
                row = [*key, wanted[key]] if key in wanted else None
                image = Image(self._table.id, list(key) if key in rewound else None, old_ts, row)
                images.setdefault(self._owner(key[0]), []).append(image)
        for name, changes in images.items():
            rewind.commit_images(self._engines[name], changes, ts)


def _as_lists(rows: StateRows) -> list[StateRow]:
    return [[kind, key, data] for (kind, key), (_, data) in rows.items()]
