"""Defines the task through which the web server passes orders to the worker."""

from __future__ import annotations

from monitoring.tasks import refuse_other_than_numbers
from txstore.celery import app
from txstore.server.operations import orders


@app.task(name="txstore.carry_out")
def carry_out(order: int) -> None:
    """Runs an order that an operator gave over REST or in the admin."""
    refuse_other_than_numbers(order)
    orders.carry_out(order)
