"""Tests requests to cancel at moments that a real client cannot choose."""

from __future__ import annotations

import asyncio
from functools import partial
from types import SimpleNamespace

import pytest

from tests.support.waiting import TIMEOUT_MS
from txstore.errors import StoreError
from txstore.server.pgwire.store.interrupts import Interrupts


def test_a_cancel_that_arrives_with_an_answer_stops_the_next_request_of_the_statement() -> None:
    async def statement() -> None:
        interrupts = Interrupts(lambda: None, SimpleNamespace(request_timeout_ms=TIMEOUT_MS))

        async def answered_and_cancelled() -> str:
            interrupts.interrupt()
            return "answer"

        assert await interrupts.interruptible(answered_and_cancelled) == "answer"
        with pytest.raises(StoreError) as caught:
            await interrupts.interruptible(partial(asyncio.sleep, 0))
        assert caught.value.info.sqlstate == "57014"
        await interrupts.interruptible(partial(asyncio.sleep, 0))

    asyncio.run(statement())
