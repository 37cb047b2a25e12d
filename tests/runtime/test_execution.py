"""What a gateway keeps of how an attempt of its own ended, and what it tells when none can begin."""

from __future__ import annotations

from collections import Counter
from functools import partial
from types import SimpleNamespace
from typing import Any

import pytest

from nodes import ids
from nodes.core.txn.attempt import Aborted, Committed, Unknown
from nodes.core.txn.messages import ENDED, Refused
from nodes.errors import StoreError
from nodes.gateway.gateway import Gateway
from nodes.gateway.one_shot import Execution
from nodes.requests import ABORTED, COMMITTED, Request, Statement

TXN = ids.mint(1 << 20, 2, 1, 1, "c1", b"cluster 1")


@pytest.mark.parametrize(
    ("end", "kept"),
    [
        (Unknown("no answer by the deadline"), []),  # its commit was asked for, and may come yet
        (Committed(7, {}, 7), []),  # its home has the decision
        (Committed(0, {}, 7), [COMMITTED]),
        (Aborted(Refused(TXN, "s1", ENDED)), [ABORTED]),
    ],
    ids=["the commit was asked for", "committed", "changed nothing", "aborted"],
)
def test_only_an_end_that_nothing_can_change_and_no_home_knows_is_kept(end: Any, kept: list[str]) -> None:
    found: list[tuple[bytes, str]] = []
    surroundings = SimpleNamespace(
        counts=SimpleNamespace(add=lambda what: None, abort=lambda cause: None, finished=lambda *args: None),
        world=SimpleNamespace(clock_us=lambda: 0),
        trace=SimpleNamespace(end=lambda *args, **kwargs: None),
    )
    gateway: Any = SimpleNamespace(
        surroundings=surroundings,
        catalog=SimpleNamespace(table_of=lambda table: None),
        note_end=lambda txn, state, why: found.append((txn, state)),
    )
    execution = Execution(gateway, Request([]), 0, 100, False, b"", lambda text: None, lambda end: None)
    execution._txn, execution._record = TXN, SimpleNamespace()  # type: ignore[assignment]
    execution._keep(end)
    assert found == [(TXN, state) for state in kept]


def test_a_fault_that_a_request_meets_before_it_is_planned_is_told() -> None:
    """Here a value that its digest cannot be made of; clients.py lets none through."""
    gateway: Any = SimpleNamespace(surroundings=SimpleNamespace(now=0), _live=Counter())
    gateway._end = partial(Gateway._end, gateway)
    request = Request([Statement("SELECT $1", [{1: 2}])], key="0f1e2d3c-4b5a-4978-8697-a6b5c4d3e2f1")
    told: list[Any] = []
    Gateway.submit(gateway, request, 0, False, b"", lambda text: None, told.append)
    (error,) = told
    assert isinstance(error, StoreError)
    assert error.info.code == "internal"
