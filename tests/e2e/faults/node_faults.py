"""Kills nodes with kill -9, or stops them for ten seconds with SIGSTOP.

The targets take turns: a random node, the leader of `c1`, the leader of a shard in a running transfer, and all nodes.
Just before SIGCONT, a read is sent over a connection that was opened before the stop. It is the first request that the
node sees while its view of the cluster is still outdated.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from random import Random
from typing import NamedTuple

import msgspec

from tests.e2e.faults.clients import StaleReadCheck
from tests.e2e.faults.shared_state import SharedState
from tests.support import bank
from tests.support.cluster import LocalCluster
from txstore.client.connection import Connection
from txstore.client.threads import BlockingEnvironment, run
from txstore.errors import StoreError
from txstore.protocol.credentials import load_credential
from txstore.protocol.messages import ExecuteRequest, ExecuteResponse, ToClient
from txstore.protocol.requests import Reply

KILL = "kill -9"
STOP = "stop 10 s"
RANDOM = "random node"
ORACLE = "c1's leader"
TWO_PHASE = "2PC leader"
ALL = "all nodes"
STOP_S = 10.0


class Fault(NamedTuple):
    action: str
    target: str

    def __str__(self) -> str:
        return f"{self.action}, {self.target}"


# The first three differ the most, because short runs use only three.
FAULT_CYCLE = (
    Fault(KILL, TWO_PHASE),
    Fault(STOP, ORACLE),
    Fault(KILL, ALL),
    Fault(STOP, TWO_PHASE),
    Fault(KILL, RANDOM),
    Fault(STOP, ALL),
    Fault(KILL, ORACLE),
    Fault(STOP, RANDOM),
)


class NodeFaultInjector:
    """Applies faults to one cluster. `leader(group)` returns the last known leader, or 0."""

    def __init__(self, cluster: LocalCluster, shared: SharedState, rng: Random, leader: Callable[[str], int]) -> None:
        self.cluster = cluster
        self.shared = shared
        self.rng = rng
        self.leader = leader

    def targets(self, target: str) -> list[int]:
        """Chooses the nodes to hit. For a 2PC leader, it waits until a transfer is running."""
        if target == ALL:
            return list(self.cluster.node_ids)
        if target == RANDOM:
            return [self.rng.choice(self.cluster.node_ids)]
        if target == ORACLE:
            return [self.leader("c1") or self.rng.choice(self.cluster.node_ids)]
        return [self._participant_leader()]

    def _participant_leader(self) -> int:
        """Returns the leader of the debited shard of a transfer that began about a millisecond ago."""
        deadline = time.monotonic() + 5
        before = list(self.shared.running)
        while time.monotonic() < deadline:
            now = list(self.shared.running)
            for old, shard in zip(before, now, strict=True):
                if shard and not old and self.leader(f"s{shard}"):
                    time.sleep(self.rng.uniform(0, 0.004))
                    return self.leader(f"s{shard}")
            before = now
            time.sleep(0.0005)
        return self.rng.choice(self.cluster.node_ids)

    def kill(self, nodes: list[int]) -> float:
        """Kills the nodes and returns the monotonic time."""
        at = time.monotonic()
        self.cluster.kill(*nodes)
        return at

    def stop(self, nodes: list[int]) -> list[ReadOnResume]:
        """Opens a connection to each node for the read at SIGCONT, and then sends SIGSTOP."""
        reads = [ReadOnResume(self.cluster, self.shared, node) for node in nodes]
        for node in nodes:
            self.cluster.pause(node)
        return reads

    def resume(self, nodes: list[int], reads: list[ReadOnResume]) -> None:
        """Puts a read into each node's socket, and then sends SIGCONT."""
        for read in reads:
            read.send()
        for node in nodes:
            self.cluster.resume(node)


class ReadOnResume:
    """Sends a snapshot read to one node just before SIGCONT."""

    def __init__(self, cluster: LocalCluster, shared: SharedState, node: int) -> None:
        host, _, port = cluster.addresses[node].rpartition(":")
        self.node = node
        self.shared = shared
        self.freshness = StaleReadCheck(cluster.shards, shared)
        self.connection = run(
            Connection.open(BlockingEnvironment(), (host, int(port)), load_credential(cluster.secret)(), 2.0)
        )

    def send(self) -> None:
        """Sends the read, and checks the reply in a thread. An error or silence is fine, because it is not stale."""
        verify = self.freshness.begin_read()
        call = ExecuteRequest(1, bank.read_request(*StaleReadCheck.QUERIES, timeout_ms=5000))
        run(self.connection.send(msgspec.msgpack.encode(call), 2.0))
        threading.Thread(target=self._await, args=(verify,), daemon=True).start()

    def _await(self, verify: Callable[[Reply], list[str]]) -> None:
        try:
            response = msgspec.msgpack.decode(run(self.connection.receive(8.0)), type=ToClient)
        except StoreError, OSError:
            return
        finally:
            self.connection.close()
        if isinstance(response, ExecuteResponse):
            for message in verify(response.reply):
                self.shared.violation(f"n{self.node}, right after SIGCONT, served {message}")
        self.shared.report("resume_read", isinstance(response, ExecuteResponse))
