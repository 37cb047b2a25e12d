"""Runs uvicorn with the limits of this package, in one process."""

import resource
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any, cast

import uvicorn

from monitoring.health import watchdog
from monitoring.server import tracing
from monitoring.server.api import watches
from monitoring.server.databases import registry
from monitoring.server.launcher.supervisor import STOP_S
from monitoring.server.state import follower
from monitoring.server.tls_layer import TlsLayer
from monitoring.server.web import metrics
from monitoring.server.web.admission import PHASES, ConnectionLimiter
from monitoring.server.web.asgi import AsgiApplication, configure_gc
from monitoring.server.web.connections import HttpConnection
from nodes.hangs import send_heartbeat
from txstore.config.environment import WebLimits
from txstore.config.tls import ServerCertificate

RESERVED_DESCRIPTORS = 512
"""This many descriptors are reserved for connections to nodes and databases, and for static files."""
DESCRIPTORS_PER_THREAD = 4  # for a node, and for the files of Django's database


def serve(
    application: Callable[..., Any],
    address: str,
    port: int,
    limits: WebLimits,
    certificate: ServerCertificate | None = None,
) -> None:
    """Serves until SIGINT or SIGTERM, and then gives running requests a few seconds to finish."""
    configure_gc()
    descriptors = _descriptors() - RESERVED_DESCRIPTORS
    connections = min(limits.connections, max(1, descriptors))
    limits = replace(limits, blocked=min(limits.blocked, max(0, descriptors - connections) // DESCRIPTORS_PER_THREAD))
    limiter = ConnectionLimiter(connections, limits.buffer_mb << 20)
    metrics.gauges["txstore_http_connections"] = partial(len, limiter)
    options: dict[str, Any] = {"loop": "uvloop", "ws": "none", "lifespan": "off", "interface": "asgi3"}
    quiet: dict[str, Any] = {
        "log_config": None,
        "log_level": "error",
        "access_log": False,
        "server_header": False,
        "proxy_headers": False,
    }
    config = uvicorn.Config(
        AsgiApplication(application, limits),
        host=address,
        port=port,
        http=cast(Any, partial(_new_connection, limiter, limits, certificate)),
        backlog=connections,
        timeout_keep_alive=limits.idle_s,
        # The server must have ended by itself before the supervisor kills it.
        timeout_graceful_shutdown=int(STOP_S) - 2,
        **options,
        **quiet,
    )
    follower.start()
    watches.start()
    watchdog.start()
    registry.start()
    WebServer(config, limiter).run()


def _new_connection(
    limiter: ConnectionLimiter, limits: WebLimits, certificate: ServerCertificate | None, **options: Any
) -> HttpConnection | TlsLayer:
    """Returns the protocol for a new socket. It reads the certificate each time, so a renewed one applies at once."""
    connection = HttpConnection(limiter, limits, **options)
    return TlsLayer(certificate.read().context, connection) if certificate else connection


class WebServer(uvicorn.Server):
    """Extends uvicorn's server, so that it sweeps each connection once a second, and flushes the traces at its end.

    uvicorn's own periodic callback would stall if the wall clock is set back.
    """

    def __init__(self, config: uvicorn.Config, limiter: ConnectionLimiter) -> None:
        super().__init__(config)
        self._limiter = limiter

    async def on_tick(self, counter: int) -> bool:
        """uvicorn calls this ten times a second."""
        send_heartbeat()
        self._limiter.sweep(counter % PHASES)
        return await super().on_tick(counter)

    async def shutdown(self, sockets: Any = None) -> None:
        await super().shutdown(sockets)
        tracing.flush()


def _descriptors() -> int:
    """Raises this process's limit on file descriptors as far as possible, and returns it."""
    _, limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (limit, limit))
    return limit
