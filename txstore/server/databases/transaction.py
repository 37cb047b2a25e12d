"""Runs a one-shot transaction over registered databases and txstore's own tables.

1. It looks for an earlier request with the same key (share.py).
2. The databases run their statements in order (commands.py).
3. They prepare, the store runs its own statements and decides, and they commit (txstore/atomic/coordinator.py).

A conflict in a database or in the store is retried until the timeout. *Invariant*: no database prepares before all have
run their statements with the expected row counts.
"""

from __future__ import annotations

import random
import time
from collections.abc import Sequence
from typing import Any

import msgspec
from django.contrib.auth.models import AbstractUser
from django.db import Error, connections
from msgspec.structs import replace

from txstore.atomic.coordinator import Call, outermost
from txstore.atomic.databases import REGISTERED
from txstore.errors import DID_NOT_HAPPEN, BadRequest, Conflict, ExpectationFailed, StoreError, Unavailable
from txstore.protocol.requests import Request
from txstore.server import store
from txstore.server.databases import commands, errors, registry, sessions
from txstore.server.databases.share import Share
from txstore.server.tracing import databases as tracing
from txstore.transactional import Scope

RESERVE_S, RESERVE_SHARE = 1.0, 0.2  # the part of the timeout that is reserved for step 3
PAUSE_S, MAX_PAUSE_S = 0.01, 0.5


def transact(user: AbstractUser, wanted: Request, databases: Sequence[str]) -> Share:
    """Runs the request, and returns a Share with the reply and the results. `databases` names the database of each
    statement, with "" for txstore's own tables."""
    names = sorted({name for name in databases if name})
    usable = registry.usable(user, names)
    for number, name in enumerate(databases):
        if name and name not in usable:
            words = f"there is no database {name!r} that the user {user.get_username()} may use; nothing happened"
            raise BadRequest(words, sqlstate="3D000", statement=number, detail={"database": name})
        if name:
            commands.refuse(wanted.statements[number].sql, number)
    return _Transaction(user, wanted, databases, names).run()


class _Transaction:
    def __init__(self, user: AbstractUser, wanted: Request, databases: Sequence[str], names: Sequence[str]) -> None:
        self._wanted, self._names = wanted, names
        self._until = time.monotonic() + wanted.timeout_ms / 1000
        self._reserve_s = min(RESERVE_S, wanted.timeout_ms / 1000 * RESERVE_SHARE)
        self._steps = [(number, name) for number, name in enumerate(databases) if name]
        self._asked = ""  # the database that ran a statement last
        self._has_run = False
        own = [number for number, name in enumerate(databases) if not name]
        request = replace(wanted, statements=[wanted.statements[number] for number in own])
        foreign = [(name, number, *msgspec.structs.astuple(wanted.statements[number])) for number, name in self._steps]
        self._share = Share(
            store.on_behalf_of(user), user.pk, own=request, places=own, foreign=foreign, left_s=self._left_s
        )

    def _left_s(self) -> float:
        return self._until - time.monotonic()

    def run(self) -> Share:
        if self._share.repeated():
            return self._share
        call, pause, attempts = Call(), PAUSE_S, 0
        while True:
            attempts += 1
            try:
                with sessions.opened(self._names):
                    self._attempt(call)
                self._share.reply.attempts = max(attempts, self._share.reply.attempts)
                return self._share
            except StoreError as error:
                if error.info.outcome == DID_NOT_HAPPEN and self._share.repeated():
                    return self._share
                if not isinstance(error, Conflict) or self._left_s() - self._reserve_s < pause:
                    raise
            time.sleep(random.uniform(0, pause))
            pause = min(2 * pause, MAX_PAUSE_S)

    def _attempt(self, call: Call) -> None:
        aliases = [registry.alias_of(name) for name in self._names]
        self._has_run = False
        try:
            with (
                tracing.two_phase_commit(dict(zip(aliases, self._names, strict=True))),
                outermost(aliases, Scope(), self._share, call),
            ):
                if self._wanted.read_only:
                    for alias in aliases:
                        with connections[alias].cursor() as cursor:
                            cursor.execute("SET TRANSACTION READ ONLY")
                for number, name in self._steps:
                    self._run_statement(number, name)
                self._has_run = True
        except StoreError as error:
            error.info.message = error.info.message.replace(REGISTERED, "")
            raise
        except Error as error:
            name = self._asked if not self._has_run or len(self._names) == 1 else ""
            raise errors.translate(error, name, self._has_run and not self._share.takes_part) from error

    def _run_statement(self, number: int, name: str) -> None:
        statement, left_s = self._wanted.statements[number], self._left_s() - self._reserve_s
        self._asked = name
        detail: dict[str, Any] = {"statement": number, "detail": {"database": name}}
        if left_s <= 0:
            raise Unavailable("the time was up before this statement; nothing happened", sqlstate="57014", **detail)
        try:
            with tracing.statement(name, statement.sql) as sql:
                found = commands.run(registry.alias_of(name), sql, statement.params, left_s)
        except Error as error:
            refusal = errors.translate(error, name, may_have_happened=False)
            refusal.info.statement = number
            raise refusal from error
        except StoreError as error:
            error.info.statement, error.info.detail = number, {"database": name}
            raise
        if statement.expect_rows not in (-1, found["row_count"]):
            raise ExpectationFailed.of_rows(statement.expect_rows, found["row_count"], **detail)
        self._share.results[number] = found
