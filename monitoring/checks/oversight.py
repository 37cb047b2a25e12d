"""The web server looks after worker and beat: neither can tell that it has stopped.

In a thread it asks for the verdict again and again, writes down when the watch itself flips, and tells of it. This also
has the process know since when the cluster does not answer, although no page was open at that moment.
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
    """For as long as this process runs."""
    threading.Thread(target=_run, name="oversight", daemon=True).start()


def _run() -> None:
    while True:
        try:
            look()
            tell()
        except (DatabaseError, InterfaceError) as error:
            logger.warning("the watch cannot be looked after: %s", str(error).strip())
        except notify.NotTold as error:
            logger.warning("%s", error)
        except Exception:
            logger.exception("the watch cannot be looked after")
        finally:
            close_old_connections()
        time.sleep(EVERY_S)


def look() -> None:
    """Write down what the verdict says of worker, beat and late checks, if that has changed."""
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
