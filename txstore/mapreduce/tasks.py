"""Defines the Celery task that maps the rows of one shard, and reduces the values of each key.

The worker holds the task's named lock meanwhile. If it dies, the lease ends, and the caller sends the task again.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Any

from celery import shared_task
from django.utils.module_loading import import_string

from txstore.client import Cluster
from txstore.conf import library_cluster
from txstore.errors import ExpectationFailed, LockLost, LockNotAvailable, StoreError, TxnOutcome
from txstore.mapreduce import table
from txstore.mapreduce.table import TIMEOUT_S, JobSpec, MapTask

MAX_ATTEMPTS = 5  # a task that kills its worker must not do so for ever

logger = logging.getLogger(__name__)


def attempt(cluster: Cluster, job: str, shard: str, ttl: float) -> None:
    """Runs the job's task for one shard, under a lock whose lease lasts for `ttl` seconds.

    It does nothing if another worker has the task, if the task is finished, or if its job has ended. An interruption is
    only logged, because the caller of the job sends the task again.
    """
    try:
        lock = cluster.lock(table.lock_name(job, shard), ttl, blocking=False)
        with suppress(LockNotAvailable, ExpectationFailed), lock:
            _run(MapTask(cluster, job, shard, lock))
    except StoreError as error:
        logger.warning("the task for %s of the job %s was interrupted: %s", shard, job, error)


def fold(reduced: dict[Any, Any], pairs: Iterable[tuple[Any, Any]], reduce: Callable[[Any, Any], Any]) -> None:
    """Adds the (key, value) pairs to `reduced`. Where a key is there already, `reduce` combines the two values."""
    for key, value in pairs:
        reduced[key] = reduce(reduced[key], value) if key in reduced else value


def _run(task: MapTask) -> None:
    """Runs one attempt, and stores its result or its error.

    After an interruption (`_is_interruption`), it stores neither and raises the error, so that the task is sent again.
    """
    attempt_number, definition = task.begin()
    if attempt_number > MAX_ATTEMPTS:
        task.fail(f"it was begun {MAX_ATTEMPTS} times, and each time its worker died or lost the store")
        return
    try:
        task.finish(_map_and_reduce(task, definition))
    except Exception as error:
        if _is_interruption(error):
            raise
        logger.exception("the task for %s of the job %s failed", task.shard, task.job)
        task.fail(f"{type(error).__name__}: {error}")


def _map_and_reduce(task: MapTask, job: JobSpec) -> dict[Any, Any]:
    """Reads the shard's rows page by page, and returns the reduced value of each key."""
    map = import_string(job.map)
    reduce = import_string(job.reduce)
    reduced: dict[Any, Any] = {}
    source = task.cluster.in_database(job.database)
    cursor = ""
    while True:
        page = source.page(job.sql, job.params, cursor, timeout=TIMEOUT_S, as_of=job.ts, shard=task.shard)
        for row in page:
            fold(reduced, map(*row), reduce)
        task.advance(len(page))
        if not (cursor := page.next):
            return reduced


def _is_interruption(error: Exception) -> bool:
    """Returns whether the error is no fault of the job: the lock is lost, the job is over, or the store has failed."""
    if isinstance(error, LockLost | ExpectationFailed):
        return True
    return isinstance(error, StoreError) and (error.info.retryable or error.info.outcome == TxnOutcome.UNKNOWN)


@shared_task(name="txstore.map_shard")
def map_shard(job: str, shard: str, ttl: float) -> None:
    """Runs `attempt` on a worker. `map_reduce` sends this Celery task for each shard."""
    attempt(library_cluster(), job, shard, ttl)
