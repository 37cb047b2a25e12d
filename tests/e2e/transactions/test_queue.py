"""Uses a table as a job queue, with FOR UPDATE SKIP LOCKED, while nodes are killed.

Each job must be done exactly once, and workers must not wait for each other.
"""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import count

import pytest

from tests.support.cluster import LocalCluster
from tests.support.waiting import TIMEOUT_S, eventually
from txstore.client import Cluster, Transaction
from txstore.errors import Conflict, LockNotAvailable, OutcomeUnknown, StoreError, TransactionAborted, Unavailable

QUEUES = 4
JOBS = 80
WORKERS = 4
TAKE = "SELECT queue, id FROM jobs WHERE worker IS NULL ORDER BY id LIMIT 1 FOR UPDATE SKIP LOCKED"
FAILOVER_ERRORS = (Conflict, TransactionAborted, Unavailable, OutcomeUnknown)  # a killed node can cause these errors


@pytest.fixture(scope="module")
def jobs(local_cluster: LocalCluster) -> Iterator[Cluster]:
    """Each queue is on a single shard. `done` gets a row each time a job is done."""
    with local_cluster.client() as client:
        client.execute("CREATE TABLE jobs (queue INT, id INT, worker INT, PRIMARY KEY (queue, id)) SHARD BY (queue)")
        client.execute("CREATE TABLE done (worker INT, number INT, job INT NOT NULL, PRIMARY KEY (worker, number))")
        rows = ", ".join(f"({job % QUEUES}, {job})" for job in range(JOBS))
        client.execute(f"INSERT INTO jobs (queue, id) VALUES {rows}", expect_rows=JOBS)
        yield client


def take(txn: Transaction, worker: int, number: int) -> bool:
    """Does one job, or returns False if none is free. No other worker may take a job that this one has locked."""
    found = txn.query(TAKE)
    for queue, job in found:
        claim = "UPDATE jobs SET worker = $1 WHERE queue = $2 AND id = $3 AND worker IS NULL"
        txn.execute(claim, [worker, queue, job], expect_rows=1)
        txn.execute("INSERT INTO done VALUES ($1, $2, $3)", [worker, number, job], expect_rows=1)
    return len(found) > 0


def pending_jobs(client: Cluster) -> int:
    found: int = client.query("SELECT count(*) FROM jobs WHERE worker IS NULL")[0][0]
    return found


def work(cluster: LocalCluster, worker: int) -> None:
    with cluster.client() as client:
        for number in count():
            with suppress(*FAILOVER_ERRORS):  # its status does not matter: the number is never used again
                if not client.run(take, worker, number) and not pending_jobs(client):
                    return


def test_workers_take_different_jobs_without_waiting(jobs: Cluster) -> None:
    with jobs.transaction() as one, jobs.transaction() as other:
        first = one.query("SELECT id FROM jobs WHERE queue = 1 ORDER BY id LIMIT 2 FOR UPDATE SKIP LOCKED")
        second = other.query("SELECT id FROM jobs WHERE queue = 1 ORDER BY id LIMIT 1 FOR UPDATE SKIP LOCKED")
        assert (list(first), list(second)) == ([[1], [5]], [[9]])
        one.savepoint("before")
        with pytest.raises(LockNotAvailable) as refused:
            one.execute("SELECT id FROM jobs WHERE queue = 1 AND id = 9 FOR SHARE NOWAIT")
        assert (refused.value.info.sqlstate, refused.value.info.retryable) == ("55P03", False)
        assert refused.value.info.conflict is not None
        assert refused.value.info.conflict.transaction == other.id
        one.rollback_to("before")
        one.rollback()
        other.rollback()


def test_one_shot_requests_support_nowait_and_skip_locked(jobs: Cluster) -> None:
    jobs.execute("SELECT id FROM jobs FOR UPDATE")  # waits for the rollbacks of the test before
    with jobs.transaction() as txn:
        txn.execute("SELECT id FROM jobs WHERE queue = 2 AND id = 2 FOR UPDATE")
        with pytest.raises(LockNotAvailable):
            jobs.execute("SELECT id FROM jobs WHERE queue = 2 AND id = 2 FOR UPDATE NOWAIT")
        assert jobs.execute("SELECT id FROM jobs WHERE id IN (2, 6) FOR UPDATE SKIP LOCKED").rows == [[6]]
        assert len(jobs.execute("SELECT id FROM jobs WHERE id < 8 FOR UPDATE SKIP LOCKED").rows) == 7
        with pytest.raises(StoreError) as refused:
            jobs.query("SELECT id FROM jobs FOR SHARE", as_of="-1s")
        assert refused.value.info.sqlstate == "25006"
        txn.rollback()


@pytest.mark.long
def test_no_job_is_done_twice_and_none_is_left_while_nodes_are_killed(
    jobs: Cluster, local_cluster: LocalCluster
) -> None:
    with ThreadPoolExecutor(WORKERS) as threads:
        workers = [threads.submit(work, local_cluster, worker) for worker in range(WORKERS)]
        for node, limit in ((1, JOBS * 3 // 4), (2, JOBS // 4)):
            eventually(lambda limit=limit: pending_jobs(jobs) <= limit or any(worker.done() for worker in workers))
            local_cluster.kill(node)
        for worker in workers:
            worker.result(TIMEOUT_S)
    local_cluster.wait_ready()
    done = [job for (job,) in jobs.query("SELECT job FROM done ORDER BY job")]
    assert done == list(range(JOBS))
    assert pending_jobs(jobs) == 0
