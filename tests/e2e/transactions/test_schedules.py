"""Runs every schedule of schedules.txt on real nodes, and checks that the result is strictly serializable.

Each runs over REST and through the client, on one shard and on three, with every order of the sessions' priorities.
"""

from __future__ import annotations

import contextlib
import sqlite3
from collections.abc import Callable, Iterator
from itertools import count, permutations, product
from typing import Any, NamedTuple

import pytest

from nodes.sql import keys
from nodes.sql.schema import INT
from nodes.sql.shard_map import ShardMap
from tests.e2e.transactions.actors import TRIES, ClientSession, RestSession, Session, run_schedule, transcript
from tests.e2e.transactions.schedules import (
    FINAL,
    ROWS,
    SCHEDULES,
    TABLE,
    Run,
    Schedule,
    StepResult,
    execute,
    find_violation,
    with_keys,
)
from tests.support.cluster import LocalCluster, drop_everything
from tests.support.rest import ApiClient
from tests.support.tiers import long
from tests.support.web import WebServer
from txstore.client import Cluster

KEYS = {f"{{{number}}}": number for number in range(1, 5)}


class ScheduleTestbed(NamedTuple):
    """Holds a cluster with the table. `keys` are spread over one shard or three."""

    cluster: LocalCluster
    observer: Cluster
    keys: dict[str, int]
    sessions: dict[str, Callable[[str], Session]]


@pytest.fixture(scope="module", params=[long(1, id="one shard"), pytest.param(3, id="three shards")])
def testbed(request: pytest.FixtureRequest, local_cluster: LocalCluster, web: WebServer) -> Iterator[ScheduleTestbed]:
    """Each client session uses a different node."""
    with local_cluster.operator() as observer, contextlib.ExitStack() as stack:
        observer.execute(TABLE)
        clients = {f"T{node}": stack.enter_context(local_cluster.client(node)) for node in local_cluster.node_ids}
        api = ApiClient(web.address, web.token)
        sessions = {"client": lambda name: ClientSession(clients[name]), "REST": lambda name: RestSession(api)}
        yield ScheduleTestbed(local_cluster, observer, spread_keys(request.param, local_cluster.shards), sessions)
        drop_everything(observer)


def spread_keys(used: int, shards: int) -> dict[str, int]:
    """Returns keys that cycle through the first `used` of all `shards`."""
    found: dict[str, int] = {}
    for key in count(1):
        if len(found) == len(KEYS):
            break
        if ShardMap(shards).shard_of(keys.shard_slot([INT], [key])) == 1 + len(found) % used:
            found[f"{{{len(found) + 1}}}"] = key
    return found


# -- on a cluster


def cases() -> Iterator[Any]:
    """`make test` has each schedule once, and takes the interfaces in turn."""
    for number, (name, schedule) in enumerate(SCHEDULES.items()):
        for at, (order, api) in enumerate(product(permutations(schedule.sessions), ("client", "REST"))):
            yield (pytest.param if at == number % 2 else long)(name, order, api, id=f"{name}-{''.join(order)}-{api}")


@pytest.mark.parametrize(("name", "priority_order", "api"), list(cases()))
def test_a_schedule_is_serial(testbed: ScheduleTestbed, api: str, name: str, priority_order: tuple[str, ...]) -> None:
    schedule = SCHEDULES[name].with_keys(testbed.keys)
    setup = [with_keys(ROWS, testbed.keys)]
    for _ in range(TRIES):
        result = run_schedule(schedule, setup, priority_order, testbed.sessions[api], testbed.observer)
        assert find_violation(result.run) == "", transcript(result)
        if result.run.committed:
            return
    raise AssertionError(f"nobody was committed in {TRIES} runs\n{transcript(result)}")


@pytest.mark.parametrize("name", ["G0", "P4-for-update"])
def test_the_younger_session_waits_and_none_is_aborted(testbed: ScheduleTestbed, name: str) -> None:
    """With FOR UPDATE it already waits at its read."""
    schedule = SCHEDULES[name].with_keys(testbed.keys)
    setup = [with_keys(ROWS, testbed.keys)]
    for _ in range(TRIES):
        result = run_schedule(schedule, setup, ["T1", "T2"], testbed.sessions["REST"], testbed.observer)
        assert find_violation(result.run) == "", transcript(result)
        if result.run.committed == ["T1", "T2"]:
            assert 3 in result.blocked, transcript(result)
            return
    raise AssertionError(f"both were never committed in {TRIES} runs\n{transcript(result)}")


# -- the checker

SERIAL_ANYWAY = {"G0", "OTV", "PMP-write"}  # their steps give a serial result even without locks


def without_isolation(schedule: Schedule) -> Run:
    """Runs the schedule on a database where writes are visible at once and a rollback undoes nothing."""
    database = sqlite3.connect(":memory:", isolation_level=None)
    setup = [with_keys(ROWS, KEYS)]
    for sql in (TABLE, *setup):
        database.execute(sql)
    responses: dict[int, StepResult] = {}
    began: dict[str, float] = {}
    ended: dict[str, float] = {}
    for index, step in enumerate(schedule.with_keys(KEYS).steps):
        if step.sql == "begin":
            began[step.session] = index
        elif step.sql in ("commit", "rollback"):
            ended[step.session] = index
        else:
            responses[index] = execute(database, step.sql)
    committed = [step.session for step in schedule.steps if step.sql == "commit"]
    final = execute(database, FINAL)
    assert isinstance(final, list)
    return Run(schedule.with_keys(KEYS), setup, responses, committed, began, ended, final)


@pytest.mark.parametrize("name", SCHEDULES)
def test_the_checker_rejects_runs_without_isolation(name: str) -> None:
    run = without_isolation(SCHEDULES[name])
    assert (find_violation(run) == "") == (name in SERIAL_ANYWAY)


def test_the_checker_enforces_real_time_order() -> None:
    """T3 does not see T2's write. That would be serializable, but T3 began after T2 had ended."""
    schedule = Schedule("", "", tuple(SCHEDULES["G2-two-edges"].with_keys(KEYS).steps))
    setup = [with_keys(ROWS, KEYS)]
    before = [[1, 10], [2, 20]]
    responses: dict[int, StepResult] = {1: before, 3: 1, 6: before, 8: 1}
    times = {"T1": 0.0, "T2": 1.0, "T3": 3.0}, {"T1": 9.0, "T2": 2.0, "T3": 4.0}
    run = Run(schedule, setup, responses, ["T1", "T2", "T3"], *times, [[1, 0], [2, 25]])
    assert find_violation(run) != ""
    assert find_violation(run._replace(began={"T1": 0.0, "T2": 1.0, "T3": 1.5})) == ""


def test_the_checker_rejects_mixed_writes_and_wrong_row_counts() -> None:
    run = without_isolation(SCHEDULES["G0"])
    assert find_violation(run) == ""
    assert find_violation(run._replace(final=[[1, 12], [2, 21]])) != ""
    assert find_violation(run._replace(committed=["T1"])) != ""
    assert find_violation(run._replace(results={**run.results, 2: 0})) != ""
