"""However the nodes misbehave, a call ends within its timeout and reports the true outcome. Time is virtual."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import fields
from typing import Any
from unittest import mock

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.support.certificates import SECRET, bundle
from tests.support.tiers import examples
from tests.txstore.client.fake_node import txn_id
from tests.txstore.client.virtual import (
    CALLS,
    DIALS,
    HANDSHAKES,
    LOOKUPS,
    ClusterModel,
    FaultPlan,
    PlainSession,
    VirtualEnvironment,
)
from txstore.client.base import BaseCluster
from txstore.client.pool import ConnectionPool, PoolLimits
from txstore.client.threads import run
from txstore.errors import StoreError, TxnOutcome
from txstore.protocol.requests import Request, Statement

WRITE = [Statement("UPDATE a SET b = 1", [], 1)]
KEY = "0f1e2d3c-4b5a-4978-8697-a6b5c4d3e2f1"
READ = [Statement("SELECT 1")]

plans = st.builds(
    FaultPlan,
    dial=st.sampled_from((*["healthy"] * 4, *DIALS)),
    handshake=st.sampled_from((*["healthy"] * 8, *HANDSHAKES)),
    call=st.sampled_from(CALLS),
    txn_status=st.sampled_from(("healthy", *LOOKUPS)),
    delay=st.sampled_from((0.0, 0.0, 0.001, 0.2, 1.1, 30.0)),
    commits=st.booleans(),
)
cluster_plans = st.lists(st.lists(plans, min_size=1, max_size=3), min_size=1, max_size=3)
timeouts = st.sampled_from((0.001, 0.05, 0.4, 1.0, 5.0, 10.0))


@pytest.fixture(scope="module", autouse=True)
def without_tls() -> Iterator[None]:
    with mock.patch.multiple("txstore.client.connection", TlsSession=PlainSession, RECORD_OVERHEAD_BYTES=0):
        yield


class Scenario:
    """A client of virtual nodes."""

    def __init__(self, node_plans: list[list[FaultPlan]], timeout: float) -> None:
        self.model = ClusterModel()
        self.timeout = timeout
        self.env = VirtualEnvironment(self.model, dict(enumerate([list(plans) for plans in node_plans], 1)))
        addresses = [("n", node) for node in self.env.plans]
        self.calls = BaseCluster(ConnectionPool(addresses, lambda: bundle(SECRET), self.env, PoolLimits()), timeout)

    def timed_call(self, call: Any) -> Any:
        """Returns the call's result or its StoreError, and asserts that it ended within the timeout."""
        started = self.model.now
        try:
            return run(call)
        except StoreError as error:
            return error
        finally:
            assert self.model.now - started <= self.timeout + 1e-6

    def submit(self, statements: list[Statement], key: str = "") -> Any:
        return self.timed_call(self.calls.submit(Request(statements, round(self.timeout * 1000), key=key)))

    def all_released(self) -> bool:
        """Returns whether every connection permit was released."""
        return not any(self.calls._pool._slots._in_use.values())


@settings(max_examples=examples(1_000), deadline=None)
@given(cluster_plans, timeouts, st.sampled_from(("", KEY)))
def test_a_write_ends_in_time_and_reports_its_true_outcome(
    node_plans: list[list[FaultPlan]], timeout: float, key: str
) -> None:
    scenario = Scenario(node_plans, timeout)
    outcome = scenario.submit(WRITE, key)
    committed = scenario.model.committed()
    assert len(committed) <= 1, "the write committed twice"
    if not isinstance(outcome, StoreError):
        assert committed == [outcome.id]
    elif outcome.info.outcome == TxnOutcome.DID_NOT_HAPPEN:
        assert committed == []
    elif outcome.info.outcome == TxnOutcome.HAPPENED:
        assert committed == [outcome.info.transaction]
    else:
        assert outcome.info.outcome == TxnOutcome.UNKNOWN
    assert scenario.all_released()


