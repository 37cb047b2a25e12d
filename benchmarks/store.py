"""Measures transfers through the Python client, on three nodes with one or three replicas per group.

As for the baseline, each client is a thread with one running transfer. The two accounts are on different shards. With
`--multiplexed`, all clients of a process share one connection per node, which shows the store's rate without the cost
of client threads.
"""

from __future__ import annotations

import functools
import time
from itertools import count
from pathlib import Path
from random import Random
from typing import TYPE_CHECKING, Any

import msgspec

from benchmarks import processes
from benchmarks.contended import draw_hot
from nodes.sql.keys import shard_slot
from nodes.sql.shard_map import ShardMap
from tests.support.cluster import LocalCluster
from txstore.client import Cluster
from txstore.client.blocking import Transaction
from txstore.client.connection import Connection
from txstore.client.threads import BlockingEnvironment, run
from txstore.config.data_dir import Topology
from txstore.protocol.credentials import load_credential
from txstore.protocol.messages import ErrorResponse, ExecuteRequest, ToClient
from txstore.protocol.requests import Request, Statement

if TYPE_CHECKING:
    from benchmarks.loadgen import LoadRecorder

NODES = Topology.nodes
SHARDS = Topology.shards
ROWS_PER_INSERT = 500
TABLE = "CREATE TABLE accounts (id INT PRIMARY KEY, balance BIGINT NOT NULL)"
DEBIT = "UPDATE accounts SET balance = balance - $1 WHERE id = $2 AND balance >= $1"
CREDIT = "UPDATE accounts SET balance = balance + $1 WHERE id = $2"


@functools.cache
def account_shard(account: int) -> int:
    """The result is cached, so that our clients do no more work than the baseline's."""
    return ShardMap(SHARDS).shard_of(shard_slot(("INT",), (account,)))


def draw_accounts(rows: int, rng: Random) -> tuple[int, int]:
    """Returns (source, target) on two shards."""
    source = rng.randint(1, rows)
    source_shard = account_shard(source)
    while account_shard(target := rng.randint(1, rows)) == source_shard:
        pass
    return source, target


def draw_transfer(rows: int, rng: Random) -> Request:
    return transfer(*draw_accounts(rows, rng))


def transfer(source: int, target: int) -> Request:
    return Request([Statement(DEBIT, [1, source], 1), Statement(CREDIT, [1, target], 1)])


def fill(client: Cluster, rows: int, balance: int) -> None:
    """Creates the table and its accounts."""
    client.execute(TABLE)
    for first in range(1, rows + 1, ROWS_PER_INSERT):
        accounts = range(first, min(first + ROWS_PER_INSERT, rows + 1))
        values = ", ".join(f"(${2 * index + 1}, ${2 * index + 2})" for index in range(len(accounts)))
        params = [value for account in accounts for value in (account, balance)]
        client.execute(f"INSERT INTO accounts (id, balance) VALUES {values}", params, expect_rows=len(accounts))


class ClusterSubject:
    """This subject is one cluster with its accounts."""

    is_durable = True

    def __init__(self, directory: Path, replicas: int, multiplexed: bool, kind: str = "txstore") -> None:
        """`kind` selects the class of the clients from KINDS."""
        self.name = f"{kind}-{replicas}"
        self.replicas = replicas
        self.multiplexed = multiplexed
        self.kind = kind
        self.cluster = LocalCluster(directory, NODES, SHARDS, replicas, restart_s=None)

    def start(self) -> None:
        self.cluster.start_all()
        self.cluster.wait_ready()

    def load(self, rows: int, balance: int) -> None:
        with self.cluster.client() as client:
            fill(client, rows, balance)

    def total(self) -> int:
        """Sums the balances of all shards on one snapshot."""
        with self.cluster.client() as client:
            return int(client.query("SELECT SUM(balance) FROM accounts")[0][0])

    def facts(self) -> dict[str, Any]:
        """Reads each group's number of replicas and the journals' statistics from the running nodes."""
        status = self.cluster.status()
        replica_counts = {group["group"]: len(group["replicas"]) for group in status["groups"]}
        journals = {f"n{node}": self.cluster.node_status(node).get("journal") for node in self.cluster.node_ids}
        # The system shard, with the catalog, is on every node; a transfer never touches it.
        if {count for group, count in replica_counts.items() if group != "s0"} != {self.replicas}:
            raise RuntimeError(
                f"{self.name} needs {self.replicas} replicas per group, but its status says {replica_counts}"
            )
        compiled = all(map(processes.is_compiled, ClusterSubject.pids(self)))
        return {"groups": replica_counts, "replicas": self.replicas, "journals": journals, "compiled": compiled}

    def counters(self) -> dict[str, int]:
        """Counts the fdatasyncs of all journals since their nodes started."""
        journals = [self.cluster.node_status(node)["journal"] for node in self.cluster.node_ids]
        return {"fsyncs": sum(int(journal["fdatasync"]) for journal in journals)}

    def pids(self) -> list[int]:
        """Returns the pids of the nodes, without their children."""
        return [process.pid for process in self.cluster.processes.values()]

    def arguments(self) -> dict[str, Any]:
        access = {"endpoints": self.cluster.endpoints(), "secret": self.cluster.secret}
        return {"module": "store", "multiplexed": self.multiplexed, "kind": self.kind} | access

    def stop(self) -> None:
        self.cluster.terminate()
        if self.cluster.crashes:
            raise RuntimeError(f"{self.name}: {self.cluster.crashes}")


