"""The client of this process. It is made at the first use: after the web server has forked its workers; and anew when
the home has other nodes, for some joined or were removed.

*Invariant*: a client that was handed out stays open for at least LOOK_EVERY_S after another one took its place.
"""

from __future__ import annotations

import threading
import time
from contextlib import suppress
from typing import TYPE_CHECKING

from django.conf import settings

from nodes.client import Cluster
from nodes.errors import Unavailable
from txstore.config.home import UP, HomeError

if TYPE_CHECKING:  # programs without Django's apps use this module, too
    from django.contrib.auth.base_user import AbstractBaseUser

LOOK_EVERY_S = 5.0
CONNECTIONS = 128  # of each node: more than the web server has threads, so that they do not wait for each other here

_lock = threading.Lock()
_cluster: Cluster | None = None
_former: Cluster | None = None
_addresses: list[str] = []
_look_again_at = 0.0


def cluster() -> Cluster:
    """The client of the home's cluster; Unavailable while the home has none."""
    if _cluster is None or time.monotonic() >= _look_again_at:
        with _lock:
            if _cluster is None or time.monotonic() >= _look_again_at:
                _look()
    if _cluster is None:
        raise Unavailable(f"this home has no cluster yet: start it with `{UP}`")
    return _cluster


def on_behalf_of(user: AbstractBaseUser) -> Cluster:
    """The same client, which asks for a user of Django's: what is begun through it belongs to that user."""
    return cluster().on_behalf_of(user.pk)


def operators() -> Cluster:
    """A new client with the credential of operators, for one order: whoever takes it closes it. Unavailable where that
    credential is not to be had."""
    home = settings.HOME
    try:
        return Cluster.connect(",".join(home.node_addresses()), secret=home.operator_secret_file, is_operator=True)
    except (HomeError, OSError, ValueError) as error:
        raise Unavailable(f"operators' orders cannot be given from here, so nothing was done: {error}") from error


def _look() -> None:
    """What cannot be read now leaves the client as it is."""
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
