"""Runs async tests on asyncio's default loop and on uvloop."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

import pytest
import uvloop

from tests.nodes.network.harness import RunAsync
from tests.support.waiting import TIMEOUT_S


@pytest.fixture(params=[asyncio.new_event_loop, uvloop.new_event_loop], ids=["asyncio", "uvloop"])
def run_async(request: pytest.FixtureRequest) -> RunAsync:
    """Runs a scenario on each kind of loop. An error that reaches the loop's exception handler also fails the test."""

    def run(scenario: Callable[[], Coroutine[Any, Any, None]]) -> None:
        unhandled: list[dict[str, Any]] = []
        with asyncio.Runner(loop_factory=request.param) as runner:
            runner.get_loop().set_exception_handler(lambda _, context: unhandled.append(context))
            runner.run(asyncio.wait_for(scenario(), 2 * TIMEOUT_S))
        assert unhandled == []

    return run
