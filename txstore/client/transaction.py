"""Runs an interactive transaction (docs/architecture/transactions.md#interactive-transactions).

A failed statement changes nothing, and only a rollback, whole or to a savepoint, may follow. Once a transaction has
been aborted, as after a lost conflict, every later call but `rollback` raises that error. A commit whose answer was
lost is *fenced*: it is aborted unless it has committed, which settles its outcome. As in submission.py, each call
reserves the end of its timeout for that fence.

The id names the *gateway*, the node that holds the transaction. The client tries that node first; any other node
forwards to it. The client that began a transaction numbers its requests. If a numbered request is refused or its reply
is lost, the client resends it, through any node: the gateway answers a repeat of the last number with the same reply.
After RESEND_TIMEOUT_S the client gives up, because the transaction is probably gone. A rollback is always safe to
repeat and has no number.

*Invariants*: a number belongs to only one request. Once it is unknown whether a request has run, only a rollback may
follow. A commit raises "did not happen" only if that is certain.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from types import TracebackType
from typing import Self

from txstore.client.balancer import Candidates
from txstore.client.exchange import NotSent, Response, ResponseLost
from txstore.client.pool import NodeDown, UserChannel
from txstore.client.rpc import (
    RESPONSE_MARGIN_S,
    RequestFactory,
    call_any_node,
    fence_attempt,
    look_up_status,
    milliseconds,
    summarize,
)
from txstore.client.statements import Params, Rows, StatementTuples, build_statements, statement
from txstore.client.submission import MIN_ATTEMPT_S, fence_reserve, may_retry
from txstore.errors import BadRequest, Conflict, LockLost, StoreError, TransactionAborted, TxnOutcome, Unavailable
from txstore.protocol import ids
from txstore.protocol.lock_table import LockFence, conditions_of
from txstore.protocol.messages import (
    BeginRequest,
    BeginResponse,
    ErrorResponse,
    ExecuteResponse,
    FromClient,
    TxnOp,
    TxnRequest,
    TxnResponse,
)
from txstore.protocol.requests import OpenTxnInfo, Reply, Result, Statement, TxnState
from txstore.protocol.timing import Backoff, Deadline

RESEND_TIMEOUT_S = 2.0
NOT_OPEN = "25P01"  # the node does not know the transaction, or no longer knows it
IN_FAILED_TRANSACTION = "25P02"  # a statement failed, so a rollback must come next
ROLLBACK_TIMEOUT_S = 0.5  # the timeout of the rollback at the end of a block; if that fails, the idle timeout applies


class TxnChannel:
    """Talks to the gateway of the transaction `id`, and numbers the requests if it `is_numbered`.

    `was_lost` means that a reply to the last request was lost. That request may then have run, even if its resend was
    answered with an error.
    """

    def __init__(self, channel: UserChannel, id: str, is_numbered: bool) -> None:
        self.was_lost = False
        self._channel = channel
        self._id = id
        self._gateway = ids.node_of(ids.from_text(id))
        self._is_numbered = is_numbered
        self._seq = 0  # the number of the last answered request; a request without a number carries 0
        self._in_flight = False  # a request is running, or its outcome is unknown

    async def call(
        self,
        op: TxnOp,
        response_type: type[Response],
        until: Deadline,
        statements: Sequence[Statement] = (),
        name: str = "",
    ) -> Response:
        """Sends one operation, such as RUN or COMMIT, and returns the gateway's answer. `name` is that of a savepoint.

        Raises the node's error, or Unavailable if no node answered by `until`. A cancelled call may still have run.
        """
        self.was_lost = False
        if self._in_flight and op != TxnOp.ROLLBACK:
            raise BadRequest("something else is under way in this transaction, or its answer was lost: roll it back")
        if until.left() <= 0:
            raise Unavailable("nothing was asked: the transaction takes longer than its timeout", retryable=False)
        seq = self._seq + 1 if self._is_numbered and op != TxnOp.ROLLBACK else 0

        def make_request(request_id: int, ms: int) -> TxnRequest:
            return TxnRequest(request_id, self._id, op, seq, list(statements), name, ms)

        self._in_flight = True
        is_repeatable = seq > 0 or op == TxnOp.ROLLBACK
        request = _RetryingRequest(
            self._channel, make_request, response_type, until, is_repeatable, can_fence=op == TxnOp.COMMIT
        )
        try:
            reply = await request.run(self._gateway)
        except StoreError:
            self._in_flight = request.is_in_doubt
            raise
        finally:
            self.was_lost = request.was_lost
        self._in_flight = request.is_in_doubt
        self._seq = seq or self._seq
        if isinstance(reply, ErrorResponse):
            raise StoreError.of(reply.error)
        return reply


class _RetryingRequest[Response]:
    """Sends one request of a transaction to one node after another, until it is answered.

    Unless it `is_repeatable`, it is not sent again once it may have reached the gateway. It leaves a silent node only
    if it is repeatable, or if the caller `can_fence` to learn the outcome. `is_in_doubt` means that the request may
    have run without a final answer.
    """

    def __init__(
        self,
        channel: UserChannel,
        make_request: RequestFactory,
        response_type: type[Response],
        until: Deadline,
        is_repeatable: bool,
        can_fence: bool,
    ) -> None:
        self.was_lost = self.is_in_doubt = False
        self._channel = channel
        self._make_request = make_request
        self._response_type = response_type
        self._until = until
        self._is_repeatable = is_repeatable
        self._should_give_up = is_repeatable or can_fence
        self._reasons: list[str] = []

    async def run(self, gateway: int) -> Response | ErrorResponse:
        """Returns the first answer. It begins at the node with the number `gateway`, and raises Unavailable if none
        answers.
        """
        backoff = Backoff(self._channel.env)
        is_limited = False
        while True:
            candidates = self._channel.candidates(gateway) if gateway else self._channel.gateways()
            self._reasons = []
            while candidates:
                reply = await self._try_next_node(candidates)
                if reply is not None:
                    return reply
                # The first failure limits the remaining time to RESEND_TIMEOUT_S.
                if not is_limited:
                    is_limited = True
                    self._until = Deadline(self._channel.env, min(self._until.left(), RESEND_TIMEOUT_S))
            if not await backoff.pause(self._until.left()):
                raise Unavailable(f"the transaction's node cannot be reached: {summarize(self._reasons)}")

    async def _try_next_node(self, candidates: Candidates) -> Response | ErrorResponse | None:
        """Tries the next node. Returns None if the caller may try another."""
        until = self._until

        def make_request(request_id: int) -> FromClient:
            left = until.left()
            return self._make_request(request_id, milliseconds(left - min(RESPONSE_MARGIN_S, left / 5)))

        try:
            reply, _ = await self._channel.call(
                candidates, make_request, self._response_type, until, until, lambda attempt_id: self._should_give_up
            )
        except (NodeDown, NotSent) as error:
            self._reasons.append(str(error))
            return None
        except ResponseLost as lost:
            self.was_lost = self.is_in_doubt = True
            self._reasons.append(str(lost))
            if not self._is_repeatable:
                message = "the request may or may not have run, and nothing is committed: roll it back"
                raise Unavailable(f"the answer was lost: {lost}; {message}", retryable=False) from lost
            return None
        # Every answer is final but Unavailable, which may come from a node that could not forward the request or its
        # reply. With a priority ("age"), even that error is final: the gateway has rolled the transaction back.
        if not isinstance(reply, ErrorResponse) or reply.error.code != Unavailable.code or "age" in reply.error.detail:
            self.is_in_doubt = False
            return reply
        self.is_in_doubt = True
        self._reasons.append(reply.error.message)
        return None if self._is_repeatable else reply


class AsyncTransaction:
    """An interactive transaction, which `AsyncCluster.transaction` returns and `AsyncCluster.run` passes to its
    function.

    `async with` begins the transaction, and commits it at the end of the block, or rolls it back if the block raises.
    It sees its own writes, and locks what it reads and writes until it ends. It takes one call at a time. A cancelled
    call may have run, so only a rollback may follow it.

    A failed statement changes nothing, and further statements raise `TransactionAborted` (25P02) until a `rollback_to`.
    After a lost conflict, every call but `rollback` raises the same `Conflict`. After the end, every call raises
    `BadRequest`.

    - `id` is the transaction's id, or `""` before `begin`.
    - `info` has the time limits `idle_ms` and `lifetime_ms`. It is None before `begin`, and for a transaction from
      `attach`.
    - `reply` is the result of `commit`, or None before it.
    - `fence` has the named locks that must be held for the commit.
    """

    def __init__(
        self, channel: UserChannel, left: Callable[[], float], priority: str = "", id: str = "", fence: LockFence = ""
    ) -> None:
        self.id = id
        self.info: OpenTxnInfo | None = None
        self.reply: Reply | None = None
        self._channel = channel
        self._left = left  # returns the seconds that the next call may take
        self._priority = priority
        self.retry_priority = ""  # the priority that a retry inherits, once this has begun
        self.fence = fence
        self._txn_channel = TxnChannel(channel, id, is_numbered=False) if id else None
        self._final_state = ""  # says how the transaction ended, for error messages; "" while it is open
        self._abort_error: StoreError | None = None  # why the node aborted it; later calls raise this again

    async def __aenter__(self) -> Self:
        if not self.id:
            await self.begin()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None
    ) -> None:
        """Commits, or rolls back if the block or the commit failed. An error of the rollback is suppressed."""
        if self._final_state:
            return
        try:
            if error is None:
                await self.commit()
        finally:
            if not self._final_state:  # even after the deadline, or the locks would stay until the idle timeout
                with suppress(StoreError):
                    await self._roll_back(ROLLBACK_TIMEOUT_S)

    async def begin(self) -> OpenTxnInfo:
        """Opens the transaction on some node. Nothing is locked yet. A `with` block calls this itself.

        Returns the transaction's `id` and its limits: the node rolls it back after `idle_ms` without a call, or
        `lifetime_ms` after it began. Raises `BadRequest` if it has already begun, and `Unavailable` if no node answers
        in time.
        """
        if self.id:
            raise BadRequest(f"the transaction {self.id} has already begun")
        seconds = self._deadline().left()
        response = await call_any_node(
            self._channel,
            lambda request_id, ms: BeginRequest(request_id, self._priority),
            BeginResponse,
            seconds,
        )
        self.info = response.info
        self.id = response.info.id
        self.retry_priority = response.priority
        self._txn_channel = TxnChannel(self._channel, self.id, is_numbered=True)
        return response.info

    async def execute(self, sql: str, params: Params = (), expect_rows: int = -1) -> Result:
        """Runs one statement, and returns its `Result`: `columns`, `rows`, `row_count` and `notices`.

        The statement sees this transaction's writes, and locks what it reads and writes. `params` is a list for the
        placeholders `$1` and `?`, or a dict for `:name`. `expect_rows` is how many rows it must change or return, or -1
        for any number. The call raises:

        - `BadRequest`, `ConstraintViolation` or `ExpectationFailed` if the statement fails. It has changed nothing, and
          a rollback must follow, whole or to a savepoint.
        - `Conflict` or `TransactionAborted` if the transaction was aborted, or an earlier statement has failed.
        - `Unavailable` if the transaction's node cannot be reached. Only a rollback may follow.
        """
        return (await self.submit([statement(sql, params, expect_rows)]))[0]

    async def execute_many(self, statements: StatementTuples, expect_rows: int = -1) -> list[Result]:
        """Runs several statements atomically, in one round trip, and returns a `Result` for each.

        Each of the `statements` is `(sql, params)` or `(sql, params, expect_rows)`. The argument `expect_rows` is the
        default for each. The errors are those of `execute`.
        """
        return await self.submit(build_statements(statements, expect_rows))

    async def query(self, sql: str, params: Params = ()) -> Rows:
        """Runs one statement and returns its `Rows`. The arguments and errors are those of `execute`."""
        return Rows(await self.execute(sql, params))

    async def submit(self, statements: list[Statement]) -> list[Result]:
        """Works like `execute_many`, for a list of `txstore.protocol.requests.Statement`."""
        return await self._run(TxnOp.RUN, self._channel.in_database(statements))

    async def savepoint(self, name: str) -> None:
        """Creates a savepoint, to which `rollback_to` can return. It hides an earlier one of the same name."""
        await self._run(TxnOp.SAVEPOINT, name=name)

    async def rollback_to(self, name: str) -> None:
        """Undoes the changes since the savepoint `name`, but keeps the locks.

        After a failed statement, this lets the transaction continue. An unknown name raises `BadRequest` (3B001).
        """
        await self._run(TxnOp.ROLLBACK_TO, name=name)

    async def commit(self) -> Reply:
        """Commits, and returns the `Reply`, which has the `commit_ts` and the `session_token` but no results.

        The end of a `with` block calls this itself. If the answer is lost, the client finds the outcome with a fence.
        It raises `OutcomeUnknown` only if that fails too. After any other error the transaction has not committed, such
        as `Conflict`, `TransactionAborted` after a failed statement, or `LockLost` if a lock of `fence` is not held.
        """
        txn_channel = self._require_open()
        deadline = Deadline(self._channel.env, self._left())
        try:
            until = deadline.minus(fence_reserve(deadline.left()))
            response = await txn_channel.call(TxnOp.COMMIT, ExecuteResponse, until, conditions_of(self.fence))
            self.reply = response.reply
        except StoreError as error:
            is_in_doubt = (
                txn_channel.was_lost or error.info.outcome == TxnOutcome.UNKNOWN or error.info.sqlstate == NOT_OPEN
            )
            if not is_in_doubt:
                if is_rolled_back(error):
                    self._final_state = "is rolled back"
                raise
            self.reply = await self._resolve_commit(error, deadline.left())
        self._final_state = "is committed"
        return self.reply

    async def _resolve_commit(self, error: StoreError, seconds: float) -> Reply:
        """Fences the transaction after an inconclusive commit. Returns the reply if it has committed, and otherwise
        raises.

        Even NOT_OPEN does not prove that it aborted: a gateway also forgets a transaction that has committed, as in a
        restart.
        """
        self._final_state = "may be committed"
        try:
            commit_ts = await fence_attempt(self._channel, self.id, str(error), seconds)
        except Unavailable:
            self._final_state = "is rolled back"
            if error.info.sqlstate == NOT_OPEN:
                error.info.outcome = TxnOutcome.DID_NOT_HAPPEN  # the fence has made that certain
                raise error from None
            raise
        return Reply(self.id, TxnState.COMMITTED, commit_ts, attempts=1, shards=[], results=[])

    async def rollback(self) -> None:
        """Undoes all changes of the transaction, and releases its locks.

        Raises `Unavailable` if no node answers in time; the idle timeout then ends the transaction.
        """
        await self._roll_back(self._left())

    async def _roll_back(self, seconds: float) -> None:
        txn_channel = self._require_open(check_aborted=False)
        if self._abort_error is None:
            try:
                await txn_channel.call(TxnOp.ROLLBACK, TxnResponse, Deadline(self._channel.env, seconds))
            except StoreError as error:
                # Only the client that began the transaction has `info`, and knows that nobody has committed it.
                is_aborted = self.info is not None and error.info.sqlstate == NOT_OPEN
                if not is_aborted and not is_rolled_back(error):
                    await self._settle_forgotten(error, seconds)
                    raise
        self._final_state = "is rolled back"

    async def _run(self, op: TxnOp, statements: Sequence[Statement] = (), name: str = "") -> list[Result]:
        """Sends an operation that leaves the transaction open, and remembers an error that says that it was aborted."""
        txn_channel = self._require_open()
        try:
            response = await txn_channel.call(op, TxnResponse, self._deadline(), statements, name)
            return response.results
        except StoreError as error:
            if error.info.sqlstate == NOT_OPEN or (
                is_rolled_back(error) and error.info.sqlstate != IN_FAILED_TRANSACTION
            ):
                self._abort_error = error
            if error.info.sqlstate == NOT_OPEN and self.info is not None:
                error.info.outcome = TxnOutcome.DID_NOT_HAPPEN  # nobody else has asked to commit it
            await self._settle_forgotten(error, self._left())
            raise

    async def _settle_forgotten(self, error: StoreError, seconds: float) -> None:
        """Gives the error a definite outcome if the node has forgotten the transaction, and a fence can tell."""
        if error.info.sqlstate == NOT_OPEN and error.info.outcome == TxnOutcome.UNKNOWN:
            with suppress(StoreError):
                status = await look_up_status(self._channel, self.id, fence=True, seconds=seconds)
                error.info.outcome = status.outcome

    def _require_open(self, check_aborted: bool = True) -> TxnChannel:
        """Returns the channel. Raises an error if the transaction has not begun or has ended."""
        if self._txn_channel is None:
            raise BadRequest("the transaction has not begun: use `with`, or call `begin`")
        if self._final_state:
            raise BadRequest(f"the transaction {self._final_state}; nothing was asked")
        if self._abort_error is not None and check_aborted:
            raise StoreError.of(self._abort_error.info)
        return self._txn_channel

    def _deadline(self) -> Deadline:
        """Returns the time by which the nodes must answer."""
        left = self._left()
        return Deadline(self._channel.env, left - fence_reserve(left))


def is_rolled_back(error: StoreError) -> bool:
    """Returns whether the error says that the node rolled the transaction back.

    The detail "age" is a sign of that: it is the priority for a retry, which a node sends only after an abort.
    """
    if isinstance(error, TransactionAborted | LockLost):
        return error.info.sqlstate != NOT_OPEN
    return "age" in error.info.detail or (isinstance(error, Conflict) and error.info.retryable)


async def run_with_retries[T](
    channel: UserChannel, seconds: float, work: Callable[[AsyncTransaction], Awaitable[T]], fence: LockFence = ""
) -> T:
    """Runs `work` in a transaction, commits, and returns its result. Retries with the same priority while the last
    attempt certainly did not happen and a retry can help."""
    deadline = Deadline(channel.env, seconds)
    backoff = Backoff(channel.env)
    priority = ""
    while True:
        txn = AsyncTransaction(channel, deadline.left, priority, fence=fence)
        try:
            async with txn:
                return await work(txn)
        except StoreError as error:
            if priority and not txn.id and isinstance(error, BadRequest):
                priority = ""  # the nodes no longer accept a priority this old
                continue
            priority = priority or str(error.info.detail.get("age", "")) or txn.retry_priority
            is_lost = error.info.sqlstate == NOT_OPEN and error.info.outcome == TxnOutcome.DID_NOT_HAPPEN
            left = deadline.left() - MIN_ATTEMPT_S  # the timeout of a shorter attempt would hide this error
            if not (is_lost or may_retry(error, left)) or not await backoff.pause(left):
                raise
