"""Runs a session's statements in the store. Start reading at `run`.

| the session is                   | a statement is                                           |
|----------------------------------|----------------------------------------------------------|
| outside a block                  | a one-shot request                                       |
| in a read-only block             | a one-shot read at the block's snapshot, without locks   |
| in any other block               | part of an interactive transaction, which begins with it |

There are three exceptions:

- Under READ COMMITTED, each plain query reads a snapshot of its own, in both kinds of block.
- A query of the system catalogs is a request of its own, at the block's snapshot if that has one. Only if the block has
  changed the schema does it run in the block's transaction, which alone sees those changes.
- Outside a block, a SELECT that writes or locks gets an interactive transaction (`_run_select`).

A *block* is the session's transaction (transactions.py), and requests.py explains the two kinds of requests. `_send`
chooses the way, and runs the statement once. `_run_with_effects` sends it again while it stops
(nodes/sql/interruptions.py), and then applies its *effects* on the session (txstore/protocol/effects.py).
"""

from __future__ import annotations

import weakref
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from sys import getsizeof

import msgspec
from msgspec.structs import replace

from nodes.gateway.dispatch.as_of import AsOf
from nodes.gateway.execution.executor import StatementRun
from nodes.gateway.failures.restarts import mark_as_writes
from nodes.gateway.sessions.store import object_ids, result_sets
from nodes.gateway.sessions.store.requests import Requester
from nodes.gateway.sessions.store.result_sets import ResultSet
from nodes.gateway.sessions.store.temporary import TempSchema
from nodes.gateway.sessions.store.transactions import COMMIT_COMMAND, ReadScope, TransactionBlock, Transactions
from nodes.gateway.sessions.store.unfetched import usage_of
from nodes.gateway.statistics.table_scope import table_scope
from nodes.pgwire import settings as guc
from nodes.pgwire.commands import SqlCommand, split
from nodes.pgwire.errors import not_in_block, sql_error
from nodes.sql.interruptions import SelectLocks, SelectWrites, stopped_statement
from txstore.errors import BadRequest, KeyReused, NotFound, NotSupported, ResultsLost, StoreError
from txstore.protocol import effects
from txstore.protocol.audit import VIA_SQL
from txstore.protocol.classifier import CommandKind
from txstore.protocol.effects import Effect, EffectKind
from txstore.protocol.relay import Endpoints, ReadClusterRows, ReadTableRows
from txstore.protocol.requests import (
    END_OF_SHARD,
    LEFT_OUT,
    NOTICES,
    PAGE_ROWS,
    SPOOLED,
    Column,
    CopyPart,
    Isolation,
    Origin,
    PageRequest,
    Reply,
    Result,
    Statement,
    TxnState,
)
from txstore.protocol.statistics_views import ClusterRows, RowSet

MAX_SEQUENCES = 1_000  # a session knows the `currval` of this many
MAX_WASTED_RUNS = 100  # of a statement that asks for other advisory locks each time
KEEP_ALIVE_MS = 500  # a client that takes longer for one page makes the nodes keep the others
KEEP_ALIVE_TIMEOUT_MS = 1_000
# This cheap query makes a block take its snapshot. `_read_spool` also passes it on, in place of a client's command.
_ANY_READ = split("SELECT count(*) FROM public.txstore_tables WHERE name = ''")[0]
_LASTING = (EffectKind.LOCK, EffectKind.UNLOCK, EffectKind.NEXTVAL, EffectKind.SETVAL)  # an error does not undo these
Params = Sequence[str | None]
Fetch = Callable[[Statement], Awaitable[list[Result]]]  # runs a statement once, and returns a list with its result


