"""Keeps each task as a row of `txstore_map_tasks`, which only programs with the right `mapreduce` can change.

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
from txstore.protocol.requests import DEFAULT_DATABASE, Value

TIMEOUT_S = 60.0  # for each request, so that a job outlasts the loss of a node

_STATES = "SELECT shard, mapped, result IS NOT NULL, error FROM txstore_map_tasks WHERE job = $1"


class JobSpec(NamedTuple):
    """Describes a job. `map` and `reduce` are dotted paths, and `ts` is the snapshot's timestamp."""

    sql: str
    params: Any
    map: str
    reduce: str
    ts: int
    database: str = DEFAULT_DATABASE


class TaskState(NamedTuple):
    """Describes a task, whose current attempt has read `mapped` rows."""

    shard: str
    mapped: int
    is_done: bool
    error: str | None


def lock_name(job: str, shard: str) -> str:
    return f"{library_sql.MAP_LOCKS}{job}.{shard}"


def create(cluster: Cluster, job: str, shards: list[str], definition: JobSpec) -> None:
    """Also deletes the rows that killed callers have left behind."""
    cluster.execute(library_sql.MAP_CREATE, timeout=TIMEOUT_S)
    steps = [(library_sql.MAP_DELETE_OLD, []), (library_sql.MAP_INSERT, [job, shards, _pack(definition)])]
    cluster.execute_many(steps, timeout=TIMEOUT_S, idempotency_key=uuid4())


def states(cluster: Cluster, job: str) -> list[TaskState]:
    return [TaskState(*row) for row in cluster.query(_STATES, [job], timeout=TIMEOUT_S)]


def result(cluster: Cluster, job: str, shard: str) -> list[tuple[Any, Any]]:
    """Returns the keys and values of a task that is done."""
    sql = "SELECT result FROM txstore_map_tasks WHERE job = $1 AND shard = $2"
    ((packed,),) = cluster.query(sql, [job, shard], timeout=TIMEOUT_S)
    return [(_hashable(key), value) for key, value in _unpack(packed)]


def delete(cluster: Cluster, job: str) -> None:
    cluster.execute(library_sql.MAP_DELETE, [job], timeout=TIMEOUT_S)


class MapTask(NamedTuple):
    """Changes the row of a task while its `lock` is held. Each method raises ExpectationFailed if the task is finished
    or its job has ended, and LockLost if another worker may have taken over."""

    cluster: Cluster
    job: str
    shard: str
    lock: Lock

    def begin(self) -> tuple[int, JobSpec]:
        """Returns the number of this attempt, which is 1 for the first, and the job."""
        ((attempt, packed),) = self._update(library_sql.MAP_BEGIN)
        return attempt, JobSpec(*_unpack(packed))

    def advance(self, rows: int) -> None:
        self._update(library_sql.MAP_ADVANCE, rows)

    def finish(self, reduced: dict[Any, Any]) -> None:
        self._update(library_sql.MAP_FINISH, _pack(list(reduced.items())))

    def fail(self, message: str) -> None:
        """Replaces the characters that a TEXT cannot hold."""
        self._update(library_sql.MAP_FAIL, message[:2_000].replace("\0", "?").encode(errors="replace").decode())

    def _update(self, sql: str, *values: Value) -> list[list[Value]]:
        return self.cluster.execute(sql, [self.job, self.shard, *values], 1, TIMEOUT_S, uuid4(), self.lock).rows


def _pack(value: object) -> bytes:
    """Celery's JSON keeps the types of Decimal, UUID, bytes, dates and times."""
    return zlib.compress(dumps(value).encode())


def _unpack(packed: bytes) -> Any:
    return loads(zlib.decompress(packed))


def _hashable(key: Any) -> Any:
    """JSON has turned the tuples into lists."""
    return tuple(map(_hashable, key)) if isinstance(key, list) else key
