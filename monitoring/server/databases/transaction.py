"""Runs a one-shot transaction over registered databases and txstore's own tables.

1. It looks for an earlier request with the same idempotency key.
2. The databases run their statements in order (commands.py).
3. They prepare, the store runs its own statements and decides, and they commit (txstore/atomic/coordinator.py).

A conflict in a database or in the store is retried until the timeout. *Invariant*: no database prepares before all have
run their statements with the expected row counts.

The store's own statements and the decision go into one request that belongs to the user and has the user's permissions.
The *decision* has a row for each prepared database, which says that it must commit (txstore/atomic/decisions.py). Its
INSERT is marked `is_internal`, which lets it write that reserved table.

An `Idempotency-Key` adds two statements. One contains a digest of the databases' statements, so that a different
request with the same key is refused. The other contains their results, so that the store keeps them for a repeat.
"""

import random
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any
from uuid import UUID, uuid4

import msgspec
from django.contrib.auth.models import User
from django.db import Error, connections
from msgspec.structs import replace

from monitoring.server import store
from monitoring.server.databases import commands, registry, sessions
from monitoring.server.databases.digests import ForeignStatements, digest_of, earlier_digests_of
from monitoring.server.tracing import databases as tracing
from txstore.atomic.barrier import ReadBarrier
from txstore.atomic.coordinator import RetryState, two_phase_commit
from txstore.atomic.databases import REGISTERED
from txstore.atomic.decisions import Branch, DecisionRef, insert
from txstore.client import Cluster
from txstore.errors import (
    BadRequest,
    Conflict,
    ExpectationFailed,
    KeyReused,
    NotFound,
    StoreError,
    TxnOutcome,
    Unavailable,
)
from txstore.protocol import ids
from txstore.protocol.json_values import result_to_json
from txstore.protocol.requests import DEFAULT_DATABASE, Reply, Request, Statement, TxnState
from txstore.protocol.timing import ExponentialDelay
from txstore.transactions import TxnScope

TEXT = "SELECT CAST($1 AS TEXT)"  # carries a text into the request, and returns it as its result
MAX_STORED_BYTES = 24 << 10  # the store keeps 32 KiB for a repeat, including its own results
# This statement is not valid SQL, so a request with it can never commit. But a node looks up the key before it refuses
# a request, so a repeat still gets the first reply.
KEY_PROBE = Statement("a repeat runs nothing", is_internal=True)

Results = dict[int, Any]
"""Maps a statement's number to its result in JSON."""


