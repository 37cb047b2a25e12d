"""Tests the health checks under `up`, with the folder broker and with Redis.

The tests kill a node, kill or stop the worker, and change an interval. They read the results over REST and from the
database.
"""

from __future__ import annotations

import contextlib
import os
import re
import signal
import time
from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest

from monitoring.selfcheck.run import WORKLOADS
from tests.support.health import PATH, Watch, now, stopped_without_a_lock
from tests.support.receiver import receiving
from tests.support.redis import redis_server
from tests.support.tiers import long
from tests.support.up import Up, end, node_pid, ports, refuse_bad_logs
from tests.support.waiting import eventually
from txstore.server.config.home import Home

AWAY_S = 14.0
LEAN_MB = 90
ASK_NONSENSE = "from txstore.celery import app; app.send_task('monitoring.selfcheck', kwargs={'seconds': 0})"


@pytest.fixture(scope="module", params=["folder", long("redis")])
def watch(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Watch]:
    home = Home(tmp_path_factory.mktemp(request.param) / "home")
    with contextlib.ExitStack() as stack:
        receiver = stack.enter_context(receiving())
        variables = {**ports(), "TXSTORE_RESTART_S": str(AWAY_S), "TXSTORE_NOTIFY_URL": receiver.url}
        broker = {}
        if request.param == "redis":
            broker["TXSTORE_BROKER_URL"] = stack.enter_context(redis_server()).url
        up = Up(home, **variables, **broker)
        stack.callback(end, up)
        up.wait_ready()
        found = Watch(home, f"127.0.0.1:{variables['TXSTORE_WEB_PORT']}", receiver, broker)
        eventually(lambda: found.state() == "ok")
        yield found
        refuse_bad_logs(home)


@pytest.mark.parametrize(
    ("module", "scheme"), [("txstore.server.pgwire", "postgresql"), long("txstore.server.web", "http")]
)
def test_a_server_that_hangs_is_reported(watch, module, scheme):
    (check,) = [each for each in watch.door.ask("GET", PATH).body["checks"] if each["check"] == "server_answers"]
    (server,) = [each["subject"] for each in check["subjects"] if each["subject"].startswith(scheme)]
    watch.set_interval("server_answers", 3)
    pid, stopped_at = watch.pid_of(module), now()
    eventually(lambda: stopped_without_a_lock(pid, watch.home))
    try:
        eventually(lambda: ("ok", "fail") in watch.told(server, stopped_at, "server_answers"))
        assert scheme == "http" or f"{server} has not answered" in watch.admin.get("/admin/cluster/")
    finally:
        os.kill(pid, signal.SIGCONT)
    eventually(lambda: watch.state() == "ok")


def test_a_killed_node_is_shown_and_its_return_too(watch):
    watch.receiver.about = {"check": "node_answers", "subject": "n2"}  # an earlier test's flips may still arrive
    watch.receiver.statuses = [503]  # the first notification fails and is retried
    killed_at, killed = now(), node_pid(watch.home, 2)
    os.kill(killed, signal.SIGKILL)
    eventually(lambda: watch.flips("node_answers", "n2", killed_at))
    assert watch.flips("node_answers", "n2", killed_at) == [("ok", "fail")]
    assert watch.state() == "fail"
    eventually(lambda: node_pid(watch.home, 2) not in (0, killed))
    eventually(lambda: watch.flips("node_answers", "n2", killed_at)[-1] == ("fail", "ok"))
    eventually(lambda: watch.state() == "ok")
    eventually(lambda: watch.told("n2", killed_at) == [("ok", "fail"), ("ok", "fail"), ("fail", "ok")])
    assert "node_answers n2: ok -> fail: n2 (127.0.0.1:" in watch.home.log_file("worker").read_text()


@pytest.mark.long
def test_checks_go_on_after_the_worker_was_killed(watch):
    killed_at, killed = now(), watch.pid_of("worker")
    os.kill(killed, signal.SIGKILL)
    eventually(lambda: len(watch.results("node_answers", killed_at)) >= 3)
    assert watch.pid_of("worker") not in (0, killed)
    assert watch.flips("node_answers", "n1", killed_at) == []


