"""Runs every schedule of schedules.txt on real nodes, and checks that the result is strictly serializable.

Each runs over REST and through the client, on one shard and on three, with every order of the sessions' ages.
"""

from __future__ import annotations

import contextlib
import sqlite3
from collections.abc import Callable, Iterator
from itertools import count, permutations
from typing import NamedTuple

import pytest

from nodes.sql import keys
from nodes.sql.schema import INT
from tests.e2e.transactions.actors import TRIES, ByClient, ByRest, Session, play, shown
from tests.e2e.transactions.schedules import FINAL, ROWS, SCHEDULES, TABLE, Answer, Run, Schedule, answer, placed, wrong
from tests.support.cluster import LocalCluster, drop_everything
from tests.support.rest import Door
from tests.support.tiers import long
from tests.support.web import WebServer
from txstore.client import Cluster

KEYS = {f"{{{number}}}": number for number in range(1, 5)}


class Stage(NamedTuple):
    """Holds a cluster with the table. `keys` are spread over one shard or three."""

    cluster: LocalCluster
    observer: Cluster
    keys: dict[str, int]
    sessions: dict[str, Callable[[str], Session]]


@pytest.fixture(scope="module", params=[long(1, id="one shard"), pytest.param(3, id="three shards")])
def stage(request: pytest.FixtureRequest, local_cluster: LocalCluster, web: WebServer) -> Iterator[Stage]:
    """Each client session uses a different node."""
    with local_cluster.operator() as observer, contextlib.ExitStack() as stack:
        observer.execute(TABLE)
        clients = {f"T{node}": stack.enter_context(local_cluster.client(node)) for node in local_cluster.numbers}
        door = Door(web.address, web.token)
        sessions = {"client": lambda name: ByClient(clients[name]), "REST": lambda name: ByRest(door)}
        yield Stage(local_cluster, observer, spread(request.param, local_cluster.shards), sessions)
        drop_everything(observer)


def spread(used: int, shards: int) -> dict[str, int]:
    """Returns keys that cycle through the first `used` of all `shards`."""
    found: dict[str, int] = {}
    for key in count(1):
        if len(found) == len(KEYS):
            break
        if keys.shard_of_slot(keys.shard_slot([INT], [key]), shards) == 1 + len(found) % used:
            found[f"{{{len(found) + 1}}}"] = key
    return found


# -- on a cluster


def cases() -> Iterator[tuple[str, tuple[str, ...]]]:
    for name, schedule in SCHEDULES.items():
        for seniority in permutations(schedule.sessions):
            yield name, seniority


@pytest.mark.parametrize("door", ["client", "REST"])
@pytest.mark.parametrize(
    ("name", "seniority"), [pytest.param(*case, id=f"{case[0]}-{''.join(case[1])}") for case in cases()]
)
def test_a_schedule_is_serial(stage: Stage, door: str, name: str, seniority: tuple[str, ...]) -> None:
    schedule = SCHEDULES[name].placed(stage.keys)
    setup = [placed(ROWS, stage.keys)]
    for _ in range(TRIES):
        played = play(schedule, setup, seniority, stage.sessions[door], stage.observer, stage.cluster.secret)
        assert wrong(played.run) == "", shown(played)
        if played.run.committed:
            return
    raise AssertionError(f"nobody was committed in {TRIES} runs\n{shown(played)}")


@pytest.mark.parametrize("name", ["G0", "P4-for-update"])
def test_the_younger_session_waits_and_none_is_aborted(stage: Stage, name: str) -> None:
    """With FOR UPDATE it already waits at its read."""
    schedule, setup = SCHEDULES[name].placed(stage.keys), [placed(ROWS, stage.keys)]
    for _ in range(TRIES):
        played = play(schedule, setup, ["T1", "T2"], stage.sessions["REST"], stage.observer, stage.cluster.secret)
        assert wrong(played.run) == "", shown(played)
        if played.run.committed == ["T1", "T2"]:
            assert 3 in played.blocked, shown(played)
            return
    raise AssertionError(f"both were never committed in {TRIES} runs\n{shown(played)}")


# -- the judge

SERIAL_ANYWAY = {"G0", "OTV", "PMP-write"}  # their steps give a serial result even without locks


def without_isolation(schedule: Schedule) -> Run:
    """Runs the schedule on a database where writes are visible at once and a rollback undoes nothing."""
    database = sqlite3.connect(":memory:", isolation_level=None)
    setup = [placed(ROWS, KEYS)]
    for sql in (TABLE, *setup):
        database.execute(sql)
    answers: dict[int, Answer] = {}
    began: dict[str, float] = {}
    ended: dict[str, float] = {}
    for place, step in enumerate(schedule.placed(KEYS).steps):
        if step.sql == "begin":
            began[step.session] = place
        elif step.sql in ("commit", "rollback"):
            ended[step.session] = place
        else:
            answers[place] = answer(database, step.sql)
    committed = [step.session for step in schedule.steps if step.sql == "commit"]
    final = answer(database, FINAL)
    assert isinstance(final, list)
    return Run(schedule.placed(KEYS), setup, answers, committed, began, ended, final)


@pytest.mark.parametrize("name", SCHEDULES)
def test_the_judge_rejects_runs_without_isolation(name: str) -> None:
    run = without_isolation(SCHEDULES[name])
    assert (wrong(run) == "") == (name in SERIAL_ANYWAY)


def test_the_judge_enforces_real_time_order() -> None:
    """T3 does not see T2's write. That would be serializable, but T3 began after T2 had ended."""
    schedule = Schedule("", "", tuple(SCHEDULES["G2-two-edges"].placed(KEYS).steps))
    setup = [placed(ROWS, KEYS)]
    before = [[1, 10], [2, 20]]
    answers: dict[int, Answer] = {1: before, 3: 1, 6: before, 8: 1}
    times = {"T1": 0.0, "T2": 1.0, "T3": 3.0}, {"T1": 9.0, "T2": 2.0, "T3": 4.0}
    run = Run(schedule, setup, answers, ["T1", "T2", "T3"], *times, [[1, 0], [2, 25]])
    assert wrong(run) != ""
    assert wrong(run._replace(began={"T1": 0.0, "T2": 1.0, "T3": 1.5})) == ""


def test_the_judge_rejects_mixed_writes_and_wrong_row_counts() -> None:
    run = without_isolation(SCHEDULES["G0"])
    assert wrong(run) == ""
    assert wrong(run._replace(final=[[1, 12], [2, 21]])) != ""
    assert wrong(run._replace(committed=["T1"])) != ""
    assert wrong(run._replace(answers={**run.answers, 2: 0})) != ""
