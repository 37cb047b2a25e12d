"""Tracing is off unless it is configured, its lookups are bounded, and missing steps do not break a trace."""

from __future__ import annotations

from itertools import combinations

import pytest
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from monitoring.server.tracing import transactions
from monitoring.server.tracing.middleware import is_configured
from nodes.core.trace_events import TraceEvent
from txstore.errors import Unavailable
from txstore.protocol.requests import Trace, TraceStep

ON = {"OTEL_EXPORTER_OTLP_ENDPOINT": "http://collector:4318"}
STEPS = [
    TraceStep(1, 1, "", TraceEvent.BEGUN),
    TraceStep(2, 2, "s1", TraceEvent.PREPARED),
    TraceStep(3, 1, "", TraceEvent.DECISION_REQUESTED, {"group": "c1"}),
    TraceStep(4, 3, "c1", TraceEvent.DECISION),
    TraceStep(5, 1, "", TraceEvent.ANSWERED, {"answer": "committed"}),
    TraceStep(6, 2, "s1", TraceEvent.IN_DOUBT),
    TraceStep(7, 2, "s1", TraceEvent.ENDED, {"commit": True}),
]


class FetcherHarness:
    """A fetcher whose nodes give one of `answers` to each lookup, and then fail."""

    def __init__(self, *answers: list[TraceStep]) -> None:
        self.now = 0.0
        self._answers = list(answers)
        self._exporter = InMemorySpanExporter()
        provider = TracerProvider(shutdown_on_exit=False)
        provider.add_span_processor(SimpleSpanProcessor(self._exporter))
        self.parent = provider.get_tracer("test").start_span("request")
        self.fetcher = transactions.StepFetcher(lambda: self, provider.get_tracer("test"), lambda: self.now)

    def trace(self, id: str, timeout: float) -> Trace:
        if not self._answers:
            raise Unavailable("no node answers")
        return Trace(id, None, None, self._answers.pop(0))

    def exported(self, may_be_open: bool = False) -> list[str]:
        self.fetcher.add("t", self.parent, "alice", may_be_open)
        for _ in range(10):
            self.now += 1
            self.fetcher.fetch_due()
        return [span.name for span in self._exporter.get_finished_spans()]

    def admitted(self, user: object) -> int:
        return sum(self.fetcher.add("t", self.parent, user) for _ in range(100))


@pytest.mark.parametrize(
    "setting",
    ["EXPORTER_OTLP_ENDPOINT=", "SDK_DISABLED=TRUE", "TRACES_EXPORTER=none", "EXPORTER_OTLP_TRACES_PROTOCOL=grpc"],
)
def test_the_standard_variables_switch_the_export_off(setting: str) -> None:
    assert is_configured(ON)
    assert not is_configured(ON | dict([f"OTEL_{setting}".split("=")]))


def test_a_late_commit_joins_steps_that_the_nodes_have_dropped_meanwhile() -> None:
    assert FetcherHarness(STEPS[:5], STEPS[5:]).exported() == ["transaction", "decision c1", "prepare s1", "commit s1"]


def test_a_shard_that_never_hears_the_outcome_is_shown_in_doubt() -> None:
    assert FetcherHarness(STEPS[:-1]).exported()[-1] == "in doubt s1"


def test_any_part_of_the_steps_gives_a_trace() -> None:
    for some in (some for count in range(1, len(STEPS)) for some in combinations(STEPS, count)):
        assert FetcherHarness(list(some)).exported()[0] == "transaction"


def test_an_interactive_transaction_is_exported_once_after_its_end() -> None:
    harness = FetcherHarness(STEPS[:1], STEPS, STEPS)
    assert [harness.exported(may_be_open=True).count("transaction") for _ in range(3)] == [0, 1, 1]


def test_lookups_are_limited_for_each_user_and_in_total() -> None:
    harness = FetcherHarness()
    admitted = [harness.admitted(user) for user in range(10)]
    assert (admitted[:2], sum(admitted)) == ([transactions.PER_QUOTA] * 2, transactions.PER_SECOND)
    for second in range(1, 100):
        harness.now = second
        admitted.append(harness.admitted("alice"))
    assert sum(admitted) == transactions.MAX_WAITING
