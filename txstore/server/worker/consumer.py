"""Makes the worker wait for the migrations, and keeps it alive when it loses Redis with unacknowledged tasks."""

from typing import Any

from celery.signals import worker_init
from celery.worker import consumer

from txstore.server.launcher.database import wait_until_migrated
from txstore.server.state import follower


@worker_init.connect
def wait_for_database(**_: Any) -> None:
    wait_until_migrated()
    follower.start()


class Consumer(consumer.Consumer):
    def on_connection_error_after_connected(self, exc: Exception) -> None:
        """Leaves the broken connection attached to its transport. Celery 5.7 still uses its channel to return or
        acknowledge those tasks, and on a detached one that raises an AttributeError, which ends the worker."""
        self.connection._do_close_transport = lambda: None
        super().on_connection_error_after_connected(exc)
