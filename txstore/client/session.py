"""Runs an interactive transaction. `txstore.client.aio.Transaction` is this class, and `txstore.client.Transaction` wraps
it.

A failed statement changes nothing, and only a rollback, whole or to a savepoint, may follow. Once a transaction has
lost a conflict or its node, every later call raises that error. A commit whose answer was lost is fenced, so it has
either happened or never will. As in submission.py, each call reserves the end of its timeout for that fence.

*Invariant*: a commit raises "did not happen" only if that is certain.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from types import TracebackType
from typing import Self, TypeVar

from txstore.client.asker import Asker
from txstore.client.conversation import Conversation
from txstore.client.locks.table import Fence, conditions_of
from txstore.client.questions import ask, committed_at
from txstore.client.statements import Params, Rows, Steps, listed, statement
from txstore.client.submission import LEAST_ATTEMPT_S, may_retry, reserve_of
from txstore.client.surroundings import Deadline, Pauses
from txstore.errors import (
    DID_NOT_HAPPEN,
    UNKNOWN,
    BadRequest,
    Conflict,
    LockLost,
    StoreError,
    TransactionAborted,
    Unavailable,
)
from txstore.protocol.messages import BACK_TO, COMMIT, ROLLBACK, RUN, SAVE, Begin, Done, Opened, Ran
from txstore.protocol.requests import COMMITTED, Begun, Reply, Result, Statement

NOT_OPEN = "25P01"  # the node does not know the transaction, or no longer knows it
IS_FAILED = "25P02"  # a statement failed, so a rollback must come next
LEAVE_S = 0.5  # the timeout of the rollback at the end of a block; if that fails, the idle timeout applies

T = TypeVar("T")


class Interactive:
    """Takes one call at a time. `left` returns the seconds that a call may take. `id` is "" before `begin`. `begun` has
    the time limits, or is None if another program began the transaction. `reply` is the result of `commit`.
    A caller may set `timeout`, which then replaces `left`. It commits only while the locks of `fence` are held."""

    def __init__(self, asker: Asker, left: Callable[[], float], age: str = "", id: str = "", fence: Fence = "") -> None:
        self.id = id
        self.begun: Begun | None = None
        self.reply: Reply | None = None
        self._asker = asker
        self.timeout: float | None = None
        self._usual_left = left
        self._age = age
        self.fence = fence
        self._conversation = Conversation(asker, id, is_numbered=False) if id else None
        self._end = ""  # says how the transaction ended, for error messages; "" while it is open
        self._loss: StoreError | None = None

    async def __aenter__(self) -> Self:
        if not self.id:
            await self.begin()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None
    ) -> None:
        """Commits, or rolls back if the block or the commit failed. An error of the rollback is suppressed."""
        if self._end:
            return
        try:
            if error is None:
                await self.commit()
        finally:
            if not self._end:  # even after the deadline, or the locks would stay until the idle timeout
                with suppress(StoreError):
                    await self._roll_back(LEAVE_S)

    async def begin(self) -> Begun:
        """Opens the transaction on some node. Nothing is locked yet."""
        if self.id:
            raise BadRequest(f"the transaction {self.id} has already begun")
        opened = await ask(self._asker, lambda number, ms: Begin(number, self._age), Opened, self._deadline().left())
        self.begun, self.id = opened.begun, opened.begun.id
        self._conversation = Conversation(self._asker, self.id, is_numbered=True)
        return opened.begun

    async def execute(self, sql: str, params: Params = (), expect_rows: int = -1) -> Result:
        """Runs one statement. It sees this transaction's writes, and locks what it reads."""
        return (await self.submit([statement(sql, params, expect_rows)]))[0]

    async def execute_many(self, statements: Steps, expect_rows: int = -1) -> list[Result]:
        """Runs several statements atomically, in one round trip. `expect_rows` is the default for each."""
        return await self.submit(listed(statements, expect_rows))

    async def query(self, sql: str, params: Params = ()) -> Rows:
        """Runs one statement and returns its rows."""
        return Rows(await self.execute(sql, params))

    async def submit(self, statements: list[Statement]) -> list[Result]:
        """Runs the statements atomically and returns their results."""
        return await self._ran(RUN, statements)

    async def savepoint(self, name: str) -> None:
        """Creates a savepoint, which hides an earlier one of the same name."""
        await self._ran(SAVE, name=name)

    async def rollback_to(self, name: str) -> None:
        """Undoes the changes since the savepoint, but keeps the locks. An unknown name raises BadRequest (3B001)."""
        await self._ran(BACK_TO, name=name)

    async def commit(self) -> Reply:
        """Commits. Raises OutcomeUnknown only if a fence could not settle the outcome either."""
        conversation, deadline = self._open(), Deadline(self._asker.surroundings, self._left())
        try:
            until = deadline.earlier(reserve_of(deadline.left()))
            self.reply = (await conversation.ask(COMMIT, Done, until, conditions_of(self.fence))).reply
        except StoreError as error:
            is_open = conversation.was_lost or error.info.outcome == UNKNOWN or error.info.sqlstate == NOT_OPEN
            if not is_open:
                if is_rolled_back(error):
                    self._end = "is rolled back"
                raise
            self.reply = await self._settled(error, deadline.left())
        self._end = "is committed"
        return self.reply

    async def _settled(self, error: StoreError, seconds: float) -> Reply:
        """Fences the transaction after an inconclusive commit. Even NOT_OPEN does not prove that it aborted."""
        self._end = "may be committed"
        try:
            commit_ts = await committed_at(self._asker, self.id, str(error), seconds)
        except Unavailable:
            self._end = "is rolled back"
            if error.info.sqlstate == NOT_OPEN:
                error.info.outcome = DID_NOT_HAPPEN  # the fence has made that certain
                raise error from None
            raise
        return Reply(self.id, COMMITTED, commit_ts, attempts=1, shards=[], results=[])

    async def rollback(self) -> None:
        """Rolls back. Raises Unavailable if no node answers in time; the idle timeout then ends the transaction."""
        await self._roll_back(self._left())

    async def _roll_back(self, seconds: float) -> None:
        conversation = self._open(raises_loss=False)
        if self._loss is None:
            try:
                await conversation.ask(ROLLBACK, Ran, Deadline(self._asker.surroundings, seconds))
            except StoreError as error:
                is_own = self.begun is not None and error.info.sqlstate == NOT_OPEN  # so nobody has committed it
                if not is_own and not is_rolled_back(error):
                    raise
        self._end = "is rolled back"

    async def _ran(self, verb: int, statements: list[Statement] | None = None, name: str = "") -> list[Result]:
        conversation = self._open()
        try:
            return (await conversation.ask(verb, Ran, self._deadline(), statements or (), name)).results
        except StoreError as error:
            if error.info.sqlstate == NOT_OPEN or (is_rolled_back(error) and error.info.sqlstate != IS_FAILED):
                self._loss = error
            if error.info.sqlstate == NOT_OPEN and self.begun is not None:
                error.info.outcome = DID_NOT_HAPPEN  # nobody else has asked to commit it
            raise

    def _open(self, raises_loss: bool = True) -> Conversation:
        """Returns the conversation. Raises an error if the transaction has not begun or has ended."""
        if self._conversation is None:
            raise BadRequest("the transaction has not begun: use `with`, or call `begin`")
        if self._end:
            raise BadRequest(f"the transaction {self._end}; nothing was asked")
        if self._loss is not None and raises_loss:
            raise StoreError.of(self._loss.info)
        return self._conversation

    def _left(self) -> float:
        return self.timeout or self._usual_left()

    def _deadline(self) -> Deadline:
        """Returns the time by which the nodes must answer."""
        left = self._left()
        return Deadline(self._asker.surroundings, left - reserve_of(left))