@pytest.mark.long
def test_checks_go_on_after_beat_was_killed(watch):
    killed_at, killed = now(), watch.pid_of("beat")
    os.kill(killed, signal.SIGKILL)
    eventually(lambda: watch.pid_of("beat") not in (0, killed))
    began_at = now()
    eventually(lambda: len(watch.results("node_answers", began_at)) >= 2)
    assert watch.flips("node_answers", "n1", killed_at) == []


@pytest.mark.long
def test_runs_that_waited_too_long_are_dropped(watch):
    worker = watch.pid_of("worker")
    eventually(lambda: stopped_without_a_lock(worker, watch.home))
    try:
        slept_at = now()
        time.sleep(30)
    finally:
        woken_at = now()
        os.kill(worker, signal.SIGCONT)
    eventually(lambda: watch.results("node_answers", woken_at + timedelta(seconds=6)))
    # Six runs became due while it was stopped. Only those from the last ten seconds still run.
    late = [at for at in watch.results("node_answers", slept_at) if at < woken_at + timedelta(seconds=4)]
    assert len(late) <= 4, late
    eventually(lambda: watch.state() == "ok")


@pytest.mark.long
def test_an_interval_changed_in_the_admin_applies_at_once(watch):
    watch.set_interval("disk_space", 1)
    changed_at = now()

    def runs_more_often() -> bool:
        """Eight runs at the usual interval would span 35 s."""
        runs = watch.results("disk_space", changed_at)[-8:]
        return len(runs) == 8 and runs[-1] - runs[0] < timedelta(seconds=16)

    eventually(runs_more_often)
    watch.set_interval("disk_space", 5)


@pytest.mark.long
def test_the_canary_moves_its_rows_and_nothing_else(watch):
    began_at = now()
    eventually(lambda: len(watch.results("canary", began_at)) >= 2)
    assert watch.door.rows("SELECT count(*), sum(turns) FROM txstore_canary") == [[8, "0"]]
    moved = watch.door.rows("SELECT turns FROM txstore_canary WHERE turns > 0")
    assert len(moved) == 1
    canary = checks(watch)["canary"]
    assert (canary["state"], canary["words"].count(" and ")) == ("ok", 1)


@pytest.mark.long
def test_the_webhook_gets_a_failed_self_check_and_a_later_good_one(watch):
    began_at = now()
    watch.manage("shell", "-c", ASK_NONSENSE)
    eventually(lambda: watch.told("bank", began_at, "self_check") == [("unknown", "warn")])
    assert "seconds must be above 0" in checks(watch)["self_check"]["words"]
    watch.manage("selfcheck", "--seconds", "1", "--clients", "1")
    eventually(lambda: watch.told("bank", began_at, "self_check") == [("unknown", "warn"), ("warn", "ok")])
    found = checks(watch)["self_check"]
    assert (found["state"], found["enabled"]) == ("ok", False)
    assert [subject["subject"] for subject in found["subjects"]] == sorted(WORKLOADS)


def test_worker_and_beat_use_little_memory(watch):
    for program in ("worker", "beat"):
        rollup = Path(f"/proc/{watch.pid_of(program)}/smaps_rollup").read_text()
        pss_mb = int(re.search(r"^Pss: +(\d+) kB", rollup, re.MULTILINE)[1]) / 1000
        assert pss_mb < LEAN_MB, (program, pss_mb)


def test_health_has_every_node_and_group(watch):
    found = {name: [subject["subject"] for subject in check["subjects"]] for name, check in checks(watch).items()}
    assert found["node_answers"] == found["disk_space"] == found["clock_difference"] == ["n1", "n2", "n3"]
    assert found["group_leader"] == ["c1", "c2", "c3", "s0", "s1", "s2", "s3", "s4", "s5", "s6"]


def checks(watch: Watch) -> dict[str, Any]:
    return {check["check"]: check for check in watch.door.ask("GET", PATH).body["checks"]}
