"""Plays the moments of a split that random runs meet too rarely."""

from __future__ import annotations

from typing import Any
from unittest.mock import patch

import pytest

from nodes.core.snapshot_transfer import SnapshotChunk
from nodes.core.txn.messages import ClosedTimestampRequest, Finished, TxnHeartbeat
from nodes.core.txn.participant import spilling
from nodes.gateway.dispatch.local_reads import LocalReads
from nodes.gateway.dispatch.reads import LeaderRead
from nodes.gateway.execution.ddl import backfills
from nodes.gateway.execution.shard_reads import TablePages
from tests.sim.env.timeline import MS, SECOND
from tests.sim.lockstep import HOP, Client, lockstep
from tests.sim.splitting import ROWS, SUM, TABLE, TOTAL, begin, call, ids_on, rows, start, stored
from tests.support.tiers import long
from txstore.errors import OutcomeUnknown
from txstore.protocol.messages import TxnOp
from txstore.protocol.requests import Reply

pytestmark = pytest.mark.slow

UPDATE = f"UPDATE t SET n = n + 1 WHERE id = {ids_on(1)[0]}"
INDEX = "CREATE UNIQUE INDEX ON t (n)"
CHANGES = (
    INDEX,
    "ALTER TABLE t ALTER n TYPE BIGINT USING n + 0, ADD UNIQUE (n)",
    "ALTER TABLE t ADD UNIQUE (n), ADD FOREIGN KEY (n) REFERENCES t, ADD CHECK (n >= 0)",
)


def test_the_timestamp_of_an_earlier_pause_is_not_used() -> None:
    with lockstep(*TABLE) as cluster:
        client = Client(cluster, 1)
        splitter = cluster.leader_of("s1").splitter
        drawn = list[Any]()
        with patch.object(splitter, "_propose", lambda *arguments: drawn.append(arguments)):
            cluster.request_split("s1")
            cluster.run_until(lambda: drawn)
            assert rows(client, UPDATE) == []
            cluster.run_until(lambda: len(drawn) == 2)
        for arguments in drawn:
            splitter._propose(*arguments)
        assert cluster.leader_of("s1").log.configuration.members.split.ts > client.response.commit_ts


def test_a_shard_stays_closed_however_long_its_split_takes_to_be_chosen() -> None:
    with lockstep(*TABLE) as cluster:
        client = Client(cluster, 1)
        leader = cluster.leader_of("s1")
        with patch.object(leader, "_must_apply", lambda: leader.log.configuration.members.split is None):
            cluster.request_split("s1")
            cluster.run_until(lambda: leader.log.configuration.members.split, MS)
            responses = start(client, UPDATE)
            last_slot = leader.log.last_slot
            cluster.run(SECOND)
            assert leader.log.last_slot == last_slot
        cluster.run_until(lambda: responses)
        assert rows(client, TOTAL) == [[ROWS, SUM + 1]]


def test_a_closed_shard_does_not_write_its_reserved_values_back() -> None:
    with lockstep("CREATE SEQUENCE s", *["SELECT nextval('s')"] * 3, shards=1) as cluster:
        leader = cluster.leader_of("s1")
        assert leader.machine.leadership.sequences.reservations
        leader._must_apply = lambda: leader.log.configuration.members.split is None
        cluster.request_split("s1")
        cluster.run(4 * SECOND)
        assert leader.log.last_slot == leader.log.configuration.slot


def test_a_voter_that_cannot_apply_the_split_gets_the_children_over_the_network() -> None:
    with lockstep(*TABLE) as cluster:
        cluster.network_faults.cut_logs.add((cluster.leader_of("s1").node, 3, 1))
        cluster.split("s1")
        cluster.run_until(lambda: min(map(cluster.drivers()[2].applied_slot, ("s3", "s4"))) > 0)
        assert cluster.sent[3, SnapshotChunk]
        assert [row[0] for row in stored(cluster, 3)[0]] == ids_on(3)


def test_a_retired_shard_vouches_for_no_timestamp_after_its_split() -> None:
    with lockstep(*TABLE) as cluster:
        cluster.split("s1")
        leader = cluster.leader_of("s1")
        ts = leader.machine.state.split.ts
        with patch.object(leader, "send") as send:
            leader.receive(1, ClosedTimestampRequest(gateway=1, ts=ts + 1))
            cluster.run_until(lambda: send.called)
        assert [send.call_args.args[2].ts, leader.machine.leader_state(ts + 1).ts] == [ts, ts]


@pytest.mark.long
def test_a_split_waits_until_the_spills_of_an_aborted_transaction_are_undone() -> None:
    with lockstep(*TABLE) as cluster, patch.multiple(spilling, MAX_BUFFERED_ROWS=0, SPILL_ROWS=0):
        client = Client(cluster, 1)
        id = begin(client, "ALTER TABLE t ADD m INT", *["UPDATE t SET n = n + 1"] * 2)
        call(client, id, TxnOp.ROLLBACK)
        assert cluster.leader_of("s1").machine.state.discarded
        cluster.split("s1")
        assert rows(client, TOTAL) == [[ROWS, SUM]]


@pytest.mark.parametrize("pages", [2, long(0), long(15)])
@pytest.mark.parametrize("sql", [INDEX, *map(long, CHANGES[1:])])
def test_a_schema_change_succeeds_whenever_a_shard_splits(sql: str, pages: int) -> None:
    with lockstep(*TABLE) as cluster, patch.object(backfills, "PAGE_ROWS", 1):
        client = Client(cluster, 1)
        with patch.object(TablePages, "advance", autospec=True, side_effect=TablePages.advance) as advance:
            responses = start(client, sql)
            cluster.run_until(lambda: advance.call_count >= pages, HOP)
        with patch.object(LeaderRead, "on_rows"), patch.object(LocalReads, "read", return_value=None):  # it stalls
            cluster.request_split("s1")
            cluster.run(SECOND)
        cluster.split("s1")
        cluster.run_until(lambda: responses)
        assert isinstance(responses[0], Reply), responses
        for shard in (2, 3, 4):
            assert rows(client, f"INSERT INTO t VALUES (99, {ids_on(shard)[-1]})") == "constraint"


def test_a_commit_whose_answer_is_lost_until_its_shard_is_deleted_is_not_repeated() -> None:
    kept = dict.fromkeys(("history_kept_ms", "outcomes_kept_ms", "txn_age_max_ms"), 3_000)
    with lockstep(*TABLE, nodes=3, shards=2, watermark_every_ms=200, **kept) as cluster:
        client = Client(cluster, 1)
        leader = cluster.leader_of("s1")
        send = leader.send
        receive = leader.receive
        leader.send = lambda *to: None if type(to[2]) is Finished else send(*to)
        leader.receive = lambda sender, message: None if type(message) is TxnHeartbeat else receive(sender, message)
        responses = start(client, UPDATE)
        cluster.run(200 * MS)
        cluster.split("s1")
        cluster.run_until(lambda: responses)
        assert 1 in client.driver.placement.membership.deleted
        assert isinstance(responses[0], OutcomeUnknown), responses
        assert rows(client, TOTAL) == [[ROWS, SUM + 1]]