class RequestBranch:
    """The store's part of the transaction. It implements `StoreBranch` of txstore/atomic/coordinator.py.

    - `client` acts on behalf of the `user`.
    - `local` is the request with only the statements for txstore's tables, and `indexes` has their numbers in the whole
      request.
    - `foreign` has the databases' statements, of which only a digest is kept.
    - `left_s` returns the seconds that remain.

    `results` collects the results of all statements, and `reply` is the store's reply.
    """

    def __init__(
        self,
        client: Cluster,
        user: int,
        local: Request,
        indexes: Sequence[int],
        foreign: ForeignStatements,
        left_s: Callable[[], float],
    ) -> None:
        self._client = client
        self._local = local
        self._indexes = indexes
        self._left_s = left_s
        self._foreign = foreign
        self._digest = digest_of(foreign) if local.key else ""
        self._user = user
        # Recovery needs a key to fence, so a request without an Idempotency-Key gets a random one.
        self._key = local.key or str(uuid4())
        self.results: Results = {}
        self.reply = Reply("", TxnState.COMMITTED, 0, 0, [], [])

    @property
    def participates(self) -> bool:
        """Returns whether the store must commit, because it has statements to run or an idempotency key to record."""
        return bool(self._indexes or self._local.key)

    @property
    def key(self) -> str:
        """Returns the key by which recovery can *fence* the request, which aborts it unless it has committed.

        Each user's keys are stored hashed with the user's id. Recovery acts for no user, so it needs that stored form.
        """
        return str(UUID(bytes=ids.stored_key(self._key, self._user)))

    def commit(self, branches: Sequence[Branch]) -> DecisionRef | None:
        """Sends the local statements and the decision for `branches` to the store, in one request.

        Returns None if the branches must be rolled back: if an earlier request with the same key has committed, or if
        this one is read-only, so that they hold nothing but locks.
        """
        if branches and self._local.read_only:
            self.reply = self._submit(self._local.key, [])
            return None
        statements = [Statement(*insert(branches), is_internal=True)] if branches else []
        self.reply = self._submit(self._key if branches else self._local.key, statements)
        return None if self.reply.repeated else DecisionRef(self.reply.id)

    def rollback(self) -> None:
        """Picks a new key, because recovery may have fenced a generated one. There is nothing to roll back."""
        self._key = self._local.key or str(uuid4())

    def close(self) -> None:
        """Does nothing, because the store's transaction begins and ends within `commit`."""

    def repeated(self) -> bool:
        """Returns whether an earlier request with this key committed, and if so loads its `reply` and `results`. Raises
        KeyReused if that request was different, and TransactionAborted if the key is fenced."""
        if not self._local.key:
            return False
        try:
            self._client.txn_status(self._local.key)
        except NotFound:
            return False
        # The store knows the key. Only a request under that key fetches the stored reply, and has its digest compared.
        try:
            self.reply = self._submit(self._local.key, [KEY_PROBE])
        except KeyReused:
            for digest in earlier_digests_of(self._foreign):  # an earlier release may have stored the key
                self._digest = digest
                with suppress(KeyReused):
                    self.reply = self._submit(self._local.key, [KEY_PROBE])
                    return True
            raise
        return True

    def in_order(self) -> list[Any]:
        """Returns the results of all statements, or none if this is a repeat whose results were not kept."""
        return [] if self.reply.results_lost else [result for _, result in sorted(self.results.items())]

    def _submit(self, key: str, added: list[Statement]) -> Reply:
        """Sends the local statements, followed by the `added` ones, to the store under this key."""
        before = self._idempotency_statements() if self._local.key else []
        timeout_ms = max(1, int(self._left_s() * 1000))
        request = replace(
            self._local, statements=[*before, *self._local.statements, *added], key=key, timeout_ms=timeout_ms
        )
        if self._local.key:  # the client would infer it from the statements, which differ in a repeat
            request.read_only = bool(self._local.read_only)
        try:
            reply = self._client.submit(request)
        except StoreError as error:
            # The error must name the statement by its number in the user's request.
            local_index = error.info.statement - len(before)
            error.info.statement = self._indexes[local_index] if 0 <= local_index < len(self._indexes) else -1
            raise
        self._collect_results(reply, len(before))
        return reply

    def _idempotency_statements(self) -> list[Statement]:
        """Returns the two statements that carry the digest and the databases' results.

        The results are "" if they are too long. Their statement is `is_internal`, so it may differ in a repeat without
        making the store refuse the key.
        """
        # Results stay encoded, because a database may return JSON that we cannot decode, such as half a surrogate pair.
        texts = [(index, msgspec.json.encode(result).decode()) for index, result in sorted(self.results.items())]
        text = msgspec.json.encode(texts).decode()
        stored = text if len(text.encode()) <= MAX_STORED_BYTES else ""
        return [Statement(TEXT, [self._digest]), Statement(TEXT, [stored], is_internal=True)]

    def _collect_results(self, reply: Reply, before: int) -> None:
        """Keeps the store's results, and for a repeat also those of the databases.

        `before` is the number of idempotency statements at the beginning of the request.
        """
        if reply.repeated and not reply.results_lost:
            # The second idempotency statement has returned the databases' results of the first request.
            ((text,),) = reply.results[1].rows
            reply.results_lost = not text
            stored = msgspec.json.decode(text or "[]", type=list[tuple[int, str]])
            self.results = {index: msgspec.Raw(result.encode()) for index, result in stored}
        if not reply.results_lost:
            local = reply.results[before:]
            self.results |= {index: result_to_json(result) for index, result in zip(self._indexes, local, strict=False)}


# This share of the timeout, but at most RESERVE_S, is reserved for step 3.
RESERVE_S = 1.0
RESERVE_SHARE = 0.2
# The pause before a retry is random. Its upper bound begins at PAUSE_S, and doubles up to MAX_PAUSE_S.
PAUSE_S = 0.01
MAX_PAUSE_S = 0.5


def transact(user: User, requested: Request, databases: Sequence[str], dbname: str = DEFAULT_DATABASE) -> RequestBranch:
    """Runs the request, and returns the branch with the reply and the results. Raises StoreError.

    `databases` names the registered database of each statement, with "" for txstore's own tables. `dbname` is the
    store's database that has these tables.
    """
    names = sorted({name for name in databases if name})
    usable = registry.usable(user, names)
    for index, name in enumerate(databases):
        if name and name not in usable:
            message = f"there is no database {name!r} that the user {user.get_username()} may use; nothing happened"
            raise BadRequest(message, sqlstate="3D000", statement=index, detail={"database": name})
        if name:
            commands.require_dml(requested.statements[index].sql, index)
    return _DistributedTransaction(user, requested, databases, names, dbname).run()


