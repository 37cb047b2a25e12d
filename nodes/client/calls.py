"""Everything that a program can ask of the store, written once, as coroutines.

`nodes.client.aio.Cluster` is this class; `nodes.client.Cluster` has each of its methods as a blocking one. Every call
answers within its time-out or raises a class of `nodes.errors`, whose `info.outcome` says whether it happened.

It decides nothing itself: requests go to `submission`, interactive transactions to `interactive`, questions to
`questions`, connections to `pool`.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Iterable, Mapping
from datetime import datetime
from pathlib import Path
from typing import Any, Self, TypeVar
from uuid import UUID

import msgspec

from nodes import ids
from nodes.client import arguments
from nodes.client.arguments import Age, Past
from nodes.client.asker import Asker
from nodes.client.exchange import Answer
from nodes.client.pool import Limits, Pool
from nodes.client.questions import Question, ask, ask_fate
from nodes.client.session import Interactive, retried
from nodes.client.statements import Params, Rows, Steps, listed, statement
from nodes.client.submission import Submission
from nodes.client.surroundings import Surroundings
from nodes.errors import BadRequest, NotFound, ResultsLost, Unavailable
from nodes.metrics.samples import Sample
from nodes.requests import (
    ABORTED,
    NEWEST,
    Commits,
    Fate,
    Leadership,
    Nodes,
    Note,
    Reply,
    Request,
    Result,
    Shard,
    Statement,
    Table,
    Trace,
    Transactions,
)
from nodes.wire import protocol
from nodes.wire.credentials import CLIENT, OPERATOR, Credential
from nodes.workload import Search, Workload, is_transaction

TABLES_A_QUESTION = 500

T = TypeVar("T")


class Calls:
    """A client of one cluster; `timeout` in seconds, for each call that is given none itself."""

    _surroundings: type[Surroundings]  # of the form, for a client that is given none

    def __init__(self, pool: Pool, timeout: float, user: int = 0) -> None:
        if not 0 < timeout < math.inf:
            raise ValueError(f"a timeout is a number of seconds above 0, not {timeout}")
        self._pool = pool
        self._timeout = timeout
        self._asker = Asker(pool, user)

    @classmethod
    def connect(
        cls,
        addresses: str,
        *,
        secret: bytes | str | Path,
        is_operator: bool = False,
        timeout: float = 10.0,
        max_connections: int = 64,
        idle_timeout: float = 60.0,
        connect_timeout: float = 1.0,
        surroundings: Surroundings | None = None,
    ) -> Self:
        """A client of the nodes at `"host:port,host:port"`; no connection is opened yet. ValueError for addresses of
        another form, an empty secret, and bounds that are not above 0.

        `secret`: the credential of clients, or that of operators if `is_operator`: the text of its file, or the path
        of the file, which is then read again when it changes.

        `timeout`: seconds for each call that is given none itself. Of each node at most `max_connections` connections
        are open; a call that finds none free waits for one. An idle connection is kept for `idle_timeout` seconds. A
        node that does not answer within `connect_timeout` seconds is passed over."""
        credential = Credential.given(OPERATOR if is_operator else CLIENT, secret)
        nodes = [arguments.address(part.strip()) for part in addresses.split(",")]
        limits = Limits(max_connections, idle_timeout, connect_timeout)
        return cls(Pool(nodes, credential, surroundings or cls._surroundings(), limits), timeout)

    def on_behalf_of(self, user: int) -> Self:
        """A client that asks for a user of the calling program: what it begins belongs to that user. It shares this
        one's connections, is made at next to no cost, and is closed with this one. `user` is a number of the program's
        own choice, up to 16,777,215; 0 is the program itself. BadRequest for another number."""
        return type(self)(self._pool, self._timeout, user)

    async def close(self) -> None:
        """Close the idle connections; later calls are Unavailable."""
        self._pool.close()

    async def submit(self, request: Request) -> Reply:
        """Run a one-shot request within its own `timeout_ms`. OutcomeUnknown only if its fate could not be learnt."""
        return await Submission(self._asker, request).run()

    async def execute(
        self,
        sql: str,
        params: Params = (),
        expect_rows: int = -1,
        timeout: float | None = None,
        idempotency_key: str | UUID = "",
    ) -> Result:
        """One statement, one transaction. ResultsLost if it is committed and its answer was lost. Under an
        `idempotency_key` it happens at most once, whoever asks for it again, and gives the same result."""
        request = self._request([statement(sql, params, expect_rows)], timeout, idempotency_key)
        return _only_result(await self.submit(request))

    async def execute_many(
        self,
        statements: Steps,
        expect_rows: int = -1,
        timeout: float | None = None,
        idempotency_key: str | UUID = "",
        as_of: Past = "",
        max_staleness: Age = 0,
        session_token: int | str = 0,
    ) -> Reply:
        """Several statements, one transaction, one round trip. `expect_rows` holds for each that states none itself.
        Under an `idempotency_key` they happen at most once; `repeated` tells that an earlier call had done it. `as_of`
        and `max_staleness`, of SELECTs alone, and `session_token`: as in `query`."""
        steps = listed(statements, expect_rows)
        return await self.submit(
            self._request(steps, timeout, idempotency_key, as_of, arguments.staleness_ms(max_staleness), session_token)
        )

    async def query(
        self,
        sql: str,
        params: Params = (),
        timeout: float | None = None,
        as_of: Past = "",
        max_staleness: Age = 0,
        session_token: int | str = 0,
    ) -> Rows:
        """A SELECT on a snapshot; gives its rows. Of now, or `as_of` a past: a timestamp that a reply named, an aware
        time, or how long ago ("-5s", or a timedelta). SnapshotTooOld when that is not kept any more.

        `max_staleness`, in seconds or a timedelta: it may be so old, and replicas near by answer where they can; 0: it
        is not. `session_token`: that of a reply, or of rows; all that it had seen and done is seen."""
        request = self._request(
            [statement(sql, params)], timeout, "", as_of, arguments.staleness_ms(max_staleness), session_token
        )
        request.read_only = True
        reply = await self.submit(request)
        return Rows(_only_result(reply), reply.session_token)

    def transaction(self, timeout: float | None = None, age: str = "") -> Interactive:
        """An interactive transaction, for `with`, which begins it and commits it at the end. `timeout` holds for each
        call in it. `age` is what the error of a lost transaction named (`info.detail["age"]`): the new one keeps the
        place of that one."""
        seconds = self._seconds(timeout)
        return Interactive(self._asker, lambda: seconds, age)

    def opened(self, id: str, timeout: float | None = None) -> Interactive:
        """The interactive transaction of that id, which another client may have begun. What is asked in it is not
        numbered: a statement whose answer is lost is Unavailable, and it may have been done. NotFound for what is no
        id."""
        seconds = self._seconds(timeout)
        return Interactive(self._asker, lambda: seconds, id=arguments.checked_id(id, is_key_taken=False))

    async def run(
        self, function: Callable[..., Awaitable[T]], *args: Any, timeout: float | None = None, **kwargs: Any
    ) -> T:
        """What `function(txn, *args, **kwargs)` gives in an interactive transaction, which is committed afterwards. If
        that lost to another one, or its node is gone, the function is run again in a new one, of the same age, while
        the time lasts: so it should do nothing else that counts."""
        return await retried(self._asker, self._seconds(timeout), lambda txn: function(txn, *args, **kwargs))

    async def fate(self, id: str, timeout: float | None = None, since: int | datetime = 0) -> Fate:
        """What became of a transaction, by its id or its key, from any node; NotFound for what is no id of this
        cluster, and for a key of which nothing is known. `since`, of a key: a time, or a timestamp that the cluster
        gave, from before it was first sent; it is then *expired* if its record may be gone."""
        return await ask_fate(
            self._asker, arguments.checked_id(id), False, self._seconds(timeout), arguments.timestamp(since)
        )

    async def fence(self, id: str, timeout: float | None = None, since: int | datetime = 0) -> Fate:
        """The same, and afterwards it is committed or will never be: with a key for as long as its record is kept. An
        expired key is not fenced."""
        return await ask_fate(
            self._asker, arguments.checked_id(id), True, self._seconds(timeout), arguments.timestamp(since)
        )

    async def status(self, wide: bool = True, timeout: float | None = None) -> dict[str, Any]:
        """Nodes, groups, leaders, lag. `wide`: the node that is asked asks all others, too."""
        return (await self._ask(lambda number, ms: protocol.AskStatus(number, wide), protocol.StatusIs, timeout)).status

    async def metrics(self, timeout: float | None = None) -> list[Sample]:
        """Returns the samples of all nodes that answer, each with the label `node` (docs/metrics.md)."""
        return (await self._ask(lambda number, ms: protocol.AskMetrics(number), protocol.MetricsAre, timeout)).samples

    async def running(self, timeout: float | None = None) -> Workload:
        """Returns the oldest requests and open transactions of each node in `running`, and their `locks`."""
        return await self._workload(lambda number, ms: protocol.AskRunning(number), timeout)

    async def cancel(self, id: str, timeout: float | None = None) -> bool:
        """Ends the transaction or read that `running` lists under `id`. Returns False if that came too late: the
        transaction has committed, or the read is over. Only its user and operators may end it."""
        fate = await self.fence(id, timeout) if is_transaction(id) else None
        found = await self._workload(lambda number, ms: protocol.Cancel(number, id), timeout)
        if fate is None and found.silent and not found.running:
            raise Unavailable(f"n{found.silent[0]} did not answer, so the read may still run there; ask again")
        return bool(found.running) if fate is None else fate.state == ABORTED

    async def statistics(self, after: Mapping[int, int] | None = None, timeout: float | None = None) -> Workload:
        """Returns recent statistics in `periods`. `after` maps nodes to the last period that the caller has."""
        return await self._workload(lambda number, ms: protocol.AskStatistics(number, dict(after or {})), timeout)

    async def table_sizes(self, timeout: float | None = None) -> Workload:
        """Returns the last measured `sizes`, and starts a new measurement if one is due. The first call finds none."""
        return await self._workload(lambda number, ms: protocol.AskSizes(number), timeout)

    async def transactions(
        self,
        filter: str = NEWEST,
        limit: int = 50,
        after: str = "",
        timeout: float | None = None,
        search: Search | None = None,
    ) -> Transactions:
        """Returns a page of the `newest`, `slow`, `aborted` or `in_doubt` transactions that the nodes remember.
        `after` is the `next` of the previous page. Raises BadRequest for a wrong filter, limit, cursor or search."""

        def question(number: int, ms: int) -> protocol.AskTransactions:
            if search is None or search == Search():
                return protocol.AskTransactions(number, filter, limit, after)
            return protocol.SearchTransactions(number, filter, limit, after, search=search)

        return (await self._ask(question, protocol.TransactionsAre, timeout)).page

    async def trace(self, id: str, timeout: float | None = None) -> Trace:
        """The steps of a transaction that the nodes remember, and its fate, by its id or its key; NotFound for what is
        no id of this cluster, and for a key under which nothing was committed."""
        known = arguments.checked_id(id)
        if ids.is_key(known):
            known = (await self.fate(known, timeout)).transaction
            if not known:
                raise NotFound("nothing was committed under this key", transaction=id)
        return (await self._ask(lambda number, ms: protocol.AskTrace(number, known), protocol.TraceIs, timeout)).trace

    async def commits(
        self, home: str, first_ts: int, last_ts: int, after: str = "", timeout: float | None = None
    ) -> Commits:
        """Returns a page of the transactions that the group `home` committed from `first_ts` to `last_ts`. `after` is
        the `next` of the previous page. Raises NotFound for an unknown group, BadRequest for a wrong range."""
        answer = await self._ask(
            lambda n, ms: protocol.AskCommits(n, home, first_ts, last_ts, after), protocol.CommitsAre, timeout
        )
        return answer.page

    async def note(self, notes: Iterable[tuple[str, int, str, str, str]], timeout: float | None = None) -> None:
        """Add to the traces of transactions what this program did for them elsewhere, such as in its own databases. A
        note is (id, microseconds since 1970, step, group, detail): `(reply.id, at_us, "prepared", "billing", "")`. The
        nodes keep all of them, at most 500, or raise an error and keep none."""
        try:
            told = msgspec.convert(list(notes), list[Note])
        except msgspec.ValidationError as error:
            raise BadRequest(f"a note is (id, at_us, step, group, detail): {error}; none was kept") from error
        await self._ask(lambda number, ms: protocol.KeepNotes(number, told), protocol.NotesKept, timeout)

    async def tables(self, after: str = "", limit: int | None = None, timeout: float | None = None) -> list[Table]:
        """The tables in bytewise order of their names: those that come after `after`, at most `limit` of them."""
        found: list[Table] = []
        while limit is None or len(found) < limit:
            most = TABLES_A_QUESTION if limit is None else min(TABLES_A_QUESTION, limit - len(found))
            page = await self._tables("", found[-1].name if found else after, most, timeout)
            found += page
            if len(page) < most:
                break
        return found

    async def table(self, name: str, timeout: float | None = None) -> Table:
        """The table of that name, written as the catalog has it (`accounts`, without quotes); NotFound."""
        found = await self._tables(name, "", 1, timeout) if name else []
        if not found:
            raise NotFound(f'relation "{name}" does not exist', sqlstate="42P01")
        return found[0]

    async def shards(self, timeout: float | None = None) -> list[Shard]:
        """Every shard with its slots and nodes, `s0` first."""
        return (await self._ask(lambda number, ms: protocol.AskShards(number), protocol.ShardsAre, timeout)).shards

    async def transfer_leader(self, group: str, node: int, timeout: float | None = None) -> Leadership:
        """Have the node lead the group; returns when it does. NotFound for a group that is none and for a node
        without a replica of it, Unavailable while that node is down or far behind. The group's preferred leader gets
        it back after it was away."""
        return (
            await self._ask(
                lambda number, ms: protocol.TransferLeader(number, group, node, ms), protocol.LeadershipIs, timeout
            )
        ).leadership

    async def add_node(self, node: int, timeout: float | None = None) -> Nodes:
        """Let a node in that asks for it; returns when that is written down. NotFound if it does not ask (yet)."""
        return await self._change_nodes("add", node, 0, False, timeout)

    async def remove_node(self, node: int, fewer: bool = False, timeout: float | None = None) -> Nodes:
        """Have a node leave; others take over its replicas, by and by. Returns when that is written down. `fewer`: also
        if not enough nodes are left for all replicas, which is a BadRequest otherwise."""
        return await self._change_nodes("remove", node, 0, fewer, timeout)

    async def replace_node(self, node: int, successor: int, timeout: float | None = None) -> Nodes:
        """Have a node leave, dead or alive, and another one, which was added, take its place in every group, by and by.
        Returns when that is written down."""
        return await self._change_nodes("replace", node, successor, False, timeout)

    async def _change_nodes(self, action: str, node: int, successor: int, fewer: bool, timeout: float | None) -> Nodes:
        def question(number: int, ms: int) -> protocol.ChangeNodes:
            return protocol.ChangeNodes(number, action, node, successor, fewer, ms)

        return (await self._ask(question, protocol.NodesAre, timeout)).nodes

    async def _tables(self, name: str, after: str, most: int, timeout: float | None) -> list[Table]:
        return (
            await self._ask(
                lambda number, ms: protocol.AskTables(number, name, after, most, ms), protocol.TablesAre, timeout
            )
        ).tables

    async def _workload(self, question: Question, timeout: float | None) -> Workload:
        return (await self._ask(question, protocol.WorkloadIs, timeout)).workload

    async def _ask(self, question: Question, answer: type[Answer], timeout: float | None) -> Answer:
        """A question that may be asked any number of times; `question` as in `questions`."""
        return await ask(self._asker, question, answer, self._seconds(timeout))

    def _request(
        self,
        statements: list[Statement],
        timeout: float | None,
        key: str | UUID = "",
        as_of: Past = "",
        staleness_ms: int = 0,
        session_token: int | str = 0,
    ) -> Request:
        if key:
            try:
                ids.key_of(str(key))
            except ValueError as error:
                raise BadRequest(f"{error}; nothing was asked") from error
        timeout_ms = round(self._seconds(timeout) * 1000)
        return Request(
            statements, timeout_ms, None, str(key), arguments.past(as_of), staleness_ms, arguments.token(session_token)
        )

    def _seconds(self, timeout: float | None) -> float:
        if timeout is None:
            return self._timeout
        if not 0 < timeout < math.inf:
            raise BadRequest(f"a timeout is a number of seconds above 0, not {timeout}; nothing was asked")
        return timeout


def _only_result(reply: Reply) -> Result:
    if reply.results_lost:
        raise ResultsLost("the transaction is committed, its answer was lost", transaction=reply.id)
    return reply.results[0]
