"""Tests what a gateway reports when no attempt can begin."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

from nodes.constants import Constants
from nodes.gateway.catalog.committed import Catalog
from nodes.gateway.gateway import Gateway
from nodes.recorders.activity import RequestCounters
from nodes.recorders.trace import TraceRecorder
from txstore.errors import StoreError
from txstore.protocol.requests import Request, Statement


def new_gateway() -> Gateway:
    node: Any = SimpleNamespace(
        node=1,
        now=0,
        boot=1,
        clock_ms=int,
        constants=Constants(),
        env=SimpleNamespace(clock_us=int),
        counts=RequestCounters(),
        trace=TraceRecorder(1, lambda: 0, str),
    )
    return Gateway(node, Catalog())


def test_an_exception_before_planning_is_reported_as_internal() -> None:
    """The request's digest cannot be computed for this value. In production, clients.py refuses it earlier."""
    request = Request([Statement("SELECT $1", [{1: 2}])], key="0f1e2d3c-4b5a-4978-8697-a6b5c4d3e2f1")
    responses: list[Any] = []
    new_gateway().submit(request, 0, False, b"", lambda text: None, responses.append)
    (error,) = responses
    assert isinstance(error, StoreError)
    assert error.info.code == "internal"
