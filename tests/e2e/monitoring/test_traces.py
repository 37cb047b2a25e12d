"""Checks on real processes that every node returns the same trace of a transaction, and what a restart loses."""

from __future__ import annotations

import time
from collections.abc import Iterator

import pytest

from nodes.core.trace_events import TraceEvent
from tests.support.cluster import LocalCluster
from tests.support.load import ACCOUNTS, CREDIT, DEBIT, open_bank, transfer
from tests.support.waiting import eventually, from_all_nodes
from txstore.client import Cluster
from txstore.errors import BadRequest, ConstraintViolation, Forbidden, NotFound
from txstore.protocol import ids
from txstore.protocol.requests import Trace, TraceStep

pytestmark = pytest.mark.smoke


@pytest.fixture(scope="module")
def bank(local_cluster: LocalCluster) -> Iterator[Cluster]:
    with local_cluster.client() as client:
        open_bank(client)
        yield client


def pair_of_two_shards(bank: Cluster) -> tuple[int, int]:
    """Returns two accounts on different shards."""
    for target in range(2, ACCOUNTS + 1):
        if len(transfer(bank, 1, target).shards) == 2:
            return 1, target
    raise AssertionError("all accounts lie on one shard")


def is_complete(trace: Trace) -> bool:
    """A trace leaves out slow nodes, and the status if its commit group is slow."""
    return not trace.unreachable and trace.status is not None


def fetch_trace(client: Cluster, id: str) -> Trace:
    return eventually(lambda: is_complete(trace := client.trace(id)) and trace)


def wait_for_trace(client: Cluster, id: str) -> Trace:
    """Waits for a trace from all nodes in which every shard has applied the outcome. Shards do that after the reply,
    and on a busy machine a node may report too late."""

    def complete_trace() -> Trace | None:
        trace = client.trace(id)
        ended = [
            step for step in trace.steps if step.step in (TraceEvent.ENDED, TraceEvent.COMMITTED, TraceEvent.ABORTED)
        ]
        if is_complete(trace) and trace.transaction is not None and len(ended) >= len(trace.transaction.shards) > 0:
            return trace
        return None

    return eventually(complete_trace, lambda: client.trace(id))


def test_every_node_returns_all_steps_of_a_transfer_over_two_shards(bank: Cluster, local_cluster: LocalCluster) -> None:
    reply = transfer(bank, *pair_of_two_shards(bank))
    trace = wait_for_trace(bank, reply.id)
    assert trace.status is not None
    assert trace.transaction is not None
    assert (trace.status.state, trace.status.commit_ts, trace.unreachable) == ("committed", reply.commit_ts, [])
    assert trace.transaction.gateway == ids.node_of(ids.from_text(reply.id))
    assert [(one.sql, one.params) for one in trace.transaction.statements] == [
        (DEBIT, ["integer", "integer"]),
        (CREDIT, ["integer", "integer"]),
    ]
    for shard in reply.shards:
        shard_steps = [step.step for step in trace.steps if step.group == shard and step.step != TraceEvent.LOCK_WAIT]
        assert shard_steps == [TraceEvent.ARRIVED, TraceEvent.EVALUATED, TraceEvent.PREPARED, TraceEvent.ENDED]
    decisions = [step for step in trace.steps if step.step == TraceEvent.DECISION]
    assert {(step.group, step.detail["slot"], step.detail["commit_ts"]) for step in decisions} == {
        (ids.commit_group_of(ids.from_text(reply.id)), decisions[0].detail["slot"], reply.commit_ts)
    }
    gateway = [step.step for step in trace.steps if step.group == ""]
    assert gateway[0] == TraceEvent.BEGUN
    assert gateway[-2:] == [TraceEvent.DECIDED, TraceEvent.ANSWERED]
    assert sorted(trace.since_us) == local_cluster.node_ids
    for node in local_cluster.node_ids:
        with local_cluster.client(node) as client:
            assert {(s.node, s.group, s.step, s.at_us) for s in wait_for_trace(client, reply.id).steps} >= {
                (s.node, s.group, s.step, s.at_us) for s in trace.steps
            }


def test_every_node_returns_annotations_in_the_trace(bank: Cluster, local_cluster: LocalCluster) -> None:
    id = transfer(bank, 1, 2).id
    at_us = time.time_ns() // 1_000
    annotations = [(id, at_us, "prepared", "billing", ""), (id, at_us + 700, "committed", "billing", "by recovery")]
    with pytest.raises(Forbidden):
        bank.on_behalf_of(7).annotate(annotations)
    with pytest.raises(BadRequest):
        bank.annotate([*annotations, (id, 0, "committed", "sales", "")])
    bank.annotate(annotations)
    for node in local_cluster.node_ids:
        with local_cluster.client(node) as client:
            assert [step for step in from_all_nodes(client.trace, id).steps if not step.node] == [
                TraceStep(at_us, 0, "billing", "prepared"),
                TraceStep(at_us + 700, 0, "billing", "committed", {"note": "by recovery"}),
            ]


