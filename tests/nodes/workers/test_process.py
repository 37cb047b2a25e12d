"""Talks to a real worker process, which has its limits on memory, as the node's pool does."""

from __future__ import annotations

import socket
import subprocess
import sys
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import msgspec
import pytest

from nodes.core.engine import Evaluation
from nodes.core.work import Evaluate
from nodes.postgres.worker import WarmUp
from nodes.sql.plan import BoundStatement, MergePlan, PlanKind
from nodes.sql.schema import ShardRows
from nodes.storage.sqlite.engine import SqliteEngine
from nodes.workers.process import MAX_SQLITE_BYTES, _read_frame
from nodes.workers.tasks import MergeRows, TaskResult, WorkerTask, replies, task_frame
from tests.nodes.storage.bank import reads, with_accounts
from tests.support.cluster import ROOT
from tests.support.waiting import TIMEOUT_S
from txstore.protocol.requests import Result

WORKER = "import socket; from nodes.workers.process import serve; serve(socket.socket(fileno=0))"
LARGE_VALUE = bytes(24 << 20)  # The smaller of the caches keeps the parameters of about 25 merges.

RunTask = Callable[[WorkerTask], msgspec.Raw]


def test_a_closed_socket_is_not_reported_as_a_bug_of_the_task() -> None:
    node, channel = socket.socketpair()
    with node, channel:
        worker = subprocess.Popen([sys.executable, "-c", WORKER], cwd=ROOT, stdin=channel, stderr=subprocess.PIPE)
        channel.close()
        assert node.recv(100), "the worker is ready"
        node.shutdown(socket.SHUT_RD)
        node.sendall(task_frame(WorkerTask("", WarmUp())))
        assert (worker.communicate(timeout=TIMEOUT_S)[1], worker.returncode) == (b"", 0)


def query_a_store(run: RunTask, store: Path, sql: str) -> object:
    answer = run(WorkerTask(str(store), Evaluate([reads(sql, LARGE_VALUE)], [])))
    evaluation = msgspec.msgpack.decode(answer, type=Evaluation)
    assert evaluation.error is None
    return evaluation.rows[0].rows


def query_merged_rows(run: RunTask, store: Path, sql: str) -> object:
    plan = MergePlan(sql=sql, names=("unused",), params=[LARGE_VALUE])
    bound = BoundStatement(PlanKind.SELECT, {1: reads(""), 2: reads("")}, plan, (), -1)
    no_rows = msgspec.Raw(msgspec.msgpack.encode([ShardRows([], 0)]))
    answer = run(WorkerTask("", MergeRows([bound], {"s1": no_rows, "s2": no_rows})))
    (result,), _ = msgspec.msgpack.decode(answer, type=tuple[list[Result], object])
    return result.rows


@pytest.mark.parametrize("query", [query_a_store, query_merged_rows])
def test_the_parameters_of_earlier_statements_do_not_use_up_the_memory(
    tmp_path: Path, query: Callable[[RunTask, Path, str], object]
) -> None:
    store = tmp_path / "s1.db"
    node, channel = socket.socketpair()

    def run(task: WorkerTask) -> msgspec.Raw:
        node.sendall(task_frame(task))
        answer: TaskResult = replies.decode(_read_frame(node) or b"")
        assert answer.error is None
        return answer.value

    with (
        closing(with_accounts(SqliteEngine(store), (1, 100))),
        subprocess.Popen([sys.executable, "-c", WORKER], cwd=ROOT, stdin=channel),
        node,
    ):
        channel.close()
        assert _read_frame(node), "the worker is ready"
        for number in range(MAX_SQLITE_BYTES // len(LARGE_VALUE) + 1):
            assert query(run, store, f"SELECT length(?) + {number}") == [[len(LARGE_VALUE) + number]]
