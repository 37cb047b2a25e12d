"""Counts the branches of gathered statements and of schema changes (coverage.py)."""

from __future__ import annotations

from nodes.gateway.access import Snapshot
from nodes.gateway.execution import Execution
from nodes.gateway.gathering import Gathering
from nodes.gateway.sequences import Sequences
from nodes.mirror.conversion import Convert
from nodes.mirror.definitions import PlanChange
from nodes.mirror.evaluation import Evaluate
from tests.sim.coverage import _after, _before, _if

_before(Snapshot, "run")(lambda self, parts, deadline: _if(self.ts, "gathered at a snapshot in several rounds"))
_before(Sequences, "_on_taken")(
    lambda self, of, timeout, asked, *rest: _if(asked[1:], "sequence advanced for several statements")
)
_before(Gathering, "_gather")(
    lambda self, scan, limit, pages=None: _if(pages and any(pages.after.values()), "later page of a write")
)
_after(Evaluate, "run")(lambda self, result, evaluator: _if(result.concerned, "rows read that changes concern"))
_before(Execution, "check")(lambda self, *_: _if(self._access.deferred, "constraint checked at the commit"))
_before(Convert, "run")(
    lambda self, _: iter(["page of a table copied" if self.over.copies else "page of an index filled"])
)
_before(PlanChange, "run")(lambda self, _: _if(not self.request.statements, "staged entries dropped"))
