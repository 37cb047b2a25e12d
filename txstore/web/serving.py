"""Runs uvicorn with the limits of this package, in one process."""

from __future__ import annotations

import gc
import resource
from collections.abc import Callable
from functools import partial
from typing import Any, cast

import uvicorn
from django.urls import get_resolver

from monitoring.checks import oversight
from txstore import tracing
from txstore.databases import registry
from txstore.machine.supervisor import STOP_S
from txstore.web import metrics
from txstore.web.connections import Connection
from txstore.web.crowd import Crowd
from txstore.web.front import Front
from txstore.web.limits import Limits

OTHER_FILES = 512
"""Descriptors that are kept for connections to the nodes, databases and static files."""


def spare_garbage() -> None:
    """Keep Python's garbage collection short, for nothing else runs meanwhile.

    It looks at all objects again and again, those of Django too, which took half a second under load. What is loaded
    now stays for ever, so it need not be looked at."""
    get_resolver().url_patterns  # noqa: B018  (loads all pages)
    gc.collect()
    gc.freeze()


def serve(application: Callable[..., Any], address: str, port: int, limits: Limits) -> None:
    """Until SIGINT or SIGTERM; requests that run then have a few seconds to end."""
    spare_garbage()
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
    """Sweeps the crowd once a second. uvicorn's own call-back waits while the wall clock is behind what it was."""

    def __init__(self, config: uvicorn.Config, crowd: Crowd) -> None:
        super().__init__(config)
        self._crowd = crowd

    async def on_tick(self, counter: int) -> bool:
        """uvicorn's: ten times a second."""
        if counter % 10 == 0:
            self._crowd.sweep()
        return await super().on_tick(counter)

    async def shutdown(self, sockets: Any = None) -> None:
        await super().shutdown(sockets)
        tracing.flush()


def _descriptors() -> int:
    """How many this process may have, after it has asked for as many as it can get."""
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
    return most
