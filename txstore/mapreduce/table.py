"""Keeps each task as a row of `txstore_map_tasks`, which only programs with the right `mapreduce` can use.

*Invariant*: a row gets its result or its error at most once, from the holder of the task's lock. So a task may be
sent and run any number of times, and its shard still counts once.
"""

from __future__ import annotations

import zlib
from typing import Any, NamedTuple
from uuid import uuid4

from kombu.utils.json import dumps, loads

from txstore.client import Cluster, Lock
from txstore.protocol import library_sql
from txstore.protocol.json_numbers import JsonFloat
from txstore.protocol.requests import DEFAULT_DATABASE, Value

TIMEOUT_S = 60.0  # for each request, so that a job outlasts the loss of a node


class JobSpec(NamedTuple):
    """Tells a worker what to compute. Each task's row has a copy.

    `sql` and `params` are the query, which reads `database` at the timestamp `ts`. `map` and `reduce` are the dotted
    paths of the functions.
    """

    sql: str
    params: Any
    map: str
    reduce: str
    ts: int
    database: str = DEFAULT_DATABASE


class TaskState(NamedTuple):
    """Says how far the task for one shard is.

    Its current attempt has read `mapped` rows. `is_done` means that its result is stored, and `error` is None unless it
    has failed.
    """

    shard: str
    mapped: int
    is_done: bool
    error: str | None


def lock_name(job: str, shard: str) -> str:
    """Returns the name of the lock that a worker holds while it runs the job's task for this shard."""
    return f"{library_sql.MAP_LOCKS}{job}.{shard}"


def create(cluster: Cluster, job: str, shards: list[str], definition: JobSpec) -> None:
    """Inserts a task for each shard.

    It also creates the table, and deletes rows that are over a day old, which killed callers have left.
    """
    cluster.execute(library_sql.MAP_CREATE, timeout=TIMEOUT_S)
    statements = [(library_sql.MAP_DELETE_OLD, []), (library_sql.MAP_INSERT, [job, shards, _pack(definition)])]
    cluster.execute_many(statements, timeout=TIMEOUT_S, idempotency_key=uuid4())


def states(cluster: Cluster, job: str) -> list[TaskState]:
    """Returns the states of all tasks of the job."""
    return [TaskState(*row) for row in cluster.query(library_sql.MAP_STATES, [job], timeout=TIMEOUT_S)]


def result(cluster: Cluster, job: str, shard: str) -> list[tuple[Any, Any]]:
    """Returns the (key, value) pairs of a task that is done."""
    ((packed,),) = cluster.query(library_sql.MAP_RESULT, [job, shard], timeout=TIMEOUT_S)
    return list(_unpack(packed).items())


def delete(cluster: Cluster, job: str) -> None:
    """Deletes the job's tasks, which also stops workers that still run them."""
    cluster.execute(library_sql.MAP_DELETE, [job], timeout=TIMEOUT_S)


class MapTask(NamedTuple):
    """A worker's handle on one task, through which it changes the task's row while it holds the `lock`.

    Each method raises `ExpectationFailed` if the task is finished or its job has ended, and `LockLost` if another
    worker may have taken over.
    """

    cluster: Cluster
    job: str
    shard: str
    lock: Lock

    def begin(self) -> tuple[int, JobSpec]:
        """Counts a new attempt. Returns its number, which is 1 for the first, and the job's definition."""
        ((attempt, packed),) = self._update(library_sql.MAP_BEGIN)
        return attempt, JobSpec(*_unpack(packed))

    def advance(self, rows: int) -> None:
        """Records that this many further rows have been mapped."""
        self._update(library_sql.MAP_ADVANCE, rows)

    def finish(self, reduced: dict[Any, Any]) -> None:
        """Stores the task's result, which has the reduced value of each key."""
        self._update(library_sql.MAP_FINISH, _pack(reduced))

    def fail(self, message: str) -> None:
        """Records that the task has failed. It cuts the message, and replaces characters that a TEXT cannot hold."""
        self._update(library_sql.MAP_FAIL, message[:2_000].replace("\0", "?").encode(errors="replace").decode())

    def _update(self, sql: str, *values: Value) -> list[list[Value]]:
        """Runs a statement that must change this task's row, under a lock fence, and returns its rows."""
        # The 1 is `expect_rows`. The random idempotency key lets the client repeat the statement after a lost answer.
        return self.cluster.execute(sql, [self.job, self.shard, *values], 1, TIMEOUT_S, uuid4(), self.lock).rows


def _pack(value: object) -> bytes:
    """Returns the value as compressed JSON. Celery's JSON keeps the types of Decimal, UUID, bytes, dates and times."""
    return zlib.compress(dumps(_tagged(value)).encode())


def _unpack(packed: bytes) -> Any:
    return _untagged(loads(zlib.decompress(packed)))


def _tagged(value: Any) -> Any:
    """Wraps what JSON would change: a tuple becomes a list there, a key a text, and a `JsonFloat` loses its digits."""
    match value:
        case list():
            return [_tagged(item) for item in value]
        case tuple():
            return {"tuple": [_tagged(item) for item in value]}
        case dict():
            return {"dict": [[_tagged(key), _tagged(item)] for key, item in value.items()]}
        case JsonFloat():
            return {"digits": value.text}
    return value


def _untagged(value: Any) -> Any:
    """Reverses `_tagged`."""
    match value:
        case list():
            return [_untagged(item) for item in value]
        case {"tuple": items}:
            return tuple(_untagged(item) for item in items)
        case {"dict": pairs}:
            return {_untagged(key): _untagged(item) for key, item in pairs}
        case {"digits": text}:
            return JsonFloat(text)
    return value
