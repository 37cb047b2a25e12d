"""Tests the health checks under `up`, with the folder broker and with Redis.

The tests kill a node, kill or stop the worker, and change an interval. They read the results over REST and from the
database. The other short tests of `up` have the folder broker.
"""

from __future__ import annotations

import contextlib
import os
import signal
import time
from collections.abc import Iterator
from datetime import timedelta
from typing import Any

import psutil
import psycopg
import pytest

from monitoring.selfcheck.run import WORKLOADS
from tests.support.health import PATH, HealthObserver, now, try_pause
from tests.support.processes import is_alive
from tests.support.redis import redis_server
from tests.support.tiers import long
from tests.support.up import Up, assert_clean_logs, node_pid, ports, terminate
from tests.support.waiting import TIMEOUT_S, eventually
from tests.support.webhook import webhook_server
from txstore.config.data_dir import DataDir

MAX_MEMORY_MB = 125  # measured for the worker on Python 3.14: 115 with Redis after a self-check
SWITCH_SELF_CHECK = "task = PeriodicTask.objects.get(name='Self-check'); task.enabled = {}; task.save()"
INVALID_REQUEST = "from txstore.celery import app; app.send_task('monitoring.selfcheck', kwargs={'seconds': 0})"


@pytest.fixture(scope="module", params=[long("folder"), "redis"])
def observer(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[HealthObserver]:
    data_dir = DataDir(tmp_path_factory.mktemp(request.param) / "cluster")
    with contextlib.ExitStack() as stack:
        receiver = stack.enter_context(webhook_server())
        variables = {**ports(), "TXSTORE_NOTIFY_URL": receiver.url}
        broker = {}
        if request.param == "redis":
            broker["TXSTORE_BROKER_URL"] = stack.enter_context(redis_server()).url
        up = Up(data_dir, **variables, **broker)
        stack.callback(terminate, up)
        up.wait_ready()
        found = HealthObserver(data_dir, f"127.0.0.1:{variables['TXSTORE_WEB_PORT']}", receiver, broker)
        eventually(lambda: found.state() == "ok")
        yield found
        assert_clean_logs(data_dir)


@contextlib.contextmanager
def paused(observer: HealthObserver, pid: int) -> Iterator[None]:
    """Stops a program, and `up` too, which would otherwise restart it."""
    launcher = psutil.Process(pid).parent()
    launcher.suspend()
    try:
        eventually(lambda: try_pause(pid, observer.data_dir))
        yield
    finally:
        os.kill(pid, signal.SIGCONT)
        launcher.resume()


@pytest.mark.long
@pytest.mark.parametrize(
    ("module", "scheme"), [("txstore.server.pgwire", "postgresql"), ("txstore.server.web", "http")]
)
def test_a_server_that_hangs_is_reported(observer, module, scheme):
    (check,) = [each for each in observer.api.request("GET", PATH).body["checks"] if each["check"] == "server_answers"]
    (server,) = [each["subject"] for each in check["subjects"] if each["subject"].startswith(scheme)]
    observer.set_interval("server_answers", 3)
    pid = observer.pid_of(module)
    stopped_at = now()
    with paused(observer, pid):
        eventually(lambda: ("ok", "fail") in observer.notified(server, stopped_at, "server_answers"))
        assert scheme == "http" or f"{server} has not answered" in observer.admin.get("/admin/cluster/")
        assert scheme == "http" or eventually(lambda: observer.api.request("GET", "/readyz").status == 503)
    eventually(lambda: observer.state() == "ok")


def test_a_killed_node_is_shown_and_its_return_too(observer):
    observer.receiver.match = {"check": "node_answers", "subject": "n2"}  # an earlier test's events may still arrive
    observer.receiver.statuses = [503]  # the first notification fails and is retried
    killed_at = now()
    killed = node_pid(observer.data_dir, 2)
    launcher = psutil.Process(killed).parent()
    launcher.suspend()  # so the node stays down until that is reported
    try:
        os.kill(killed, signal.SIGKILL)
        eventually(lambda: observer.events("node_answers", "n2", killed_at))
        assert observer.events("node_answers", "n2", killed_at) == [("ok", "fail")]
        assert observer.state() == "fail"
        # A retry tells the state of its own time, so the node must still be down then.
        eventually(lambda: observer.notified("n2", killed_at) == [("ok", "fail"), ("ok", "fail")])
    finally:
        launcher.resume()
    eventually(lambda: node_pid(observer.data_dir, 2) not in (0, killed))
    eventually(lambda: observer.events("node_answers", "n2", killed_at)[-1] == ("fail", "ok"))
    eventually(lambda: observer.state() == "ok")
    eventually(lambda: observer.notified("n2", killed_at) == [("ok", "fail"), ("ok", "fail"), ("fail", "ok")])
    assert "node_answers n2: ok -> fail: n2 (127.0.0.1:" in observer.data_dir.log_file("worker").read_text()


@pytest.mark.long
def test_checks_go_on_after_the_worker_was_killed(observer):
    killed_at = now()
    killed = observer.pid_of("worker")
    os.kill(killed, signal.SIGKILL)
    eventually(lambda: len(observer.results("node_answers", killed_at)) >= 3)
    assert observer.pid_of("worker") not in (0, killed)
    assert observer.events("node_answers", "n1", killed_at) == []


@pytest.mark.long
def test_checks_go_on_after_beat_was_killed(observer):
    killed_at = now()
    killed = observer.pid_of("beat")
    os.kill(killed, signal.SIGKILL)
    eventually(lambda: observer.pid_of("beat") not in (0, killed))
    began_at = now()
    eventually(lambda: len(observer.results("node_answers", began_at)) >= 2)
    assert observer.events("node_answers", "n1", killed_at) == []


@pytest.mark.long
def test_runs_that_waited_too_long_are_dropped(observer):
    worker = observer.pid_of("worker")
    with paused(observer, worker):
        paused_at = now()
        time.sleep(30)
        resumed_at = now()
    eventually(lambda: observer.results("node_answers", resumed_at + timedelta(seconds=6)))
    # Six runs became due while it was stopped. Only those from the last ten seconds still run.
    late = [at for at in observer.results("node_answers", paused_at) if at < resumed_at + timedelta(seconds=4)]
    assert len(late) <= 4, late
    eventually(lambda: observer.state() == "ok")


@pytest.mark.long
def test_an_interval_changed_in_the_admin_applies_at_once(observer):
    observer.set_interval("disk_space", 1)
    changed_at = now()

    def runs_more_often() -> bool:
        """Eight runs at the usual interval would span 35 s."""
        runs = observer.results("disk_space", changed_at)[-8:]
        return len(runs) == 8 and runs[-1] - runs[0] < timedelta(seconds=16)

    eventually(runs_more_often)
    observer.set_interval("disk_space", 5)


@pytest.mark.long
def test_the_canary_moves_its_rows_and_nothing_else(observer):
    began_at = now()
    eventually(lambda: len(observer.results("canary", began_at)) >= 2)
    assert observer.api.rows("SELECT count(*), sum(turns) FROM txstore_canary") == [[8, "0"]]
    moved = observer.api.rows("SELECT turns FROM txstore_canary WHERE turns > 0")
    assert len(moved) == 1
    canary = checks(observer)["canary"]
    assert (canary["state"], canary["words"].count(" and ")) == ("ok", 1)


@pytest.mark.long
def test_the_webhook_gets_a_failed_self_check_and_a_later_good_one(observer):
    began_at = now()
    observer.manage("shell", "-c", SWITCH_SELF_CHECK.format(True))  # while it is off, only an anomaly counts
    observer.manage("shell", "-c", INVALID_REQUEST)
    eventually(lambda: observer.notified("bank", began_at, "self_check") == [("ok", "warn")])
    assert "seconds must be above 0" in checks(observer)["self_check"]["words"]
    observer.manage("selfcheck", "--seconds", "1", "--clients", "1")
    eventually(lambda: observer.notified("bank", began_at, "self_check") == [("ok", "warn"), ("warn", "ok")])
    observer.manage("shell", "-c", SWITCH_SELF_CHECK.format(False))
    found = checks(observer)["self_check"]
    assert (found["state"], found["enabled"]) == ("ok", False)
    assert [subject["subject"] for subject in found["subjects"]] == sorted(WORKLOADS)


def test_worker_and_beat_use_little_memory(observer):
    for program in ("worker", "beat"):
        pss_mb = psutil.Process(observer.pid_of(program)).memory_full_info().pss / 1024 / 1000
        assert pss_mb < MAX_MEMORY_MB, (program, pss_mb)


def test_health_has_every_node_and_group(observer):
    found = {name: [subject["subject"] for subject in check["subjects"]] for name, check in checks(observer).items()}
    assert found["node_answers"] == found["disk_space"] == found["clock_difference"] == ["n1", "n2", "n3"]
    assert found["group_leader"] == ["c1", "c2", "c3", "s0", "s1", "s2"]


def checks(observer: HealthObserver) -> dict[str, Any]:
    return {check["check"]: check for check in observer.api.request("GET", PATH).body["checks"]}


def test_a_frozen_sql_server_and_a_frozen_postgresql_are_restarted_and_reported_and_their_locks_end(observer):
    def connect() -> psycopg.Connection | None:
        with contextlib.suppress(psycopg.OperationalError):
            return psycopg.connect(url, dbname="txstore", user="admin", password=password, autocommit=True)
        return None

    sql_server = observer.pid_of("txstore.server.pgwire")
    url = f"postgresql://127.0.0.1:{psutil.Process(sql_server).environ()['TXSTORE_SQL_PORT']}"
    password = observer.data_dir.admin_password()
    helpers = psutil.Process(node_pid(observer.data_dir, 1)).children(recursive=True)
    (supervisor,) = [helper for helper in helpers if helper.name() == "txstore-pgctl"]
    with contextlib.closing(eventually(connect)) as holder:
        holder.execute("CREATE TABLE locked (id INT PRIMARY KEY)")
        holder.execute("BEGIN; INSERT INTO locked VALUES (1)")
        frozen_at = now()
        (postmaster,) = supervisor.children()
        postmaster.suspend()
        eventually(lambda: try_pause(sql_server, observer.data_dir))
        eventually(lambda: not is_alive(sql_server) and not is_alive(postmaster.pid))
        with eventually(connect) as writer:
            writer.execute(f"SET statement_timeout = '{TIMEOUT_S}s'")
            assert writer.execute("INSERT INTO locked SELECT generate_series(1, 2)").rowcount == 2
    for subject in ("sql", "PostgreSQL of n1"):
        eventually(lambda subject=subject: "fail" in dict(observer.notified(subject, frozen_at, "watch")).values())
