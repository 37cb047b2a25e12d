"""Holds the statements with which the Python library uses its reserved tables, whose names begin with `txstore_`.

The nodes let an application change these tables with exactly these texts (nodes/runtime/rights.py). So they are part of
the protocol: a changed text is a new message. The module that each heading names explains the table, and supplies the
parameters.
"""

from __future__ import annotations

from functools import lru_cache

# -- named locks, for txstore/protocol/lock_table.py

# These begin the names of the store's own locks, and of those for subscriptions and for MapReduce.
OWN_LOCKS = "txstore."
FEED_LOCKS = "txstore.feed:"
MAP_LOCKS = "txstore.map."
# A row is one claim, and its `lease` is '' while it waits. In each statement that compares or sets `expires`, the last
# parameter is the present timestamp, which the gateway appends.
LOCK_CREATE = """CREATE TABLE IF NOT EXISTS txstore_locks (
    name TEXT, claim TEXT, lease TEXT NOT NULL, is_shared BOOLEAN NOT NULL, holder TEXT NOT NULL, owner BIGINT NOT NULL,
    ticket BIGINT NOT NULL, expires BIGINT NOT NULL, PRIMARY KEY (name, claim)
) SHARD BY (name)"""
# $1 is always the name of the lock.
# This deletes the caller's own claim $2, and all expired claims to that lock.
LOCK_CLEAR = "DELETE FROM txstore_locks WHERE name = $1 AND (claim = $2 OR expires <= $3)"
# This finds up to 50 claims that conflict with the claim $2, and are granted or have a ticket before its ticket $3.
# $4 says whether the claim $2 is shared.
LOCK_AHEAD = """SELECT claim FROM txstore_locks WHERE name = $1 AND claim <> $2 AND (lease <> '' OR ticket < $3)
    AND NOT (is_shared AND $4) AND expires > $5 LIMIT 50"""
# $1 to $7 are the columns from `name` to `ticket`. $8 is the claim's lifetime, as a difference of timestamps.
LOCK_INSERT = "INSERT INTO txstore_locks VALUES ($1, $2, $3, $4, $5, $6, $7, $8::bigint + $9::bigint)"
# $2 and $3 are the claim and the nonce from the id of a lease. In _IS_OWNER, $4 is the calling user.
_HELD = "name = $1 AND claim = $2 AND lease = $3"
_IS_OWNER = "(owner = $4::bigint OR $4::bigint = 0)"  # user 0 may act on any lease
LOCK_FENCE = f"SELECT 1 FROM txstore_locks WHERE {_HELD} AND expires > $4"
# $5 is the lease's new lifetime, as a difference of timestamps.
LOCK_RENEW = f"""UPDATE txstore_locks SET expires = $5::bigint + $6::bigint
    WHERE {_HELD} AND {_IS_OWNER} AND expires > $6"""
LOCK_RELEASE = f"DELETE FROM txstore_locks WHERE {_HELD} AND {_IS_OWNER}"
# This deletes all claims of the users $1, and those leases of the users $2 that have one of the tags $3.
LOCK_REVOKE = """DELETE FROM txstore_locks
    WHERE owner = ANY($1::bigint[]) OR (owner = ANY($2::bigint[]) AND left(lease, 8) = ANY($3::text[]))"""
# This lists up to $2 claims, with the holders of each lock before its queue.
_LIST = """SELECT name, claim, lease <> '', is_shared, holder, owner, expires FROM txstore_locks
    WHERE {} AND expires > $3 ORDER BY name, lease = '', ticket, claim LIMIT $2"""
LOCK_LIST_ONE = _LIST.format("name = $1")
LOCK_LIST_ALL = _LIST.format("name > $1")  # $1 is '', which every name follows

# -- subscriptions, for txstore/feeds/subscription.py

FEED_CREATE = "CREATE TABLE IF NOT EXISTS txstore_feeds (name TEXT PRIMARY KEY, position TEXT NOT NULL)"
FEED_FIND = "SELECT position FROM txstore_feeds WHERE name = $1"
FEED_DELETE = "DELETE FROM txstore_feeds WHERE name = $1"
FEED_INSERT = "INSERT INTO txstore_feeds VALUES ($1, $2)"


