"""Keeps this process's client. It is created at the first use, and replaced when nodes join or leave the home.

*Invariant*: a replaced client stays open for at least LOOK_EVERY_S.
"""

from __future__ import annotations

import threading
import time
from contextlib import suppress
from typing import TYPE_CHECKING

from django.conf import settings

from txstore.client import Cluster
from txstore.errors import Unavailable
from txstore.server.config.home import UP, HomeError

if TYPE_CHECKING:  # programs without Django's apps use this module, too
    from django.contrib.auth.base_user import AbstractBaseUser

LOOK_EVERY_S = 5.0
CONNECTIONS = 128  # per node; this exceeds the web server's threads, so they never wait for a connection

_lock = threading.Lock()
_cluster: Cluster | None = None
_former: Cluster | None = None
_addresses: list[str] = []
_look_again_at = 0.0


def cluster() -> Cluster:
    """Returns the client of the home's cluster. Raises Unavailable if the home has no cluster yet."""
    if _cluster is None or time.monotonic() >= _look_again_at:
        with _lock:
            if _cluster is None or time.monotonic() >= _look_again_at:
                _look()
    if _cluster is None:
        raise Unavailable(f"this home has no cluster yet: start it with `{UP}`")
    return _cluster


def on_behalf_of(user: AbstractBaseUser) -> Cluster:
    """Returns a client whose transactions belong to this Django user."""
    return cluster().on_behalf_of(user.pk)


def operators() -> Cluster:
    """Returns a new operator's client, which the caller must close. Raises Unavailable without the credential."""
    home = settings.HOME
    try:
        return Cluster.connect(",".join(home.node_addresses()), secret=home.operator_secret_file, is_operator=True)
    except (HomeError, OSError, ValueError) as error:
        raise Unavailable(f"this program cannot connect as an operator, so nothing was done: {error}") from error


def _look() -> None:
    """Replaces the client if the nodes' addresses have changed. It keeps the client if the home is unreadable."""
    global _cluster, _former, _addresses, _look_again_at
    addresses = _addresses
    with suppress(HomeError, OSError):
        addresses = settings.HOME.node_addresses() or _addresses
    if addresses != _addresses:
        secret = settings.HOME.cluster_secret_file
        client = Cluster.connect(",".join(addresses), secret=secret, max_connections=CONNECTIONS)
        if _former is not None:
            _former.close()
        _cluster, _former, _addresses = client, _cluster, addresses
    _look_again_at = time.monotonic() + LOOK_EVERY_S
