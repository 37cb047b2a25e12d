"""The worker carries out an operator's REST order at most once."""

from __future__ import annotations

from typing import Any

import pytest
from django.contrib.auth.models import Group, User
from kombu.exceptions import OperationalError

from tests.support.fake_api import FakeCluster
from txstore.errors import Forbidden, OutcomeUnknown, Unavailable
from txstore.protocol.requests import Nodes
from txstore.server.models import Operation, Order
from txstore.server.operations import audit, orders
from txstore.server.operations.tasks import carry_out


@pytest.fixture(autouse=True)
def olga() -> User:
    user = User.objects.create_user("olga")
    user.groups.add(Group.objects.get(name="operators"))
    return user


@pytest.fixture
def sent(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Collects the ids of the orders that wait for a worker, and makes each order time out at once."""
    found: list[int] = []
    monkeypatch.setattr(carry_out, "apply_async", lambda args, retry: found.extend(args))
    monkeypatch.setattr(orders, "WAY_S", 0.0)
    return found


def give() -> Any:
    return orders.give(audit.replace_node, [2, 4], "olga", "REST", 0.01)


def test_an_answer_comes_back_as_the_cluster_gave_it(cluster: FakeCluster) -> None:
    assert give() == Nodes({2: 4}, [])
    assert Operation.objects.get().what == "replace-node n2 n4"
    assert not Order.objects.exists()


def test_an_order_that_no_worker_takes_is_withdrawn(cluster: FakeCluster, sent: list[int]) -> None:
    with pytest.raises(Unavailable, match="nothing was done"):
        give()
    orders.carry_out(*sent)  # the worker arrives too late
    assert cluster.asked == []
    assert not Operation.objects.exists()


def test_an_unreachable_broker_counts_as_no_worker(cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(args: list[int], retry: bool) -> None:
        raise OperationalError("the broker does not answer")

    monkeypatch.setattr(carry_out, "apply_async", fail)
    with pytest.raises(Unavailable, match="nothing was done"):
        give()


def test_an_order_that_times_out_while_running_has_an_unknown_outcome(
    cluster: FakeCluster, sent: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    begin = Order.objects.filter
    monkeypatch.setattr(carry_out, "apply_async", lambda args, retry: begin(pk=args[0]).update(state=Order.BEGUN))
    with pytest.raises(OutcomeUnknown, match="began this order"):
        give()


def test_a_duplicate_message_runs_the_order_once(cluster: FakeCluster, sent: list[int]) -> None:
    row = Order.objects.create(what='{"order":"add_node","arguments":[4],"by":"olga","via":"REST","timeout":null}')
    for _ in range(2):
        orders.carry_out(row.pk)
    assert cluster.asked == [("add_node", 4)]


@pytest.mark.parametrize(
    ("by", "order"), [("nobody", "add_node"), ("alice", "add_node"), ("olga", "resolve"), ("olga", "_logged")]
)
def test_the_worker_checks_permissions_itself(cluster: FakeCluster, by: str, order: str) -> None:
    User.objects.create_user("alice")
    row = Order.objects.create(what=f'{{"order":"{order}","arguments":[4],"by":"{by}","via":"REST","timeout":null}}')
    orders.carry_out(row.pk)
    row.refresh_from_db()
    assert row.state == Order.FAILED
    assert "forbidden" in row.answer
    assert cluster.asked == []


def test_a_former_operator_is_refused(cluster: FakeCluster, olga: User) -> None:
    olga.groups.clear()
    with pytest.raises(Forbidden, match="olga may not do this"):
        give()
