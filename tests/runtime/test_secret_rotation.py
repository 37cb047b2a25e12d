"""Rotating secrets loses no peer, and closes the connections that only proved the old secret."""

from __future__ import annotations

import pytest

from nodes.network import transport
from tests.runtime.harness import SECRETS, RunAsync, authenticate, messages, running
from txstore.protocol.credentials import CLIENT, NODE

NEW = {role: b"another " + secret for role, secret in SECRETS.items()}


@pytest.fixture(autouse=True)
def check_often(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(transport, "CREDENTIAL_CHECK_S", 0.02)


def test_nodes_renew_their_connections_and_lose_nobody(run_async: RunAsync) -> None:
    async def scenario() -> None:
        current = SECRETS
        async with running(3, secrets=lambda: current) as nodes:
            current = {role: NEW[role] + b"\n" + SECRETS[role] for role in SECRETS}
            for node in nodes:
                await node.until(lambda node=node: len(node.up) == 4)  # type: ignore[misc]
            current = NEW
            for number, node in enumerate(nodes, start=1):
                node.transport.send(number % 3 + 1, messages.encode([number]))
            for number, node in enumerate(nodes, start=1):
                await node.until(lambda node=node, number=number: node.received_from((number + 1) % 3 + 1) != [])
            assert [node.lost for node in nodes] == [[], [], []]

    run_async(scenario)


@pytest.mark.parametrize("number", [0, 2])
def test_a_connection_with_a_retired_secret_is_closed(run_async: RunAsync, number: int) -> None:
    async def scenario() -> None:
        current = SECRETS
        async with running(1, secrets=lambda: current) as (n1,):
            writer = await authenticate(n1, number)
            role = NODE if number else CLIENT
            current = {**SECRETS, role: NEW[role]}
            await n1.until(lambda: any("its credential has ended" in line for line in n1.log_lines))
            writer.close()

    run_async(scenario)
