"""Lets a worker keep the plans of gathered statements, so that a task carries only a plan's id, values and rows.

The node decides what each worker keeps. It sends a plan with its first task, and names the plans to forget with a later
one. So a worker never has to ask, and a new worker simply has none. After a task has failed, both ends forget all
plans, because the worker may have failed before it could read the task.

The node recognizes a plan by its identity. So nothing may change a plan once it has been evaluated.
"""

from __future__ import annotations

import itertools
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from nodes.lru import LruCache
from nodes.postgres.execution.evaluation import EvaluateGathered
from nodes.postgres.execution.table_cache import ReadCache
from nodes.postgres.routines.code import EvaluateCode
from nodes.sql.plans.gathered import GatherPlan
from nodes.workers.tasks import WorkerTask
from txstore.protocol.requests import Column

MAX_KEPT_BYTES = 4 << 20  # of one worker's plans in their encoded form; a join of six wide tables has about 12 kB
# A decoded plan takes about 13 times its encoded size, and many serve only once. So a small one counts as this much.
MIN_PLAN_BYTES = 4 << 10
MAX_PLAN_BYTES = 256 << 10  # the node does not cache larger plans either
_LEFT_OUT = GatherPlan("", [])


class KeptPlan(NamedTuple):
    """Holds the parts of a task that are the same for all executions of a statement."""

    id: int
    plan: GatherPlan
    columns: tuple[Column, ...]


class SentPlans:
    """The node's list of the plans that one worker keeps."""

    def __init__(self) -> None:
        self._plans = LruCache[int, KeptPlan](MAX_KEPT_BYTES)  # by the identity of the plan, which it keeps alive
        self._ids = itertools.count(1)

    def shortened(self, task: WorkerTask) -> WorkerTask:
        """Returns the task as the worker must get it, and notes what the worker keeps from then on."""
        if (work := _evaluation_in(task)) is None:
            return task
        plan = work.gathered.plan
        kept = self._plans.get(id(plan))
        if kept is not None and (kept.columns is work.columns or kept.columns == work.columns):
            gathered = replace(work.gathered, plan=_LEFT_OUT)
            return _with_evaluation(task, replace(work, gathered=gathered, columns=(), plan_id=kept.id), [])
        size = max(MIN_PLAN_BYTES, len(msgspec.msgpack.encode((plan, work.columns))))
        if kept is not None or size > MAX_PLAN_BYTES:
            return task
        forgotten = []
        while self._plans.used_bytes + size > self._plans.max_bytes:
            forgotten.append(self._plans.pop_oldest().id)
        kept = KeptPlan(next(self._ids), plan, work.columns)
        self._plans.put(id(plan), kept, size)
        return _with_evaluation(task, replace(work, plan_id=kept.id), forgotten)

    def clear(self) -> None:
        self._plans = LruCache(MAX_KEPT_BYTES)


class ReceivedPlans:
    """The plans that this worker keeps."""

    def __init__(self) -> None:
        self._plans: dict[int, KeptPlan] = {}

    def __len__(self) -> int:
        return len(self._plans)

    def complete(self, task: WorkerTask) -> None:
        """Undoes `SentPlans.shortened`."""
        for plan_id in task.forgotten_plans:
            del self._plans[plan_id]
        work = _evaluation_in(task)
        if work is not None and work.plan_id:
            kept = self._plans.setdefault(work.plan_id, KeptPlan(work.plan_id, work.gathered.plan, work.columns))
            work.gathered = replace(work.gathered, plan=kept.plan)
            work.columns = kept.columns

    def clear(self) -> None:
        self._plans.clear()


def _evaluation_in(task: WorkerTask) -> EvaluateGathered | None:
    match task.work:
        case EvaluateCode():
            return task.work.task.work
        case ReadCache():
            return task.work.work
    return task.work if isinstance(task.work, EvaluateGathered) else None


def _with_evaluation(task: WorkerTask, work: EvaluateGathered, forgotten_plans: list[int]) -> WorkerTask:
    if isinstance(task.work, EvaluateCode):
        return WorkerTask(task.path, replace(task.work, task=replace(task.work.task, work=work)), forgotten_plans)
    if isinstance(task.work, ReadCache):
        return WorkerTask(task.path, replace(task.work, work=work), forgotten_plans)
    return WorkerTask(task.path, work, forgotten_plans)
