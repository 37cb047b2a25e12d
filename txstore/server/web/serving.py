"""Runs uvicorn with the limits of this package, in one process."""

from __future__ import annotations

import resource
from collections.abc import Callable
from functools import partial
from typing import Any, cast

import uvicorn

from monitoring.checks import oversight
from txstore.server import tracing
from txstore.server.databases import registry
from txstore.server.launcher.supervisor import STOP_S
from txstore.server.web import metrics
from txstore.server.web.connections import Connection
from txstore.server.web.crowd import PHASES, Crowd
from txstore.server.web.front import Front
from txstore.server.web.garbage import freeze_loaded_objects
from txstore.server.web.limits import Limits

OTHER_FILES = 512
"""This many descriptors are reserved for connections to nodes and databases, and for static files."""


def serve(application: Callable[..., Any], address: str, port: int, limits: Limits) -> None:
    """Serves until SIGINT or SIGTERM, and then gives running requests a few seconds to finish."""
    freeze_loaded_objects()
    connections = min(limits.connections, max(1, _descriptors() - OTHER_FILES))
    crowd = Crowd(connections, limits.buffer_mb << 20)
    metrics.gauges["txstore_http_connections"] = partial(len, crowd)
    options: dict[str, Any] = {"loop": "uvloop", "ws": "none", "lifespan": "off", "interface": "asgi3"}
    quiet: dict[str, Any] = {
        "log_config": None,
        "log_level": "error",
        "access_log": False,
        "server_header": False,
        "proxy_headers": False,
    }
    config = uvicorn.Config(
        Front(application, limits),
        host=address,
        port=port,
        http=cast(Any, partial(Connection, crowd, limits)),
        timeout_keep_alive=limits.idle_s,
        timeout_graceful_shutdown=int(STOP_S) - 2,
        **options,
        **quiet,
    )
    oversight.start()
    registry.start()
    Server(config, crowd).run()


class Server(uvicorn.Server):
    """Sweeps the crowd once a second. uvicorn's own periodic callback stalls if the wall clock is set back."""

    def __init__(self, config: uvicorn.Config, crowd: Crowd) -> None:
        super().__init__(config)
        self._crowd = crowd

    async def on_tick(self, counter: int) -> bool:
        """uvicorn calls this ten times a second."""
        self._crowd.sweep(counter % PHASES)
        return await super().on_tick(counter)

    async def shutdown(self, sockets: Any = None) -> None:
        await super().shutdown(sockets)
        tracing.flush()


def _descriptors() -> int:
    """Raises this process's limit on file descriptors as far as possible, and returns it."""
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
    return most
