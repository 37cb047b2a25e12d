"""Passes operators' orders from the web server to the worker, because only the worker has the operators' credential
(docs/decisions/012-the-web-server-is-no-operator.md).

An order is a row in Django's database, and the worker receives its id. The worker accepts only the functions in ORDERS,
and checks the user's permission itself.

*Invariants*: an order runs at most once, and never after its user was told that it did not run.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import suppress
from datetime import timedelta
from typing import Any, TypeVar, get_type_hints

import msgspec
from django.contrib.auth.models import User
from django.db import DatabaseError
from django.utils import timezone

from txstore.errors import ErrorInfo, Forbidden, OutcomeUnknown, StoreError, Unavailable
from txstore.server.models import OPERATE, Order
from txstore.server.operations import audit

Answer = TypeVar("Answer")

PATIENCE_S = 10.0  # the default time-out of an order
WAY_S = 3.0  # allows for the round trip to the worker
LOOK_EVERY_S = 0.05
FORGOTTEN_AFTER = timedelta(hours=1)
_KNOWN: list[Callable[..., Any]] = [audit.transfer_leader, audit.add_node, audit.remove_node, audit.replace_node]
ORDERS = {order.__name__: order for order in _KNOWN}


class _What(msgspec.Struct):
    order: str
    arguments: list[Any]
    by: str
    via: str
    timeout: float | None


def give(order: Callable[..., Answer], arguments: list[Any], by: str, via: str, timeout: float | None = None) -> Answer:
    """Makes the worker call a function of `audit` with `arguments`, and returns its result or raises its error. Raises
    Unavailable if the worker did not take the order, in which case nothing was done."""
    Order.objects.filter(at__lt=timezone.now() - FORGOTTEN_AFTER).delete()
    what = msgspec.json.encode(_What(order.__name__, arguments, by, via, timeout))
    row = Order.objects.create(what=what.decode())
    try:
        _wait(row, (timeout or PATIENCE_S) + WAY_S)
        if Order.objects.filter(pk=row.pk, state=Order.WAITS).delete()[0]:
            raise Unavailable(
                "the Celery worker did not take this order: nothing was done. Start"
                " it, or give the order on its machine with `manage.py cluster`"
            )
        row.refresh_from_db()
    except DatabaseError as error:
        raise OutcomeUnknown(f"Django's database failed while the worker had the order: {error}") from error
    if row.state == Order.BEGUN:
        raise OutcomeUnknown("the worker began this order but reported no outcome: see the log of operations")
    row.delete()
    if row.state == Order.FAILED:
        raise StoreError.of(msgspec.json.decode(row.answer, type=ErrorInfo))
    answer: Answer = msgspec.json.decode(row.answer, type=get_type_hints(order)["return"])
    return answer


def _wait(row: Order, seconds: float) -> None:
    """Sends the order, and waits until it is finished or the time is up."""
    from kombu.exceptions import OperationalError

    from txstore.server.operations.tasks import carry_out  # loads the tasks only when they are needed

    deadline = time.monotonic() + seconds
    with suppress(OperationalError, OSError):  # if the broker is down, the order stays untaken
        carry_out.apply_async([row.pk], retry=False)
        while row.state in (Order.WAITS, Order.BEGUN) and time.monotonic() < deadline:
            row.refresh_from_db()
            time.sleep(LOOK_EVERY_S)


def carry_out(number: int) -> None:
    """Runs an order in the worker, unless it was withdrawn or has already begun."""
    if not Order.objects.filter(pk=number, state=Order.WAITS).update(state=Order.BEGUN):
        return
    row = Order.objects.get(pk=number)
    row.state, answer = Order.FAILED, OutcomeUnknown("the worker failed; see its log").info
    try:
        answer = _carried_out(msgspec.json.decode(row.what, type=_What))
        row.state = Order.DONE
    except StoreError as error:
        answer = error.info
    finally:
        row.answer = msgspec.json.encode(answer).decode()
        row.save(update_fields=["state", "answer"])


def _carried_out(what: _What) -> Any:
    user = User.objects.filter(username=what.by, is_active=True).first()
    if what.order not in ORDERS or user is None or not user.has_perm(OPERATE):
        raise Forbidden(f"{what.by} may not do this: that requires the group operators; nothing was done", sqlstate="")
    return ORDERS[what.order](*what.arguments, what.by, what.via, what.timeout)
