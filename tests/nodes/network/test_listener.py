"""Connections without the secret cannot use up the resources that authenticated peers need."""

from __future__ import annotations

import asyncio
import gc
import resource
import socket
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from pathlib import Path

import pytest

from nodes.network.connection import ConnectionLimits
from nodes.network.listener import RESERVED_FOR_FILES, RESERVED_FOR_NODES, raise_descriptor_limit
from tests.nodes.network.harness import (
    FAST_RETRY,
    RunAsync,
    authenticate,
    must_be_closed,
    must_still_serve,
    open_socket,
    round_trip,
    running,
)
from tests.support.certificates import AUTHORITY
from txstore.client.connection import Unreachable
from txstore.config.authority import Subject
from txstore.protocol.credentials import CredentialRole
from txstore.protocol.handshake import TemporaryRefusal

pytestmark = pytest.mark.slow

LOW_LIMITS = replace(FAST_RETRY, unauthenticated=3, clients=2)


@contextmanager
def descriptors(more: int) -> Iterator[None]:
    """Limits this process to `more` additional file descriptors."""
    before = resource.getrlimit(resource.RLIMIT_NOFILE)
    gc.collect()
    highest = max(int(each.name) for each in Path("/proc/self/fd").iterdir())
    with ExitStack() as stack:
        while (last := stack.enter_context(open("/dev/null")).fileno()) < highest:
            pass  # fills the gaps that earlier tests have left
        resource.setrlimit(resource.RLIMIT_NOFILE, (last + 1 + more, before[1]))
        stack.callback(resource.setrlimit, resource.RLIMIT_NOFILE, before)
        yield


def test_all_clients_may_connect_at_once(run_async: RunAsync) -> None:
    async def scenario() -> None:
        async with running(1) as (n1,):
            writers = await asyncio.gather(*[authenticate(n1) for _ in range(FAST_RETRY.clients)])
            assert n1.transport.clients == FAST_RETRY.clients
            for writer in writers:
                writer.transport.abort()

    raise_descriptor_limit()
    run_async(scenario)


def test_the_oldest_silent_connections_are_closed_and_clients_still_get_in(run_async: RunAsync) -> None:
    async def scenario() -> None:
        async with running(1, limits=LOW_LIMITS) as (n1,):
            silent = [await open_socket(n1) for _ in range(10)]
            for reader, _ in silent[:7]:
                await must_be_closed(reader)
            await must_still_serve(n1)
            assert sum("turned away" in line for line in n1.log_lines) == 1
            for _, writer in silent:
                writer.close()

    run_async(scenario)


def test_a_client_over_the_limit_is_refused_until_another_disconnects(run_async: RunAsync) -> None:
    async def scenario() -> None:
        async with running(1, limits=LOW_LIMITS) as (n1,):
            writers = [await authenticate(n1) for _ in range(2)]
            with pytest.raises(Unreachable, match="n1 has 2 connections of clients"):
                await round_trip(n1, "echo x")
            writers[0].transport.abort()
            await n1.until(lambda: len(n1.lost_clients) == 1)
            await must_still_serve(n1)
            writers[1].transport.abort()

    run_async(scenario)


def test_an_application_leaves_connections_for_others(run_async: RunAsync) -> None:
    async def scenario() -> None:
        async with running(1, limits=LOW_LIMITS) as (n1,):
            secret = AUTHORITY.issue(Subject(CredentialRole.APPLICATION, "shop")).encode()
            writer = await authenticate(n1, secret=secret)
            with pytest.raises(TemporaryRefusal, match="of this application"):
                await authenticate(n1, secret=secret)
            await must_still_serve(n1)
            writer.close()

    run_async(scenario)


def test_silent_connections_never_take_the_descriptors_that_files_need(run_async: RunAsync) -> None:
    async def scenario() -> None:
        async with running(1, limits=ConnectionLimits(unauthenticated=10_000)) as (n1,):
            # Both ends are in this process: each connection takes two descriptors.
            with descriptors(RESERVED_FOR_FILES + 2 * 20):
                silent = [await open_socket(n1) for _ in range(30)]
                await n1.until(lambda: any("turned away" in line for line in n1.log_lines))
                with open("/dev/null") as lowest_free:
                    limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
                    assert lowest_free.fileno() < limit
            for _, writer in silent:
                writer.close()
            await must_still_serve(n1)

    run_async(scenario)


def test_the_last_descriptors_are_for_nodes_and_not_for_clients(run_async: RunAsync) -> None:
    async def scenario() -> None:
        async with running(1) as (n1,):
            with descriptors(RESERVED_FOR_FILES + RESERVED_FOR_NODES - 4):
                with pytest.raises(Unreachable, match="keeps its last file descriptors"):
                    await round_trip(n1, "echo x")
                peer = await authenticate(n1, 2)
            await must_still_serve(n1)
            peer.close()
            await asyncio.sleep(0)

    run_async(scenario)


def test_a_listener_without_descriptors_pauses_and_accepts_again(run_async: RunAsync) -> None:
    async def scenario() -> None:
        async with running(1) as (n1,):
            # The kernel completes this connection before the event loop can accept it.
            with socket.create_connection(("127.0.0.1", n1.transport.port)), descriptors(0):
                await n1.until(lambda: any("turned away" in line for line in n1.log_lines))
            await must_still_serve(n1)

    run_async(scenario)
