"""The node's side of its helper processes."""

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
    """Its helpers are played by the test: they begin when it says so."""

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


def test_a_task_whose_time_ended_before_a_helper_was_ready_is_not_begun() -> None:
    """A helper that has not told its process id cannot be stopped: it would work on for nobody."""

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
            helper.recv(1)  # neither a task, nor the end

        found: list[Any] = []
        helpers.ask(TASK, msgspec.Raw, 1, 30.0, lambda answer, error: found.append(answer))
        say(helper, Ready(os.getpid()))
        say(helper, Answer())
        await until(lambda: found)
        assert len(nursery.born) == 1, "the one that was slow to begin serves the next task"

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