class SessionRunner:
    """Chooses how each statement of one session runs in the store, and applies what it does to the session.

    `warn` sends a notice with a severity, a sqlstate and a message. `apply` gets the notifications and settings of
    statements. The coroutines raise StoreError.
    """

    def __init__(
        self,
        transactions: Transactions,
        temp_schema: TempSchema,
        warn: Callable[..., None],
        apply: Callable[[Effect], Awaitable[None]],
    ) -> None:
        self.temp_schema = temp_schema
        self.has_used_key = False  # the running statement has committed under an idempotency key
        self._transactions = transactions
        self._user = transactions.user
        self._settings = transactions.settings
        self._locks = transactions.locks
        self._gateway = transactions.requester.gateway
        self._warn = warn
        self._apply = apply
        self._left_out: list[dict[str, str]] = []  # the last warnings that the catalogs lack an object
        self._sequences: dict[str, str | None] = {}  # see `effects.record_sequence`
        self.endpoints = Endpoints()  # see `connect`
        self._origin: Origin | None = None
        self._facts = ""  # the last `Statement.session`, unless it is outdated
        self._facts_key = (0, False, "")  # what `_facts` depends on
        self._rows_memory: list[object] = []  # counts the present statement's `cluster_rows` for the user
        self._wasted_runs = 0  # the runs of the present statement that did not use a lock that was reserved for them

    def connect(self, endpoints: Endpoints) -> None:
        """Notes the addresses of the session's connection. Call it before the first statement."""
        self.endpoints = endpoints
        self._origin = Origin(VIA_SQL, endpoints.client_address)

    async def run(
        self, command: SqlCommand, params: Params, is_autocommit: bool, copy_part: CopyPart | None = None
    ) -> ResultSet:
        """Runs a command in the store, and returns its rows.

        `is_autocommit` is as in `Portal`. `copy_part` marks an INSERT that is a part of a COPY.
        """
        transactions = self._transactions
        self._user.check_memory_limit()
        if command.kind != CommandKind.READ:
            if not self._user.account.may_write:
                await self._user.check_now()  # the right may just have been granted
            transactions.check_writable(command)
        block = None if is_autocommit and not transactions.has_begun else transactions.current_block()
        if block is not None and block.unfetched is not None:
            block.unfetched.check_settings()
        # LOCK TABLE takes no snapshot, so the isolation level can still be set after it.
        if block is not None and command.tag != "LOCK":
            block.has_queried = True
        if command.kind == CommandKind.DDL:
            return await self._change_schema(block, command, params)
        statement = self._statement(command, params)
        statement.copy_part = copy_part
        is_committed_schema = block is None or not block.has_changed_schema
        if command.may_read_catalogs and is_committed_schema and (beside := await self._beside_block(block, command)):
            return self._rows_of(command, await self._fetch(command, beside, statement))
        return await self._fetch_rows(block, command, statement, None)

    def run_planned(self, command: SqlCommand, params: Params, planned: StatementRun) -> Awaitable[ResultSet]:
        """Works like `run` for a statement that the short path has `planned`, and found to be allowed."""
        if (block := self._transactions.block) is not None:
            block.has_queried = True
            if block.unfetched is not None:
                block.unfetched.check_settings()
        return self._fetch_rows(block, command, self._statement(command, params), planned)

    async def _beside_block(self, block: TransactionBlock | None, command: SqlCommand) -> Fetch | None:
        """Returns how to run a statement outside the block's interactive transaction, or None if it must run in the
        usual way.

        That is possible if it only reads the system catalogs, or only changes the session, as a call of pg_notify does.
        """
        described = await self.describe(command)
        assert described.description is not None, "it was described"
        if described.description.reads_catalogs:
            return partial(self._read_catalogs, block, command, described.columns)
        return (
            partial(self._look_up, command, was_described=True) if described.description.only_changes_session else None
        )

    async def _fetch_rows(
        self, block: TransactionBlock | None, command: SqlCommand, statement: Statement, known: StatementRun | None
    ) -> ResultSet:
        """Runs a statement, and prepares the reading of its further pages. Only its first run has the `known` plan."""
        scope: ReadScope
        if block is not None and not block.is_read_only:
            scope = block
            self._transactions.write_count += command.kind == CommandKind.WRITE
        else:
            scope = self._scope_of(block)
        fetch = partial(self._send, scope, command)
        shard = self._settings[guc.SHARD] if command.may_read_tables else ""
        if shard:
            result = await self._fetch_page(command, fetch, statement, shard, b"")
        else:
            first_run = self._send(scope, command, statement, known)
            (result,) = await self._run_with_effects(command, [statement], first_run, fetch)
        has_written = statement.writes or command.kind == CommandKind.WRITE
        is_committed = has_written and scope is not block and not self._transactions.has_begun
        # The further pages either wait on a node's disk, or come from running the statement again at its snapshot.
        if not result.next or result.next.startswith(SPOOLED):
            rows = self._rows_of(command, result, is_committed)
        else:
            rows = result_sets.rows_of(command, result, partial(self._fetch_page, command, fetch, statement, shard))
        if result.next:
            rows.keep_alive = _KeepAlive(self._transactions.background, scope.snapshot, result.next).send
        rows.is_materialized = command.kind != CommandKind.READ or is_committed
        rows.is_cancellable = not rows.is_materialized
        if (current := self._transactions.block) is not None and current.txn is not None:
            rows.set_usage(usage_of(current.txn.last_states))
        return rows

    async def _in_turn(self, start: Callable[[], Awaitable[list[Result]]]) -> list[Result]:
        """Starts a run of statements once the user's `AdmissionQueue` lets it. An interrupt ends that wait."""
        block = self._transactions.block
        admission = self._user.admission
        permit = admission.enter(holds_locks=self._locks.is_in_use or (block is not None and block.txn is not None))
        try:
            if not permit.is_done:
                self._transactions.interrupts.begin_request()
                await self._transactions.interrupts.wait(permit)
                self._user.check_memory_limit()  # the results of those before it may have used up the memory
            return await start()
        finally:
            admission.leave(permit)

    def _send(
        self, scope: ReadScope, command: SqlCommand, statement: Statement, known: StatementRun | None = None
    ) -> Awaitable[list[Result]]:
        """Runs a statement once, when it is its turn."""
        return self._in_turn(partial(self._start, scope, command, statement, known))

    def _start(
        self, scope: ReadScope, command: SqlCommand, statement: Statement, known: StatementRun | None
    ) -> Awaitable[list[Result]]:
        """Runs a statement in the way that the module's table gives."""
        if isinstance(scope, TransactionBlock) and not scope.is_read_only:
            return self._transactions.run_step(scope, command, statement, known)
        if command.kind == CommandKind.WRITE:
            return self._write([statement], [command], known)
        if scope.is_read_only:
            return self._read(scope, command, statement, known)
        return self._run_select(scope, command, statement, known)

    async def _fetch_page(
        self, command: SqlCommand, fetch: Fetch, statement: Statement, shard: str, after: bytes
    ) -> Result:
        """Reads the page that follows the cursor `after`, by running the statement again.

        `shard` is the setting txstore.shard. Unless it is "", the statement sees only that shard's rows of its table.
        """
        paged = replace(statement, page=PageRequest(PAGE_ROWS, after, shard), in_pages=not shard, may_spool=not shard)
        page = await self._fetch(command, fetch, paged)
        return replace(page, next=b"") if page.next == END_OF_SHARD else page

    async def _run_select(
        self, scope: ReadScope, command: SqlCommand, statement: Statement, known: StatementRun | None
    ) -> list[Result]:
        """Runs a SELECT outside a block. It is tried as a read, but may turn out to write or lock, as in a function.

        It then gets an interactive transaction. A one-shot request would commit before the rows are sent, and sending
        them can still fail. Only a write under an idempotency key is one, because its client can repeat it.
        """
        key = "" if command.locks_rows else self._settings[guc.IDEMPOTENCY_KEY]
        if not (statement.writes or command.locks_rows):
            try:
                if key and statement.page is None:
                    return await self._read_under_key(key, scope, command, statement)
                return await self._read(scope, command, statement, known)
            except SelectWrites as error:
                if key and isinstance(error, SelectLocks):  # it locks through a view; the key stays for the next write
                    key = ""
                elif statement.page is not None:
                    raise
                else:
                    mark_as_writes([statement], error)
        if key:
            return await self._write([statement], [command])
        return await self._transactions.run_step(self._transactions.current_block(), command, statement)

    async def _read_under_key(
        self, key: str, scope: ReadScope, command: SqlCommand, statement: Statement
    ) -> list[Result]:
        """Tries a SELECT as a read, while the session has an idempotency key for its next write.

        The SELECT may repeat one whose function has written under this key. Because of that write, the function may
        only read this time, or fail. So in both cases this asks whether the key has committed. If it has, the SELECT is
        sent as a write under the key, which returns the earlier request's answer.
        """
        outcome: list[Result] | BadRequest
        try:
            outcome = await self._read(scope, command, statement)
        except BadRequest as error:
            outcome = error
        if not isinstance(outcome, SelectWrites):
            with suppress(NotFound, KeyReused):
                if (await self._transactions.requester.status(key, fence=False)).state == TxnState.COMMITTED:
                    return await self._write([statement], [command])
        if isinstance(outcome, BadRequest):
            raise outcome
        return outcome

    async def _read(
        self, scope: ReadScope, command: SqlCommand, statement: Statement, known: StatementRun | None = None
    ) -> list[Result]:
        """Runs a query as a one-shot request. The first read chooses the snapshot of the `scope`.

        That is the snapshot of a read-only block, or of the statement's own further pages.
        """
        reply = await self._transactions.read(scope, command, statement, known)
        results = result_sets.results_of(reply)
        has_pages = bool(results[0].next) and not results[0].next.startswith(SPOOLED)
        is_needed_again = has_pages or statement.page is not None or scope.outlasts_statement
        if is_needed_again and not scope.snapshot and reply.shards:
            scope.snapshot = reply.ts
        return results

    async def _write(
        self, statements: list[Statement], commands: Sequence[SqlCommand], known: StatementRun | None = None
    ) -> list[Result]:
        """Runs a one-shot request that commits, with the session's idempotency key and its lock fence."""
        is_ddl = commands[0].kind == CommandKind.DDL
        reply = await self._transactions.write(commands, statements, self._settings[guc.IDEMPOTENCY_KEY], known)
        self._on_committed(reply)
        # DDL returns no rows, so it does not matter if its results were lost.
        return (reply.results or [Result() for _ in commands]) if is_ddl else result_sets.results_of(reply)

    def _on_committed(self, reply: Reply) -> None:
        """Notes a commit, which uses up the session's idempotency key."""
        self._transactions.on_committed(reply.id)
        if self._settings[guc.IDEMPOTENCY_KEY]:
            self.has_used_key = True
            self._settings.set(guc.IDEMPOTENCY_KEY, "")
        if reply.repeated:
            self._warn(
                "NOTICE", "00000", "an earlier request under this idempotency key has committed these statements"
            )

    def _scope_of(self, block: TransactionBlock | None) -> ReadScope:
        """Returns the `ReadScope` whose snapshot a one-shot statement reads.

        That is the block, if its statements share a snapshot. Outside a block and under READ COMMITTED, the statement
        gets a scope of its own.
        """
        if block is not None and (
            block.snapshot or not self._transactions.is_read_committed or self._settings.reads_past
        ):
            return block
        return ReadScope(block is not None or self._transactions.is_read_only)

    async def run_batch(self, commands: Sequence[SqlCommand], params: Params = ()) -> list[ResultSet]:
        """Runs the commands as a single one-shot request, which commits. `params` must be empty unless there is only
        one command.
        """
        self._transactions.check_writable(commands[0])
        await self._claim_temp_schema(commands)
        statements = [self._statement(command, params) for command in commands]
        write = partial(self._in_turn, partial(self._write, statements, commands))
        results = await self._run_with_effects(commands[0], statements, write(), lambda _: write())
        return [
            self._rows_of(command, result, is_committed=True) for command, result in zip(commands, results, strict=True)
        ]

    async def _change_schema(self, block: TransactionBlock | None, command: SqlCommand, params: Params) -> ResultSet:
        if command.is_concurrent and self._transactions.has_begun:
            raise not_in_block(f"{command.tag} CONCURRENTLY")
        if block is None or command.is_concurrent:
            return (await self.run_batch([command], params))[0]
        await self._claim_temp_schema([command])
        block.has_changed_schema = True
        self._transactions.write_count += 1
        run = partial(self._transactions.run_step, block, command)
        return self._rows_of(command, await self._fetch(command, run, self._statement(command, params)))

    async def _claim_temp_schema(self, commands: Sequence[SqlCommand]) -> None:
        """Gives the session its temporary schema, if the commands may create something in it."""
        is_on_search_path = commands[0].kind == CommandKind.DDL and "pg_temp" in self._settings["search_path"]
        if is_on_search_path or any(command.creates_temporary for command in commands):
            await self.temp_schema.claim(self._transactions.interrupts)

    async def fire_triggers(self) -> None:
        """Runs the block's deferred triggers before its commit. An error rolls the block back.

        They run as a statement of their own, because only a statement carries the session's settings and advisory
        locks, and reports effects such as pg_notify.
        """
        if (block := self._transactions.block) is not None and block.has_deferred_triggers and not block.is_failed:
            statement = replace(self._statement(COMMIT_COMMAND, ()), sql="SELECT", fires_triggers=True)
            try:
                await self._fetch(
                    COMMIT_COMMAND, partial(self._transactions.run_step, block, COMMIT_COMMAND), statement
                )
            except StoreError:
                self._transactions.roll_back()
                raise

    # -- what a statement knows of its session

    def _statement(self, command: SqlCommand, params: Params) -> Statement:
        """Returns the statement for the store, with all that travels with it from the session."""
        settings = self._settings
        block = self._transactions.block
        statement = Statement(command.sql, [*params, *command.literals])
        statement.as_text = True
        statement.times = settings.times
        statement.context = settings.context
        statement.application = settings.application
        statement.origin = self._origin
        statement.may_spool = True
        statement.lock_timeout_ms = settings.timeouts_ms[guc.LOCK_TIMEOUT]
        statement.session = self._session_facts()
        statement.isolation = self._level_of(command)
        if command.is_internal:
            statement.is_internal = True
            statement.context = replace(settings.context, role="")
        # A block may consist of several requests, so it keeps the time of its transaction itself.
        if block is not None:
            statement.now_us = block.now_us
            statement.statement_us = self._gateway.host.clock_ms() * 1000 if block.is_explicit else block.now_us
        return statement

    def _level_of(self, command: SqlCommand) -> Isolation:
        """Returns the isolation level at which a command runs.

        Internal commands and LOCK TABLE run as SERIALIZABLE, which takes locks and no snapshot. So a REPEATABLE READ
        transaction can first lock its tables, and take its snapshot afterwards.
        """
        if command.is_internal or command.tag == "LOCK":
            return Isolation.SERIALIZABLE
        return guc.ISOLATION_LEVELS[self._transactions.isolation]

    def _session_facts(self) -> str:
        """Returns `Statement.session`: the session's settings, advisory locks and values of sequences, as JSON.

        The text is cached while the session has no advisory locks.
        """
        is_read_only = self._transactions.is_read_only
        isolation = self._transactions.isolation
        key = self._settings.version, is_read_only, isolation
        if self._facts and key == self._facts_key and not self._locks.is_in_use:
            return self._settings.with_last_commit(self._facts)
        facts = self._settings.facts(is_read_only, isolation) | self._locks.facts()
        facts["endpoints"] = self.endpoints
        facts["sequences"] = self._sequences
        facts["temp"] = self._settings.context.temp_schema or None
        encoded = msgspec.json.encode(facts).decode()
        self._facts = "" if self._locks.is_in_use else encoded
        self._facts_key = key
        return self._settings.with_last_commit(encoded)

    def record_sequence(self, effect: Effect) -> None:
        """Remembers the value of a NEXTVAL or a SETVAL, for `currval` and `lastval`."""
        self._facts = ""
        effects.record_sequence(self._sequences, effect)
        if len(self._sequences) > MAX_SEQUENCES:
            del self._sequences[next(iter(self._sequences))]  # the one that was used longest ago

    def forget_sequences(self) -> None:
        self._sequences.clear()
        self._facts = ""

    # -- what a statement does to its session

    async def _fetch(self, command: SqlCommand, fetch: Fetch, statement: Statement) -> Result:
        """Runs one statement through `_run_with_effects`, and returns its result."""
        return (await self._run_with_effects(command, [statement], fetch(statement), fetch))[0]

    async def _run_with_effects(
        self, command: SqlCommand, statements: list[Statement], running: Awaitable[list[Result]], again: Fetch
    ) -> list[Result]:
        """Awaits the `running` statements, and applies their effects. While they stop, it gives them what they lack,
        and calls `again` with the first of them.

        It also sends their notices. After an error, it still applies the effects that no rollback undoes.
        """
        self._wasted_runs = 0
        results: list[Result] = []
        failure: StoreError | None = None
        try:
            while True:
                try:
                    results = await running
                    break
                except StoreError as error:
                    stop = error
                await self._supply(statements, stop)
                running = again(statements[0])
            for result in results:
                if result.notices:
                    self._send_notices(result.notices)
                if result.effects:
                    await self._apply_effects(
                        command.replace(kind=CommandKind.WRITE) if statements[0].writes else command, result.effects
                    )
        except StoreError as error:
            failure = error
        if failure is not None:
            self._send_notices(failure.info.detail.get(NOTICES, []))
            lasting = [effect for effect in _effects_before(failure) if effect.kind in _LASTING]
            await self._apply_effects(command, lasting)
        if self._rows_memory:
            self._rows_memory = []
        if self._locks.is_in_use:
            self._locks.busy.clear()
            await self._locks.release_unused()
        if failure is not None:
            # A user whose right to write could not be looked up gets read-only transactions. If a SELECT turns out to
            # write or lock in one, the failed look-up is the cause, as `check_writable` says for other statements.
            if failure.info.sqlstate == "25006" and self._user.account.is_unconfirmed:  # read_only_sql_transaction
                self._transactions.require_writer()
            raise failure
        return results

    async def _supply(self, statements: list[Statement], failure: StoreError) -> None:
        """Gives the statements what one of them has stopped for: an advisory lock, or the rows of a statistics view.

        Raises the `failure` if it is no such stop.
        """
        if (stopped := stopped_statement(failure.info)) is None:
            raise failure
        if stopped.needs_lock:
            await self._reserve_lock(stopped.request, failure)
        else:
            # A query of the catalogs may have had a checksum before it, which is not among the `statements`.
            reader = statements[min(max(0, failure.info.statement), len(statements) - 1)]
            if stopped.request.name in (reader.cluster_rows or {}):  # a user's code has forged the request
                raise failure
            await self._add_cluster_rows(reader, RowSet(stopped.request.name))
        for index, statement in enumerate(statements):
            statement.session = self._session_facts()
            # The next run must get the same values of sequences and the same random ones, so that it asks for the same
            # lock.
            if index == failure.info.statement:
                statement.drawn = stopped.drawn
                statement.random_seed = stopped.seed

    async def _reserve_lock(self, request: Effect, failure: StoreError) -> None:
        """Takes the advisory lock at which a run has stopped with this `failure`."""
        # A lock that was reserved for this run, and that the run has not asked for again, was taken in vain.
        if await self._locks.release_unused(spared={effect.name for effect in _effects_before(failure)}):
            self._wasted_runs += 1
        if self._wasted_runs >= MAX_WASTED_RUNS:
            raise NotSupported("an advisory lock whose key differs in each run, as with the clock: compute it first")
        await self._transactions.reserve_lock(request)

    async def _add_cluster_rows(self, statement: Statement, wanted: RowSet) -> None:
        """Gives a statement the rows of a statistics view that the session's role may see.

        See docs/architecture/sql.md#statistics-views.
        """
        await self._transactions.current_catalog()  # a membership may just have been revoked
        roles = self._gateway.statements.authorizer.visible_roles(self._user.account.id, self._settings.context)
        interrupts = self._transactions.interrupts
        interrupts.begin_request()
        answer = self._user.link.call(self._question(wanted, roles))
        rows = msgspec.convert(await interrupts.wait(answer, answer.cancel), ClusterRows)
        self._rows_memory.append(self._user.hold_while_referenced(sum(map(getsizeof, rows.sets.values()))))
        self._user.check_memory_limit()
        statement.cluster_rows = (statement.cluster_rows or {}) | rows.sets
        for gap in rows.gaps:
            self._warn("WARNING", "01000", f"the statistics views are incomplete: {gap}")

    def _question(self, wanted: RowSet, roles: list[int] | None) -> ReadClusterRows | ReadTableRows:
        """Returns the question for a set of rows. `roles` is the result of `Authorizer.visible_roles`."""
        authorizer = self._gateway.statements.authorizer
        context = self._settings.context
        if wanted not in (RowSet.SIZES, RowSet.TABLES):
            return ReadClusterRows(wanted, roles, authorizer.visibility(self._user.account.id, context.session_role_id))
        holds = authorizer.privilege_test(self._user.account.id, context)
        scope = table_scope(
            self._gateway.catalog,
            context.database,
            lambda *right: roles is None or holds(*right),
            self._gateway.table_statistics.analyzed_ms,
        )
        return ReadTableRows(wanted, scope)

    def _send_notices(self, notices: list[dict[str, str]]) -> None:
        left_out = [notice for notice in notices if notice.get("sqlstate") == LEFT_OUT]
        for notice in notices:
            # A warning that the catalogs lack an object is not repeated, or pg_dump would get it with each query.
            if notice not in self._left_out:
                self._warn(**{"message": "", **notice})
        self._left_out = left_out or self._left_out

    async def _apply_effects(self, command: SqlCommand, reported: list[Effect]) -> None:
        for effect in reported:
            if effect.kind in (EffectKind.NEXTVAL, EffectKind.SETVAL):
                self.record_sequence(effect)
            elif effect.kind in (EffectKind.DEFERS, EffectKind.WROTE_ROWS, EffectKind.CHANGED_SCHEMA):
                self._apply_to_block(effect.kind)
            elif effect.kind in (EffectKind.LOCK, EffectKind.XACT_LOCK, EffectKind.UNLOCK):
                self._locks.count(effect)
                if command.kind != CommandKind.READ:
                    self._locks.keep_for_transaction()
            else:
                await self._apply_to_session(command, effect)

    def _apply_to_block(self, kind: EffectKind) -> None:
        """Notes a write of a function or a trigger, which the statement's text does not show."""
        if (block := self._transactions.block) is not None and block.txn is not None:
            block.has_deferred_triggers |= kind == EffectKind.DEFERS
            block.has_changed_schema |= kind == EffectKind.CHANGED_SCHEMA
            self._transactions.write_count += 1
            self._transactions.on_write()

    async def _apply_to_session(self, command: SqlCommand, effect: Effect) -> None:
        """Applies a pg_notify or a set_config.

        That can fail even after a commit, because the session has limits that the embedded PostgreSQL does not check.
        """
        try:
            await self._apply(effect)
        except StoreError as error:
            if command.kind == CommandKind.READ or (
                self._transactions.block is not None and self._transactions.block.txn is not None
            ):
                raise
            raise ResultsLost(f"the statement is committed, but its set_config has failed: {error}") from error

    # -- results that wait on the disk

    def _rows_of(self, command: SqlCommand, result: Result, is_committed: bool = False) -> ResultSet:
        """Returns the result set for a result whose further pages, if it has any, wait in files on a node's disk.

        The files are deleted once nobody can read them.
        """
        if not result.next:
            return result_sets.rows_of(command, result)
        next_page = partial(self._read_spool, is_committed)
        weakref.finalize(next_page, self._gateway.spool.unwanted.append, (self._user.account.id, result.next))
        return result_sets.rows_of(command, result, next_page)

    async def _read_spool(self, is_committed: bool, after: bytes) -> Result:
        """Reads the page at the cursor `after` from the disk. `is_committed` says that its statement has committed."""
        fetch = Statement("FETCH", page=PageRequest(1, after, will_close=True))
        try:
            return (await self._transactions.look_up(_ANY_READ, fetch)).results[0]
        except StoreError as error:
            if is_committed:
                raise ResultsLost("the statement is committed, but the rest of its result was lost") from error
            raise

    # -- the catalogs

    async def describe(self, command: SqlCommand) -> Result:
        """Returns the result's columns and the `description`, without running the statement."""
        statement = Statement(command.sql, is_described=True, times=self._settings.times)
        statement.context = self._settings.context
        result = (await self._look_up(command, statement))[0]
        # The client must not see the parameters that have replaced its long strings (`SqlCommand.literals`).
        if command.literals and (description := result.description) is not None:
            result.description = replace(description, parameters=description.parameters[: command.count])
        return result

    async def evaluate(self, command: SqlCommand, params: Params) -> str | None:
        """Returns the only value of a SELECT, which takes no locks unless the block has changed the schema."""
        value: str | None = (await self.select(command, params)).rows[0][0]
        return value

    async def select(self, command: SqlCommand, params: Params) -> Result:
        """Works like `evaluate`, for a SELECT whose rows fit into one page."""
        return (await self._look_up(command, self._statement(command, params)))[0]

    async def _look_up(self, command: SqlCommand, statement: Statement, was_described: bool = False) -> list[Result]:
        """Runs a statement as a read without locks.

        If the block has changed the schema, it runs in the block's transaction instead, because only that sees the
        changes.
        """
        if (block := self._transactions.block) is not None and block.has_changed_schema and not block.is_failed:
            return await self._transactions.run_step(block, command.replace(kind=CommandKind.READ), statement)
        return (await self._transactions.look_up(command, statement, was_described)).results

    async def _read_catalogs(
        self, block: TransactionBlock | None, command: SqlCommand, columns: list[Column], statement: Statement
    ) -> list[Result]:
        """Runs a query of the system catalogs.

        At a snapshot, it checks that the object ids still hold (object_ids.py).
        """
        if block is not None and block.is_read_only and not self._transactions.is_read_committed:
            await self.snapshot()
        if block is None or not block.snapshot or not object_ids.are_used(statement, columns):
            return (await self._transactions.read_catalogs(command, [statement])).results
        # The first such query reads the checksum before and after itself. The later ones compare with that.
        before = [] if block.object_ids else [object_ids.checksum(statement)]
        statements = [*before, statement, object_ids.checksum(statement)]
        results = (await self._transactions.read_catalogs(command, statements)).results
        block.object_ids = block.object_ids or results[0].rows[0][0]
        if results[-1].rows[0][0] != block.object_ids:
            raise object_ids.changed()
        # The query's own result comes just before the last checksum.
        return [results[-2]]

    async def snapshot(self) -> int:
        """Returns the timestamp of the read-only block, which it chooses if no read has done that."""
        if not (block := self._transactions.current_block()).is_read_only:
            raise sql_error("25000", "only a read-only transaction has a snapshot", "Use BEGIN READ ONLY.")
        if not block.snapshot:
            await self._read(block, _ANY_READ, Statement(_ANY_READ.sql, is_internal=True))
        return block.snapshot