class _DistributedTransaction:
    """Runs one request, in as many attempts as its conflicts need.

    The arguments are those of `transact`, and `names` has each registered database of the request once.
    """

    def __init__(
        self, user: User, requested: Request, databases: Sequence[str], names: Sequence[str], dbname: str
    ) -> None:
        self._request = requested
        self._names = names
        self._deadline = time.monotonic() + requested.timeout_ms / 1000
        self._reserve_s = min(RESERVE_S, requested.timeout_ms / 1000 * RESERVE_SHARE)
        self._steps = [(index, name) for index, name in enumerate(databases) if name]
        self._last_database = ""  # the database that ran a statement last
        self._has_run = False  # the current attempt has run all statements of the databases, and is committing
        local = [index for index, name in enumerate(databases) if not name]
        request = replace(requested, statements=[requested.statements[index] for index in local])
        foreign = [(name, index, requested.statements[index]) for index, name in self._steps]
        self._branch = RequestBranch(
            store.on_behalf_of(user, dbname),
            user.pk,
            local=request,
            indexes=local,
            foreign=foreign,
            left_s=self._left_s,
        )

    def _left_s(self) -> float:
        return self._deadline - time.monotonic()

    def run(self) -> RequestBranch:
        if self._branch.repeated():
            return self._branch
        retry = RetryState()
        pause = ExponentialDelay(PAUSE_S, MAX_PAUSE_S)
        attempts = 0
        while True:
            attempts += 1
            try:
                with sessions.open_sessions(self._names):
                    self._attempt(retry)
                self._branch.reply.attempts = max(attempts, self._branch.reply.attempts)
                return self._branch
            except StoreError as error:
                # A concurrent request with the same key may have committed, and caused this failure.
                if error.info.outcome == TxnOutcome.DID_NOT_HAPPEN and self._branch.repeated():
                    return self._branch
                if not isinstance(error, Conflict) or self._left_s() - self._reserve_s < pause.seconds:
                    raise
            time.sleep(random.uniform(0, pause.seconds))
            pause.double()

    def _attempt(self, retry: RetryState) -> None:
        aliases = [registry.alias_of(name) for name in self._names]
        self._has_run = False
        try:
            with (
                tracing.two_phase_commit(dict(zip(aliases, self._names, strict=True))),
                two_phase_commit(aliases, TxnScope(), self._branch, retry) as barrier,
            ):
                if self._request.read_only:
                    for alias in aliases:
                        with connections[alias].cursor() as cursor:
                            cursor.execute("SET TRANSACTION READ ONLY")
                for index, name in self._steps:
                    self._run_statement(index, name, barrier)
                self._has_run = True
        except StoreError as error:
            # Users know a database by its name, without the prefix of its alias.
            error.info.message = error.info.message.replace(REGISTERED, "")
            raise
        except Error as error:
            # During the commit of several databases, it is not known which one has failed.
            name = self._last_database if not self._has_run or len(self._names) == 1 else ""
            # Without work in the store, a single writer commits alone, so its COMMIT may have been under way.
            raise commands.translate_error(error, name, self._has_run and not self._branch.participates) from error

    def _run_statement(self, index: int, name: str, barrier: ReadBarrier) -> None:
        statement = self._request.statements[index]
        self._last_database = name
        detail: dict[str, Any] = {"statement": index, "detail": {"database": name}}
        assert isinstance(statement.params, list), "the API refuses named parameters for a database"
        try:
            # The statement would wait by itself, but regardless of the request's timeout.
            barrier.wait(registry.alias_of(name), self._left_s() - self._reserve_s)
            left_s = self._left_s() - self._reserve_s
            if left_s <= 0:
                raise Unavailable("the time was up before this statement; nothing happened", sqlstate="57014")
            with tracing.statement(name, statement.sql) as sql:
                result = commands.run(registry.alias_of(name), sql, statement.params, left_s)
        except Error as error:
            translated = commands.translate_error(error, name, may_have_happened=False)
            translated.info.statement = index
            raise translated from error
        except StoreError as error:
            error.info.statement = index
            error.info.detail = {"database": name}
            raise
        if statement.expect_rows not in (-1, result["row_count"]):
            raise ExpectationFailed.of_rows(statement.expect_rows, result["row_count"], **detail)
        self._branch.results[index] = result
