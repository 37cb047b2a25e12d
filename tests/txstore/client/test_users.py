"""A client that acts on behalf of a user puts that user's number into every request."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from tests.txstore.client.fake_node import FakeNode, txn_id
from txstore.errors import BadRequest
from txstore.protocol import ids
from txstore.protocol.messages import BeginRequest, ExecuteRequest, StatusRequest, TxnLookupRequest, TxnRequest

MakeNode = Callable[..., FakeNode]
MakeClient = Callable[..., Any]
RunScenario = Callable[..., Any]


def users(node: FakeNode) -> list[tuple[type, int]]:
    return [(type(message), message.user) for message in node.received]


def test_requests_on_behalf_of_a_user_carry_the_user_number(node: MakeNode, client: MakeClient) -> None:
    n1 = node(1)
    program = client(n1)
    user = program.on_behalf_of(7)
    user.execute("UPDATE")
    user.txn_status(txn_id(4))
    user.status()
    program.execute("UPDATE")
    assert users(n1) == [(ExecuteRequest, 7), (TxnLookupRequest, 7), (StatusRequest, 7), (ExecuteRequest, 0)]
    assert n1.connections == 1


def test_interactive_requests_carry_the_user_number(node: MakeNode, run_scenario: RunScenario) -> None:
    n1 = node(1)

    async def scenario(cluster: Any) -> None:
        async with cluster.on_behalf_of(7).transaction() as txn:
            await txn.execute("UPDATE")

    run_scenario([n1], scenario)
    assert users(n1) == [(BeginRequest, 7), (TxnRequest, 7), (TxnRequest, 7)]


@pytest.mark.parametrize("number", [-1, ids.MAX_USER + 1])
def test_a_user_number_that_does_not_fit_into_an_id_is_refused(node: MakeNode, client: MakeClient, number: int) -> None:
    with pytest.raises(BadRequest, match="a user is a number from 0 to 16777215"):
        client(node(1)).on_behalf_of(number)