class _KeepAlive:
    """Tells the nodes that the client still needs the rest of a result, so that they keep its files or its snapshot.

    It does so with an empty SELECT that names the `cursor` of the files, and reads at the `snapshot`.
    """

    def __init__(self, requester: Requester, snapshot: int, cursor: bytes) -> None:
        self._requester = requester
        self._as_of = AsOf(ts=snapshot) if snapshot else None
        self._page = PageRequest(1, cursor, only_keeps=True) if cursor.startswith(SPOOLED) else None
        self._due_ms = 0

    async def send(self) -> None:
        """Sends the reminder, at most once in KEEP_ALIVE_MS. Errors are ignored."""
        scheduler = self._requester.tasks.scheduler
        if scheduler.now_ms >= self._due_ms:
            statement = Statement("SELECT", is_internal=True, page=self._page)
            request = self._requester.new_request([statement], KEEP_ALIVE_TIMEOUT_MS, [])
            request.snapshot.read_only = True
            request.snapshot.as_of = self._as_of
            with suppress(StoreError):
                await self._requester.start(request)
            self._due_ms = scheduler.now_ms + KEEP_ALIVE_MS


def _effects_before(error: StoreError) -> list[Effect]:
    """Returns the effects that a statement had before it failed with this error."""
    return [Effect(EffectKind(kind), name, value) for kind, name, value in error.info.detail.get(effects.EFFECTS, ())]
