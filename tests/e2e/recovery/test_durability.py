"""Uses strace to check what was synced before a reply. kill -9 cannot show that, because the page cache survives it.

strace also slows down each fdatasync, so a reply that does not wait for one certainly comes first. Before the reply to
a write is sent, two of three nodes must have synced each record that it depends on: its shards' prepares, and the
record with its commit timestamp (the decision, or the entry of a single-shard commit).
"""

from __future__ import annotations

import uuid
from pathlib import Path

import pytest

from nodes.sql.keys import shard_slot
from nodes.sql.shard_map import ShardMap
from tests.e2e.recovery import strace
from tests.support.cluster import LONG_ELECTION_TIMEOUT, ROOT, LocalCluster
from tests.support.mutants import copy_with
from txstore.client import Cluster
from txstore.protocol.requests import Reply

MUTANTS = ("journal-without-fdatasync", "journal-without-waiting")
SYNC_DELAY_US = 200_000  # on a busy machine, a reply that waits for nothing can take over 30 ms
QUORUM = 2
NOTE_BYTES = 10_000  # replies are encrypted, so only their sizes identify them: each is larger than all before it
TABLE = "CREATE TABLE notes (id INT PRIMARY KEY, note TEXT NOT NULL)"
INSERT = "INSERT INTO notes (id, note) VALUES ($1, $2) RETURNING note"


class TracedWrite:
    """Describes one write to a traced cluster: its reply, the markers in its rows, and the client's ports."""

    def __init__(self, reply: Reply, markers: list[bytes], ports: set[int]) -> None:
        self.reply = reply
        self.markers = markers
        self.ports = ports

    def unsynced(self, nodes: list[list[strace.Syscall]]) -> list[str]:
        """Lists the records that no quorum had synced when the reply was sent."""
        sent = strace.sent_at(nodes, NOTE_BYTES * len(self.markers), self.ports)
        assert sent is not None, "the reply must be found in the trace"
        found = []
        for marker in (*self.markers, self.reply.commit_ts.to_bytes(8, "big")):
            synced = [at for at in (strace.synced_at(node, marker) for node in nodes) if at is not None and at < sent]
            if len(synced) < QUORUM:
                found.append(f"{marker!r} was safe on {len(synced)} nodes when the reply left")
        return found


def key_pairs(shards: int) -> tuple[int, int, int]:
    """Returns three keys, of which the last two are on different shards."""
    shard_by_key = {key: ShardMap(shards).shard_of(shard_slot(("INT",), (key,))) for key in range(1, 100)}
    return 1, 2, next(key for key in shard_by_key if key > 2 and shard_by_key[key] != shard_by_key[2])


def write_under_strace(directory: Path, code: Path) -> list[str]:
    """Writes to one shard and to two, on nodes that run `code`. Returns the durability violations."""
    cluster = LocalCluster(directory / "cluster", restart_s=None, code=code, constants=LONG_ELECTION_TIMEOUT)
    traces = {node: directory / f"trace-n{node}" for node in cluster.node_ids}
    try:
        for node, prefix in traces.items():
            cluster.wrapper = tuple(strace.command(prefix, SYNC_DELAY_US))
            cluster.start(node)
        cluster.wait_ready()
        with cluster.client() as client:
            client.execute(TABLE)
            single, *pair = key_pairs(cluster.shards)
            writes = [write(client, [single]), write(client, pair)]
    finally:
        cluster.terminate()
    assert not cluster.crashes, cluster.crashes
    nodes = [strace.calls(prefix, SYNC_DELAY_US) for prefix in traces.values()]
    return [message for each in writes for message in each.unsynced(nodes)]


def write(client: Cluster, keys: list[int]) -> TracedWrite:
    """Inserts these keys in one transaction."""
    markers = [f"mark-{uuid.uuid4()}" for _ in keys]
    reply = client.execute_many(
        [(INSERT, [key, marker.ljust(NOTE_BYTES, ".")]) for key, marker in zip(keys, markers, strict=True)],
        expect_rows=1,
    )
    assert len(reply.shards) == len(keys), "each key is on a shard of its own"
    return TracedWrite(reply, [marker.encode() for marker in markers], strace.own_ports())


def test_a_reply_is_sent_only_after_a_quorum_has_synced_its_records(tmp_path: Path) -> None:
    assert write_under_strace(tmp_path, ROOT) == []


@pytest.mark.long
@pytest.mark.parametrize("mutant", MUTANTS)
def test_a_node_that_does_not_wait_for_its_disk_is_detected(mutant: str, tmp_path: Path) -> None:
    assert write_under_strace(tmp_path, copy_with(mutant, tmp_path / "code")) != []