def test_an_interactive_transaction_that_only_read_is_confirmed_and_released_by_its_shards(
    bank: Cluster, local_cluster: LocalCluster
) -> None:
    accounts = pair_of_two_shards(bank)
    with bank.transaction() as txn:
        for account in accounts:
            txn.query("SELECT balance FROM accounts WHERE id = $1 FOR UPDATE", [account])
    assert txn.reply is not None
    for node in local_cluster.node_ids:
        with local_cluster.client(node) as client:
            trace = fetch_trace(client, txn.id)
            assert trace.status is not None
            assert trace.transaction is not None
            assert (trace.status.state, trace.status.commit_ts, trace.transaction.commit_ts) == ("committed", 0, 0)
            assert (trace.transaction.state, trace.transaction.shards) == ("committed", txn.reply.shards)
            for shard in txn.reply.shards:
                shard_steps = [
                    step.step for step in trace.steps if step.group == shard and step.step != TraceEvent.LOCK_WAIT
                ]
                assert shard_steps == [TraceEvent.ARRIVED, TraceEvent.EVALUATED, TraceEvent.RELEASED]
            gateway = [step.step for step in trace.steps if step.group == ""]
            assert gateway[-3:] == [TraceEvent.CONFIRMED, TraceEvent.CONFIRMED, TraceEvent.ANSWERED]


def test_an_interactive_transaction_is_listed_with_its_shards_even_after_a_rollback(
    bank: Cluster,
) -> None:
    def listed(id: str) -> tuple[str, list[str]]:
        return next(
            (one.state, one.shards) for one in from_all_nodes(bank.transactions, "newest").transactions if one.id == id
        )

    first, second = pair_of_two_shards(bank)
    both = transfer(bank, first, second).shards
    with bank.transaction() as txn:
        assert listed(txn.id) == ("active", [])
        txn.execute("UPDATE accounts SET balance = balance + 1 WHERE id = $1", [first])
        state, shards = listed(txn.id)
        assert (state, len(shards)) == ("active", 1)
        txn.query("SELECT balance FROM accounts WHERE id = $1", [second])
        assert listed(txn.id) == ("active", both)
        txn.rollback()
    assert listed(txn.id) == ("aborted", both)


def test_a_refused_statement_is_listed_as_aborted_with_its_cause(bank: Cluster) -> None:
    with pytest.raises(ConstraintViolation) as caught:
        bank.execute("UPDATE accounts SET balance = $1 WHERE id = 1", [-1])
    found = {one.id: one for one in from_all_nodes(bank.transactions, "aborted").transactions}
    one = found[caught.value.info.transaction]
    assert (one.state, one.code, one.cause) == ("aborted", "constraint", str(caught.value))
    trace = wait_for_trace(bank, one.id)
    assert TraceEvent.ABORTED in [step.step for step in trace.steps]


def test_the_lists_are_paged_without_a_gap(bank: Cluster) -> None:
    sent = [transfer(bank, 1, 2).id for _ in range(12)]
    found = []
    after = ""
    for _ in range(5):
        page = from_all_nodes(bank.transactions, "newest", 5, after)
        found += [one.id for one in page.transactions]
        after = page.next
        if not after:
            break
    assert found[:12] == sent[::-1]
    assert len(set(found)) == len(found)


def test_the_slowest_come_slowest_first(bank: Cluster) -> None:
    durations = [one.duration_us for one in bank.transactions("slow").transactions]
    assert durations == sorted(durations, reverse=True)
    assert durations[-1] > 0


def test_nothing_stays_in_doubt_when_nothing_runs(bank: Cluster) -> None:
    eventually(lambda: not bank.transactions("in_doubt").transactions)


def test_invalid_filters_and_ids_are_refused(bank: Cluster) -> None:
    for wrong in ({"filter": "fastest"}, {"limit": 0}, {"after": "x"}):
        with pytest.raises(BadRequest):
            bank.transactions(**wrong)  # type: ignore[arg-type]
    foreign = ids.to_text(ids.new_txn_id(1 << 20, 1, 1, 1, "c1", b"another cluster!"))
    for id in ("nonsense", foreign):
        with pytest.raises(NotFound):
            bank.trace(id)


def test_an_id_that_was_never_begun_has_no_steps_and_a_status(bank: Cluster) -> None:
    real_id = ids.from_text(transfer(bank, 1, 2).id)
    unused = ids.to_text(ids.new_txn_id(ids.time_of(real_id), 1, 1, 1 << 39, "c2", real_id[22:]))
    trace = fetch_trace(bank, unused)
    assert trace.status is not None
    assert (trace.steps, trace.transaction, trace.status.state) == ([], None, "undecided")
    assert all(since_us > 0 for since_us in trace.since_us.values())


@pytest.mark.long
def test_a_restarted_node_does_not_trace_replayed_entries(bank: Cluster, local_cluster: LocalCluster) -> None:
    id = transfer(bank, *pair_of_two_shards(bank)).id
    wait_for_trace(bank, id)
    victim = next(node for node in local_cluster.node_ids if node != ids.node_of(ids.from_text(id)))
    local_cluster.kill(victim)
    local_cluster.wait_ready(caught_up=True)
    after = bank.trace(id)
    assert (after.unreachable, [step for step in after.steps if step.node == victim]) == ([], [])
    assert after.status is not None
    assert after.status.state == "committed"


def test_the_status_has_rates_per_second_and_changes(bank: Cluster, local_cluster: LocalCluster) -> None:
    committed = local_cluster.complete_status()["requests"]["committed"]

    def is_counted() -> bool:
        transfer(bank, 1, 2)
        status = local_cluster.complete_status()
        return status["requests"]["committed"] > committed and any(entry[1] for entry in status["per_second"])

    eventually(is_counted)
    status = local_cluster.complete_status()
    leads = {(change["node"], change["group"]) for change in status["changes"] if change["kind"] == "leads"}
    assert {(group["leader"], group["group"]) for group in status["groups"]} <= leads
    assert all(node["since_ms"] <= status["clock_ms"] for node in status["nodes"])
