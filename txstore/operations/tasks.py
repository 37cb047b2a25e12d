"""What the worker does for the web server. Nothing is decided here."""

from __future__ import annotations

from monitoring.tasks import refuse_other_than_numbers
from txstore.celery import app
from txstore.operations import orders


@app.task(name="txstore.carry_out")
def carry_out(order: int) -> None:
    """Carry out what an operator ordered over REST or in the admin."""
    refuse_other_than_numbers(order)
    orders.carry_out(order)
