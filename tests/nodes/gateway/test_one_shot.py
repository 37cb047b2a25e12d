"""Tests which outcomes of its attempts a gateway remembers, and what it reports when no attempt can begin."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from nodes.constants import Constants
from nodes.core.txn.gateway.attempt import Aborted, Committed, Unknown
from nodes.core.txn.messages import RefusalCause, Refused
from nodes.gateway.catalog.committed import Catalog
from nodes.gateway.gateway import Gateway
from nodes.gateway.one_shot import OneShotRequest
from nodes.recorders.activity import RequestCounters
from nodes.recorders.trace import TraceRecorder
from txstore.errors import StoreError
from txstore.protocol import ids
from txstore.protocol.requests import Request, Statement, TxnState

TXN = ids.new_txn_id(1 << 20, 2, 1, 1, "c1", b"cluster 1")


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


@pytest.mark.parametrize(
    ("end", "recorded"),
    [
        (Unknown("no answer by the deadline"), []),  # its commit was requested and may still happen
        (Committed(7, {}, 7), []),  # its commit group has the decision
        (Committed(0, {}, 7), [TxnState.COMMITTED]),
        (Aborted(Refused(TXN, "s1", RefusalCause.ENDED)), [TxnState.ABORTED]),
    ],
    ids=["the commit was asked for", "committed", "changed nothing", "aborted"],
)
def test_only_a_final_outcome_that_no_commit_group_knows_is_kept(end: Any, recorded: list[str]) -> None:
    gateway = new_gateway()
    OneShotRequest(gateway, Request([]), 0, b"", None)._record_outcome(
        gateway.host.trace.begin(TXN, 1, [], [], None), end
    )
    found = [(txn, state) for txn, (state, _) in gateway.attempts.outcomes.items()]
    assert found == [(TXN, state) for state in recorded]


def test_an_exception_before_planning_is_reported_as_internal() -> None:
    """The request's digest cannot be computed for this value. In production, clients.py refuses it earlier."""
    request = Request([Statement("SELECT $1", [{1: 2}])], key="0f1e2d3c-4b5a-4978-8697-a6b5c4d3e2f1")
    responses: list[Any] = []
    new_gateway().submit(request, 0, False, b"", lambda text: None, responses.append)
    (error,) = responses
    assert isinstance(error, StoreError)
    assert error.info.code == "internal"
