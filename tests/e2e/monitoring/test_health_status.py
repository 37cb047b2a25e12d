"""Checks that all interfaces give the same health verdict while the worker, beat, a node and the canary fail in turn.

A poller keeps comparing the API, `/readyz` and the admin's pages. The webhook must agree as soon as the checks have
confirmed a change.
"""

from __future__ import annotations

import html
import os
import re
import signal
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import timedelta
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from nodes.hangs import KEEP_HUNG
from tests.support.health import PATH, HealthObserver, now, time_of, try_pause
from tests.support.up import Up, node_pid, ports, terminate
from tests.support.waiting import eventually
from tests.support.webhook import webhook_server
from txstore.client import Cluster
from txstore.config.data_dir import DataDir

pytestmark = pytest.mark.alone

CLUSTER = "/admin/cluster/live/"
LIST = "/admin/monitoring/checkstate/"
MOVE = "UPDATE txstore_canary SET turns = turns + $1 WHERE id = 8"
TOLERANCE = timedelta(seconds=1)


class HealthView(NamedTuple):
    """Holds one interface's overall state, with its reasons or with the state of each check."""

    state: str
    reasons: frozenset[str]


class HealthPoller:
    """Queries all interfaces in turn, and records every disagreement."""

    def __init__(self, observer: HealthObserver) -> None:
        self._observer = observer
        self.polls = 0
        self.states: list[str] = []
        self.differences: list[Any] = []

    def health(self) -> tuple[HealthView, HealthView]:
        """Returns the API's verdict twice: with its reasons, and with its checks."""
        body = self._observer.api.request("GET", PATH).body
        checks = {f"{check['check']} {check['state']}" for check in body["checks"] if check["enabled"]}
        reasons = {reason["words"] for reason in body["reasons"]}
        return HealthView(body["state"], frozenset(reasons)), HealthView(body["state"], frozenset(checks))

    def poll(self) -> None:
        before = self.health()
        ready = self.ready()
        pages = {each: self.page(each) for each in (CLUSTER, LIST)}
        if before == self.health():  # nothing has changed meanwhile
            self.states.append(before[0].state)
            if {*pages.values(), ready} != set(before):
                self.differences.append((now(), before, ready, pages))
        self.polls += 1

    def ready(self) -> HealthView:
        """Returns the verdict of `/readyz`, which is public and must not contain names, addresses or errors."""
        text = str(self._observer.api.request("GET", "/readyz?fresh").body)  # a query turns off the reuse of answers
        first, *lines = [line.split("\t") for line in text.splitlines()]
        assert re.search(r"n\d|\d\.\d|answer ", text) is None, text
        return HealthView(first[0], frozenset(f"{check} {state}" for state, check in lines))

    def page(self, path: str) -> HealthView:
        text = self._observer.admin.get(path)
        (state,) = re.findall(r'class="tx-health [^"]*" data-state="(\w+)"', text)
        return HealthView(state, frozenset(map(html.unescape, re.findall(r'class="tx-words">([^<]*)<', text))))


@contextmanager
def polling(poller: HealthPoller) -> Iterator[None]:
    is_done = threading.Event()

    def run() -> None:
        while not is_done.wait(0.1):
            poller.poll()

    thread = threading.Thread(target=run)
    thread.start()
    try:
        yield
    finally:
        is_done.set()
        thread.join()


@pytest.fixture
def observer(tmp_path: Path) -> Iterator[HealthObserver]:
    data_dir = DataDir(tmp_path / "cluster")
    with webhook_server() as receiver:
        variables = {**ports(), "TXSTORE_RESTART_S": "20", "TXSTORE_NOTIFY_URL": receiver.url, KEEP_HUNG: "1"}
        up = Up(data_dir, **variables)
        try:
            up.wait_ready()
            found = HealthObserver(data_dir, f"127.0.0.1:{variables['TXSTORE_WEB_PORT']}", receiver, {})
            eventually(lambda: found.state() == "ok")
            yield found
        finally:
            terminate(up)


def reasons(observer: HealthObserver) -> dict[tuple[str, str], dict[str, Any]]:
    """Returns the warnings and failures by check and subject."""
    found = observer.api.request("GET", PATH).body["reasons"]
    return {(each["check"], each["subject"]): each for each in found if each["state"] in ("warn", "fail")}


def notified(observer: HealthObserver) -> set[tuple[str, str]]:
    """Returns (check, subject) of each problem that is still open according to the webhook."""
    last = {(event["check"], event["subject"]): event["after"] for event in observer.receiver.changes()}
    return {subject for subject, state in last.items() if state in ("warn", "fail")}


def wait_until_reported(observer: HealthObserver, poller: HealthPoller, *subject: str) -> None:
    """Waits until the API and the webhook report exactly this problem, or none if there is no `subject`. Then it waits
    until the poller has queried all interfaces."""

    def is_reported() -> bool:
        found = reasons(observer)
        return set(found) == notified(observer) == ({subject} if subject else set()) and (
            found or observer.state() == "ok"
        )

    eventually(is_reported)
    polls = poller.polls
    eventually(lambda: poller.polls > polls + 1)


def test_all_interfaces_agree_at_every_moment(observer: HealthObserver) -> None:
    poller = HealthPoller(observer)
    with polling(poller):
        for program in ("worker", "beat"):
            pid = observer.pid_of(program)
            eventually(lambda pid=pid: try_pause(pid, observer.data_dir))
            stopped_at = now()
            try:
                wait_until_reported(observer, poller, "watch", program)
                since = time_of(reasons(observer)["watch", program]["since"])
                assert stopped_at - timedelta(seconds=8) < since < stopped_at + TOLERANCE, "its last heartbeat"
            finally:
                os.kill(pid, signal.SIGCONT)
            wait_until_reported(observer, poller)

        killed_at = now()
        os.kill(node_pid(observer.data_dir, 2), signal.SIGKILL)
        wait_until_reported(observer, poller, "node_answers", "n2")
        since = time_of(reasons(observer)["node_answers", "n2"]["since"])
        assert abs(since - killed_at) < TOLERANCE
        assert f"n2 has not answered since {since:%H:%M}" in observer.admin.get(CLUSTER)
        wait_until_reported(observer, poller)

        with Cluster.connect(
            ",".join(observer.data_dir.node_addresses()), secret=observer.data_dir.cluster_secret()
        ) as program:
            program.execute(MOVE, [1])
            wait_until_reported(observer, poller, "canary", "cluster")
            program.execute(MOVE, [-1])
        wait_until_reported(observer, poller)
        eventually(lambda: len(poller.states) > 100)
    assert poller.differences == []
    assert {"ok", "fail"} <= set(poller.states)
