"""A worker process runs one task at a time, until the node closes its socket or kills it.

This is the code inside the worker: fork_server.py calls `serve` in each new child. tasks.py defines the messages, and
pool.py is the other end of the socket.
"""

from __future__ import annotations

import gc
import os
import resource
import select
import socket
import struct
from collections import OrderedDict
from pathlib import Path
from typing import Any

import apsw
import msgspec

from nodes.postgres.routines.code import EvaluateCode
from nodes.postgres.worker import process
from nodes.resources import GcTrigger
from nodes.sql.values.functions import close_scratch_connection
from nodes.storage.sqlite.view import StoreView
from nodes.workers.kept_plans import ReceivedPlans
from nodes.workers.tasks import (
    BackendConnected,
    BrokenEntries,
    Maintenance,
    TaskResult,
    WorkerReady,
    WorkerTask,
    replies,
    tasks,
)
from txstore.errors import ReplicaStopped, StoreDamaged, StoreError, TooLarge, Unavailable, internal_error
from txstore.protocol.frames import MAX_NODE_BYTES, encode_frame

MAX_SQLITE_BYTES = 512 << 20  # limits SQLite's memory, so that a huge statement fails instead of exhausting the machine
MAX_PROCESS_BYTES = 1 << 30  # the same for the whole process
MAX_RESULT_BYTES = MAX_NODE_BYTES - (64 << 10)  # leaves room in a frame for the messages around the result
MAX_KEPT_SQLITE_BYTES = 128 << 20  # between tasks; reading the largest row takes about 300 MiB
RELEASE_INTERVAL_BYTES = 16 << 20  # of tasks; see `TaskRunner.close_bloated_connections`
MAX_OPEN_STORES = 8
KEEP_ROWS_S = 0.5  # how long an idle worker keeps the rows of a run of code for the next one
GC_THRESHOLD = 50_000  # a task makes several objects for each row, and they form no cycles

_encode = msgspec.msgpack.Encoder().encode


def serve(channel: socket.socket) -> None:
    """Limits the process's memory, reports its pid, and answers tasks until the node closes `channel`."""
    apsw.hard_heap_limit(MAX_SQLITE_BYTES)
    resource.setrlimit(resource.RLIMIT_DATA, (MAX_PROCESS_BYTES, MAX_PROCESS_BYTES))
    gc.set_threshold(GC_THRESHOLD)
    runner = TaskRunner()

    def send(reply: WorkerReady | BackendConnected | Maintenance | BrokenEntries | TaskResult) -> None:
        try:
            channel.sendall(encode_frame(replies.encode(reply)))
        except ConnectionError:
            os._exit(0)  # the node has gone; within a task, an exception would be logged as a bug

    # The pool learns of these events in the embedded PostgreSQL while a task runs.
    process.on_connected = lambda pid, idle: send(BackendConnected(pid, idle))
    process.on_maintenance = lambda begins: send(Maintenance(begins))
    process.on_broken = lambda entries: send(BrokenEntries(entries))
    process.tidies_after_answer = True
    send(WorkerReady(os.getpid()))
    garbage = GcTrigger()  # planning leaves reference cycles that are large, but too few to reach GC_THRESHOLD
    while (body := _read_frame(channel)) is not None:
        send(runner.run(body))
        process.tidy_up()
        runner.close_deleted_stores()
        runner.close_bloated_connections(len(body))
        garbage.poll()
        if process.kept_rows is not None and not select.select([channel], [], [], KEEP_ROWS_S)[0]:
            process.release_rows()


class TaskRunner:
    """Runs a worker's tasks, and keeps the stores of shards open between them."""

    def __init__(self) -> None:
        self._views: OrderedDict[str, StoreView] = OrderedDict()  # by path, least recently used first
        self._task_bytes = 0  # since SQLite's connections were last closed
        self._plans = ReceivedPlans()

    def run(self, body: bytes) -> TaskResult:
        """Runs an encoded WorkerTask. Every error becomes an answer, so a failing task does not end the worker."""
        result = self._answer(body)
        if result.has_failed:
            self._plans.clear()
        return result

    def _answer(self, body: bytes) -> TaskResult:
        try:
            value = _encode(self._execute(tasks.decode(body)))
            if len(value) > MAX_RESULT_BYTES:
                raise TooLarge(f"the statements handle over {MAX_RESULT_BYTES} bytes together: ask for less at once")
            return TaskResult(msgspec.Raw(value))
        except StoreError as error:
            return TaskResult(error=error.info)
        except StoreDamaged as error:
            return TaskResult(damage=str(error))
        except ReplicaStopped as error:
            message = f"the replica's file could not be read ({error}); nothing happened"
            return TaskResult(error=Unavailable(message).info)
        except Exception as error:
            return TaskResult(error=internal_error(error).info)

    def close_bloated_connections(self, task_bytes: int) -> None:
        """Closes all SQLite connections if they keep too much memory. Call it after each task, with its encoded size.

        A statement keeps a copy of its parameters while it is in apsw's cache, which cannot be emptied. So large values
        would use up MAX_SQLITE_BYTES, and later tasks would fail. The schemas of many tables take much memory too, but
        must not be parsed again for each task. So it waits until the tasks have brought RELEASE_INTERVAL_BYTES.
        """
        self._task_bytes += task_bytes
        if self._task_bytes < RELEASE_INTERVAL_BYTES or apsw.memory_used() <= MAX_KEPT_SQLITE_BYTES:
            return
        self._task_bytes = 0
        for view in self._views.values():
            view.close()
        self._views.clear()
        close_scratch_connection()

    def close_deleted_stores(self) -> None:
        """Closes the views that would only hold disk space."""
        for deleted in [path for path in self._views if not os.path.exists(path)]:
            self._views.pop(deleted).close()

    def _execute(self, task: WorkerTask) -> Any:
        self._plans.complete(task)
        if process.kept_rows is not None and not isinstance(task.work, EvaluateCode):
            process.release_rows()  # a stream of other tasks would keep their transaction open
        evaluator: Any = self._view(task.path) if task.path else None
        return task.work.run(evaluator)

    def _view(self, path: str) -> StoreView:
        if path not in self._views:
            self._views[path] = StoreView(Path(path))
            if len(self._views) > MAX_OPEN_STORES:
                self._views.popitem(last=False)[1].close()
        self._views.move_to_end(path)
        return self._views[path]


def _read_frame(channel: socket.socket) -> bytes | None:
    """Returns the next frame's body, or None if the node has closed the socket."""
    head = channel.recv(4, socket.MSG_WAITALL)
    if len(head) < 4:
        return None
    (length,) = struct.unpack(">I", head)
    body = channel.recv(length, socket.MSG_WAITALL)
    return body if len(body) == length else None
