"""A node that is told to stop ends with the status 0, wherever its sessions are."""

from __future__ import annotations

import sys
from pathlib import Path

from tests.support.cluster import running_cluster

# This runs a node with a task of the gateway that waits within an async generator, as a COPY does between its batches.
NODE_WITH_WAITING_TASK = """
import pkgutil, sys
from nodes import compiled
compiled.use_sources()
from nodes.gateway.tasks import Future, Task
from nodes.runtime.node import Node
async def batches():
    yield await Future()
async def consume():
    async for batch in batches():
        pass
tasks = []
original = Node.run
async def run(node):
    tasks.append(Task(consume(), print))
    return await original(node)
Node.run = run
del sys.argv[1:4]  # up to `python -m nodes`
sys.exit(pkgutil.resolve_name("nodes.__main__:main")())
"""


def test_a_task_that_waits_within_a_generator_does_not_fail_the_stop(tmp_path: Path) -> None:
    wrapper = [sys.executable, "-c", NODE_WITH_WAITING_TASK]
    with running_cluster(tmp_path, nodes=1, shards=1, replicas=1, restart_s=None, wrapper=wrapper) as cluster:
        node = cluster.processes[1]
    assert node.returncode == 0
