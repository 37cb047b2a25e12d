"""Renewing certificates loses no peer, and a connection ends with the validity of its certificate."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from nodes.network import transport
from tests.nodes.network.harness import RunAsync, authenticate, messages, running
from tests.support.certificates import AUTHORITY, OTHER_AUTHORITY, SECRETS, bundle
from txstore.config.authority import Subject
from txstore.protocol.credentials import CredentialRole


@pytest.fixture(autouse=True)
def check_often(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(transport, "CREDENTIAL_CHECK_S", 0.02)


def test_nodes_renew_their_connections_and_lose_nobody(run_async: RunAsync) -> None:
    async def scenario() -> None:
        current = SECRETS[CredentialRole.NODE]
        async with running(3, credential=lambda: bundle(current)) as nodes:
            current = AUTHORITY.issue(Subject(CredentialRole.NODE)).encode()
            for node in nodes:
                await node.until(lambda node=node: min(map(node.up.count, node.up)) >= 2)  # type: ignore[misc]
            for number, node in enumerate(nodes, start=1):
                node.transport.send(number % 3 + 1, messages.encode([number]))
            for number, node in enumerate(nodes, start=1):
                await node.until(lambda node=node, number=number: node.received_from((number + 1) % 3 + 1) != [])
            assert [node.lost for node in nodes] == [[], [], []]

    run_async(scenario)


@pytest.mark.parametrize("number", [0, 2])
def test_a_connection_with_a_retired_authority_is_closed(run_async: RunAsync, number: int) -> None:
    async def scenario() -> None:
        current = SECRETS[CredentialRole.NODE]
        async with running(1, credential=lambda: bundle(current)) as (n1,):
            writer = await authenticate(n1, number)
            current = OTHER_AUTHORITY.issue(Subject(CredentialRole.NODE)).encode()
            await n1.until(lambda: any("no longer trusted" in line for line in n1.log_lines))
            writer.close()

    run_async(scenario)


def test_a_connection_is_closed_when_its_certificate_expires(
    run_async: RunAsync, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario() -> None:
        async with running(1) as (n1,):
            writer = await authenticate(n1)
            monkeypatch.setattr(transport, "time", SimpleNamespace(time=lambda: 1e12))
            await n1.until(lambda: bool(n1.lost_clients))
            assert "has expired" in n1.log_lines[-1]
            writer.close()

    run_async(scenario)
