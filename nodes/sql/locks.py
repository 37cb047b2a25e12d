"""Names the locks that a plan asks a shard for: on tables, key prefixes and rows.

Prepared transactions keep their locks in the log, so the values of `LockMode` are stored.

*Left out*: which modes conflict, and who waits for whom (nodes/core/locks.py).
"""

from __future__ import annotations

from enum import IntEnum, StrEnum

import msgspec


class LockMode(StrEnum):
    """The mode of a lock in a plan. The first five are those of multiple granularity locking (nodes/core/locks.py)."""

    IS = "IS"  # intention shared: there are shared locks further down
    IX = "IX"  # intention exclusive
    S = "S"  # shared
    SIX = "SIX"  # S and IX together
    X = "X"  # exclusive
    KS = "KS"  # PostgreSQL's FOR KEY SHARE, which only a full key can have
    NX = "NX"  # PostgreSQL's FOR NO KEY UPDATE, likewise
    NONE = ""  # No lock has this mode. As a `row_mode`, it says that a row needs the full S or X.


INTENTION_MODES = (LockMode.IS, LockMode.IX)


class Lock(msgspec.Struct, array_like=True, frozen=True, gc=False, omit_defaults=True):
    """Names a lock on a table, a key prefix or a row of one shard (docs/architecture/transactions.md#locks).

    `table` is an entry's id or its `definition_id`. `key` is an encoded key or key prefix (`keys.encode`), or b"" for
    the whole table on that shard. Below SERIALIZABLE, one that `is_short` ends with its statement. One that also
    `is_optional` may be left out if its row exists, because that is all that the statement needs to know.
    """

    table: int
    key: bytes
    mode: LockMode
    is_short: bool = False
    is_optional: bool = False

    @property
    def is_intention(self) -> bool:
        return self.mode in INTENTION_MODES

    @property
    def is_on_definition(self) -> bool:
        return self.table < 0


class WaitPolicy(IntEnum):
    """Says what a statement does about a row that another transaction has locked. The values are sent to shards."""

    WAIT = 0
    NOWAIT = 1
    SKIP_LOCKED = 2


class RowLocks(msgspec.Struct, array_like=True, frozen=True):
    """Asks a shard to lock each row that SELECT … FOR UPDATE (`mode` X or NX) or FOR SHARE (S) returns.

    The last `keys` values of a row are its key, and the shard strips them. If `keys` is 0, the plan's locks suffice.
    NOWAIT raises 55P03 unless all locks are free. SKIP_LOCKED omits locked rows and returns at most `limit` others (-1
    means all); it returns no rows if the fragment's own `locks` are not free.

    If it `defers_locks`, it returns the free rows without locking them, so that PostgreSQL can first choose among them.
    Such a read that `is_page` returns its rows like any other page of a gathered read.
    """

    mode: LockMode
    wait: WaitPolicy
    keys: int
    limit: int = -1
    defers_locks: bool = False
    is_page: bool = False
    is_key_share: bool = False  # the clause is FOR KEY SHARE, for which `mode` S is stronger than needed
    is_short: bool = False  # as in `Lock`, for the rows of SKIP LOCKED
