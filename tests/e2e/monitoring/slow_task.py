"""A worker that includes this module sends itself a task that never ends."""

import threading
from typing import Any

from celery import shared_task
from celery.signals import worker_ready


@shared_task(name="tests.never_ends")
def never_ends() -> None:
    print("the obstacle is in place", flush=True)
    threading.Event().wait()


@worker_ready.connect
def send_task(**_: Any) -> None:
    never_ends.delay()
