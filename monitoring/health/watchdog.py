"""Lets the web server watch Celery's worker and beat (its scheduler), which cannot report their own failure.

Both record heartbeats. It also reports the processes that were restarted because they hung, which may be these two.

A thread of the web server polls the verdict, and records and reports changes of the check
`watch`. So that process also knows when the cluster stopped answering, even if no page was open.
"""

import logging
import threading
import time
import uuid
from collections.abc import Callable

from django.db import DatabaseError, InterfaceError, close_old_connections, transaction
from django.utils import timezone

from monitoring.alerts import dispatch, lifecycle
from monitoring.checks.rules import WATCHDOG
from monitoring.checks.states import CheckSample, is_bad
from monitoring.health import overall, record
from monitoring.models import Alert, Heartbeat, this_host

POLL_INTERVAL_S = 2.0
HEARTBEAT_INTERVAL_S = 5.0
NOTIFY_WAIT_S = 15.0

logger = logging.getLogger(__name__)
_written_at: dict[str, float] = {}


def record_heartbeat(program: str) -> None:
    """Records that the `program`, "worker" or "beat", is alive.

    It writes at most once per HEARTBEAT_INTERVAL_S. A database error is only logged.
    """
    if time.monotonic() - _written_at.get(program, -HEARTBEAT_INTERVAL_S) < HEARTBEAT_INTERVAL_S:
        return
    _written_at[program] = time.monotonic()
    heartbeat = Heartbeat(program=program, at=timezone.now())
    try:
        Heartbeat.objects.bulk_create(
            [heartbeat], update_conflicts=True, unique_fields=["program"], update_fields=["at"]
        )
    except (DatabaseError, InterfaceError) as error:
        logger.warning("%s could not write its sign of life: %s", program, str(error).strip())
    finally:
        close_old_connections()


def start() -> None:
    """Starts a thread that polls until the process exits."""
    threading.Thread(target=_run, name="watchdog", daemon=True).start()


def _run() -> None:
    while True:
        _logging_errors(poll)
        _logging_errors(_notify_aside)
        time.sleep(POLL_INTERVAL_S)


def _logging_errors(step: Callable[[], None]) -> None:
    try:
        step()
    except (DatabaseError, InterfaceError) as error:
        logger.warning("the worker and beat cannot be monitored: %s", str(error).strip())
    except Exception:
        logger.exception("the worker and beat cannot be monitored")
    finally:
        close_old_connections()


def _notify_aside() -> None:
    """Notifies in another thread, and waits only briefly for it, because a mail server may take minutes."""
    if _is_worker_in_doubt():
        thread = threading.Thread(target=_logging_errors, args=[notify], name="notifies", daemon=True)
        thread.start()
        thread.join(NOTIFY_WAIT_S)


def _is_worker_in_doubt() -> bool:
    has_alert = Alert.objects.internal().open().filter(check_name=WATCHDOG, host=this_host()).exists()
    return has_alert or any(is_bad(subject_state.state) for subject_state in record.load_states(WATCHDOG).values())


def poll() -> None:
    """Records a run of the check `watch` if the state of a subject has changed.

    Its subjects are the worker, beat, each process that has hung lately, and one that stands for all checks without a
    recent result.
    """
    findings = overall.verdict().checks[WATCHDOG].findings
    before = {subject: subject_state.state for subject, subject_state in record.load_states(WATCHDOG).items()}
    if before != {finding.subject: finding.state for finding in findings}:
        samples = [CheckSample(finding.subject, finding.state, finding.message) for finding in findings]
        run = record.CheckRun(uuid.uuid4().hex, WATCHDOG, timezone.now(), 0, record.last_id(WATCHDOG))
        for event in record.record(run, samples, consecutive=1):
            logger.warning("%s: %s", event, event.cause)


def notify() -> None:
    """Sends the notifications while the worker may be unable to."""
    if not _is_worker_in_doubt():
        return
    # `poll` records only changes of state, but another host or a restore may have changed the alerts too.
    with transaction.atomic():
        lifecycle.update(WATCHDOG, record.load_states(WATCHDOG), timezone.now())
    dispatch.run(timezone.now())
