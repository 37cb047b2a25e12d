"""Starts three durable servers of each system, and gives their clients one interface."""

from __future__ import annotations

import itertools
import random
import re
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from queue import SimpleQueue
from typing import Any, Protocol

import grpc
import psycopg
from kazoo.client import KazooClient

from tests.support.cluster import HOST, free_ports
from tests.support.processes import die_with_parent
from txstore.client import Cluster

START_S = 60.0
WRITERS = 4
WRITES_PER_S = 200
KEYS = 100
ZOOKEEPER = ["java", "-Xmx256m", "-cp", "/usr/share/java/zookeeper.jar:/usr/share/java/slf4j-nop.jar"]

Listener = Callable[[str], None]


class CoordinationClient(Protocol):
    def lock_and_release(self) -> None: ...
    def write(self, key: int) -> None: ...
    def notify(self, text: str) -> None: ...
    def close(self) -> None: ...
    def listen(self, callback: Listener) -> None:
        """Calls `callback` from another thread."""


class Txstore:
    def __init__(self, addresses: str, secret: str, sql: dict[str, Any]) -> None:
        self._cluster = Cluster.connect(addresses, secret=secret)
        self._sql = sql
        self._sender = psycopg.connect(**sql, autocommit=True)

    def lock_and_release(self) -> None:
        with self._cluster.lock("measured"):
            pass

    def write(self, key: int) -> None:
        self._cluster.execute("UPDATE counters SET n = n + 1 WHERE id = $1", [key])

    def notify(self, text: str) -> None:
        self._sender.execute("SELECT pg_notify('measured', %s)", [text])

    def listen(self, callback: Listener) -> None:
        listener = psycopg.connect(**self._sql, autocommit=True)
        listener.execute("LISTEN measured")
        _in_background(lambda: [callback(each.payload) for each in listener.notifies()], psycopg.OperationalError)

    def close(self) -> None:
        self._cluster.close()
        self._sender.close()


def _field(number: int, value: bytes) -> bytes:
    """Encodes a short field of a protocol buffer."""
    return bytes([number << 3 | 2, len(value)]) + value


class Etcd:
    """Uses etcd's gRPC interface, whose messages its file rpc.proto defines. All locks share the lease 1."""

    def __init__(self, port: int) -> None:
        self._channel = grpc.insecure_channel(f"{HOST}:{port}", [("grpc.enable_http_proxy", 0)])
        self._requests = SimpleQueue[bytes | None]()
        self._put = self._channel.unary_unary("/etcdserverpb.KV/Put")
        self._lock, self._unlock = (self._channel.unary_unary(f"/v3lockpb.Lock/{it}") for it in ("Lock", "Unlock"))
        self._put(_field(1, b"ready"), timeout=START_S, wait_for_ready=True)
        with suppress(grpc.RpcError):  # another client has granted it
            self._channel.unary_unary("/etcdserverpb.Lease/LeaseGrant")(b"\x08\xff\x7f\x10\x01")  # for 16,383 s

    def lock_and_release(self) -> None:
        assert b"lock/1" in self._lock(_field(1, b"lock") + b"\x10\x01")
        self._unlock(_field(1, b"lock/1"))

    def write(self, key: int) -> None:
        self._put(_field(1, b"counter%d" % key) + _field(2, b"1"))

    def notify(self, text: str) -> None:
        self._put(_field(1, b"measured") + _field(2, f"<<{text}>>".encode()))

    def listen(self, callback: Listener) -> None:
        self._requests.put(_field(1, _field(1, b"measured")))
        answers = self._channel.stream_stream("/etcdserverpb.Watch/Watch")(iter(self._requests.get, None))
        next(answers)
        texts = (text.decode() for answer in answers for text in re.findall(rb"<<(\d+)>>", answer))
        _in_background(lambda: [callback(text) for text in texts], grpc.RpcError)

    def close(self) -> None:
        self._requests.put(None)
        self._channel.close()


class ZooKeeper:
    def __init__(self, port: int) -> None:
        self._client = KazooClient(f"{HOST}:{port}", connection_retry={"max_tries": -1, "max_delay": 0.5})
        self._client.start(START_S)
        self._lock = self._client.Lock("/lock")
        for path in ("/measured", "/counter"):
            self._client.ensure_path(path)

    def lock_and_release(self) -> None:
        with self._lock:
            pass

    def write(self, key: int) -> None:
        self._client.set("/counter", b"%d" % key)

    def notify(self, text: str) -> None:
        self._client.set("/measured", text.encode())

    def listen(self, callback: Listener) -> None:
        self._client.DataWatch("/measured", lambda data, _: callback(data.decode()))

    def close(self) -> None:
        self._client.stop()


def write_steadily(connect: Callable[[], CoordinationClient], ready: Any) -> None:
    """Runs one of the WRITERS for ever, once all have passed the barrier `ready`."""
    client = connect()
    ready.wait(START_S)
    for due in itertools.count(time.monotonic(), WRITERS / WRITES_PER_S):
        time.sleep(max(0.0, due - time.monotonic() + random.uniform(0, WRITERS / WRITES_PER_S)))
        client.write(random.randint(1, KEYS))


def _in_background(work: Callable[[], object], closed_error: type[Exception]) -> None:
    def run() -> None:
        with suppress(closed_error):
            work()

    threading.Thread(target=run, daemon=True).start()


@contextmanager
def _running(commands: list[list[str]]) -> Iterator[None]:
    with ExitStack() as stack:
        for command in commands:
            process = subprocess.Popen(
                [*die_with_parent(), *command], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL
            )
            stack.callback(stack.enter_context(process).kill)
        yield


@contextmanager
def etcd(directory: Path) -> Iterator[int]:
    """Yields the port of one server."""
    ports = free_ports(6)
    urls = [f"http://{HOST}:{port}" for port in ports]
    members = ",".join(f"e{n}={urls[3 + n]}" for n in range(3))
    commands = [
        [
            *("etcd", f"--name=e{n}", f"--data-dir={directory}/etcd{n}", f"--initial-cluster={members}"),
            *(f"--listen-client-urls={urls[n]}", f"--advertise-client-urls={urls[n]}"),
            *(f"--listen-peer-urls={urls[3 + n]}", f"--initial-advertise-peer-urls={urls[3 + n]}"),
        ]
        for n in range(3)
    ]
    with _running(commands):
        yield ports[0]


@contextmanager
def zookeeper(directory: Path) -> Iterator[int]:
    """Yields the port of one server."""
    ports = free_ports(9)
    commands = []
    members = "".join(f"server.{n + 1}={HOST}:{ports[3 + n]}:{ports[6 + n]}\n" for n in range(3))
    for n in range(3):
        (data := directory / f"zookeeper{n}").mkdir()
        (data / "myid").write_text(str(n + 1))
        settings = f"dataDir={data}\nclientPort={ports[n]}\nclientPortAddress={HOST}\n"
        (data / "zoo.cfg").write_text(
            f"tickTime=1000\ninitLimit=30\nsyncLimit=5\nadmin.enableServer=false\n{settings}{members}"
        )
        commands.append([*ZOOKEEPER, "org.apache.zookeeper.server.quorum.QuorumPeerMain", str(data / "zoo.cfg")])
    with _running(commands):
        yield ports[0]
