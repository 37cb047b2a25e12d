"""Lets the worker and beat record regular signs of life.

*Invariant*: this never raises a database error. Without the database, nothing could read the sign anyway.
"""

from __future__ import annotations

import logging
import time

from django.db import DatabaseError, InterfaceError, close_old_connections
from django.utils import timezone

from monitoring.models import SignOfLife

EVERY_S = 5.0

logger = logging.getLogger(__name__)
_given_at: dict[str, float] = {}


def give(program: str) -> None:
    """Writes at most once per EVERY_S, however often it is called."""
    if time.monotonic() - _given_at.get(program, -EVERY_S) < EVERY_S:
        return
    _given_at[program] = time.monotonic()
    sign = SignOfLife(program=program, at=timezone.now())
    try:
        SignOfLife.objects.bulk_create([sign], update_conflicts=True, unique_fields=["program"], update_fields=["at"])
    except (DatabaseError, InterfaceError) as error:
        logger.warning("%s could not write its sign of life: %s", program, str(error).strip())
    finally:
        close_old_connections()
