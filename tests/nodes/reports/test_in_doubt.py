"""Tests what shard leaders, gateways and commit groups report about in-doubt transactions."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

from nodes.core.locks import LockTable, Mode
from nodes.core.replicated_log import TICK_MS
from nodes.core.txn.coordinator.state_machine import Coordinator
from nodes.core.txn.entries import DecideTxn
from nodes.core.txn.participant.state_machine import Shard
from nodes.messages import InDoubtDetails, NodeInDoubtResponse
from nodes.reports import in_doubt
from txstore.protocol import ids
from txstore.protocol.requests import DecisionInfo, InDoubtParticipant, TableLockCount

HOLDER, WAITER, YOUNGEST = (ids.new_txn_id(n << 16, n, 1, n, "c1", b"abc") for n in (1, 2, 3))


def shard(ages: dict[bytes, int], locks: LockTable) -> Any:
    machine: Any = Shard.__new__(Shard)
    participant = SimpleNamespace(locks=locks)
    machine.leadership = SimpleNamespace(resolver=SimpleNamespace(waiting=lambda: ages), participant=participant)
    return SimpleNamespace(group="s1", machine=machine)


def commit_group(*decided: DecideTxn) -> Any:
    machine: Any = Coordinator.__new__(Coordinator)
    decisions = {each.txn: each for each in decided}
    machine.state = SimpleNamespace(decision=decisions.get)
    voters = SimpleNamespace(members=SimpleNamespace(voters=(1, 2, 3)))
    return SimpleNamespace(group="c1", machine=machine, configuration=voters)


def driver(*groups: Any, shards: list[str] | None = None, slots: Any = None) -> Any:
    trace = SimpleNamespace(decisions=lambda txns: slots or {}, shards_of=lambda txn: shards or [])
    by_code = {ids.group_code(group.group): group for group in groups}
    env = SimpleNamespace(clock_us=lambda: 9_000_000)
    catalog = SimpleNamespace(table_of=lambda table: SimpleNamespace(name=f"table {table}"))
    return SimpleNamespace(node=2, groups=by_code, trace=trace, env=env, catalog=catalog)


def test_a_leader_reports_locks_by_table_and_mode_with_their_waiters() -> None:
    locks = LockTable()
    keys = [(7, b"a"), (7, b"b")]
    assert locks.request(HOLDER, HOLDER, [((7, b""), Mode.IX), *((key, Mode.X) for key in keys)])
    assert not locks.request(YOUNGEST, YOUNGEST, [((7, b""), Mode.IX), (keys[0], Mode.X)])
    assert not locks.request(WAITER, WAITER, [((7, b""), Mode.IX), (keys[1], Mode.X)])
    (report,) = in_doubt.of_node(driver(shard({HOLDER: 4}, locks)))
    assert (report.id, report.in_doubt, report.begun_us) == (
        ids.to_text(HOLDER), {"s1": 4 * TICK_MS}, 9_000_000 - 4_000 * TICK_MS
    )  # fmt: skip
    waiting = [ids.to_text(WAITER), ids.to_text(YOUNGEST)]
    counts = [TableLockCount("table 7", "IX", 0), TableLockCount("table 7", "X", 2)]
    assert report.prepared == [InDoubtParticipant("s1", 2, 4 * TICK_MS, counts, waiting, 2)]


def test_a_follower_reports_nothing() -> None:
    follower = shard({HOLDER: 4}, LockTable())
    follower.machine.leadership = None
    assert in_doubt.of_node(driver(follower, commit_group())) == []


def test_the_commit_group_reports_the_decision_and_the_gateway_the_shards() -> None:
    decided = DecideTxn(HOLDER, True, 77, ["s1", "s2"], "")
    at_commit_group, lost = in_doubt.details_of(
        driver(commit_group(decided), slots={HOLDER: ("3.n2", 41)}), [HOLDER, WAITER]
    )
    assert at_commit_group.decision == DecisionInfo("c1", True, 77, "", "3.n2", 41, [2], [1, 2, 3], ["s1", "s2"])
    assert lost == InDoubtDetails(WAITER, [], None)
    assert in_doubt.details_of(driver(shards=["s1", "s2"]), [HOLDER]) == [InDoubtDetails(HOLDER, ["s1", "s2"], None)]


def decision(node: int, slot: int = 0) -> DecisionInfo:
    return DecisionInfo("c1", True, 77, "", "3.n2" if slot else "", slot, [node], [1, 2, 3], ["s1", "s2"])


def test_the_reports_of_several_nodes_are_merged_by_transaction() -> None:
    found = in_doubt.of_node(driver(shard({HOLDER: 4, WAITER: 1}, LockTable())))
    complete = {
        3: NodeInDoubtResponse(
            0, [InDoubtDetails(HOLDER, [], decision(3)), InDoubtDetails(WAITER, ["s4", "s1"], None)]
        ),
        1: NodeInDoubtResponse(
            0, [InDoubtDetails(HOLDER, [], decision(1, 41)), InDoubtDetails(YOUNGEST, ["s9"], None)]
        ),
    }
    in_doubt.complete(found, complete)
    first, second = found
    assert first.decision is not None
    assert (first.decision.held_by, first.decision.ballot, first.decision.slot) == ([1, 3], "3.n2", 41)
    assert (first.shards, second.shards, second.decision) == (["s1", "s2"], ["s1", "s4"], None)
