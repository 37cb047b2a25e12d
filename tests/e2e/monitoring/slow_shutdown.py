"""A worker that includes this module hangs in its shutdown, although no task runs."""

import threading
from typing import Any

from celery.signals import worker_ready, worker_shutdown


@worker_ready.connect
def announce(**_: Any) -> None:
    print("the obstacle is in place", flush=True)


@worker_shutdown.connect
def hang(**_: Any) -> None:
    threading.Event().wait()