def feed_prefix(user: int) -> str:
    """Returns how the names of this user's subscriptions begin, both as locks and in `txstore_feeds`."""
    return f"{FEED_LOCKS}{user}:"


# -- MapReduce, for txstore/mapreduce/table.py

# A row is one task: the part of a job on one shard. Only a task without a result or an error can change.
MAP_CREATE = """CREATE TABLE IF NOT EXISTS txstore_map_tasks (
    job TEXT, shard TEXT, definition BYTEA NOT NULL, created_at TIMESTAMPTZ NOT NULL DEFAULT now(),
    attempts INT NOT NULL DEFAULT 0, mapped BIGINT NOT NULL DEFAULT 0, error TEXT, result BYTEA,
    PRIMARY KEY (job, shard))"""
MAP_DELETE_OLD = "DELETE FROM txstore_map_tasks WHERE created_at < now() - interval '1 day'"
# $1 is the job, $2 the array of its shards, and $3 its definition.
MAP_INSERT = "INSERT INTO txstore_map_tasks (job, shard, definition) SELECT $1::text, unnest($2::text[]), $3::bytea"
MAP_DELETE = "DELETE FROM txstore_map_tasks WHERE job = $1"
_UPDATE = "UPDATE txstore_map_tasks SET {} WHERE job = $1 AND shard = $2 AND result IS NULL AND error IS NULL"
MAP_BEGIN = _UPDATE.format("attempts = attempts + 1, mapped = 0") + " RETURNING attempts, definition"
MAP_ADVANCE = _UPDATE.format("mapped = mapped + $3")
MAP_FINISH = _UPDATE.format("result = $3")
MAP_FAIL = _UPDATE.format("error = $3")
MAP_STATES = "SELECT shard, mapped, result IS NOT NULL, error FROM txstore_map_tasks WHERE job = $1"
MAP_RESULT = "SELECT result FROM txstore_map_tasks WHERE job = $1 AND shard = $2"
MAP_READS = (MAP_STATES, MAP_RESULT)
MAP_WRITES = (MAP_CREATE, MAP_DELETE_OLD, MAP_INSERT, MAP_DELETE, MAP_BEGIN, MAP_ADVANCE, MAP_FINISH, MAP_FAIL)

# -- distributed transactions, for txstore/atomic/decisions.py

MAX_PARAMETERS = 6_000  # of `decision_insert` and `decision_delete`
# The CHECK refuses a decision that arrives so late that recovery may already have aborted the transaction.
DECISION_CREATE = """CREATE TABLE IF NOT EXISTS txstore_decisions (
    id TEXT, part INT, database TEXT NOT NULL, alias TEXT NOT NULL, prepared TIMESTAMPTZ NOT NULL,
    decided TIMESTAMPTZ NOT NULL DEFAULT now(), expires TIMESTAMPTZ NOT NULL,
    PRIMARY KEY (id, part), CHECK (decided < expires)
) SHARD BY (id)"""
DECISION_COLUMNS = "id", "part", "database", "alias", "prepared", "expires"
DECISION_FIND = "SELECT database, alias FROM txstore_decisions WHERE id = $1 AND part = $2"
# This finds up to $6 decisions from before the time $4: those for the database $1, and those with the alias $3 whose
# database matches the pattern $2. The pattern $5 matches the caller's ids.
DECISION_OLD = """SELECT id, part, database, alias FROM txstore_decisions
    WHERE (database = $1 OR database LIKE $2 AND alias = $3) AND decided < $4 AND id LIKE $5 LIMIT $6"""


@lru_cache
def decision_insert(count: int) -> str:
    """Returns the INSERT of `count` rows, each of which has a parameter for each of the DECISION_COLUMNS."""
    rows = (_parameters(1 + row * len(DECISION_COLUMNS), len(DECISION_COLUMNS)) for row in range(count))
    return f"INSERT INTO txstore_decisions ({', '.join(DECISION_COLUMNS)}) VALUES ({'), ('.join(rows)})"


@lru_cache
def decision_delete(count: int) -> str:
    """Returns the DELETE of `count` parts of a decision. $1 is its id, and the numbers of the parts follow."""
    return f"DELETE FROM txstore_decisions WHERE id = $1 AND part IN ({_parameters(2, count)})"


def _parameters(first: int, count: int) -> str:
    return ", ".join(f"${number}" for number in range(first, first + count))
