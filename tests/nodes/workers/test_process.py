"""Talks to a real worker process, which has its limits on memory, as the node's pool does."""

from __future__ import annotations

import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path

import msgspec
import pytest

from nodes.core.engine import Evaluation
from nodes.core.work import Evaluate
from nodes.postgres.worker import WarmUp
from nodes.sql.fragments import ShardRows
from nodes.sql.plans.bound import BoundStatement, MergePlan
from nodes.sql.plans.kinds import PlanKind
from nodes.storage.sqlite.engine import SqliteEngine
from nodes.workers.process import MAX_SQLITE_BYTES
from nodes.workers.tasks import MergeRows, TaskResult, WorkerReady, WorkerTask, replies, task_frame
from tests.nodes.storage.bank import reads, with_accounts
from tests.support.cluster import ROOT
from tests.support.waiting import TIMEOUT_S
from txstore.errors import StoreError, TooLarge
from txstore.protocol.frames import MAX_NODE_BYTES, FrameDecoder
from txstore.protocol.requests import Result, Value

pytestmark = pytest.mark.slow

WORKER = """import socket, sys
from nodes.workers import process
process.MAX_SQLITE_BYTES = int(sys.argv[1])
process.serve(socket.socket(fileno=0))"""
SMALL_HEAP_BYTES = 32 << 20
LARGE_VALUE = bytes(24 << 20)  # The smaller of the caches keeps the parameters of about 25 merges.


class Worker:
    """The node's end of a worker that is ready for tasks."""

    def __init__(self, process: subprocess.Popen[bytes], channel: socket.socket) -> None:
        self.process = process
        self.channel = channel
        self._replies = self._receive()
        assert isinstance(next(self._replies), WorkerReady)

    def run(self, task: WorkerTask) -> msgspec.Raw:
        """Returns the task's encoded result, or raises its error."""
        self.channel.sendall(task_frame(task))
        answer = next(self._replies)
        assert isinstance(answer, TaskResult)
        if answer.error is not None:
            raise StoreError.of(answer.error)
        return answer.value

    def _receive(self) -> Iterator[object]:
        decoder = FrameDecoder(MAX_NODE_BYTES)
        while data := self.channel.recv(1 << 16):
            yield from map(replies.decode, decoder.feed(data))


@pytest.fixture
def worker(request: pytest.FixtureRequest) -> Iterator[Worker]:
    """A test's parameter replaces the limit on SQLite's memory."""
    command = [sys.executable, "-c", WORKER, str(getattr(request, "param", MAX_SQLITE_BYTES))]
    ours, theirs = socket.socketpair()
    ours.settimeout(TIMEOUT_S)
    with subprocess.Popen(command, cwd=ROOT, stdin=theirs, stderr=subprocess.PIPE) as process:
        theirs.close()
        try:
            yield Worker(process, ours)
        finally:
            ours.close()
            process.kill()


def test_a_closed_socket_is_not_reported_as_a_bug_of_the_task(worker: Worker) -> None:
    """Before it connects to PostgreSQL, a task tells the node of that."""
    worker.channel.shutdown(socket.SHUT_RD)
    worker.channel.sendall(task_frame(WorkerTask("", WarmUp())))
    assert (worker.process.communicate(timeout=TIMEOUT_S)[1], worker.process.returncode) == (b"", 0)


def query_a_store(worker: Worker, store: Path, sql: str) -> object:
    answer = worker.run(WorkerTask(str(store), Evaluate([reads(sql, LARGE_VALUE)], [])))
    evaluation = msgspec.msgpack.decode(answer, type=Evaluation)
    if evaluation.error is not None:
        raise StoreError.of(evaluation.error)
    return evaluation.rows[0].rows


def merge(worker: Worker, plan: MergePlan, rows: list[list[Value]]) -> object:
    """Merges the results of two shards, each of which has these rows."""
    bound = BoundStatement(PlanKind.SELECT, {1: reads(""), 2: reads("")}, plan, (), -1)
    encoded = msgspec.Raw(msgspec.msgpack.encode([ShardRows(rows, len(rows))]))
    answer = worker.run(WorkerTask("", MergeRows([bound], {"s1": encoded, "s2": encoded})))
    (result,), _ = msgspec.msgpack.decode(answer, type=tuple[list[Result], object])
    return result.rows


def query_merged_rows(worker: Worker, store: Path, sql: str) -> object:
    return merge(worker, MergePlan(sql=sql, names=("unused",), params=[LARGE_VALUE]), [])


Query = Callable[[Worker, Path, str], object]


@pytest.fixture
def store(tmp_path: Path) -> Iterator[Path]:
    path = tmp_path / "s1.db"
    with closing(with_accounts(SqliteEngine(path), (1, 100))):
        yield path


@pytest.mark.long
@pytest.mark.parametrize("query", [query_a_store, query_merged_rows])
def test_the_parameters_of_earlier_statements_do_not_use_up_the_memory(
    worker: Worker, store: Path, query: Query
) -> None:
    for number in range(MAX_SQLITE_BYTES // len(LARGE_VALUE) + 1):
        assert query(worker, store, f"SELECT length(?) + {number}") == [[len(LARGE_VALUE) + number]]


@pytest.mark.parametrize("query", [query_a_store, query_merged_rows])
def test_a_statement_that_runs_out_of_memory_is_too_large_and_the_next_one_works(
    worker: Worker, store: Path, query: Query
) -> None:
    # Each argument is a copy, and SQLite holds all of them at once.
    copies = ", ".join(f"?1 || '{number}'" for number in range(MAX_SQLITE_BYTES // len(LARGE_VALUE) + 1))
    with pytest.raises(TooLarge, match="the statement needs too"):
        query(worker, store, f"SELECT length(max({copies}))")
    assert query(worker, store, "SELECT length(?)") == [[len(LARGE_VALUE)]]


@pytest.mark.long
@pytest.mark.parametrize("worker", [SMALL_HEAP_BYTES], indirect=True)
def test_rows_that_fill_the_memory_leave_nothing_behind_for_the_next_merge(worker: Worker) -> None:
    """Small rows leave too little even to drop their table."""
    plan = MergePlan(sql="SELECT count(*) FROM gathered", names=("note",))
    note = "x" * 3_000
    with pytest.raises(TooLarge, match="too much memory to merge"):
        merge(worker, plan, [[note]] * (SMALL_HEAP_BYTES // len(note)))
    assert merge(worker, plan, [[note]]) == [[2]]
