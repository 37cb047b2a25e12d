"""Judges whether the web servers and the SQL servers answer their users."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from monitoring.checks.base import CLUSTER, Check, Known
from monitoring.checks.verdicts import FAIL, OK, Sample


@dataclass(frozen=True)
class Probe:
    """Describes one log-in and query at `server`. `error` is "" if the query got its answer."""

    server: str
    took_ms: int
    error: str = ""


@dataclass(frozen=True, kw_only=True)
class ServerAnswers(Check):
    """A user can log in and run a query at each web server and each SQL server."""

    name = "server_answers"
    title = "Server answers"
    advice = "Users cannot work there. Read the log of that web server or SQL server, and restart it if it hangs."
    every_s = 10
    source = "servers"

    def judge(self, facts: Sequence[Probe], known: Known) -> list[Sample]:
        return [self._sample(each) for each in facts] or [Sample(CLUSTER, OK, "TXSTORE_SERVERS lists no server")]

    def _sample(self, probe: Probe) -> Sample:
        if probe.error:
            return Sample(probe.server, FAIL, f"{probe.server} does not answer a query: {probe.error}")
        return Sample(probe.server, OK, f"{probe.server} answers", probe.took_ms)
