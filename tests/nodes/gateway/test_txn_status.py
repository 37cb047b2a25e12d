"""Tests what a gateway adds to the commit group's answer about a status, and that it never waits for a disconnected
node."""

from __future__ import annotations

from collections.abc import Container
from typing import Any

import pytest

from nodes.core.txn.messages import TxnStatusResponse
from nodes.gateway.dispatch.forwarding import MAX_RESPONSES, RESEND_TICKS, Forwarder
from nodes.gateway.dispatch.rpc import GATEWAY_SHARE, GATEWAY_TICKS, RpcClient
from nodes.messages import ForwardRequest, ForwardResponse, GatewayStatusResponse
from txstore.errors import OutcomeUnknown, StoreError, TxnOutcome, Unavailable
from txstore.protocol import ids
from txstore.protocol.messages import TxnOp, TxnRequest
from txstore.protocol.requests import TxnState, TxnStatus

CLUSTER = b"cluster 1"
TXN = ids.new_txn_id(1 << 20, 2, 1, 1, "c1", CLUSTER)
TEXT = ids.to_text(TXN)


class FakeHost:
    """A fake n1 for RPCs and forwarded requests. `sent` holds its messages to other gateways."""

    node = 1
    boot = 1
    now = 0
    shards = 6
    coordinators = 3
    cluster_id = CLUSTER

    def __init__(self) -> None:
        self.connected = {1, 2, 3}
        self.sent: list[tuple[int, Any]] = []
        self.to_leaders: list[Any] = []

    def send(self, node: int, target: str, message: Any) -> None:
        self.sent.append((node, message))

    def is_overdue(self, begun_at: int, deadline: int, shards: Container[str] | None = None) -> bool:
        return self.now >= deadline

    def to_leader(self, group: str, message: Any) -> int:
        self.to_leaders.append(message)
        return 3

    def leader_of(self, group: str) -> int:
        return 3

    def is_connected(self, node: int) -> bool:
        return node in self.connected


class LookupHarness:
    """One lookup of the status of TXN. `responses` collects the answers."""

    def __init__(self, fence: bool = False, timeout_ms: int = 10_000) -> None:
        self.host = FakeHost()
        numbers = iter(range(1, 100))
        self.rpc = RpcClient(self.host, None, lambda: next(numbers), None)  # type: ignore[arg-type]
        self.responses: list[TxnStatus | StoreError] = []
        self.rpc.txn_status(TEXT, fence, timeout_ms, self.responses.append)

    def commit_group_responds(self, state: str, commit_ts: int = 0) -> None:
        assert self.host.to_leaders, "the commit group was not asked"
        number = self.host.to_leaders[-1].request_id
        self.rpc.receive(3, TxnStatusResponse(number, TXN, state, commit_ts, "", known_since=7))

    def gateway_responds(self, state: str, reason: str, fenced: bool = False) -> None:
        ((node, message),) = self.host.sent
        assert (node, message.txn, message.fenced) == (2, TXN, fenced)
        self.rpc.receive(2, GatewayStatusResponse(message.request_id, state, reason))

    @property
    def states(self) -> list[str]:
        """Returns the states of the reported statuses."""
        return [each.state for each in self.responses if isinstance(each, TxnStatus)]

    def wait(self, ticks: int) -> None:
        for _ in range(ticks):
            self.host.now += 1
            self.rpc.tick()


@pytest.mark.parametrize(
    ("state", "outcome"),
    [
        (TxnState.ACTIVE, TxnOutcome.UNKNOWN),
        (TxnState.ABORTED, TxnOutcome.DID_NOT_HAPPEN),
        (TxnState.UNDECIDED, TxnOutcome.UNKNOWN),
        (TxnState.COMMITTED, TxnOutcome.HAPPENED),
    ],
)
def test_the_originating_gateway_is_asked_if_the_commit_group_has_no_decision(state: str, outcome: str) -> None:
    lookup = LookupHarness()
    lookup.commit_group_responds(TxnState.UNDECIDED)
    assert lookup.responses == []
    lookup.gateway_responds(state, "in words")
    assert lookup.responses == [TxnStatus(TEXT, state, outcome, 0, "in words", known_since=7)]


@pytest.mark.parametrize("state", [TxnState.COMMITTED, TxnState.ABORTED, TxnState.ACTIVE, "expired"])
def test_a_status_that_the_commit_group_knows_needs_no_gateway(state: str) -> None:
    lookup = LookupHarness()
    lookup.commit_group_responds(state, 5)
    assert lookup.states == [state]
    assert lookup.host.sent == []


@pytest.mark.parametrize(("is_connected", "ticks"), [(False, 1), (True, GATEWAY_TICKS)])
def test_a_lookup_gives_up_on_an_unreachable_gateway(is_connected: bool, ticks: int) -> None:
    lookup = LookupHarness()
    lookup.commit_group_responds(TxnState.UNDECIDED)
    if not is_connected:
        lookup.host.connected.remove(2)
    lookup.wait(ticks - 1)
    assert lookup.responses == []
    lookup.wait(1)
    (status,) = lookup.responses
    assert isinstance(status, TxnStatus)
    assert status.state == TxnState.UNDECIDED
    assert "n2, which issued the id" in status.reason
    assert "fence it" in status.reason


@pytest.mark.parametrize("state", [TxnState.ACTIVE, TxnState.ABORTED, TxnState.UNDECIDED])
def test_a_fence_goes_to_the_originating_gateway_and_then_to_the_commit_group(state: str) -> None:
    lookup = LookupHarness(fence=True)
    assert lookup.host.to_leaders == []
    lookup.gateway_responds(state, "", fenced=True)
    (request,) = lookup.host.to_leaders
    assert request.fence
    assert lookup.states == []
    lookup.commit_group_responds(TxnState.ABORTED)
    assert lookup.states == [TxnState.ABORTED]
    lookup.wait(100)
    assert (len(lookup.host.sent), len(lookup.host.to_leaders)) == (1, 1)


