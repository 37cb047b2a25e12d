"""Counts the branches of gathered statements and of schema changes (coverage.py)."""

from __future__ import annotations

from nodes.core.txn.gateway.attempt import Attempt
from nodes.core.txn.participant.execution import Participant
from nodes.core.txn.participant.steps import StepRunner
from nodes.gateway.execution import before_commit
from nodes.gateway.execution.access import SnapshotAccess
from nodes.gateway.execution.scans import ScanReader
from nodes.gateway.execution.sequences import SequenceAllocator
from nodes.postgres.ddl.changes import BackfillPage, PlanDdl
from nodes.postgres.execution.evaluation import EvaluateGathered
from tests.sim.coverage import _after, _before, _if

_before(SnapshotAccess, "run")(lambda self, parts, deadline: _if(self.ts, "gathered at a snapshot in several rounds"))
_before(SequenceAllocator, "_on_taken")(
    lambda self, sequence, timeout, requests, *rest: _if(requests[1:], "sequence advanced for several statements")
)
_before(ScanReader, "gather_page")(lambda self, pages: _if(any(pages.after.values()), "later page of a write"))
_after(EvaluateGathered, "run")(
    lambda self, result, evaluator: _if(result.dependent_reads, "rows read that changes concern")
)
_before(before_commit, "check")(lambda gateway, access, *_: _if(access.deferred, "constraint checked at the commit"))
_before(Attempt, "start")(lambda self: _if(self.has_all_votes, "constraint checked by the prepare"))
_before(Participant, "wait")(lambda self, active: _if(active.prepares, "tentative prepare met a lock"))
_before(StepRunner, "on_unprepared")(lambda self, txn: iter(["tentative prepare taken back"]))
_before(Participant, "__init__")(
    lambda self, state, host: _if(
        any(each.is_tentative for each in state.prepared.values()), "tentative prepare found by a new leader"
    )
)
_before(BackfillPage, "run")(
    lambda self, _: iter(["page of a table copied" if self.table_pass.copies else "page of an index filled"])
)
_before(PlanDdl, "run")(lambda self, _: _if(not self.request.statements, "staged entries dropped"))
