"""Keeps the worker alive when it loses Redis while it holds tasks that it has not begun."""

from __future__ import annotations

from contextlib import suppress

from celery.worker import consumer


class Consumer(consumer.Consumer):
    def on_connection_error_after_connected(self, exc: Exception) -> None:
        """Celery 5.7 detaches the broken connection and then uses it to return those tasks. The AttributeError would
        end the worker. Redis delivers the tasks again after their visibility timeout."""
        with suppress(AttributeError):
            super().on_connection_error_after_connected(exc)
