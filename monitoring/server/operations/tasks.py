"""Passes operators' commands from the web server to the worker, because only the worker has the operators' credential
(docs/architecture/servers.md#credentials).

A command is a row in Django's database, and the worker receives its id. The worker accepts only the functions in
COMMANDS, and checks the user's permission itself.

*Invariants*: a command runs at most once, and never after its user was told that it did not run. The worker begins it
by changing its row from PENDING to BEGUN, and the web server withdraws it by deleting a row that is PENDING. Only one
of these can succeed, and only once.
"""

import time
from collections.abc import Callable
from contextlib import suppress
from datetime import timedelta
from typing import Any, get_type_hints

import msgspec
from django.contrib.auth.models import User
from django.db import DatabaseError
from django.utils import timezone
from kombu.exceptions import OperationalError

from monitoring.server.accounts import actors
from monitoring.server.models import OPERATE, CommandState, QueuedCommand, Via
from monitoring.server.operations import audit
from txstore.celery import app
from txstore.config.data_dir import MANAGE
from txstore.errors import ErrorInfo, Forbidden, OutcomeUnknown, StoreError, Unavailable

DEFAULT_TIMEOUT_S = 10.0  # the default time-out of a command
ROUND_TRIP_S = 3.0  # allows for the round trip to the worker
POLL_INTERVAL_S = 0.05
RETENTION = timedelta(hours=1)
_ALLOWED: list[Callable[..., Any]] = [
    audit.transfer_leader,
    audit.add_node,
    audit.remove_node,
    audit.replace_node,
    audit.split_shard,
    audit.move_replica,
    audit.cancel_removal,
    audit.cancel_move,
    audit.configure_balancer,
]
COMMANDS = {command.__name__: command for command in _ALLOWED}


def worker_command[T](command: Callable[..., T]) -> Callable[..., T]:
    """Adds a function of a higher layer to COMMANDS. The worker must import its module (txstore/celery.py)."""
    COMMANDS[command.__name__] = command
    return command


class _Payload(msgspec.Struct):
    """A command as it is stored in `QueuedCommand.what`: the name of a function in COMMANDS, and its arguments."""

    command: str = msgspec.field(name="order")
    arguments: list[Any]
    by: str
    via: Via
    timeout: float | None
    address: str = ""


def run_in_worker[T](
    command: Callable[..., T], arguments: list[Any], by: str, via: Via, timeout: float | None = None
) -> T:
    """Makes the worker call one of COMMANDS with `arguments`, and returns its result or raises its error.

    `by` is the user's name, and `via` says whether the command came over REST or from the admin. Raises Unavailable if
    the worker did not take the command, in which case nothing was done, and OutcomeUnknown if it reported no outcome.
    """
    QueuedCommand.objects.filter(at__lt=timezone.now() - RETENTION).delete()
    payload = msgspec.json.encode(_Payload(command.__name__, arguments, by, via, timeout, actors.current().address))
    row = QueuedCommand.objects.create(what=payload.decode())
    try:
        _wait(row, (timeout or DEFAULT_TIMEOUT_S) + ROUND_TRIP_S)
        # Deleting a row that still waits withdraws the command, so the worker cannot begin it later.
        if QueuedCommand.objects.filter(pk=row.pk, state=CommandState.PENDING).delete()[0]:
            raise Unavailable(
                "the Celery worker did not take this command: nothing was done. Start"
                f" it, or give the command on its machine with `{MANAGE} cluster`"
            )
        row.refresh_from_db()
    except DatabaseError as error:
        raise OutcomeUnknown(f"Django's database failed while the worker had the command: {error}") from error
    if row.state == CommandState.BEGUN:
        raise OutcomeUnknown("the worker began this command but reported no outcome: see the log of operations")
    row.delete()
    if row.state == CommandState.FAILED:
        raise StoreError.of(msgspec.json.decode(row.answer, type=ErrorInfo))
    # The command's annotation says into which type its result is decoded.
    answer: T = msgspec.json.decode(row.answer, type=get_type_hints(command)["return"])
    return answer


def _wait(row: QueuedCommand, seconds: float) -> None:
    """Sends the command, and waits until it is finished or the time is up."""
    deadline = time.monotonic() + seconds
    with suppress(OperationalError, OSError):  # if the broker is down, the command stays untaken
        run_admin_command.apply_async((row.pk,), retry=False)
        while row.state in (CommandState.PENDING, CommandState.BEGUN) and time.monotonic() < deadline:
            row.refresh_from_db()
            time.sleep(POLL_INTERVAL_S)


def execute(pk: int) -> None:
    """Runs a command in the worker, unless it was withdrawn or has already begun."""
    if not QueuedCommand.objects.filter(pk=pk, state=CommandState.PENDING).update(state=CommandState.BEGUN):
        return
    row = QueuedCommand.objects.get(pk=pk)
    # This is what `finally` saves after an unexpected exception.
    row.state = CommandState.FAILED
    answer = OutcomeUnknown("the worker failed; see its log").info
    try:
        answer = _dispatch(msgspec.json.decode(row.what, type=_Payload))
        row.state = CommandState.DONE
    except StoreError as error:
        answer = error.info
    finally:
        row.answer = msgspec.json.encode(answer).decode()
        row.save(update_fields=["state", "answer"])


def _dispatch(payload: _Payload) -> Any:
    """Calls the command's function. Raises Forbidden unless it is one of COMMANDS and its user is an operator."""
    user = User.objects.filter(username=payload.by, is_active=True).first()
    if payload.command not in COMMANDS or user is None or not user.has_perm(OPERATE):
        message = f"{payload.by} may not do this: that requires the group operators; nothing was done"
        raise Forbidden(message, sqlstate="")
    with actors.find_actor.set(lambda: actors.Actor(payload.by, payload.via, payload.address, user.pk)):
        return COMMANDS[payload.command](*payload.arguments, payload.by, payload.via, payload.timeout)


@app.task(name="txstore.carry_out")
def run_admin_command(command: int) -> None:
    """Runs a command that an operator gave over REST or in the admin."""
    _validate_row_id(command)
    execute(command)


def _validate_row_id(id: object) -> None:
    """Raises TypeError unless the id from a task's message is an integer.

    The lookup of an id like the decimal 1e9999999 would keep the worker computing for hours.
    """
    if type(id) is not int:
        raise TypeError(f"a row's id must be an integer, not a {type(id).__name__}")
