"""The facts for the health check `databases`: what each registered database says now.

The process that asks, the worker, then also settles what others left prepared there.
"""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

from django.db import Error, connections

from monitoring.checks.databases import Condition
from txstore.atomic.checks import condition
from txstore.databases.registry import alias_of, refresh

AT_ONCE = 8


def conditions() -> list[Condition]:
    """All databases are asked at the same time, because one that does not answer takes some seconds."""
    with ThreadPoolExecutor(AT_ONCE) as threads:
        return list(threads.map(_ask, refresh()))


def _ask(name: str) -> Condition:
    alias = alias_of(name)
    try:
        return condition(alias, name)
    except Error as error:
        return Condition(name, _reason(error))
    finally:
        connections[alias].close()


def _reason(error: Error) -> str:
    """The last part of the error, without the address, for all staff and the webhook get the words of a check."""
    return str(error).strip().partition("\n")[0].rpartition(": ")[2]
