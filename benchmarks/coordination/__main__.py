"""Measures the systems in turns, so that a change of the machine's speed affects all alike."""

from __future__ import annotations

import argparse
import itertools
import logging
import multiprocessing
import socket
import statistics
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from queue import SimpleQueue
from typing import Any

from benchmarks.coordination import systems
from benchmarks.coordination.systems import KEYS, WRITERS, CoordinationClient
from tests.support.cluster import ROOT
from tests.support.sql_server import SqlServer, serve_sql
from tests.support.waiting import TIMEOUT_S

MAX_RATIO = 2.0  # times etcd's
PAUSE_S = 0.01  # between two notifications
LISTENERS = 1_000


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--count", type=int, default=200, help="locks and notifications of each system in a round")
    options = parser.parse_args()
    logging.getLogger("kazoo").setLevel(logging.CRITICAL)
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=ROOT / "build")))  # /tmp may not be a disk
        server = stack.enter_context(serve_sql(directory / "home", shards=3))
        with server.connect() as connection:
            connection.execute("CREATE TABLE counters (id INT PRIMARY KEY, n INT)")
            connection.execute("INSERT INTO counters SELECT generate_series(1, %s::int), 0", [KEYS])
        addresses = ",".join(server.cluster.addresses.values())
        connect = {
            "txstore": partial(systems.Txstore, addresses, server.cluster.secret, server.options()),
            "etcd": partial(systems.Etcd, stack.enter_context(systems.etcd(directory))),
            "ZooKeeper": partial(systems.ZooKeeper, stack.enter_context(systems.zookeeper(directory))),
        }
        is_met = compare(connect, options.rounds, options.count)
        measure_fan_out(server)
    return int(not is_met)


def compare(connect: dict[str, Callable[[], CoordinationClient]], rounds: int, count: int) -> bool:
    """Prints the figures, and returns whether the targets are met."""
    clients = {name: each() for name, each in connect.items()}
    received = SimpleQueue[tuple[str, float]]()
    locks, notifications = ({name: list[float]() for name in connect} for _ in range(2))
    numbers = map(str, itertools.count())
    for client in clients.values():
        client.listen(lambda text: received.put((text, time.perf_counter())))

    def notified(client: CoordinationClient) -> float:
        time.sleep(PAUSE_S)
        text = next(numbers)
        started = time.perf_counter()
        client.notify(text)
        while (arrival := received.get(timeout=TIMEOUT_S))[0] != text:
            pass
        return arrival[1] - started

    for number in range(rounds + 1):
        for name, client in clients.items():
            print(f"round {number} of {rounds}: {name}" if number else f"warming up {name}", flush=True)
            times = [_timed(client.lock_and_release) for _ in range(count)]
            with _load(connect[name]):
                delays = [notified(client) for _ in range(count)]
            if number:
                locks[name] += times
                notifications[name] += delays
    for client in clients.values():
        client.close()
    _show("p50 of a notification", notifications, 50)
    ratios = [_show("p50 of lock and release", locks, 50), _show("p99 of a notification", notifications, 99)]
    print("met" if max(ratios) <= MAX_RATIO else "MISSED", f"the last two are at most {MAX_RATIO} x etcd's")
    return max(ratios) <= MAX_RATIO


def _timed(work: Callable[[], object]) -> float:
    started = time.perf_counter()
    work()
    return time.perf_counter() - started


def _show(title: str, seconds: dict[str, list[float]], percentile: int) -> float:
    found = {name: 1_000 * statistics.quantiles(each, n=100)[percentile - 1] for name, each in seconds.items()}
    ratio = found["txstore"] / found["etcd"]
    print(f"{title}:", *(f"{name} {ms:.1f} ms," for name, ms in found.items()), f"{ratio:.2f} x etcd's")
    return ratio


def _load(connect: Callable[[], CoordinationClient]) -> ExitStack:
    """Starts processes that write at a fixed rate until the block ends."""
    stack = ExitStack()
    processes = multiprocessing.get_context("spawn")
    ready = processes.Barrier(WRITERS + 1)
    for _ in range(WRITERS):
        (writer := processes.Process(target=systems.write_steadily, args=(connect, ready), daemon=True)).start()
        stack.callback(writer.kill)
    ready.wait(TIMEOUT_S)
    return stack


def measure_fan_out(server: SqlServer) -> None:
    """Times one notification to many SQL sessions, and one change to many streams."""
    server.add_users()
    server.web.start()
    with ExitStack() as stack, server.connect() as sender:
        stack.callback(server.web.stop)
        sessions = [stack.enter_context(server.connect("reader")) for _ in range(LISTENERS)]
        for session in sessions:
            session.execute("LISTEN many")
        streams = [stack.enter_context(_stream(server)) for _ in range(LISTENERS)]
        for number in range(-1, -4, -1):
            started = time.perf_counter()
            sender.execute("NOTIFY many")
            assert all(list(each.notifies(timeout=TIMEOUT_S, stop_after=1)) for each in sessions)
            notified = time.perf_counter()
            sender.execute("INSERT INTO counters VALUES (%s, 0)", [number])
            assert all(any(b'"id":%d' % number in line for line in each) for each in streams)
            times = f"{1_000 * (notified - started):.0f} ms, {1_000 * (time.perf_counter() - notified):.0f} ms"
            print(f"until the last of {LISTENERS} SQL listeners has it, and the last of {LISTENERS} streams: {times}")


def _stream(server: SqlServer) -> Any:
    host, _, port = server.web.address.rpartition(":")
    with socket.create_connection((host, int(port)), TIMEOUT_S) as connection:
        headers = f"Host: {host}\r\nAuthorization: Bearer {server.web.token}\r\nAccept: text/event-stream\r\n"
        connection.sendall(f"GET /api/v1/changes/counters HTTP/1.1\r\n{headers}\r\n".encode())
        stream = connection.makefile("rb")
        assert b" 200 " in stream.readline()
        return stream


if __name__ == "__main__":
    sys.exit(main())
