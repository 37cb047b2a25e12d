"""Creates this process's client from Django's settings:

    TXSTORE_NODES_AT = "10.0.0.1:7101,10.0.0.2:7101,10.0.0.3:7101"
    TXSTORE_SECRET = os.environ["TXSTORE_SECRET"]
    TXSTORE_DATABASE = "shop"  # unless it is "txstore"

Instead of these, `STORE_CLIENT` may be the dotted path of a function that returns the client. txstore's own servers
use that, because they find the nodes through their data directory.
"""

from __future__ import annotations

from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.utils.module_loading import import_string

from txstore.client import Cluster
from txstore.once import once


def get_cluster() -> Cluster:
    """Returns this process's client, for the database that the setting `TXSTORE_DATABASE` names.

    All threads share the client, and it connects at its first request. Raises `ImproperlyConfigured`, which names the
    setting that is missing or unusable.
    """
    database = getattr(settings, "TXSTORE_DATABASE", "")
    return library_cluster().in_database(database) if database else library_cluster()


def library_cluster() -> Cluster:
    """Returns the client for the library's own tables, such as those of decisions and feeds.

    These tables are always in the database `txstore`. Raises `ImproperlyConfigured`, as `get_cluster` does.
    """
    if factory_path := getattr(settings, "STORE_CLIENT", ""):
        cluster: Cluster = import_string(factory_path)()
        return cluster
    return _connect(_required_setting("TXSTORE_NODES_AT"), _required_setting("TXSTORE_SECRET"))


def _required_setting(name: str) -> str:
    value: str = getattr(settings, name, "")
    if not value:
        raise ImproperlyConfigured(f"{name} is missing in the settings: txstore's client needs it.")
    return value


@once
def _connect(addresses: str, secret: str) -> Cluster:
    """Returns the one client of this process. Threads share it, and it survives a fork."""
    try:
        return Cluster.connect(addresses, secret=secret)
    except (OSError, ValueError) as error:
        raise ImproperlyConfigured(f"TXSTORE_NODES_AT or TXSTORE_SECRET cannot be used: {error}") from error
