"""A client that acts on behalf of a user puts that user's number into every request."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from tests.client.fake_node import FakeNode, txn_id
from txstore.errors import BadRequest
from txstore.protocol import ids
from txstore.protocol.messages import AskFate, AskStatus, Begin, Call, Within

MakeNode = Callable[..., FakeNode]
MakeClient = Callable[..., Any]
Play = Callable[..., Any]


def users(node: FakeNode) -> list[tuple[type, int]]:
    return [(type(message), message.user) for message in node.received]


def test_requests_on_behalf_of_a_user_carry_the_user_number(node: MakeNode, client: MakeClient) -> None:
    n1 = node(1)
    program = client(n1)
    user = program.on_behalf_of(7)
    user.execute("UPDATE")
    user.fate(txn_id(4))
    user.status()
    program.execute("UPDATE")
    assert users(n1) == [(Call, 7), (AskFate, 7), (AskStatus, 7), (Call, 0)]
    assert n1.connections == 1


def test_interactive_requests_carry_the_user_number(node: MakeNode, play: Play) -> None:
    n1 = node(1)

    async def scene(cluster: Any) -> None:
        async with cluster.on_behalf_of(7).transaction() as txn:
            await txn.execute("UPDATE")

    play([n1], scene)
    assert users(n1) == [(Begin, 7), (Within, 7), (Within, 7)]


@pytest.mark.parametrize("number", [-1, ids.MAX_USER + 1])
def test_a_user_number_that_does_not_fit_into_an_id_is_refused(node: MakeNode, client: MakeClient, number: int) -> None:
    with pytest.raises(BadRequest, match="a user is a number from 0 to 16777215"):
        client(node(1)).on_behalf_of(number)
