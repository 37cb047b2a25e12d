"""Rebuilds a cluster of five nodes from several survivors, none of which has every group.

c1: 1 2 3    c2: 2 3 4    c3: 3 4 5    s1: 2 3 4    s2: 3 4 5    s3: 4 5 1    s4: 5 1 2
See docs/architecture/cluster.md#lost-majority.
"""

from __future__ import annotations

import json
import random
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from itertools import combinations
from typing import Any

import pytest

from nodes.messages import RecoveryPoint
from nodes.recovery import rebuild
from nodes.replicas.recovery_points import RecoveryPoints
from nodes.sql import keys
from nodes.sql.shard_map import ShardMap
from tests.sim.env.cluster import SimCluster
from tests.sim.env.timeline import SECOND
from tests.sim.lockstep import Client, LockstepCluster, lockstep, roles_sql
from tests.sim.splitting import ROWS, SUM, TABLE, TOTAL, rows
from tests.sim.survivors import DiskCopy, Recovered, started_alone
from txstore.protocol import ids
from txstore.protocol.requests import Request, Statement, TxnState
from txstore.protocol.roles import STATE_TABLE

pytestmark = pytest.mark.slow

SHARDS = 4


@contextmanager
def five_nodes(**constants: int) -> Iterator[LockstepCluster]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(SimCluster, "records_recovery_points", True)
        with lockstep(*TABLE, nodes=5, shards=SHARDS, **constants) as cluster:
            cluster.run(3 * SECOND)
            yield cluster


def increment(cluster: LockstepCluster, shard: int = 0) -> bytes:
    """Adds 1 to one row of the shard, or to all rows. Returns the transaction's id."""
    on_shard = [id for id in range(ROWS) if ShardMap(SHARDS).shard_of(keys.shard_slot(["INT"], [id])) == shard]
    client = Client(cluster, 1)
    client.rounds(f"UPDATE t SET n = n + 1 {f'WHERE id = {on_shard[0]}' if shard else ''}")
    return ids.from_text(client.response.id)


def gather(cluster: LockstepCluster, *nodes: int) -> Recovered:
    return Recovered([DiskCopy(cluster.nodes[node], random.Random(0)) for node in nodes])


def check_serves(rebuilt: Recovered, old: LockstepCluster, added: int, states: dict[bytes, str]) -> None:
    """The rebuilt cluster has `added` to the sum, gives the transactions these `states`, and commits."""
    with started_alone(rebuilt, old) as cluster:
        client = Client(cluster, 1)
        assert rows(client, TOTAL) == [[ROWS, SUM + added]]
        for txn, state in states.items():
            client.rounds_of(partial(client.driver.gateway.rpc.txn_status, ids.to_text(txn), True, 10_000))
            assert client.response.state == state
        client.rounds("UPDATE t SET n = n + 1")
        assert rows(client, TOTAL) == [[ROWS, SUM + added + ROWS]]


def test_any_two_survivors_rebuild_the_cluster_unless_they_lack_a_shard() -> None:
    with five_nodes() as cluster:
        txn = increment(cluster)
        cluster.run(2 * SECOND)
        pairs = {pair: gather(cluster, *pair) for pair in combinations(range(1, 6), 2)}
    obstacles = {pair: rebuilt.rebuild.obstacle[-2:] for pair, rebuilt in pairs.items() if rebuilt.rebuild.obstacle}
    assert obstacles == {(1, 2): "s2", (1, 5): "s1", (2, 3): "s3", (3, 4): "s4"}
    assert ids.commit_group_of(txn) == "c1"
    assert pairs[4, 5].rebuild.forgotten == ["c1"]
    check_serves(pairs[4, 5].rewind(), cluster, ROWS, {txn: TxnState.EXPIRED})
    check_serves(pairs[1, 3].rewind(), cluster, ROWS, {txn: TxnState.COMMITTED})


def test_a_node_whose_own_shards_are_idle_keeps_up_with_the_others() -> None:
    with five_nodes() as cluster:
        increment(cluster, shard=2)  # n1 has no replica of s2
        cluster.run(2 * SECOND)
        assert not gather(cluster, 1, 3).rewind().lost


def test_shards_keep_their_history_while_another_has_no_majority() -> None:
    with five_nodes(history_kept_ms=8_000) as cluster:
        for node in (3, 4):
            cluster.decommission(node)
        cluster.run(2 * SECOND)
        later = []
        for _ in range(4):
            later.append(increment(cluster, shard=4))
            cluster.run(5 * SECOND)
        rebuilt = gather(cluster, 1, 2, 5)
    assert not rebuilt.rebuild.obstacle
    assert rebuilt.rewind().lost.keys() == set(later)
    check_serves(rebuilt, cluster, 0, dict.fromkeys(later, TxnState.ABORTED))


