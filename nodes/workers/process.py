"""A helper process runs one task at a time, until the node closes its socket or kills it."""

from __future__ import annotations

import os
import resource
import socket
import struct
from collections import OrderedDict
from pathlib import Path
from typing import Any

import apsw
import msgspec

from nodes.postgres.work import process
from nodes.storage.sqlite.view import StoreView
from nodes.workers.tasks import Answer, Connected, Ready, Task, Upkeep, replies, tasks
from txstore.errors import ReplicaStopped, StoreDamaged, StoreError, TooLarge, Unavailable, fault
from txstore.protocol.frames import MAX_NODE_BYTES, encode_frame

MOST_BYTES = 512 << 20  # limits SQLite's memory, so that a huge statement fails instead of exhausting the machine
MOST_PROCESS_BYTES = 1 << 30  # the same for the whole process
MAX_ANSWER_BYTES = MAX_NODE_BYTES - (64 << 10)  # leaves room for the messages around it
STORES_OPEN = 8

_encode = msgspec.msgpack.Encoder().encode


def serve(channel: socket.socket) -> None:
    apsw.hard_heap_limit(MOST_BYTES)
    resource.setrlimit(resource.RLIMIT_DATA, (MOST_PROCESS_BYTES, MOST_PROCESS_BYTES))
    worker = Worker()

    def send(reply: Ready | Connected | Upkeep | Answer) -> None:
        try:
            channel.sendall(encode_frame(replies.encode(reply)))
        except ConnectionError:
            os._exit(0)  # the node has gone; within a task, an exception would be logged as a bug

    process.on_connected = lambda pid: send(Connected(pid))
    process.on_upkeep = lambda begins: send(Upkeep(begins))
    send(Ready(os.getpid()))
    while (body := _read_frame(channel)) is not None:
        send(worker.answer(body))


class Worker:
    """Keeps a helper's stores open between tasks."""

    def __init__(self) -> None:
        self._views: OrderedDict[str, StoreView] = OrderedDict()

    def answer(self, body: bytes) -> Answer:
        """Runs a task. Every error becomes an answer, so a failing task does not end the helper."""
        try:
            found = _encode(self._carry_out(tasks.decode(body)))
            if len(found) > MAX_ANSWER_BYTES:
                raise TooLarge(f"the statements handle over {MAX_ANSWER_BYTES} bytes together: ask for less at once")
            return Answer(msgspec.Raw(found))
        except StoreError as error:
            return Answer(error=error.info)
        except StoreDamaged as error:
            return Answer(damage=str(error))
        except ReplicaStopped as error:
            words = f"the replica's file could not be read ({error}); nothing happened"
            return Answer(error=Unavailable(words).info)
        except Exception as error:
            return Answer(error=fault(error).info)

    def _carry_out(self, task: Task) -> Any:
        evaluator: Any = self._view(task.path) if task.path else None
        return task.work.run(evaluator)

    def _view(self, path: str) -> StoreView:
        """Returns the view of a store. Closes views of deleted stores first, because they would hold disk space."""
        for each in [each for each in self._views if not os.path.exists(each)]:
            self._views.pop(each).close()
        if path not in self._views:
            self._views[path] = StoreView(Path(path))
            if len(self._views) > STORES_OPEN:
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
