"""Reads txstore's counters of evaluators and plans."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import psycopg

from benchmarks.applications.figures import PLAN_MISSES
from benchmarks.footprint import LauncherProcess
from txstore.client import Cluster


class StatementCounters:
    """The counters of the clients' statements, summed over the nodes."""

    def __init__(self, up: LauncherProcess) -> None:
        endpoints = ",".join(up.data_dir.node_addresses())
        self._cluster = Cluster.connect(endpoints, secret=up.data_dir.operator_secret_file)
        self._admin = psycopg.connect(up.admin_dsn(), autocommit=True)
        self._admin.execute("CREATE EXTENSION IF NOT EXISTS pg_stat_statements")

    def read(self) -> Counter[str]:
        """Returns the statements by evaluator, and PLAN_MISSES."""
        counts: Counter[str] = Counter()
        for sample in self._cluster.metrics():
            if sample.name == "txstore_sql_statements_total":
                counts[dict(sample.labels)["evaluator"]] += int(sample.value)
            elif sample.name == "txstore_sql_plan_misses_total":
                counts[PLAN_MISSES] += int(sample.value)
        return counts

    @contextmanager
    def listing_plan_misses(self, path: Path) -> Iterator[None]:
        """Writes the texts that are planned meanwhile to a file, including those of the flows' untimed parts."""
        self._admin.execute("SELECT pg_stat_statements_reset()")
        yield
        planned = self._admin.execute(
            "SELECT plans, calls, query FROM pg_stat_statements"
            " WHERE plans > 0 AND userid <> current_user::regrole ORDER BY plans DESC, query"
        )
        path.write_text("".join(f"- {plans} plans for {calls} calls: {text}\n" for plans, calls, text in planned))

    def close(self) -> None:
        self._admin.close()
        self._cluster.close()
