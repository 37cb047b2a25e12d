"""Tests how a node manages its helper processes."""

from __future__ import annotations

import asyncio
import os
import socket
from typing import Any

import msgspec
import pytest

from nodes.errors import StoreError
from nodes.helpers.pool import Helpers
from nodes.helpers.tasks import Answer, MergeRows, Ready, Task, replies
from nodes.wire.frames import encode_frame

TASK = Task("", MergeRows([], {}))


class SlowNursery:
    """A nursery whose helpers the test plays, so that it decides when they are ready."""

    def __init__(self) -> None:
        self.born: list[socket.socket] = []

    def fork_helper(self) -> socket.socket:
        ours, theirs = socket.socketpair()
        theirs.settimeout(10.0)
        self.born.append(theirs)
        return ours


def say(helper: socket.socket, words: Any) -> None:
    helper.sendall(encode_frame(replies.encode(words)))


async def until(condition: Any) -> None:
    async with asyncio.timeout(30.0):
        while not condition():
            await asyncio.sleep(0.01)


def test_a_task_that_times_out_before_a_helper_is_ready_never_starts() -> None:
    """A helper cannot be stopped before it has reported its process id, so it would keep working in vain."""

    async def scene() -> None:
        nursery = SlowNursery()
        helpers = Helpers(nursery, asyncio.get_running_loop())  # type: ignore[arg-type]
        ended: list[StoreError | None] = []
        helpers.ask(TASK, msgspec.Raw, 1, 0.05, lambda found, error: ended.append(error))
        await until(lambda: ended)
        assert ended[0] is not None
        assert ended[0].info.outcome == "did_not_happen"
        (helper,) = nursery.born
        helper.setblocking(False)
        with pytest.raises(BlockingIOError):
            helper.recv(1)  # the helper got no task, and its socket is still open

        found: list[Any] = []
        helpers.ask(TASK, msgspec.Raw, 1, 30.0, lambda answer, error: found.append(answer))
        say(helper, Ready(os.getpid()))
        say(helper, Answer())
        await until(lambda: found)
        assert len(nursery.born) == 1, "the slow helper should serve the next task"

    asyncio.run(scene())


def test_a_helper_that_ends_before_it_is_ready_is_replaced() -> None:
    async def scene() -> None:
        nursery = SlowNursery()
        helpers = Helpers(nursery, asyncio.get_running_loop())  # type: ignore[arg-type]
        found: list[Any] = []
        helpers.ask(TASK, msgspec.Raw, 1, 30.0, lambda answer, error: found.append(answer))
        await until(lambda: nursery.born)
        nursery.born[0].close()
        await until(lambda: len(nursery.born) == 2)
        say(nursery.born[1], Ready(os.getpid()))
        say(nursery.born[1], Answer())
        await until(lambda: found)

    asyncio.run(scene())
