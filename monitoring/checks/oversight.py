"""Lets the web server watch the worker and beat, which cannot report their own failure.

A thread polls the verdict, and records and reports changes of the check `watch`. Thanks to this polling, the process
also knows when the cluster stopped answering, even if no page was open.
"""

from __future__ import annotations

import logging
import threading
import time
import uuid
from datetime import timedelta

from django.db import DatabaseError, InterfaceError, close_old_connections
from django.utils import timezone

from monitoring.alerts import dispatch, notify
from monitoring.alerts.models import Alert
from monitoring.checks import health, record
from monitoring.checks.rules import WATCH
from monitoring.checks.verdicts import Sample
from monitoring.models import Flip

EVERY_S = 2.0
TOLD_WITHIN = timedelta(days=1)

logger = logging.getLogger(__name__)


def start() -> None:
    """Starts a thread that polls until the process exits."""
    threading.Thread(target=_run, name="oversight", daemon=True).start()


def _run() -> None:
    while True:
        try:
            look()
            tell()
        except (DatabaseError, InterfaceError) as error:
            logger.warning("the worker and beat cannot be monitored: %s", str(error).strip())
        except notify.NotTold as error:
            logger.warning("%s", error)
        except Exception:
            logger.exception("the worker and beat cannot be monitored")
        finally:
            close_old_connections()
        time.sleep(EVERY_S)


def look() -> None:
    """Records the state of the worker, beat and late checks if it has changed."""
    found = health.verdict().checks[WATCH].findings
    before = {subject: standing.state for subject, standing in record.standings(WATCH).items()}
    if before != {each.subject: each.state for each in found}:
        samples = [Sample(each.subject, each.state, each.words) for each in found]
        run = record.Run(uuid.uuid4().hex, WATCH, timezone.now(), 0, record.last_id(WATCH))
        for flip in record.record(run, samples, patience=1):
            logger.warning("%s: %s", flip, flip.cause)


def tell() -> None:
    """Sends the notifications that the worker may be unable to send, including those that failed before."""
    if Alert.objects.own().open().filter(check_name=WATCH).exists():
        dispatch.run(timezone.now())
    young = Flip.objects.filter(check_name=WATCH, told_at=None, at__gt=timezone.now() - TOLD_WITHIN).order_by("id")
    for flip in young:
        if notify.is_news(flip.before, flip.after):
            notify.tell(flip.pk)
