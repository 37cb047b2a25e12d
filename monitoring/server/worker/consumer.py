"""Makes the worker wait for the migrations, survive the loss of Redis with unacknowledged tasks, and stop in time."""

import faulthandler
import logging
import os
import threading
import time
from typing import Any

from celery.signals import worker_init, worker_shutting_down
from celery.worker import consumer, state

from monitoring.server.launcher import supervisor
from monitoring.server.launcher.database import wait_until_migrated
from monitoring.server.state import follower
from nodes.hangs import send_heartbeat

STOP_S = supervisor.STOP_S - 1  # the worker must end before `up` kills it
HUNG_AFTER_S = 10.0  # without a running task, Celery has this long to return its messages; Docker waits 15 s
POLL_S = 0.1
HEARTBEAT_S = 2.0

logger = logging.getLogger(__name__)
_is_stopping = threading.Event()


@worker_init.connect
def wait_for_database(**_: Any) -> None:
    """Delays the worker's start until Django's database is migrated, and then keeps its shared tables up to date."""
    wait_until_migrated()
    follower.start()


@worker_init.connect
def limit_shutdown(**_: Any) -> None:
    """Ends the worker soon after it was told to stop, even if tasks are still running, or Celery hangs.

    Celery waits for every running task, but a self-check or a name lookup can take minutes. The thread starts now,
    because starting one in a signal's handler can deadlock.
    """
    threading.Thread(target=_end_slow_shutdown, daemon=True).start()


@worker_shutting_down.connect
def note_shutdown(**_: Any) -> None:
    _is_stopping.set()


def _end_slow_shutdown() -> None:
    """Ends the process, because Python cannot stop a thread. To a task, that is a crash, which it must survive."""
    _is_stopping.wait()
    hung_at = time.monotonic() + HUNG_AFTER_S
    time.sleep(STOP_S)
    # While no task runs, Celery is left to finish its shutdown, which ends this thread too.
    while not (names := _running_tasks()) and time.monotonic() < hung_at:
        time.sleep(POLL_S)
    logger.warning("the worker stops without waiting for the end of %s", ", ".join(names) or "Celery's shutdown")
    if not names:
        faulthandler.dump_traceback()
    os._exit(0)


def _running_tasks() -> list[str]:
    try:
        return sorted({request.name for request in state.active_requests})
    except RuntimeError:  # Celery has no lock for this set, and a task has just begun or ended
        return []


class Consumer(consumer.Consumer):
    """Celery's consumer of tasks, with heartbeats for `up`, and a fix for the loss of the broker's connection."""

    def perform_pending_operations(self) -> None:
        """Celery calls this in each turn of its loop for the folder broker, at least every two seconds."""
        send_heartbeat()
        super().perform_pending_operations()

    def register_with_event_loop(self, hub: Any) -> None:
        """Celery calls this when it starts its loop for Redis."""
        hub.call_repeatedly(HEARTBEAT_S, send_heartbeat)
        super().register_with_event_loop(hub)

    def on_connection_error_after_connected(self, exc: Exception) -> None:
        """Handles the loss of the broker, but leaves the broken connection attached to its transport.

        Celery 5.7 still uses its channel to return or acknowledge the tasks that it has received. On a detached
        channel, that raises an AttributeError, which ends the worker.
        """
        assert self.connection is not None
        self.connection._do_close_transport = lambda: None  # type: ignore[method-assign]
        super().on_connection_error_after_connected(exc)
