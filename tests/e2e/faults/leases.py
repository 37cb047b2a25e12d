"""Pauses real holders of a lock for longer than their lease, and kills the real beat that leads (`make leases`)."""

from __future__ import annotations

import argparse
import os
import re
import signal
import subprocess
import sys
import tempfile
import time
from datetime import datetime
from itertools import pairwise
from pathlib import Path
from random import Random

from tests.support.cluster import DEFAULT_ELECTION_TIMEOUT, ROOT, LocalCluster, running_cluster
from tests.support.processes import die_with_parent
from tests.support.waiting import eventually
from tests.support.web import WebServer
from txstore.client import Cluster

TTL_S = 0.5
TIMEOUT_S = 60.0
CHECK_EVERY_S = 5.0
# The holder never looks at its lock, so only the fence stops it.
HOLDER = f"""
import itertools, sys
from txstore.config.data_dir import DataDir
from txstore.client import Cluster
from txstore.errors import LockLost

data_dir = DataDir.from_env()
addresses, secret = ",".join(data_dir.node_addresses()), data_dir.cluster_secret_file
cluster = Cluster.connect(addresses, secret=secret, timeout={TIMEOUT_S})
while True:
    lock = cluster.lock("paused", ttl={TTL_S})
    lock.acquire()
    insert = "INSERT INTO fenced_writes VALUES ($1, $2)"
    try:
        for number in itertools.count():
            if number % 2:
                cluster.run(lambda txn: txn.execute(insert, [lock.token, number]), fence=lock)
            else:
                cluster.execute(insert, [lock.token, number], fence=lock)
    except LockLost:
        pass
"""
SENT = re.compile(r"^\[(.*?): INFO.*Sending due task Check: node.answers", re.M)


def _spawn(nodes: LocalCluster, *arguments: str, **options: object) -> subprocess.Popen[bytes]:
    environment = {**os.environ, "TXSTORE_HOME": str(nodes.directory)}
    return subprocess.Popen([*die_with_parent(), sys.executable, *arguments], cwd=ROOT, env=environment, **options)


def pause_holders(nodes: LocalCluster, rounds: int) -> None:
    """Fails if a holder writes after another has got its lock."""
    rng = Random(0)
    with nodes.client() as cluster:
        cluster.execute("CREATE TABLE fenced_writes (token BIGINT, n INT, PRIMARY KEY (token, n))", timeout=TIMEOUT_S)
        holder = _spawn(nodes, "-c", HOLDER)
        counts = []
        last = 0
        try:
            for number in range(rounds):
                _wait_for_write(cluster, last)
                time.sleep(rng.uniform(0, 0.05))
                holder.send_signal(signal.SIGSTOP)
                with cluster.lock("paused", timeout=TIMEOUT_S) as successor:
                    last = successor.token
                    counts.append((last, _written_before(cluster, last)))
                    holder.send_signal(signal.SIGCONT)
                print(f"pause {number + 1} of {rounds}", end="\r", flush=True)
            _wait_for_write(cluster, last)
        finally:
            holder.kill()
            holder.wait()
        assert [(token, _written_before(cluster, token)) for token, _ in counts] == counts


def _wait_for_write(cluster: Cluster, after: int) -> None:
    eventually(lambda: cluster.query("SELECT count(*) FROM fenced_writes WHERE token > $1", [after])[0][0])


def _written_before(cluster: Cluster, token: int) -> int:
    return int(cluster.query("SELECT count(*) FROM fenced_writes WHERE token < $1", [token], TIMEOUT_S)[0][0])


def kill_beats(nodes: LocalCluster, rounds: int) -> list[float]:
    """Returns the seconds between two sendings of a check. Django's database must be prepared."""
    rng = Random(0)
    log = nodes.directory / "logs" / "beats"

    def start() -> subprocess.Popen[bytes]:
        with log.open("ab") as file:
            beat = ("-m", "celery", "--app", "txstore.celery", "beat", "--pidfile=", "--loglevel=INFO")
            return _spawn(nodes, *beat, stdout=file, stderr=file)

    def wait_for(message: str | re.Pattern[str], count: int) -> None:
        eventually(lambda: len(re.findall(message, log.read_text())) >= count)

    beats = [start(), start()]
    try:
        for number in range(rounds + 1):
            wait_for("beat: Starting", 2 + number)
            wait_for(SENT, len(SENT.findall(log.read_text())) + 1)
            if number < rounds:
                time.sleep(rng.uniform(0, CHECK_EVERY_S))
                pid = int((nodes.directory / "beat.pid").read_text())
                next(each for each in beats if each.pid == pid).kill()
                beats.append(start())
                print(f"kill {number + 1} of {rounds}", end="\r", flush=True)
    finally:
        for each in beats:
            each.kill()
            each.wait()
    times = [datetime.fromisoformat(each).timestamp() for each in SENT.findall(log.read_text())]
    return [later - earlier for earlier, later in pairwise(times)]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--pauses", type=int, default=200)
    parser.add_argument("--kills", type=int, default=50)
    options = parser.parse_args()
    with (
        tempfile.TemporaryDirectory() as folder,
        running_cluster(Path(folder, "cluster"), DEFAULT_ELECTION_TIMEOUT) as nodes,
    ):
        pause_holders(nodes, options.pauses)
        print(f"No holder wrote after any of {options.pauses} pauses.")
        WebServer(nodes).prepare()
        gaps = kill_beats(nodes, options.kills)
    print(f"With {options.kills} kills, a check was sent every {min(gaps):.1f} to {max(gaps):.1f} s.")
    return 0 if min(gaps) > 1 and max(gaps) <= 2 * CHECK_EVERY_S else 1


if __name__ == "__main__":
    sys.exit(main())