def connect(arguments: dict[str, Any], clients: int, rows: int, process: str) -> list[Any]:
    endpoints = arguments["endpoints"]
    secret = arguments["secret"]
    if not arguments["multiplexed"]:
        cluster = Cluster.connect(endpoints, secret=secret)
        kind = KINDS[arguments["kind"]]
        return [kind(cluster, rows, Random(f"{process}-{client}")) for client in range(clients)]
    nodes = endpoints.split(",")
    start = Random(process).randrange(len(nodes))
    nodes = nodes[start:] + nodes[:start]
    shares = {node: len(range(index, clients, len(nodes))) for index, node in enumerate(nodes)}
    return [
        MultiplexedClient(node, secret, share, rows, Random(f"{process}-{node}"))
        for node, share in shares.items()
        if share
    ]


class TransferClient:
    """Runs one transfer after another, through a Cluster that the whole process shares."""

    def __init__(self, cluster: Cluster, rows: int, rng: Random) -> None:
        self.cluster = cluster
        self.rows = rows
        self.rng = rng

    def transfer(self) -> None:
        self.cluster.submit(draw_transfer(self.rows, self.rng))

    def close(self) -> None:
        """Does nothing, because the Cluster belongs to the process."""


class ContendedClient(TransferClient):
    """All clients use the same ten accounts. The gateway and the client retry after a conflict."""

    most_attempts = 0

    def transfer(self) -> None:
        reply = self.cluster.submit(transfer(*draw_hot(self.rng)))
        self.most_attempts = max(self.most_attempts, reply.attempts)


class InteractiveClient(TransferClient):
    """Sends the statements one by one, in three round trips, and retries when it is wounded."""

    def transfer(self) -> None:
        debit, credit = draw_transfer(self.rows, self.rng).statements

        def move(txn: Transaction) -> None:
            txn.submit([debit])
            txn.submit([credit])

        self.cluster.run(move)


KINDS = {"txstore": TransferClient, "contended": ContendedClient, "interactive": InteractiveClient}


class MultiplexedClient:
    """Runs `clients` clients on one connection to one node. Each reply triggers the next transfer."""

    TIMEOUT_S = 15.0

    def __init__(self, endpoint: str, secret: bytes, clients: int, rows: int, rng: Random) -> None:
        host, _, port = endpoint.rpartition(":")
        self.connection = run(
            Connection.open(BlockingEnvironment(), (host, int(port)), load_credential(secret)(), self.TIMEOUT_S)
        )
        self.clients = clients
        self.rows = rows
        self.rng = rng
        self.encoder = msgspec.msgpack.Encoder()
        self.decoder = msgspec.msgpack.Decoder(ToClient)
        self.numbers = count(1)
        self.started = dict[int, float]()

    def work(self, recorder: LoadRecorder) -> None:
        """Runs until the measurement ends. It pauses only after every running transfer has been answered."""
        while recorder.wait_until_running():
            for _ in range(self.clients):
                self._send()
            self._receive_all(recorder)

    def _receive_all(self, recorder: LoadRecorder) -> None:
        while self.started:
            response = self.decoder.decode(run(self.connection.receive(self.TIMEOUT_S)))
            ended = time.monotonic()
            started = self.started.pop(response.request_id)
            if isinstance(response, ErrorResponse):
                recorder.failures.append((ended, response.error.code))
            else:
                recorder.done.append((ended, ended - started))
            if recorder.is_running:
                self._send()

    def _send(self) -> None:
        number = next(self.numbers)
        self.started[number] = time.monotonic()
        call = ExecuteRequest(number, draw_transfer(self.rows, self.rng))
        run(self.connection.send(self.encoder.encode(call), self.TIMEOUT_S))

    def close(self) -> None:
        self.connection.close()
