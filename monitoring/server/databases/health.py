"""Queries each registered database for the health check `databases`.

As a side effect, the worker starts to resolve the prepared transactions that other processes left there.
"""

from concurrent.futures import ThreadPoolExecutor

from django.db import Error, connections

from monitoring.server.databases.registry import alias_of, refresh
from txstore.atomic.checks import DatabaseHealth, read_health

CONCURRENCY = 8


def conditions() -> list[DatabaseHealth]:
    """Returns the health of each registered database.

    It queries them in parallel, because an unreachable one takes several seconds.
    """
    with ThreadPoolExecutor(CONCURRENCY) as threads:
        return list(threads.map(_probe, refresh()))


def _probe(name: str) -> DatabaseHealth:
    alias = alias_of(name)
    try:
        return read_health(alias, name)
    except Error as error:
        return DatabaseHealth(name, _reason(error))
    finally:
        connections[alias].close()


def _reason(error: Error) -> str:
    """Returns the error without the server's address, because all staff and alert receivers see the message."""
    return str(error).strip().partition("\n")[0].rpartition(": ")[2]
