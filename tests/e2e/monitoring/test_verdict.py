"""Checks that all interfaces give the same health verdict while the worker, beat, a node and the canary fail in turn.

An onlooker keeps comparing the API, `/readyz` and the admin's pages. The webhook must agree as soon as the checks have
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

from tests.support.health import PATH, Watch, now, stopped_without_a_lock, time_of
from tests.support.receiver import receiving
from tests.support.up import Up, end, node_pid, ports
from tests.support.waiting import eventually
from txstore.client import Cluster
from txstore.server.config.home import Home

pytestmark = pytest.mark.alone

CLUSTER, LIST = "/admin/cluster/live/", "/admin/monitoring/standing/"
MOVE = "UPDATE txstore_canary SET turns = turns + $1 WHERE id = 8"
PRECISE = timedelta(seconds=1)


class Verdict(NamedTuple):
    """Holds one interface's overall state, with its reasons or with the state of each check."""

    state: str
    why: frozenset[str]


class Onlooker:
    """Queries all interfaces in turn, and records every disagreement."""

    def __init__(self, watch: Watch) -> None:
        self._watch = watch
        self.looks = 0
        self.states: list[str] = []
        self.differences: list[Any] = []

    def health(self) -> tuple[Verdict, Verdict]:
        """Returns the API's verdict twice: with its reasons, and with its checks."""
        body = self._watch.door.ask("GET", PATH).body
        checks = {f"{check['check']} {check['state']}" for check in body["checks"] if check["enabled"]}
        reasons = {reason["words"] for reason in body["reasons"]}
        return Verdict(body["state"], frozenset(reasons)), Verdict(body["state"], frozenset(checks))

    def look(self) -> None:
        before, ready, pages = self.health(), self.ready(), {each: self.page(each) for each in (CLUSTER, LIST)}
        if before == self.health():  # nothing has changed meanwhile
            self.states.append(before[0].state)
            if {*pages.values(), ready} != set(before):
                self.differences.append((now(), before, ready, pages))
        self.looks += 1

    def ready(self) -> Verdict:
        """Returns the verdict of `/readyz`, which is public and must not contain names, addresses or errors."""
        text = str(self._watch.door.ask("GET", "/readyz?fresh").body)  # a query turns off the reuse of answers
        first, *lines = [line.split("\t") for line in text.splitlines()]
        assert re.search(r"n\d|\d\.\d|answer ", text) is None, text
        return Verdict(first[0], frozenset(f"{check} {state}" for state, check in lines))

    def page(self, path: str) -> Verdict:
        text = self._watch.admin.get(path)
        (state,) = re.findall(r'data-state="(\w+)"', text)
        return Verdict(state, frozenset(map(html.unescape, re.findall(r'class="tx-words">([^<]*)<', text))))


@contextmanager
def looking(onlooker: Onlooker) -> Iterator[None]:
    is_done = threading.Event()

    def run() -> None:
        while not is_done.wait(0.1):
            onlooker.look()

    thread = threading.Thread(target=run)
    thread.start()
    try:
        yield
    finally:
        is_done.set()
        thread.join()


@pytest.fixture
def watch(tmp_path: Path) -> Iterator[Watch]:
    home = Home(tmp_path / "home")
    with receiving() as receiver:
        variables = {**ports(), "TXSTORE_RESTART_S": "20", "TXSTORE_NOTIFY_URL": receiver.url}
        up = Up(home, **variables)
        try:
            up.wait_ready()
            found = Watch(home, f"127.0.0.1:{variables['TXSTORE_WEB_PORT']}", receiver, {})
            eventually(lambda: found.state() == "ok")
            yield found
        finally:
            end(up)


def reasons(watch: Watch) -> dict[tuple[str, str], dict[str, Any]]:
    """Returns the warnings and failures by check and subject."""
    found = watch.door.ask("GET", PATH).body["reasons"]
    return {(each["check"], each["subject"]): each for each in found if each["state"] in ("warn", "fail")}


def told(watch: Watch) -> set[tuple[str, str]]:
    """Returns (check, subject) of each problem that is still open according to the webhook."""
    last = {(flip["check"], flip["subject"]): flip["after"] for flip in watch.receiver.got}
    return {subject for subject, state in last.items() if state in ("warn", "fail")}


def wait_until_reported(watch: Watch, onlooker: Onlooker, *subject: str) -> None:
    """Waits until the API and the webhook report exactly this problem, or none if there is no `subject`. Then it waits
    until the onlooker has queried all interfaces."""

    def is_reported() -> bool:
        found = reasons(watch)
        return set(found) == told(watch) == ({subject} if subject else set()) and (found or watch.state() == "ok")

    eventually(is_reported)
    looks = onlooker.looks
    eventually(lambda: onlooker.looks > looks + 1)


def test_all_interfaces_agree_at_every_moment(watch: Watch) -> None:
    onlooker = Onlooker(watch)
    with looking(onlooker):
        for program in ("worker", "beat"):
            pid = watch.pid_of(program)
            eventually(lambda pid=pid: stopped_without_a_lock(pid, watch.home))
            stopped_at = now()
            try:
                wait_until_reported(watch, onlooker, "watch", program)
                since = time_of(reasons(watch)["watch", program]["since"])
                assert stopped_at - timedelta(seconds=8) < since < stopped_at + PRECISE, "its last sign of life"
            finally:
                os.kill(pid, signal.SIGCONT)
            wait_until_reported(watch, onlooker)

        killed_at = now()
        os.kill(node_pid(watch.home, 2), signal.SIGKILL)
        wait_until_reported(watch, onlooker, "node_answers", "n2")
        since = time_of(reasons(watch)["node_answers", "n2"]["since"])
        assert abs(since - killed_at) < PRECISE
        assert f"n2 has not answered since {since:%H:%M}" in watch.admin.get(CLUSTER)
        wait_until_reported(watch, onlooker)

        with Cluster.connect(",".join(watch.home.node_addresses()), secret=watch.home.cluster_secret()) as program:
            program.execute(MOVE, [1])
            wait_until_reported(watch, onlooker, "canary", "cluster")
            program.execute(MOVE, [-1])
        wait_until_reported(watch, onlooker)
        eventually(lambda: len(onlooker.states) > 100)
    assert onlooker.differences == []
    assert {"ok", "fail"} <= set(onlooker.states)
