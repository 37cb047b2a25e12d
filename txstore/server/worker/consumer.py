"""Keeps the worker alive when it loses Redis while it holds tasks that it has not acknowledged."""

from __future__ import annotations

from celery.worker import consumer


class Consumer(consumer.Consumer):
    def on_connection_error_after_connected(self, exc: Exception) -> None:
        """Leaves the broken connection attached to its transport. Celery 5.7 still uses its channel to return or
        acknowledge those tasks, and on a detached one that raises an AttributeError, which ends the worker."""
        self.connection._do_close_transport = lambda: None
        super().on_connection_error_after_connected(exc)