@settings(max_examples=examples(300), deadline=None)
@given(cluster_plans, timeouts)
def test_a_read_ends_in_time_and_is_never_unknown(node_plans: list[list[FaultPlan]], timeout: float) -> None:
    scenario = Scenario(node_plans, timeout)
    outcome = scenario.submit(READ)
    assert not isinstance(outcome, StoreError) or outcome.info.outcome == TxnOutcome.DID_NOT_HAPPEN
    assert scenario.all_released()


@settings(max_examples=examples(300), deadline=None)
@given(cluster_plans, timeouts, st.booleans())
def test_lookup_fence_and_status_end_in_time(node_plans: list[list[FaultPlan]], timeout: float, fence: bool) -> None:
    scenario = Scenario(node_plans, timeout)
    scenario.timed_call(scenario.calls.fence(txn_id(1)) if fence else scenario.calls.txn_status(txn_id(1)))
    scenario.timed_call(scenario.calls.status())
    assert scenario.all_released()


@settings(max_examples=examples(1_000), deadline=None)
@given(st.lists(st.lists(plans, min_size=1, max_size=3), min_size=2, max_size=2))
def test_one_healthy_node_suffices_for_a_read_unless_another_keeps_it_waiting(
    node_plans: list[list[FaultPlan]],
) -> None:
    """The client assumes that a node is still working as long as it keeps sending."""
    keeps_waiting = ("trickles", "strays", "named, trickles", "named, strays")
    for plan in (plan for plans in node_plans for plan in plans):
        plan.handshake = "hangs" if plan.handshake in keeps_waiting else plan.handshake
        plan.call = "silent" if plan.call in keeps_waiting else plan.call
    scenario = Scenario([*node_plans, [FaultPlan()]], 10.0)
    assert not isinstance(scenario.submit(READ), StoreError)


@pytest.mark.parametrize(("call", "longest_s"), [("named, silent", 2.5), ("takes nothing", 5.0), ("silent", 0.0)])
def test_a_stopped_node_is_abandoned_long_before_the_timeout(call: str, longest_s: float) -> None:
    """A named transaction is fenced and retried on another node. A query is simply retried there."""
    scenario = Scenario([[FaultPlan()], [FaultPlan(call=call, commits=False)]], 10.0)
    if longest_s:
        assert scenario.submit(WRITE).state == "committed"
        assert scenario.model.now - 100.0 < longest_s
    scenario = Scenario([[FaultPlan()], [FaultPlan(call=call)]], 10.0)
    assert scenario.submit(READ).state == "committed"
    assert scenario.model.now - 100.0 < 5.0


@pytest.mark.parametrize("step", [field.name for field in fields(FaultPlan) if field.type == "str"])
def test_the_client_survives_every_recoverable_fault(step: str) -> None:
    """A write succeeds with one healthy and one faulty node.

    Without a key, the outcome is unknown only where no client could know it. With a key, the write fails only if the
    faulty node keeps sending and so seems to be working.
    """
    for behavior in {"dial": DIALS, "handshake": HANDSHAKES, "call": CALLS, "txn_status": LOOKUPS}[step]:
        broken = FaultPlan(**{step: behavior})  # type: ignore[arg-type]
        scenario = Scenario([[FaultPlan()], [broken]], 10.0)  # the client tries the second node first
        outcome = scenario.submit(WRITE)
        with_key = Scenario([[FaultPlan()], [broken]], 10.0).submit(WRITE, KEY)
        assert isinstance(with_key, StoreError) == ((step, behavior) == ("call", "strays")), (behavior, with_key)
        is_ambiguous = step == "call" and (
            behavior.startswith(("silent", "resets", "closes, begins", "half name", "garbage", "strays"))
            and "named" not in behavior
        )
        assert isinstance(outcome, StoreError) == is_ambiguous, (behavior, outcome)
        if is_ambiguous:
            assert outcome.info.outcome == TxnOutcome.UNKNOWN
