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

Progress = Callable[[int, float], object]  # gets the rows mapped so far, and the share of the shards that are done


class JobFailed(Exception):
    """A MapReduce job has no result, because a task has failed, or the tasks were not done within the job's timeout.

    A task fails if `map` or `reduce` raises an exception on a worker, or if it was begun five times without finishing.
    The message then names the shard and the reason, and the worker's log has the traceback of an exception.
    """


class JobResult(NamedTuple):
    """The result of `map_reduce`.

    - `values`: a dictionary with the reduced value of each key.
    - `ts`: the timestamp of the snapshot that the job has read. Pass it as `as_of` to read the same snapshot again.
    """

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
    """Runs MapReduce over the rows of a query, with one Celery task for each shard, and waits for the result.

    All tasks read one snapshot, and take no row locks. The client's credential needs the right `mapreduce`.

    - `sql`, `params`: a query that can be read shard by shard, and its parameters.
    - `map`: the dotted path of a function that takes the columns of a row as its arguments, and yields any number of
      (key, value) pairs. It may see a row again if a worker dies, so it should have no side effects.
    - `reduce`: the dotted path of a function that combines two values of one key. The order and the grouping of its
      calls must not matter.
    - `as_of`: the snapshot, as a timestamp, a `datetime` or an age such as `"-5s"`. The default is the present.
    - `progress`: a function that is called repeatedly with the number of rows mapped so far, and the share of the
      shards that are done, from 0 to 1.
    - `concurrency`: the most tasks that are under way at a time.
    - `ttl`: the seconds without a heartbeat after which a worker counts as dead, and its task is sent again.
    - `timeout`: the seconds to wait for the tasks.

    Keys and values may be whatever JSON holds, `Decimal`, `UUID`, `bytes`, dates and times, and tuples and dicts of
    these. Returns a `JobResult`, whose values must fit into the caller's memory.

    It raises:

    - `JobFailed` if a task fails, or the time is up.
    - `ValueError` if `concurrency` is below 1, or `ttl` does not lie between 0.1 and `timeout`.
    - `ImportError` if the caller cannot import `reduce`.
    - a `StoreError`, for example if the query cannot be read shard by shard.
    """
    if concurrency < 1 or not 0.1 <= ttl <= timeout:
        raise ValueError("`concurrency` must be at least 1, and `ttl` must lie between 0.1 and `timeout`")
    cluster = library_cluster()
    job = uuid4().hex
    combine = import_string(reduce)
    # The system shard has no hash slots, and gets no task.
    shards = [shard.name for shard in cluster.shards(TIMEOUT_S) if shard.slots]
    source = get_cluster()
    # Reading one row checks the query, and fixes the snapshot for all tasks.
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
    """Sends the tasks of one job to the workers.

    A worker holds a task's lock while it runs the task. As long as none does, the task is sent again every `ttl`
    seconds, because a worker may also die after taking the message and before taking the lock.
    """

    def __init__(self, cluster: Cluster, job: str, ttl: float) -> None:
        self.cluster = cluster
        self.job = job
        self._ttl = ttl
        self._sent_at: dict[str, float] = {}

    def send_if_due(self, shard: str) -> None:
        """Sends the shard's task, unless it was sent within the last `ttl` seconds or a worker holds its lock."""
        if time.monotonic() - self._sent_at.get(shard, -math.inf) < self._ttl:
            return
        if not self.cluster.locks(table.lock_name(self.job, shard), timeout=TIMEOUT_S):
            map_shard.delay(self.job, shard, self._ttl)
            self._sent_at[shard] = time.monotonic()


def _wait(dispatcher: _Dispatcher, concurrency: int, progress: Progress | None, timeout: float) -> None:
    """Sends the unfinished tasks until all are done. Raises JobFailed if one fails, or after `timeout` seconds."""
    deadline = time.monotonic() + timeout
    while True:
        states = table.states(dispatcher.cluster, dispatcher.job)
        for state in states:
            if state.error is not None:
                raise JobFailed(f"the task for {state.shard} failed: {state.error}")
        unfinished = sorted(state.shard for state in states if not state.is_done)
        if progress is not None:
            progress(sum(state.mapped for state in states), 1 - len(unfinished) / len(states))
        if not unfinished:
            return
        if time.monotonic() > deadline:
            raise JobFailed(
                f"{len(unfinished)} of {len(states)} tasks are not done after {timeout:g} s; does a worker run?"
            )
        # The list is sorted, so the same tasks stay in front until they are done. That limits how many are under way.
        for shard in unfinished[:concurrency]:
            dispatcher.send_if_due(shard)
        time.sleep(POLL_S)
