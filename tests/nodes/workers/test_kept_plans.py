"""A worker gets each plan once, and keeps no more of them than the node knows of."""

from __future__ import annotations

import pytest

from nodes.postgres.execution.evaluation import EvaluateGathered
from nodes.postgres.execution.external import EvaluateExternal
from nodes.postgres.routines.code import EvaluateCode
from nodes.postgres.routines.discovery import Discovery
from nodes.sql.gather.read_context import ReadContext
from nodes.sql.plans.bound import GatherStatement
from nodes.sql.plans.gathered import GatherPlan
from nodes.sql.shard_map import ShardMap
from nodes.workers import kept_plans
from nodes.workers.kept_plans import ReceivedPlans, SentPlans
from nodes.workers.tasks import WorkerTask, tasks
from txstore.protocol.requests import Column

TEXT_BYTES = 10_000
PLANS = [GatherPlan(str(number) * TEXT_BYTES, []) for number in range(3)]
COLUMNS = (Column("a", "INT"),)


def has_sent_plan(sent: SentPlans, received: ReceivedPlans, plan: GatherPlan) -> bool:
    work = EvaluateGathered(ReadContext(0, ShardMap(1)), GatherStatement(plan, [7], []), COLUMNS, [], [], b"")
    encoded = tasks.encode(sent.shortened(WorkerTask("", work)))
    task = tasks.decode(encoded)
    received.complete(task)
    assert (task.work.gathered, task.work.columns) == (work.gathered, COLUMNS)
    assert work.gathered.plan is plan
    return len(encoded) > TEXT_BYTES


def test_a_plan_travels_again_only_after_it_was_evicted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(kept_plans, "MAX_KEPT_BYTES", 5 * TEXT_BYTES // 2)
    sent = SentPlans()
    received = ReceivedPlans()
    was_sent = [has_sent_plan(sent, received, PLANS[number]) for number in (0, 1, 0, 2, 0, 1, 1)]
    assert was_sent == [True, True, False, True, False, True, False]
    assert len(received) == 2


def test_a_run_of_code_carries_only_what_earlier_runs_have_added() -> None:
    sent = SentPlans()
    received = ReceivedPlans()
    work = EvaluateGathered(ReadContext(0, ShardMap(1)), GatherStatement(PLANS[0], [7], []), COLUMNS, [], [], b"")
    additions = GatherPlan("", [], written=[0])
    run = EvaluateCode(EvaluateExternal(work, [], ""), additions, False, Discovery(False, {}, [], 1, True, []))
    for has_plan in True, False:
        encoded = tasks.encode(sent.shortened(WorkerTask("", run)))
        task = tasks.decode(encoded)
        received.complete(task)
        assert (task.work.task.work.gathered, task.work.additions) == (work.gathered, additions)
        assert (len(encoded) > TEXT_BYTES) == has_plan


def test_a_worker_does_not_keep_thousands_of_small_plans() -> None:
    sent = SentPlans()
    received = ReceivedPlans()
    for number in range(2_000):
        has_sent_plan(sent, received, GatherPlan(f"SELECT {number}", []))
    assert len(received) == 1_024
