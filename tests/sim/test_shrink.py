"""Tests that events can be left out independently, and that failing schedules shrink."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tests.sim.mutants import run_python, search
from tests.sim.report import Report
from tests.sim.schedule import Event, EventId, format_event_ids, parse_event_ids
from tests.sim.shrink import Shrinker
from tests.sim.simulation import simulate
from tests.support.mutants import copy_with

BUG = "evaluated-beside-rows-that-are-not-written"  # its runs fail early, so they are short
RUNS = 8


def test_event_numbers_survive_a_round_trip_through_text() -> None:
    text = "1-6,7.1-7.2,8-12,20"
    assert format_event_ids(parse_event_ids(text)) == text
    assert parse_event_ids("3,7,7.1") == {(3,), (7,), (7, 1)}
    for wrong in ("3-1", "7.1-8.2", "7-7.2", "x"):
        with pytest.raises(ValueError, match=r"number|literal"):
            parse_event_ids(wrong)


@pytest.mark.background
def test_leaving_events_out_does_not_change_the_others() -> None:
    whole = simulate(3, "crash")
    left_out = frozenset(event.number for event in whole.events if len(event.number) == 1 and event.number[0] % 3 == 0)
    part = simulate(3, "crash", left_out)

    def planned(report: Report) -> list[tuple[EventId, int, str]]:
        return [(event.number, event.due, event.label) for event in report.events if len(event.number) == 1]

    assert planned(part) == [each for each in planned(whole) if each[0] not in left_out]


def _fake_run(seed: int, requested_profile: str, without: frozenset[EventId]) -> Report:
    """Fakes a run of thirty events with two parts each. It breaks agreement if 5, 21 and 8.2 are present."""
    numbers = [number for event in range(1, 31) for number in ((event,), (event, 1), (event, 2))]
    left = [number for number in numbers if number not in without and number[:1] not in without]
    fails = {(5,), (21,), (8, 2)} <= set(left)
    report = Report(seed, requested_profile, "calm", without, invariant="1 agreement" if fails else "8 progress")
    report.events = [Event(number, number[0], "") for number in left]
    return report


def test_shrinking_keeps_exactly_the_events_that_matter() -> None:
    shrinker = Shrinker(_fake_run(1, "", frozenset()), 60, _fake_run)
    left = [event.number for event in shrinker.shrink().events]
    assert left == [(5,), (8,), (8, 2), (21,)]
    assert shrinker.runs < 60
    assert format_event_ids(shrinker.report.without) == "1-4,5.1-5.2,6-7,8.1,9-20,21.1-21.2,22-30"


def test_without_a_budget_nothing_is_tried() -> None:
    shrinker = Shrinker(_fake_run(1, "", frozenset()), 0, _fake_run)
    assert (len(shrinker.shrink().events), shrinker.runs) == (90, 0)


@pytest.mark.background
def test_a_mutants_failure_is_shrunk_and_the_printed_command_shows_it_again(tmp_path: Path) -> None:
    code = copy_with(BUG, tmp_path)

    def run(*command: str) -> str:
        return run_python(code, *command).stdout

    finding = search(BUG)
    assert finding is not None
    seed, invariant, _ = finding
    output = run("-m", "tests.sim", "--seed", str(seed), "--shrink", str(RUNS))
    assert f"FAILED {invariant}" in output
    before, after = map(int, re.findall(r"shrunk: (\d+) events to (\d+) ", output)[0])
    assert after < before
    (command,) = re.findall(r"replay: python (.*--without .*)", output)
    assert f": {invariant}: " in run(*command.split()).splitlines()[-1]
    for chart in (output, run("-m", "tests.sim", "--seed", str(seed), "--shrink", "0")):
        assert re.search("├[─┼]+>│|│<[─┼]+┤", chart), "the chart shows no delivered message"