@pytest.mark.parametrize(
    ("at_commit_group", "expected"), [(TxnState.UNDECIDED, TxnState.COMMITTED), (TxnState.ABORTED, TxnState.ABORTED)]
)
def test_a_fence_does_not_abort_a_committed_read_only_transaction(at_commit_group: str, expected: str) -> None:
    """The exception is a transaction that was fenced earlier, while its gateway was unreachable."""
    lookup = LookupHarness(fence=True)
    lookup.gateway_responds(TxnState.COMMITTED, "it only read", fenced=True)
    (request,) = lookup.host.to_leaders
    assert not request.fence
    lookup.commit_group_responds(at_commit_group)
    assert lookup.states == [expected]


@pytest.mark.parametrize(("is_connected", "ticks"), [(False, 1), (True, GATEWAY_TICKS)])
def test_a_fence_proceeds_if_the_gateway_does_not_answer(is_connected: bool, ticks: int) -> None:
    lookup = LookupHarness(fence=True)
    if not is_connected:
        lookup.host.connected.remove(2)
    lookup.wait(ticks - 1)
    assert lookup.host.to_leaders == []
    lookup.wait(1)
    (request,) = lookup.host.to_leaders
    assert request.fence
    lookup.commit_group_responds(TxnState.ABORTED)
    assert lookup.states == [TxnState.ABORTED]


def test_a_fence_that_has_little_time_spends_it_on_the_commit_group() -> None:
    lookup = LookupHarness(fence=True, timeout_ms=1_000)
    lookup.wait(int(20 * GATEWAY_SHARE))
    assert len(lookup.host.to_leaders) == 1


# -- requests in a transaction that another node holds


def forwarder(host: FakeHost) -> Forwarder:
    def on_request(message: TxnRequest, callback: Any) -> None:
        raise AssertionError("nothing is asked of this node")

    return Forwarder(host, on_request)  # type: ignore[arg-type]


@pytest.mark.parametrize("op", [TxnOp.RUN, TxnOp.COMMIT])
def test_a_request_for_a_disconnected_holder_is_refused_at_once(op: int) -> None:
    host = FakeHost()
    responses = []
    host.connected.remove(2)
    forwarder(host).forward(2, TxnRequest(0, TEXT, op, timeout_ms=60_000), responses.append)
    (error,) = responses
    assert isinstance(error, Unavailable)
    assert (error.info.outcome, error.info.retryable, error.info.transaction) == (TxnOutcome.DID_NOT_HAPPEN, True, TEXT)
    assert "n2, which holds the transaction, is not connected to n1" in str(error)
    assert host.sent == []


@pytest.mark.parametrize(("op", "kind"), [(TxnOp.RUN, Unavailable), (TxnOp.COMMIT, OutcomeUnknown)])
def test_a_forwarded_request_fails_soon_after_the_holder_disconnects(op: int, kind: type[StoreError]) -> None:
    host = FakeHost()
    responses = []
    proxy = forwarder(host)
    proxy.forward(2, TxnRequest(0, TEXT, op, timeout_ms=60_000), responses.append)
    host.connected.remove(2)
    for _ in range(RESEND_TICKS):
        assert responses == []
        host.now += 1
        proxy.tick()
    (error,) = responses
    assert isinstance(error, kind)
    assert (error.info.retryable, error.info.transaction) == (False, TEXT)
    assert "not connected to n1 any more" in str(error)


def test_a_forwarded_request_survives_a_quick_reconnect() -> None:
    host = FakeHost()
    responses = []
    proxy = forwarder(host)
    proxy.forward(2, TxnRequest(0, TEXT, TxnOp.RUN, timeout_ms=60_000), responses.append)
    host.connected.remove(2)
    for ticks in range(RESEND_TICKS):
        host.connected |= {2} if ticks == RESEND_TICKS - 2 else set()
        host.now += 1
        proxy.tick()
    (_, first), (_, again) = host.sent
    assert isinstance(first, ForwardRequest)
    assert first == again
    proxy.on_response(ForwardResponse(first.request_id))
    assert responses == [[]]


def test_an_unanswered_request_names_the_key_as_its_user_wrote_it() -> None:
    """Fencing the stored digest instead would report "aborted" for a key that may still commit."""
    lookup = LookupHarness()
    key = "0f1e2d3c-4b5a-4978-8697-a6b5c4d3e2f1"
    errors: list[Any] = []
    lookup.rpc.txn_status(key, True, 50, errors.append, user=7)
    lookup.host.now = 1
    lookup.rpc.tick()
    assert [error.info.transaction for error in errors] == [key]


def test_a_slow_call_runs_once_however_many_others_end_meanwhile() -> None:
    host = FakeHost()
    callbacks: list[Any] = []
    holder = Forwarder(host, lambda message, callback: callbacks.append(callback))  # type: ignore[arg-type]
    slow, *others = (ForwardRequest(number, 2, TxnRequest(0, TEXT, TxnOp.RUN)) for number in range(MAX_RESPONSES + 2))
    holder.on_request(slow)
    for other in others:
        holder.on_request(other)
        callbacks.pop()([])
    holder.on_request(slow)
    (answer_slow,) = callbacks
    answer_slow([])
    holder.on_request(slow)
    assert callbacks == [answer_slow]
    assert [response.request_id for _, response in host.sent[-2:]] == [0, 0]