def run_internal(cluster: LockstepCluster, sql: str) -> Any:
    """Runs a statement as the servers do, and returns its rows."""
    client = Client(cluster, 1)
    request = Request([Statement(sql, is_internal=True)], 10_000)
    client.rounds_of(partial(client.driver.gateway.submit, request, 0, False, b"", lambda id: None))
    return client.response.results[0].rows


def save_state(cluster: LockstepCluster, state: dict[str, dict[str, Any]]) -> None:
    """Replaces these kinds of rows of the users' table."""
    for kind, by_key in state.items():
        run_internal(cluster, f"DELETE FROM {STATE_TABLE} WHERE kind = '{kind}'")
        for key, data in by_key.items():
            sql = f"INSERT INTO {STATE_TABLE} VALUES ('{kind}', '{key}', '{json.dumps(data)}')"
            run_internal(cluster, sql)


@pytest.mark.parametrize("splits", [False, pytest.param(True, marks=pytest.mark.long)])
def test_access_that_the_survivors_know_to_be_taken_away_does_not_come_back(splits: bool) -> None:
    user = {"password": "old", "is_active": True, "is_staff": False, "is_superuser": False, "date_joined": "2026"}
    link = {"user_id": 1, "group_id": 1}
    before = {
        "head": {"": {}},
        "auth_user": {"1": user, "2": user},
        "auth_group": {"1": {}, "2": {}},
        "auth_user_groups": {"1": link, "2": link | {"user_id": 2}, "3": link | {"group_id": 2}},
        "knox_authtoken": {"kept": {"user_id": 1}, "leaked": {"user_id": 1}},
    }
    removals = {
        "auth_user": {"1": user | {"password": "new"}, "2": user | {"is_active": False}},
        "auth_group": {"1": {}},
        "auth_user_groups": {"1": link},
        "knox_authtoken": {"kept": {"user_id": 1}},
    }
    # The survivors know of the second group's end, but not of the end of its link. Later gains are lost, like all rows.
    later = removals | {
        "auth_user": removals["auth_user"] | {"1": user | {"password": "new", "is_superuser": True}, "3": user},
        "auth_user_groups": {"1": link, "3": link | {"group_id": 2}},
    }
    with five_nodes() as cluster:
        columns = "kind TEXT, key TEXT, data TEXT NOT NULL, PRIMARY KEY (kind, key)"
        run_internal(cluster, f"CREATE TABLE {STATE_TABLE} ({columns}) SHARD BY (kind)")
        save_state(cluster, before)
        cluster.run(2 * SECOND)
        behind = DiskCopy(cluster.nodes[4], random.Random(0))  # of the survivors, only it has s1
        if splits:
            cluster.split("s3")
        save_state(cluster, later)
        cluster.run(2 * SECOND)
        ahead = [DiskCopy(cluster.nodes[node], random.Random(0)) for node in (1, 5)]
    rebuilt = Recovered([*ahead, behind])
    with started_alone(rebuilt.rewind(), cluster) as alone:
        stored = run_internal(alone, f"SELECT * FROM {STATE_TABLE} WHERE kind <> 'head'")
    found = {(kind, key): json.loads(data) for kind, key, data in stored}
    assert found == {(kind, key): data for kind, by_key in removals.items() for key, data in by_key.items()}


GRANTS = (
    "GRANT SELECT, INSERT ON t TO leaver, third",
    "CREATE TABLE handed (id int PRIMARY KEY, secret text)",
    "ALTER TABLE handed OWNER TO leaver",
    "GRANT SELECT (id, secret) ON handed TO third",
    "CREATE FUNCTION f() RETURNS int RETURN 1",
)
REVOCATIONS = (
    "REVOKE SELECT ON t FROM leaver",
    "GRANT DELETE ON t TO leaver",
    "REVOKE SELECT (secret) ON handed FROM third",
    "TRUNCATE handed RESTART IDENTITY",
    "ALTER TABLE handed OWNER TO owner",
    "REVOKE EXECUTE ON FUNCTION f FROM PUBLIC",
    "REVOKE USAGE ON SCHEMA public FROM PUBLIC",
    "REVOKE CONNECT ON DATABASE postgres FROM PUBLIC",
)
REMAINING = {
    "has_table_privilege('leaver', 't', 'SELECT')": False,
    "has_table_privilege('leaver', 't', 'INSERT')": True,
    "has_table_privilege('leaver', 't', 'DELETE')": False,
    "has_table_privilege('third', 't', 'SELECT')": True,
    "has_table_privilege('leaver', 'handed', 'SELECT')": False,
    "has_table_privilege('owner', 'handed', 'SELECT')": True,
    "has_column_privilege('third', 'handed', 'id', 'SELECT')": True,
    "has_column_privilege('third', 'handed', 'secret', 'SELECT')": False,
    "has_function_privilege('third', 'f()', 'EXECUTE')": False,
    "has_schema_privilege('third', 'public', 'USAGE')": False,
    "has_database_privilege('third', 'postgres', 'CONNECT')": False,
}


