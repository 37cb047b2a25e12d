"""Runs three ordinary users, who must not notice an attack. One reads single rows, and one transfers money. The third
joins single rows, which needs a helper process and the private PostgreSQL.

Each kind is sent at a fixed rate on its own connection. Requests that a slow one delays are counted from the
time at which they were due. Otherwise a stall of ten seconds would be one slow sample among hundreds of fast ones
(coordinated omission).
"""

from __future__ import annotations

import threading
import time
from dataclasses import dataclass, field
from random import Random

from tests.support.rest import PATH, statement, transfer
from tests.support.web import RestClient, RestError

ACCOUNTS, START = 100, 1_000_000
EVERY_S = 0.05
CALM_S, CALM_MAX_S = 2.0, 1.0  # the store has recovered after CALM_S without a request slower than CALM_MAX_S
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
    took: float
    refused: str = ""


@dataclass
class Figures:
    """Holds the users' latencies in milliseconds, and the message of each refusal."""

    count: int = 0
    p50: float = 0.0
    p99: float = 0.0
    most: float = 0.0
    refused: list[str] = field(default_factory=list)


def figures(samples: list[Sample]) -> Figures:
    """Computes percentiles over all samples, including refused requests."""
    if not samples:
        return Figures()
    times = sorted(1000 * sample.took for sample in samples)
    refused = [sample.refused for sample in samples if sample.refused]
    return Figures(len(times), times[len(times) // 2], times[int(len(times) * 0.99)], times[-1], refused)


def due(kind: str, at: float, took: float, refused: str) -> list[Sample]:
    """Returns samples for this request and for those that became due while it ran."""
    delays = [n * PERIODS_S[kind] for n in range(1, int(took / PERIODS_S[kind]) + 1)]
    return [Sample(kind, at, took, refused), *(Sample(kind, at + delay, took - delay) for delay in delays)]


class Others:
    """Runs the users until the block ends."""

    def __init__(self, address: str, reader: str, writer: str, joiner: str) -> None:
        self._samples: list[Sample] = []
        self._under_way: dict[str, float] = {}
        self._ending = threading.Event()
        self._threads = [
            threading.Thread(target=self._work, args=(kind, RestClient(address, token)), daemon=True)
            for kind, token in ((READ, reader), (TRANSFER, writer), (JOIN, joiner))
        ]

    def __enter__(self) -> Others:
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._ending.set()
        for thread in self._threads:
            thread.join()

    def _work(self, kind: str, client: RestClient) -> None:
        random = Random(kind)
        while not self._ending.is_set():
            at = self._under_way[kind] = time.monotonic()
            refused = ask(client, kind, random)
            took = time.monotonic() - at
            self._samples += due(kind, at, took, refused)
            del self._under_way[kind]
            self._ending.wait(PERIODS_S[kind] - took)
        client.close()

    def between(self, since: float, until: float, kind: str = "") -> list[Sample]:
        """Returns the samples that were due in this period, after waiting for its running requests."""
        while any(at < until for at in list(self._under_way.values())):
            time.sleep(0.01)
        return [each for each in list(self._samples) if since <= each.at < until and kind in ("", each.kind)]

    def wait_calm(self, most_s: float) -> float | None:
        """Returns the seconds until the store has recovered, or None after `most_s`."""
        begun = time.monotonic()
        while (now := time.monotonic()) < begun + most_s + CALM_S:
            late = [at for at in list(self._under_way.values()) if at < now - CALM_MAX_S]
            lately = [each for each in list(self._samples) if each.at + each.took > now - CALM_S]
            bad = [each.at + each.took for each in lately if each.refused or each.took > CALM_MAX_S]
            if not late and not bad and now > begun + CALM_S:
                return self._last_trouble(begun)
            time.sleep(0.1)
        return None

    def _last_trouble(self, begun: float) -> float:
        ends = [each.at + each.took for each in list(self._samples) if each.refused or each.took > CALM_MAX_S]
        return max(0.0, max(ends, default=begun) - begun)


def ask(client: RestClient, kind: str, random: Random) -> str:
    """Sends one request of this kind. Returns why it was refused, or ""."""
    source, target = random.sample(range(1, ACCOUNTS + 1), 2)
    moves = [statement(*step) for step in transfer(source, target, 1)]
    steps = moves if kind == TRANSFER else [statement(QUERIES[kind], [source], 1)]
    try:
        status, _, body = client.send("POST", PATH, {"statements": steps})
    except RestError as error:
        return str(error)
    return "" if status == 200 else f"{kind}: {status} {body.get('code')}: {body.get('detail')}"
