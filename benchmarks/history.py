"""`python -m benchmarks.history` fills a history with 5 million samples, and times its pages in Chromium.

It fails if a page takes a second or more.
"""

from __future__ import annotations

import math
import sys
import tempfile
import time
from datetime import UTC, datetime, timedelta
from pathlib import Path
from random import Random
from statistics import median

from monitoring.history import series
from tests.support.browser import Window, chromium
from tests.support.cluster import DEFAULT_ELECTION_TIMEOUT, running_cluster
from tests.support.web import WebServer

# so many nodes have 250 series, and 14 days of those are 5 million samples
NODES = 27
LIMIT_S = 1.0


def fill(nodes: int, days: float) -> None:
    """Writes invented history that ends now, with an anomaly every hour. It runs inside Django."""
    from django.db import transaction

    from monitoring.history import store
    from monitoring.models import SeriesAnomaly

    labels = {"node": [f"n{number + 1}" for number in range(nodes)], "kind": ["read", "write"]}
    names = [f"{name}:{label}" for name, chart in series.CHARTS.items() for label in labels.get(chart.by, [""])]
    sizes = {name: 3 * series.chart_of(name).min_change or 1 for name in names}
    rng = Random()
    now_s = int(time.time())
    span_s = int(days * store.DAY)
    with transaction.atomic():
        for width_s, retention_s in store.RETENTION_S.items():
            for start_s in range((now_s - min(retention_s, span_s)) // width_s * width_s, now_s, width_s):
                load = 1 + 0.5 * math.sin(2 * math.pi * start_s / store.DAY)
                parts = (
                    {name: size * load * rng.gauss(share, 0.04) for name, size in sizes.items()}
                    for share in (1, 0.65, 1.35)
                )
                store.write(width_s, start_s, store.Period(*parts))
        for since_s in range(now_s - span_s, now_s, store.HOUR):
            SeriesAnomaly.objects.create(
                series="aborts:", since_s=since_s, until_s=since_s + 600, value=2, low=0, high=1
            )
    print(f"{len(names) * span_s // store.MINUTE:,} one-minute samples of {len(names)} series")


def _load_s(window: Window, path: str) -> float:
    """Returns the time from the request until the page and its visible charts are painted."""
    window.open(path)
    window.page.wait_for_function("() => document.querySelector('.tx-chart canvas, .tx-table') !== null")
    painted = "new Promise(done => requestAnimationFrame(() => setTimeout(() => done(performance.now()))))"
    return float(window.page.evaluate(painted)) / 1_000


def main() -> int:
    paths = [f"/admin/history/?span={span}" for span in ("15m", "1h", "3h", "1d", "7d", "14d")]
    paths.append(f"/admin/history/minute/?at={datetime.now(UTC) - timedelta(days=9):%Y-%m-%dT%H:%M}")
    with (
        tempfile.TemporaryDirectory() as folder,
        running_cluster(Path(folder), DEFAULT_ELECTION_TIMEOUT) as cluster,
        chromium() as browser,
    ):
        web = WebServer(cluster)
        try:
            web.start()
            print(
                web.manage("shell", "-v0", "-c", f"from benchmarks.history import fill; fill({NODES}, 14)", timeout=600)
            )
            window = Window(browser, web.address, 1440, "light")
            window.log_in(web.password)
            load_times = {path: median(_load_s(window, path) for _ in range(5)) for path in paths}
        finally:
            web.stop()
    for path, seconds in load_times.items():
        print(f"{seconds:5.2f} s  {path}")
    return int(max(load_times.values()) >= LIMIT_S)


if __name__ == "__main__":
    sys.exit(main())
