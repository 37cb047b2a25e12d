"""A host gives up its clients if another one serves them better, and never because all are slow."""

from __future__ import annotations

import socket
import threading
from collections.abc import Iterator

import pytest

from monitoring.checks.rules import ProbeResult
from monitoring.server.api import readiness
from monitoring.server.api.readiness import BackgroundCall, SqlPath
from monitoring.server.worker import probes
from tests.support.cluster import free_ports
from tests.support.waiting import TIMEOUT_S, eventually

ANSWERS = ProbeResult("", 20)
FAILS = ProbeResult("", 20, "the disk is full")
IS_REFUSED = ProbeResult("", 20, "the password is wrong", is_user_refused=True)
TIMES_OUT = ProbeResult("", probes.TIMEOUT_S * 1000, "no answer")


@pytest.fixture
def own() -> Iterator[str]:
    """Yields the URL of a port that is open."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        yield f"postgresql://127.0.0.1:{listener.getsockname()[1]}"


@pytest.fixture(autouse=True)
def every_result_is_in_time(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(readiness, "PROMPT_S", TIMEOUT_S)
    monkeypatch.setattr(readiness, "LATE_S", TIMEOUT_S)


@pytest.mark.parametrize(
    ("own_results", "peer_results", "is_open"),
    [
        ([ANSWERS], [ANSWERS, ANSWERS], True),
        ([TIMES_OUT, TIMES_OUT], [TIMES_OUT, ANSWERS], False),
        ([FAILS, FAILS], [ANSWERS, ANSWERS], False),
        ([TIMES_OUT, TIMES_OUT], [TIMES_OUT, TIMES_OUT], True),  # the cluster is busy
        ([IS_REFUSED, IS_REFUSED], [IS_REFUSED, IS_REFUSED], True),  # somebody has changed the user of the probes
        ([TIMES_OUT, ANSWERS], [ANSWERS, ANSWERS], True),  # an election has just ended
    ],
)
def test_a_host_gives_way_only_to_one_that_serves(own, own_results, peer_results, is_open):
    results = iter(own_results)
    peers = {f"peer {number}": result for number, result in enumerate(peer_results)}
    assert SqlPath(lambda server: peers.get(server) or next(results)).is_open(own, list(peers)) is is_open


def test_a_closed_port_is_not_ready_even_if_no_other_host_is():
    assert not SqlPath(lambda server: FAILS).is_open(f"postgresql://127.0.0.1:{free_ports(1)[0]}", ["peer"])


def test_a_single_host_is_not_ready_while_its_probes_keep_timing_out(own):
    results = iter([TIMES_OUT] * 4 + [ANSWERS])
    path = SqlPath(lambda server: next(results))
    assert [path.is_open(own, []) for _ in range(3)] == [True, False, True]


@pytest.mark.parametrize(("result", "stays_open"), [(FAILS, False), (IS_REFUSED, True)])
def test_a_single_host_is_not_ready_while_its_probes_fail_quickly_unless_only_their_user_does(own, result, stays_open):
    path = SqlPath(lambda server: result)
    assert [path.is_open(own, []) for _ in range(10)] == [True] * 9 + [stays_open]


def test_a_caller_gets_the_previous_result_while_the_next_takes_long(monkeypatch):
    monkeypatch.setattr(readiness, "USABLE_S", TIMEOUT_S)
    may_end = threading.Event()
    steps = iter([lambda: "first", lambda: may_end.wait(TIMEOUT_S) and "second"])
    call = BackgroundCall(lambda: next(steps, lambda: "second")(), fresh_s=0.0, wait_s=0.01)
    assert [call.get() for _ in range(3)] == ["first"] * 3
    may_end.set()
    eventually(lambda: call.get() == "second")
