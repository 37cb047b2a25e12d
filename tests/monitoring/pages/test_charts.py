"""Tests how samples become the positions and labels of a chart."""

from __future__ import annotations

import pytest

from monitoring.pages import charts
from nodes.core import trace_events
from txstore.protocol.requests import TraceStep


def test_missing_seconds_are_filled_with_zeros() -> None:
    seconds, *counted = charts.columns([[10, 1, 2, 3], [13, 4, 5, 6]])
    assert seconds == [10, 11, 12, 13]
    assert counted == [[1, 0, 0, 4], [3, 0, 0, 6], [2, 0, 0, 5]]


def test_only_the_last_seconds_are_shown() -> None:
    seconds, *_ = charts.columns([[1, 0, 0, 0], [1_000, 0, 0, 0]])
    assert seconds == list(range(1_000 - charts.SHOWN_SECONDS + 1, 1_001))


def test_no_samples_give_an_empty_chart_and_zero_rates() -> None:
    assert charts.columns([]) == [[], [], [], []]
    assert charts.rates([]) == (0, 0, 0)


def test_a_rate_is_the_average_of_the_last_seconds() -> None:
    busy = [[second, 20, 2, 10] for second in range(100, 100 + charts.RATE_SECONDS)]
    assert charts.rates([[1, 999, 999, 999], *busy]) == (20, 10, 2)
    assert charts.rates([*busy, [200, 0, 0, 0]]) == (0, 0, 0)


@pytest.mark.parametrize(
    ("us", "text"),
    [
        (0, "0 µs"),
        (999, "999 µs"),
        (4_240, "4.2 ms"),
        (250_000, "250 ms"),
        (1_300_000, "1.3 s"),
        (61_000_000, "61 s"),
        (240_000_000, "4 min"),
    ],
)
def test_a_duration_is_shown_in_a_suitable_unit(us: int, text: str) -> None:
    assert charts.format_duration(us) == text


@pytest.mark.parametrize(
    ("ms", "text"),
    [(-5, "0.0 s"), (400, "0.4 s"), (14_000, "14 s"), (180_000, "3 min"), (18_000_000, "5 h"), (400_000_000, "5 days")],
)
def test_an_age_is_shown_in_a_suitable_unit(ms: int, text: str) -> None:
    assert charts.format_age(ms) == text


def test_a_timeline_has_a_lane_for_each_group_and_node_in_order_of_their_first_step() -> None:
    timeline = charts.timeline(
        [
            TraceStep(1_900, 2, "", "answered"),
            TraceStep(1_000, 2, "", "begun"),
            TraceStep(1_100, 3, "s2", "arrived"),
            TraceStep(1_500, 3, "s2", "evaluated"),
            TraceStep(2_000, 3, "s2", "ended"),
        ]
    )
    assert [(lane["name"], lane["node"]) for lane in timeline["lanes"]] == [("gateway", "n2"), ("s2", "n3")]
    assert [point["left"] for point in timeline["lanes"][1]["points"]] == ["10.00", "50.00", "100.00"]
    assert [(span["phase"], span["left"], span["width"]) for span in timeline["lanes"][1]["spans"]] == [
        (charts.Phase.RUN, "10.00", "40.00"),
        (charts.Phase.LOG, "50.00", "50.00"),
    ]
    assert [tick["text"] for tick in timeline["ticks"]] == ["0 µs", "333 µs", "666 µs", "1.0 ms"]
    assert {one["phase"] for one in timeline["phases"]} == {charts.Phase.RUN, charts.Phase.LOG}


def test_a_shard_waits_for_its_log_only_during_the_commit() -> None:
    steps = [TraceStep(at_us, 3, "s2", "evaluated") for at_us in (0, 400)] + [TraceStep(1_000, 3, "s2", "committed")]
    (lane,) = charts.timeline(steps, commit_us=100)["lanes"]
    assert [(span["phase"], span["left"], span["width"]) for span in lane["spans"]] == [("log", "90.00", "10.00")]


def test_only_the_first_replica_to_apply_a_decision_extends_the_timeline() -> None:
    applied = [
        TraceStep(at_us, node, "c1", "decision applied") for at_us, node in ((90_000, 3), (1_500, 1), (80_000, 2))
    ]
    timeline = charts.timeline([TraceStep(1_000, 1, "", "begun"), *applied, TraceStep(2_000, 1, "", "answered")])
    assert timeline["total"] == "1.0 ms"
    assert [lane["name"] for lane in timeline["lanes"]] == ["gateway", "c1"]


def test_a_single_step_lies_on_the_axis() -> None:
    (lane,) = charts.timeline([TraceStep(5, 1, "", "begun")])["lanes"]
    assert (lane["points"][0]["left"], lane["spans"]) == ("0.00", [])


def test_a_timeline_without_steps_is_empty() -> None:
    assert charts.timeline([]) == {}


def test_every_phase_begins_with_a_known_step() -> None:
    assert set(charts._PHASE_FROM) <= set(trace_events.DETAILS)
    assert set(charts._PHASE_FROM.values()) == set(charts.PHASES)
