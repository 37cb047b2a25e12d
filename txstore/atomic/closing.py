"""After a part is committed, a background thread deletes its decision and adds its times to the trace.

Each process does this for the parts that it has committed. If it dies first, recovery deletes the decision.
"""

from __future__ import annotations

import logging
import time
from collections import deque
from datetime import datetime
from typing import NamedTuple

from txstore.atomic import decisions
from txstore.atomic.databases import name_of
from txstore.client.django_settings import cluster
from txstore.errors import StoreError
from txstore.protocol.requests import MAX_NOTES

logger = logging.getLogger(__name__)

EVERY_S = 2.0
PAGE = MAX_NOTES // 2  # each part has two notes


class Committed(NamedTuple):
    """The database `alias` has committed a part. `by` is "by recovery", or "" if the program committed it."""

    row: decisions.Row
    decided: decisions.Decided
    alias: str
    prepared: datetime
    at: datetime
    by: str = ""


committed: deque[Committed] = deque()


def close_forever() -> None:
    while True:
        time.sleep(EVERY_S)
        try:
            close()
        except StoreError as error:
            logger.info("finished decisions are left to recovery: %s", error)
        except Exception:
            logger.exception("finished decisions cannot be deleted")


def close() -> None:
    """Handles the parts that were committed before this call."""
    waiting = [committed.popleft() for _ in range(len(committed))]
    for start in range(0, len(waiting), PAGE):
        parts, notes = waiting[start : start + PAGE], []
        decisions.delete(cluster(), [part.row for part in parts])
        for part in parts:
            id, place = part.decided
            name = f"{name_of(part.alias)} ({place + 1})" if place else name_of(part.alias)
            if id:
                notes += [
                    (id, _us(part.prepared), "prepared", name, ""),
                    (id, _us(part.at), "committed", name, part.by),
                ]
        cluster().note(notes)


def _us(at: datetime) -> int:
    return int(at.timestamp() * 1_000_000)
