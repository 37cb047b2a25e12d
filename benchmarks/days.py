"""Makes days on which the learned baselines can be measured (docs/how-to/observability.md).

    python -m benchmarks.days synthetic
    python -m benchmarks.days record FOLDER [--days 4] [--minutes 28]

`record` drives a real cluster with a daily load pattern in compressed time: a fraction of a second is stored as a
minute. FOLDER gets a database with that history. These are no real days.
"""

from __future__ import annotations

import argparse
import math
import os
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from random import Random

import django
from django.core.management import call_command
from rich.console import Console

from monitoring.history import backtest, series
from monitoring.history.baseline import DAY
from monitoring.promql import Window
from tests.support.cluster import DEFAULT_ELECTION_TIMEOUT, running_cluster
from tests.support.load import ACCOUNTS, DEBIT, open_bank, transfer
from txstore.client import Cluster
from txstore.errors import StoreError
from txstore.protocol.samples import sample

KINDS = ("rate", "p99", "aborts", "lag")
REQUESTS_PER_S = 60


def load_at(minute: float) -> float:
    """Returns the relative load: 0.4 at night, 1.6 after noon, and 40 % less on weekends."""
    return (1 + 0.6 * math.sin(2 * math.pi * (minute / DAY - 0.3))) * (0.6 if minute // DAY % 7 >= 5 else 1)


def synthetic(kind: str, rng: Random) -> dict[int, float]:
    """Returns 15 days of a series. Latency has harmless spikes of one minute, and lag has some of three minutes."""
    bursts = {at + more for at in range(15 * DAY) if rng.random() < 0.0007 for more in range(3)}

    def value(at: int, load: float) -> float:
        if kind == "rate":
            return rng.gauss(600 * load, math.sqrt(600 * load)) / 60
        if kind == "p99":
            spike = rng.uniform(2, 6) if rng.random() < 0.002 else 1
            return 20 * (1 + 0.35 * load) * rng.lognormvariate(0, 0.12) * spike
        return _poisson(4 * load, rng) if kind == "aborts" else abs(rng.gauss(3, 1)) + 30 * (at in bursts)

    return {at: value(at, load_at(at)) for at in range(15 * DAY)}


def _poisson(mean: float, rng: Random) -> int:
    count = 0
    while (mean := mean - rng.expovariate(1)) > 0:
        count += 1
    return count


def score_synthetic(kind: str, count: int) -> backtest.Score:
    """Counts alarms on days 9 to 14 of `count` series, and doubles each at 10:00 on day 15."""
    generated = (synthetic(kind, Random()) for _ in range(count))
    scores = (
        backtest.score(each, range(8 * DAY, 14 * DAY), min_change=0, trials=[14 * DAY + 600]) for each in generated
    )
    return sum(scores, backtest.Score())


def record(client: Cluster, count: int, minute_s: float) -> list[series.Values]:
    """Returns the values of `count` minutes, each of which lasts `minute_s` seconds."""
    began = before_at = time.monotonic()
    threading.Thread(target=_drive, args=(client, began, count, minute_s), daemon=True).start()
    before = client.metrics()
    minutes = []
    for minute in range(1, count + 1):
        time.sleep(max(minute_s / 2, began + minute * minute_s - time.monotonic()))
        now = [*client.metrics(), sample("txstore_node_up", 3)]
        now_at = time.monotonic()
        minutes.append(series.values_of(Window(now, before, now_at - before_at)))
        before = now
        before_at = now_at
        if minute % DAY == 0:
            print(f"Recorded day {minute // DAY}.", flush=True)
    return minutes


def _drive(client: Cluster, began: float, count: int, minute_s: float) -> None:
    rng = Random()
    with ThreadPoolExecutor(8) as pool:
        while (minute := (time.monotonic() - began) / minute_s) < count:
            pool.submit(_request, client, rng.random(), *rng.sample(range(1, ACCOUNTS + 1), 2))
            time.sleep(rng.expovariate(REQUESTS_PER_S * load_at(minute)))


def _request(client: Cluster, roll: float, source: int, target: int) -> None:
    with suppress(StoreError):
        if roll < 0.35:
            transfer(client, source, target)
        elif roll < 0.6:
            client.execute(DEBIT, [10**9, source])  # an overdraft, which is aborted
        else:
            client.query("SELECT balance FROM accounts WHERE id = $1", [source])


def prepare(folder: Path) -> None:
    """Creates Django's database in a new folder."""
    folder.mkdir(parents=True)
    os.environ.update(TXSTORE_HOME=str(folder), DJANGO_SETTINGS_MODULE="txstore.settings")
    django.setup()
    call_command("migrate", verbosity=0)


def save(minutes: list[series.Values]) -> None:
    """Stores the minutes as the history of the data directory, ending now, and measures the baselines on it."""
    from monitoring.history import store

    with django.db.transaction.atomic():
        for minute, values in enumerate(minutes, int(time.time()) // store.MINUTE - len(minutes)):
            store.write(store.MINUTE, minute * store.MINUTE, store.Period(values))
    call_command("baselines")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    subcommands = parser.add_subparsers(dest="subcommand", required=True)
    subcommands.add_parser("synthetic")
    recorder = subcommands.add_parser("record")
    recorder.add_argument("folder", type=Path)
    recorder.add_argument("--days", type=int, default=4, choices=range(3, 15))
    recorder.add_argument("--minutes", type=float, default=28, help="how long the recording really takes")
    options = parser.parse_args()
    if options.subcommand == "synthetic":
        Console().print(backtest.table({kind: score_synthetic(kind, 25) for kind in KINDS}))
        return
    if options.folder.exists():
        parser.error(f"{options.folder} exists already; name a new folder")
    prepare(options.folder.resolve())
    with (
        running_cluster(options.folder.resolve() / "cluster", DEFAULT_ELECTION_TIMEOUT) as cluster,
        cluster.client() as client,
    ):
        open_bank(client)
        minutes = record(client, options.days * DAY, options.minutes * 60 / (options.days * DAY))
    save(minutes)


if __name__ == "__main__":
    main()
