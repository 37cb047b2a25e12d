"""Gives the servers and the commands their client of the cluster.

The threads of a process share one client, apart from costly requests. It is created at the first use, and replaced when
the data directory lists other addresses of nodes.

This module never closes a replaced client, because somebody may still use it, such as the stream of a change feed.
"""

from __future__ import annotations

import threading
import time
from contextlib import suppress
from contextvars import ContextVar
from functools import cache
from typing import TYPE_CHECKING, Any

from django.conf import settings

from txstore.client import Cluster
from txstore.config.data_dir import UP, DataDirError
from txstore.errors import Unavailable
from txstore.protocol.requests import DEFAULT_DATABASE

if TYPE_CHECKING:  # programs without Django's apps use this module, too
    from django.contrib.auth.base_user import AbstractBaseUser

REFRESH_INTERVAL_S = 5.0
CONNECTIONS = 448  # per node; this exceeds the web server's threads, so they never wait for a connection

# A request is *costly* if the web server is overloaded and is slowing its caller down (web/admission.py).
is_costly_request = ContextVar("txstore.costly_request", default=False)
"""Is true while a costly request is served, which makes `cluster` return a second client with its own connections.

Costly requests hold many connections, and each cancellation closes one. In a common pool, the cheap requests of other
callers would often have to wait for a new handshake."""

_lock = threading.Lock()
_cluster: Cluster | None = None
_costly_cluster: Cluster | None = None
_options: dict[str, Any] = {}
_refresh_at = 0.0


def cluster() -> Cluster:
    """Returns the client of the data directory's cluster. Raises Unavailable if the data directory has no cluster
    yet."""
    if _cluster is None or time.monotonic() >= _refresh_at:
        with _lock:
            if _cluster is None or time.monotonic() >= _refresh_at:
                _refresh()
    if _cluster is None:
        raise Unavailable(f"{settings.DATA_DIR.path} has no cluster: check TXSTORE_HOME, or create one with `{UP}`")
    return _costly_cluster if _costly_cluster is not None and is_costly_request.get() else _cluster


@cache
def own_node() -> Cluster:
    """Returns a client that uses only this host's nodes. The data directory must be that of a host."""
    host = settings.DATA_DIR.host()
    assert host is not None
    loopback = "[::1]" if ":" in host.address else "127.0.0.1"  # this works without a network and without DNS
    addresses = ",".join(f"{loopback}:{port}" for port in host.node_ports.values())
    return Cluster.connect(addresses, secret=settings.DATA_DIR.cluster_secret_file, discover=False)


def on_behalf_of(user: AbstractBaseUser, database: str = DEFAULT_DATABASE) -> Cluster:
    """Returns a client whose transactions belong to this Django user."""
    client = cluster().on_behalf_of(user.pk)
    return client if database == DEFAULT_DATABASE else client.in_database(database)


def servers() -> list[str]:
    """Returns the URLs of the cluster's web servers and SQL servers."""
    return [url for host in settings.DATA_DIR.hosts() for url in (host.web_url, host.sql_url)] or list(settings.SERVERS)


def addresses_by_host() -> dict[str, list[str]]:
    """Returns the `host:port` of the nodes on each host."""
    by_host: dict[str, list[str]] = {}
    for address in settings.DATA_DIR.node_addresses():
        by_host.setdefault(address.rpartition(":")[0], []).append(address)
    return by_host


def operator_client(local_node: str = "") -> Cluster:
    """Returns a new operator's client, which the caller must close. Raises Unavailable without the credential.

    `local_node` is as for `Cluster.connect`.
    """
    data_dir = settings.DATA_DIR
    try:
        addresses = ",".join(data_dir.node_addresses())
        return Cluster.connect(addresses, secret=data_dir.operator_secret_file, local_node=local_node)
    except (DataDirError, OSError, ValueError) as error:
        raise Unavailable(f"this program cannot connect as an operator, so nothing was done: {error}") from error


def _refresh() -> None:
    """Replaces the client if the nodes' addresses have changed. It keeps the client if the data directory is
    unreadable."""
    global _cluster, _costly_cluster, _options, _refresh_at
    options = _options
    with suppress(DataDirError, OSError):
        options = settings.DATA_DIR.client_options() or _options
    if options != _options:
        _cluster = Cluster.connect(**options, max_connections=CONNECTIONS)
        _costly_cluster = Cluster.connect(**options, max_connections=CONNECTIONS)
        _options = options
    _refresh_at = time.monotonic() + REFRESH_INTERVAL_S
