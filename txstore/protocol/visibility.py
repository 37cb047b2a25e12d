"""Says of which databases a user may see the statements, keys and errors in reports: of those that it may connect to.

The nodes apply this to the traces and the workload that they report. The admin applies it to what it has collected for
all of its users.
"""

from __future__ import annotations

from collections.abc import Iterable

import msgspec
from msgspec.structs import replace

from txstore.protocol.namespaces import namespace_of
from txstore.protocol.workload import ActiveRequest, StatisticsPeriod, TxnLocks, Workload

HIDDEN_LOCK = "a lock"


class Visibility(msgspec.Struct, array_like=True, frozen=True):
    """Holds the namespaces of the visible `databases` by their names. None stands for all, including dropped ones."""

    databases: dict[str, str] | None

    @property
    def is_unlimited(self) -> bool:
        return self.databases is None

    def shows(self, database: str) -> bool:
        """Returns whether the database that has this name now is visible. Records of the past need its namespace."""
        return self.databases is None or database in self.databases

    def shows_namespaces(self, namespaces: Iterable[str]) -> bool:
        """Returns whether all these namespaces belong to visible databases."""
        return self.databases is None or set(namespaces).issubset(self.databases.values())

    def limit(self, workload: Workload) -> Workload:
        """Returns the workload without the texts and keys of other databases. All running work stays listed."""
        if self.is_unlimited:
            return workload
        return replace(
            workload,
            running=list(map(self._limit_request, workload.running)),
            locks=list(map(self._limit_locks, workload.locks)),
            periods=list(map(self._limit_period, workload.periods)),
            totals=[],
        )

    def _limit_request(self, request: ActiveRequest) -> ActiveRequest:
        return request if self.shows_namespaces(request.namespaces) else replace(request, statements=[], plans=[])

    def _limit_locks(self, locks: TxnLocks) -> TxnLocks:
        if self.shows_namespaces(locks.namespaces):
            return locks
        return replace(locks, held=[], wanted=locks.wanted and HIDDEN_LOCK)

    def _limit_period(self, period: StatisticsPeriod) -> StatisticsPeriod:
        return replace(
            period,
            statements=[counts for counts in period.statements if self.shows_namespaces([counts.namespace])],
            keys=[counts for counts in period.keys if self.shows_namespaces([namespace_of(counts.table)])],
            scans=[counts for counts in period.scans if self.shows_namespaces([counts.namespace])],
            loops=[counts for counts in period.loops if self.shows_namespaces([counts.namespace])],
        )


EVERYTHING = Visibility(None)
NOTHING = Visibility({})
