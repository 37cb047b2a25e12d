"""Converts a self-check's findings to health samples, one per workload.

An anomaly is a certain FAIL, because it comes with a proof. A run that could not be made is WARN: it says nothing about
the store, but no other check would report that nothing was tested.

*Invariant*: only a later clean verdict of the same workload ends a failure, and its message mentions the anomaly.
"""

from __future__ import annotations

from collections.abc import Iterable

from monitoring.checks.rules import Known
from monitoring.checks.verdicts import FAIL, OK, WARN, Sample
from monitoring.selfcheck.run import Finding

PATIENCE = 1  # each verdict counts


def samples(findings: Iterable[Finding], known: Known) -> list[Sample]:
    """Returns one sample per finding. `known` has the workloads' previous standings."""
    return [_sample(each, each.workload in known and known[each.workload].state == FAIL) for each in findings]


def _sample(finding: Finding, has_failed: bool) -> Sample:
    name = finding.workload
    if finding.state == FAIL:
        words = f"{name} was not strictly serializable: {finding.words}; the proof is among the self-checks"
        return Sample(name, FAIL, words, len(finding.anomalies), certain=True)
    if finding.state == OK:
        before = "; the anomaly that was found before stays among the self-checks" if has_failed else ""
        return Sample(name, OK, f"{name}: {finding.words}, {finding.happened} transactions happened{before}", 0)
    before = "; the anomaly that was found before still stands" if has_failed else ""
    return Sample(name, WARN, f"{name}: {finding.words}; nothing was judged{before}", certain=True)
