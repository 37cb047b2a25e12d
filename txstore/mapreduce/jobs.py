"""Starts a job, waits for its tasks, and reduces their results. Start reading at `map_reduce`.

The caller is the master of Dean and Ghemawat's "MapReduce" (2004), section 3.3: it sends a task again when no worker
holds it. A broker cannot do that in time, because it does not know that a worker has died. Each task reduces its own
values first (section 4.3). There is no shuffle, so the result must fit into the caller's memory.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any, NamedTuple
from uuid import uuid4

from django.utils.module_loading import import_string

from txstore.client import Cluster
from txstore.client.arguments import AsOf
from txstore.client.statements import Params
from txstore.conf import get_cluster, library_cluster
from txstore.errors import StoreError
from txstore.mapreduce import table
from txstore.mapreduce.table import TIMEOUT_S, JobSpec
from txstore.mapreduce.tasks import fold, map_shard

POLL_S = 0.1

Progress = Callable[[int, float], object]


class JobFailed(Exception):
    """A task has failed, or the tasks were not done in time."""


class JobResult(NamedTuple):
    """`values` has the result for each key. `ts` is the snapshot's timestamp."""

    values: dict[Any, Any]
    ts: int


def map_reduce(
    sql: str,
    map: str,
    reduce: str,
    params: Params = (),
    *,
    as_of: AsOf = "",
    progress: Progress | None = None,
    concurrency: int = 3,
    ttl: float = 10.0,
    timeout: float = 600.0,
) -> JobResult:
    """Calls `map` with the columns of each row of the query, and combines the values that it yields for each key.

    `map` and `reduce` are dotted paths. `progress` gets the number of rows so far, and the share of the shards that are
    done. At most `concurrency` tasks are under way, and a worker counts as dead after `ttl` seconds without a
    heartbeat. Raises JobFailed, ImportError for `reduce`, or a StoreError, for example if the query cannot be split.
    """
    if concurrency < 1 or not 0.1 <= ttl <= timeout:
        raise ValueError("`concurrency` must be at least 1, and `ttl` must lie between 0.1 and `timeout`")
    cluster = library_cluster()
    job = uuid4().hex
    combine = import_string(reduce)
    shards = [shard.name for shard in cluster.shards(TIMEOUT_S) if shard.slots]
    source = get_cluster()
    ts = source.page(sql, params, page_rows=1, timeout=TIMEOUT_S, as_of=as_of, shard=shards[0]).session_token
    table.create(cluster, job, shards, JobSpec(sql, params, map, reduce, ts, source.database))
    try:
        _wait(_Dispatcher(cluster, job, ttl), concurrency, progress, timeout)
        values: dict[Any, Any] = {}
        for shard in shards:
            fold(values, table.result(cluster, job, shard), combine)
        return JobResult(values, ts)
    finally:
        with suppress(StoreError):  # a later job deletes the rows
            table.delete(cluster, job)


class _Dispatcher:
    """Sends a task again every `ttl` until a worker holds its lock, because a message may die with a worker too."""

    def __init__(self, cluster: Cluster, job: str, ttl: float) -> None:
        self.cluster = cluster
        self.job = job
        self._ttl = ttl
        self._sent_at: dict[str, float] = {}

    def send_if_due(self, shard: str) -> None:
        if time.monotonic() - self._sent_at.get(shard, -math.inf) < self._ttl:
            return
        if not self.cluster.locks(table.lock_name(self.job, shard), timeout=TIMEOUT_S):
            map_shard.delay(self.job, shard, self._ttl)
            self._sent_at[shard] = time.monotonic()


def _wait(dispatcher: _Dispatcher, concurrency: int, progress: Progress | None, timeout: float) -> None:
    deadline = time.monotonic() + timeout
    while True:
        states = table.states(dispatcher.cluster, dispatcher.job)
        for state in states:
            if state.error is not None:
                raise JobFailed(f"the task for {state.shard} failed: {state.error}")
        left = sorted(state.shard for state in states if not state.is_done)
        if progress is not None:
            progress(sum(state.mapped for state in states), 1 - len(left) / len(states))
        if not left:
            return
        if time.monotonic() > deadline:
            raise JobFailed(f"{len(left)} of {len(states)} tasks are not done after {timeout:g} s; does a worker run?")
        for shard in left[:concurrency]:
            dispatcher.send_if_due(shard)
        time.sleep(POLL_S)
