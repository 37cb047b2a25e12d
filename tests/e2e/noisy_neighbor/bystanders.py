"""Runs three ordinary users, who must not notice an attack. One reads single rows, and one transfers money. The third
joins single rows, which takes several rounds.

Each kind is sent at a fixed rate on its own connection. Requests that a slow one delays are counted from the
time at which they were due. Otherwise a stall of ten seconds would be one slow sample among hundreds of fast ones
(coordinated omission).
"""

from __future__ import annotations

import json
import threading
import time
from dataclasses import dataclass, field
from http.client import HTTPConnection, HTTPException
from random import Random

from tests.support.rest import PATH, statement, transfer
from tests.support.waiting import TIMEOUT_S

ACCOUNTS = 100
BALANCE = 1_000_000
EVERY_S = 0.05
# the store has recovered after QUIET_S without a request slower than MAX_HEALTHY_LATENCY_S
QUIET_S = 2.0
MAX_HEALTHY_LATENCY_S = 1.0
KINDS = READ, TRANSFER, JOIN = "read", "transfer", "join"
PERIODS_S = {READ: EVERY_S, TRANSFER: EVERY_S, JOIN: 10 * EVERY_S}
QUERIES = {
    READ: "SELECT balance FROM accounts WHERE id = $1",
    JOIN: "SELECT balance, label FROM accounts JOIN goods USING (id) WHERE id = $1",
}


@dataclass(frozen=True)
class Sample:
    """Records when a request was due, how long it took, and why it was refused ("" if it was not)."""

    kind: str
    at: float
    latency: float
    refused: str = ""


@dataclass
class LatencyStats:
    """Holds the users' latencies in milliseconds, and the message of each refusal."""

    count: int = 0
    p50: float = 0.0
    p99: float = 0.0
    max: float = 0.0
    refused: list[str] = field(default_factory=list)


def latency_stats(samples: list[Sample]) -> LatencyStats:
    """Computes percentiles over all samples, including refused requests."""
    if not samples:
        return LatencyStats()
    times = sorted(1000 * sample.latency for sample in samples)
    refused = [sample.refused for sample in samples if sample.refused]
    return LatencyStats(len(times), times[len(times) // 2], times[int(len(times) * 0.99)], times[-1], refused)


def samples_for(kind: str, at: float, latency: float, refused: str) -> list[Sample]:
    """Returns samples for this request and for those that became due while it ran."""
    delays = [n * PERIODS_S[kind] for n in range(1, int(latency / PERIODS_S[kind]) + 1)]
    return [Sample(kind, at, latency, refused), *(Sample(kind, at + delay, latency - delay) for delay in delays)]


class Bystanders:
    """Runs the users until the block ends."""

    def __init__(self, address: str, reader: str, writer: str, joiner: str) -> None:
        self._samples: list[Sample] = []
        self._in_flight: dict[str, float] = {}
        self._stopping = threading.Event()
        self._threads = [
            threading.Thread(target=self._work, args=(kind, address, token), daemon=True)
            for kind, token in ((READ, reader), (TRANSFER, writer), (JOIN, joiner))
        ]

    def __enter__(self) -> Bystanders:
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stopping.set()
        for thread in self._threads:
            thread.join()

    def _work(self, kind: str, address: str, token: str) -> None:
        # httpx would reconnect silently, and hide that the server has dropped a connection.
        connection = HTTPConnection(address, timeout=TIMEOUT_S)
        random = Random(kind)
        while not self._stopping.is_set():
            at = self._in_flight[kind] = time.monotonic()
            refused = send_request(connection, token, kind, random)
            latency = time.monotonic() - at
            self._samples += samples_for(kind, at, latency, refused)
            del self._in_flight[kind]
            self._stopping.wait(PERIODS_S[kind] - latency)
        connection.close()

    def between(self, since: float, until: float, kind: str = "") -> list[Sample]:
        """Returns the samples that were due in this period, after waiting for its running requests."""
        while any(at < until for at in list(self._in_flight.values())):
            time.sleep(0.01)
        return [each for each in list(self._samples) if since <= each.at < until and kind in ("", each.kind)]

    def wait_for_recovery(self, timeout_s: float) -> float | None:
        """Returns the seconds until the store has recovered, or None after `timeout_s`."""
        begun = time.monotonic()
        while (now := time.monotonic()) < begun + timeout_s + QUIET_S:
            late = [at for at in list(self._in_flight.values()) if at < now - MAX_HEALTHY_LATENCY_S]
            recent = [each for each in list(self._samples) if each.at + each.latency > now - QUIET_S]
            bad = [each.at + each.latency for each in recent if each.refused or each.latency > MAX_HEALTHY_LATENCY_S]
            if not late and not bad and now > begun + QUIET_S:
                return self._recovery_time(begun)
            time.sleep(0.1)
        return None

    def _recovery_time(self, begun: float) -> float:
        ends = [
            each.at + each.latency
            for each in list(self._samples)
            if each.refused or each.latency > MAX_HEALTHY_LATENCY_S
        ]
        return max(0.0, max(ends, default=begun) - begun)


def send_request(connection: HTTPConnection, token: str, kind: str, random: Random) -> str:
    """Sends one request of this kind. Returns why it was refused, or ""."""
    source, target = random.sample(range(1, ACCOUNTS + 1), 2)
    moves = [statement(*step) for step in transfer(source, target, 1)]
    steps = moves if kind == TRANSFER else [statement(QUERIES[kind], [source], 1)]
    headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/json"}
    try:
        connection.request("POST", PATH, json.dumps({"statements": steps}), headers)
        response = connection.getresponse()
        status = response.status
        body = json.load(response)
    except (OSError, HTTPException, ValueError) as error:
        connection.close()
        return repr(error)
    return "" if status == 200 else f"{kind}: {status} {body.get('code')}: {body.get('detail')}"