def is_rolled_back(error: StoreError) -> bool:
    """Returns whether the error says that the node rolled the transaction back. Only such errors carry an age."""
    if isinstance(error, TransactionAborted | LockLost):
        return error.info.sqlstate != NOT_OPEN
    return "age" in error.info.detail or (isinstance(error, Conflict) and error.info.retryable)


async def retried(asker: Asker, seconds: float, work: Callable[[Interactive], Awaitable[T]], fence: Fence = "") -> T:
    """Runs `work` in a transaction, commits, and returns its result. Retries with the same age while the last attempt
    certainly did not happen and a retry can help."""
    deadline, pauses, age = Deadline(asker.surroundings, seconds), Pauses(asker.surroundings), ""
    while True:
        txn = Interactive(asker, deadline.left, age, fence=fence)
        try:
            async with txn:
                return await work(txn)
        except StoreError as error:
            if age and not txn.id and isinstance(error, BadRequest):
                age = ""  # the nodes no longer accept an age this old
                continue
            age = age or str(error.info.detail.get("age", "")) or asker.age_of(txn.id)
            is_gone = error.info.sqlstate == NOT_OPEN and error.info.outcome == DID_NOT_HAPPEN
            left = deadline.left() - LEAST_ATTEMPT_S  # the timeout of a shorter attempt would hide this error
            if not (is_gone or may_retry(error, left)) or not await pauses.pause(left):
                raise
