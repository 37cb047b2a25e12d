"""Runs a node as a process, and turns a start that fails into an exit status."""

from __future__ import annotations

import asyncio
import gc
from contextlib import ExitStack

import apsw
import uvloop

from nodes.runtime.config import Config, ConfigError
from nodes.runtime.node import MUST_NOT_RUN, REMOVED, Node, log
from nodes.workers.nursery import Nursery
from txstore.errors import Corrupt, ReplicaStopped, Unavailable


def serve(config: Config) -> int:
    """Runs a node until SIGTERM or a failure, and returns the exit status."""
    if config.removed_file.exists():
        log.critical("n%d %s", config.node, REMOVED)
        return MUST_NOT_RUN
    gc.disable()  # startup creates only long-lived objects
    try:
        nursery = Nursery()  # before this process has threads
        with ExitStack() as behind, asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:

            async def run() -> int:
                node = Node(config, nursery)
                behind.callback(node.close)
                return await node.run()

            return runner.run(run())
    except (ConfigError, Corrupt, ReplicaStopped, Unavailable, OSError, apsw.Error) as error:
        log.critical("n%d cannot start: %s", config.node, error)
        return 2 if isinstance(error, ConfigError) else 74