@pytest.mark.long
@pytest.mark.parametrize("known_from", ["stores", "logs", "archive"])
def test_a_later_revoke_or_change_of_the_owner_stays(known_from: str) -> None:
    with five_nodes() as cluster:
        for sql in (roles_sql(), *GRANTS):
            run_internal(cluster, sql)
        cluster.run(2 * SECOND)
        earlier = {node: DiskCopy(cluster.nodes[node], random.Random(0)) for node in (1, 4, 5)}
        for sql in REVOCATIONS:
            run_internal(cluster, sql)
        increment(cluster)
        cluster.run(2 * SECOND)
        ahead = [DiskCopy(cluster.nodes[node], random.Random(0)) for node in (1, 5)]
    for copy in ahead if known_from == "logs" else ():
        copy.stores, copy.point = earlier[copy.node].stores, earlier[copy.node].point
    rebuilt = Recovered([*ahead, earlier[4]])  # of the survivors, only n4 has s1
    archived = None
    if known_from == "archive":
        archived = rebuilt.rebuild.later_access(rebuilt.ts)
        rebuilt = Recovered(list(earlier.values()))
    with started_alone(rebuilt.rewind(archived=archived), cluster) as alone:
        (found,) = run_internal(alone, f"SELECT {', '.join(REMAINING)}")
        assert dict(zip(REMAINING, found, strict=True)) == REMAINING
        assert rows(Client(alone, 1), TOTAL) == [[ROWS, SUM]]
        for sql in ("GRANT USAGE ON SCHEMA public TO third", "DROP TABLE handed", "DELETE FROM t"):
            run_internal(alone, sql)


def test_a_stalled_coordinator_group_loses_its_outcomes_instead_of_the_later_commits() -> None:
    with five_nodes() as cluster:
        for node in (4, 5):
            cluster.isolate(node, "c3")
        cluster.run(12 * SECOND)
        increment(cluster)
        cluster.run(2 * SECOND)
        rebuilt = gather(cluster, 1, 3)
    assert rebuilt.rebuild.forgotten == ["c3"]
    check_serves(rebuilt.rewind(), cluster, ROWS, {})


@pytest.mark.long
def test_the_children_of_a_split_come_from_different_survivors() -> None:
    with five_nodes() as cluster:
        cluster.split("s1")
        increment(cluster)
        cluster.run(2 * SECOND)
        copies = [DiskCopy(cluster.nodes[node], random.Random(0)) for node in (2, 4)]
    copies.sort(key=lambda copy: -copy.point.closed_ts("s5"))  # the more complete survivor is tried first
    for copy, child in zip(copies, ("s5", "s6"), strict=True):
        del copy.stores.durable[child]
    rebuilt = Recovered(copies)
    assert rebuilt.rebuild.warnings == [f"the replica of s5 on n{copies[0].node} is unusable: it has lost its store"]
    check_serves(rebuilt.rewind(), cluster, ROWS, {})


def test_a_point_of_0_4_0_is_valid_for_all_its_groups() -> None:
    point = RecoveryPoint(50, {"c1": 7, "s1": 9, "s3": 4}, {1: 20})
    assert [point.closed_ts(group) for group in ("c1", "s1", "s2", "s3")] == [50, 20, 0, 50]


MUTANTS: dict[str, Any] = {
    "nobody hears of commits elsewhere": (
        (RecoveryPoints, "on_newest_commit", lambda *_: None),
        test_a_node_whose_own_shards_are_idle_keeps_up_with_the_others,
    ),
    "the history expires during a stall": (
        (RecoveryPoints, "_hold_if_stalled", lambda *_: None),
        test_shards_keep_their_history_while_another_has_no_majority,
    ),
    "a coordinator group holds all commits back": (
        (rebuild, "MAX_COORDINATOR_LAG_MS", 1 << 40),
        test_a_stalled_coordinator_group_loses_its_outcomes_instead_of_the_later_commits,
    ),
    "an empty group calls old transactions aborted": (
        (rebuild, "ExpireDecisions", rebuild.ReserveTimestamps),
        test_any_two_survivors_rebuild_the_cluster_unless_they_lack_a_shard,
    ),
}


@pytest.mark.long
@pytest.mark.parametrize("bug", MUTANTS)
def test_a_mutant_is_found(bug: str, monkeypatch: pytest.MonkeyPatch) -> None:
    edit, test = MUTANTS[bug]
    monkeypatch.setattr(*edit)
    with pytest.raises(AssertionError):
        test()
