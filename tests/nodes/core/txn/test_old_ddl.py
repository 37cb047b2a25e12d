"""A replica applies the schema changes that version 0.2.0 has left in a log (nodes/core/txn/old_ddl.py)."""

from __future__ import annotations

from contextlib import closing
from typing import Any

import msgspec
import pytest

from nodes.core.entry import Entry
from nodes.core.txn.entries import EndTxn, decode_shard_entry, encode
from nodes.core.txn.participant.state import ShardState
from nodes.storage.sqlite.engine import SqliteEngine
from txstore.protocol import ids

# These arrays have the fields of 0.2.0, so that no change of today's types can alter them.
ID = ["id", "INT", True, False, None, False]
PICTURE = ["picture", "BYTEA", False, True, b"\xff", False]
CREATE_TABLE = [1, [2, "notes", 1, 1, [ID], [0], [0], []]]
ADD_COLUMNS = [2, [2, "notes", 2, 1, [ID, PICTURE], [0], [0], []], 1]
DROP_TABLE = [3, 2, 3]


def old_prepare(txn: bytes, ddl: list[Any]) -> bytes:
    return encode([40, txn, b"priority", 1, [], [[2, b"", 4]], [], 0, ddl])


@pytest.mark.parametrize("restarts", [False, True])
def test_each_old_form_is_applied_from_the_log_and_from_the_store(restarts: bool) -> None:
    catalogs = []
    with closing(SqliteEngine(None)) as engine:
        state = ShardState("s1", engine)
        for number, ddl in enumerate([CREATE_TABLE, ADD_COLUMNS, DROP_TABLE], 1):
            txn = ids.new_txn_id(1_000 + number, 1, 1, number, "c1", b"cluster")
            state.apply([Entry(2 * number - 1, 1, old_prepare(txn, ddl))])
            state.flush()
            if restarts:
                state = ShardState("s1", engine)
            state.apply([Entry(2 * number, 1, encode(EndTxn(txn, True, 2_000 + number)))])
            state.flush()
            defaults = [{column.name: column.default for column in table.columns} for table in engine.tables()]
            catalogs.append((engine.catalog_version, defaults))
    assert catalogs == [(1, [{"id": None}]), (2, [{"id": None, "picture": b"\xff"}]), (3, [])]


@pytest.mark.parametrize("data", [old_prepare(b"txn", [9, 2, 3]), encode([40, b"txn"]), encode([59]), encode(7)])
def test_an_entry_of_no_known_form_is_refused(data: bytes) -> None:
    with pytest.raises(msgspec.ValidationError):
        decode_shard_entry(data)
