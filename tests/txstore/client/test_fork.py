"""Parent and child share no connection after a fork. Web servers and Celery fork after loading a program."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.support.certificates import SECRET
from tests.txstore.client.fake_node import FakeNode, responds, silent

ROOT = Path(__file__).resolve().parents[3]

# Counts the sockets of this process that are connected to the node.
SOCKETS = """
import asyncio, os, socket, sys, threading
import psutil
from txstore.client import Cluster, aio

host, _, port = sys.argv[1].rpartition(":")

def sockets():
    return sum(each.raddr == (host, int(port)) for each in psutil.Process().net_connections("tcp"))

options = {"secret": os.environ["SECRET"], "timeout": 60, "connect_timeout": 60}
"""

# The program forks while one call is running and one connection is idle. Each process prints its number of sockets to
# the node and the result of a new call. The child counts before and after that call.
BLOCKING = """
cluster = Cluster.connect(sys.argv[1], **options)
cluster.execute("SELECT 1")
threading.Thread(target=cluster.execute, args=("UPDATE",), daemon=True).start()
input()
cluster.execute("SELECT 1")
if (child := os.fork()) == 0:
    before = sockets()
    print("child", before, cluster.execute("SELECT $1", [7]).rows[0][1], sockets(), flush=True)
    os._exit(0)
os.waitpid(child, 0)
print("parent", sockets(), cluster.execute("SELECT $1", [8]).rows[0][1], flush=True)
os._exit(0)
"""

ASYNCIO = """
async def child(cluster):
    before = sockets()
    print("child", before, (await cluster.execute("SELECT $1", [7])).rows[0][1], sockets(), flush=True)

async def parent():
    cluster = aio.AsyncCluster.connect(sys.argv[1], **options)
    await cluster.execute("SELECT 1")
    task = asyncio.create_task(cluster.execute("UPDATE"))
    await asyncio.to_thread(input)
    await cluster.execute("SELECT 1")
    if (process := os.fork()) == 0:
        try:
            asyncio.run(child(cluster))
        finally:
            os._exit(0)
    os.waitpid(process, 0)
    print("parent", sockets(), (await cluster.execute("SELECT $1", [8])).rows[0][1], flush=True)
    os._exit(0)

asyncio.run(parent())
"""


@pytest.mark.parametrize("program", [BLOCKING, ASYNCIO], ids=["blocking", "awaited"])
def test_a_forked_child_shares_no_connection_and_both_processes_keep_working(
    node: Callable[..., FakeNode], program: str
) -> None:
    n1 = node(1, responds, silent, responds)
    environment = {**os.environ, "PYTHONPATH": str(ROOT), "SECRET": SECRET.decode()}
    address = "{}:{}".format(*n1.address)
    command = [sys.executable, "-c", SOCKETS + program, address]
    pipe = subprocess.PIPE
    with subprocess.Popen(command, env=environment, stdin=pipe, stdout=pipe, stderr=pipe, text=True) as process:
        n1.until(lambda _: len(n1.calls) == 2)
        output, errors = process.communicate("\n", timeout=60)
    assert output.split("\n")[:2] == ["child 0 7 1", "parent 2 8"], errors
    assert n1.connections == 3
