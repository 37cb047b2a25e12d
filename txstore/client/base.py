"""Defines every call of the client once, as a coroutine (docs/reference/client.md).

`AsyncCluster` inherits them, and `Cluster` wraps each as a blocking method. Every request is answered within its
timeout or raises a StoreError, whose `info.outcome` says whether it happened. Some calls make several requests.

The work is done in `submission` (one-shot requests), `transaction` (interactive transactions), `rpc` and `pool`.
`loading`, `feeds` and `locks` add more calls.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Iterable, Mapping
from datetime import datetime
from pathlib import Path
from typing import Any, Self, TypeVar
from uuid import UUID

import msgspec

from txstore.client import arguments
from txstore.client.arguments import AsOf, Duration
from txstore.client.environment import ClientEnvironment
from txstore.client.exchange import Response
from txstore.client.feeds import FeedMixin
from txstore.client.loading import BulkMixin
from txstore.client.locks import LockMixin
from txstore.client.pool import ConnectionPool, PoolLimits, UserChannel
from txstore.client.rpc import RequestFactory, call_any_node, look_up_status, send_order
from txstore.client.statements import Params, Rows, StatementTuples, build_statements, statement
from txstore.client.submission import Submission
from txstore.client.transaction import AsyncTransaction, run_with_retries
from txstore.errors import BadRequest, NotFound, OutcomeUnknown, ResultsLost, Unavailable
from txstore.protocol import ids, messages, requests
from txstore.protocol.credentials import load_credential
from txstore.protocol.lock_table import LockFence, conditions_of
from txstore.protocol.placement import (
    BalancerOrder,
    CancelGroupMove,
    ChangeSettings,
    MoveReplica,
    PlacementView,
    SplitShard,
)
from txstore.protocol.requests import TxnFilter, TxnState
from txstore.protocol.roles import AccessSummary, RolesVersion
from txstore.protocol.samples import Sample
from txstore.protocol.totals import StatementsReset
from txstore.protocol.versions import VersionScan, VersionsPage
from txstore.protocol.visibility import Visibility
from txstore.protocol.workload import TxnSearch, Workload, is_transaction

TABLES_PER_PAGE = 500

T = TypeVar("T")


class BaseCluster(BulkMixin, FeedMixin, LockMixin):
    """Defines the calls that `Cluster` and `AsyncCluster` share. Create a client with `connect`.

    These rules hold for all calls:

    - `timeout` is in seconds, and None stands for the default that `connect` was given.
    - An error is a `StoreError`, whose `info.outcome` says whether the request happened.
    - `Unavailable` means that the cluster could not serve the request in time, and that nothing was committed. But
      an operator's order, such as `add_node`, may have taken effect although its answer was lost.
    - `BadRequest` means that an argument is invalid, and `Forbidden` that the credential or the user lacks a right.
    - A timestamp is an integer from the cluster's clock, such as the `commit_ts` of a reply.
    """

    _env: type[ClientEnvironment]  # the default, which the blocking and the asyncio subclass each set

    def __init__(
        self,
        pool: ConnectionPool,
        timeout: float,
        user: int = 0,
        database: str = requests.DEFAULT_DATABASE,
        session: int = 0,
    ) -> None:
        if not 0 < timeout < math.inf:
            raise ValueError(f"a timeout is a number of seconds above 0, not {timeout}")
        self._pool = pool
        self._timeout = timeout
        self._channel = UserChannel(pool, user, database, session)

    @classmethod
    def connect(
        cls,
        addresses: str,
        *,
        secret: bytes | str | Path,
        timeout: float = 10.0,
        max_connections: int = 64,
        idle_timeout: float = 60.0,
        connect_timeout: float = 1.0,
        local_node: str = "",
        discover: bool = True,
        env: ClientEnvironment | None = None,
    ) -> Self:
        """Returns a client for a cluster. It opens no connection until its first call.

        - `addresses` lists some or all of the nodes, as `"host:port,host:port"`.
        - `secret` is a credential, whose certificate decides what the client may do. Pass the contents of its file, or
          its path, which is read again when the file changes.
        - `timeout` is the default for each call.
        - `max_connections` limits the connections to each node. A call waits if all of them are busy.
        - `idle_timeout` is how long an unused connection is kept.
        - `connect_timeout` is the time to connect and authenticate, after which the client skips a node.
        - `local_node` has one or more of the `addresses`, separated by commas. These get all calls while they answer.
        - `discover` lets the client also use the addresses that it learns from the nodes.
        - `env` replaces the clock and the sockets, for tests.

        All times are in seconds. Raises `ValueError` for a malformed address, an unusable credential, or a limit that
        is not positive.
        """
        credential = load_credential(secret)
        nodes = [arguments.address(part.strip()) for part in addresses.split(",")]
        limits = PoolLimits(max_connections, idle_timeout, connect_timeout)
        local = [nodes.index(arguments.address(part.strip())) for part in local_node.split(",") if part]
        return cls(ConnectionPool(nodes, credential, env or cls._env(), limits, local, discover), timeout)

    def on_behalf_of(self, user: int) -> Self:
        """Returns a client that acts for one user of the program.

        `user` is the primary key of a user in the admin, from 1 to 16,777,215, or 0 for the program itself. Other
        numbers raise `BadRequest`. Statements run with that user's privileges, and each user has separate transactions
        and idempotency keys. With an application's credential, statements for another user raise `Forbidden`.

        The new client is cheap to create, shares this client's connections, and closes with it.
        """
        return type(self)(self._pool, self._timeout, user, self._channel.database, self._channel.session)

    def for_session(self, number: int) -> Self:
        """Returns a client whose one-shot requests stay at one node while it answers, however many other calls run
        there.

        Number the sessions from 1: consecutive numbers spread over the nodes. A cluster of up to three nodes may
        recommend one node instead, which all sessions then use. The new client shares this client's connections, and
        closes with it.
        """
        return type(self)(self._pool, self._timeout, self._channel.user, self._channel.database, number)

    @property
    def database(self) -> str:
        """The name of the database that this client uses. `in_database` gives a client for another one."""
        return self._channel.database

    def in_database(self, name: str) -> Self:
        """Returns a client whose statements, tables and change feeds are those of the database `name`.

        The new client shares this client's connections, and closes with it. Its calls raise `BadRequest` (3D000) if
        there is no such database.
        """
        return type(self)(self._pool, self._timeout, self._channel.user, name, self._channel.session)

    async def close(self) -> None:
        """Closes the idle connections. Running calls still finish, and later calls raise `Unavailable`."""
        self._pool.close()

    async def submit(self, request: requests.Request, in_order: bool = False, fence: LockFence = "") -> requests.Reply:
        """Runs a `Request` as one transaction, and returns its `Reply`. `execute`, `execute_many` and `query` build on
        this.

        The call ends within `request.timeout_ms`. Until then it retries each attempt that certainly did not happen.
        With `in_order`, the request goes to the first address that answers, instead of the best node.

        See `execute` for `fence` and the errors. If the transaction committed but its answer was lost, the reply has
        `results_lost` and no results.
        """
        if fence not in ("", ()):
            request = msgspec.structs.replace(request, conditions=conditions_of(fence))
        if self._channel.database != requests.DEFAULT_DATABASE:
            request = msgspec.structs.replace(request, statements=self._channel.in_database(request.statements))
        return await Submission(self._channel, request, in_order).run()

    async def execute(
        self,
        sql: str,
        params: Params = (),
        expect_rows: int = -1,
        timeout: float | None = None,
        idempotency_key: str | UUID = "",
        fence: LockFence = "",
    ) -> requests.Result:
        """Runs one statement as a transaction, and returns its `Result`: `columns`, `rows`, `row_count` and `notices`.

        - `params` is a list for the placeholders `$1` and `?`, or a dict for `:name`.
        - `expect_rows` is how many rows the statement must change or return, or -1 for any number.
        - `idempotency_key` is a UUID. A statement with a key happens at most once, and every repeat returns the first
          result.
        - `fence` is a named lock, the id of its lease, or a tuple of these. The transaction commits only while they are
          held.

        The client retries after conflicts and failures of nodes until `timeout` seconds have passed. It raises:

        - `BadRequest` for invalid SQL or parameters. Nothing happened.
        - `ConstraintViolation`, or `ExpectationFailed` if `expect_rows` is not met. Nothing happened.
        - `LockLost` if a lock of `fence` is not held, or `KeyReused` if the key belongs to another request. Nothing
          happened.
        - `Conflict` or `Unavailable` if no retry succeeded in time. Nothing happened.
        - `ResultsLost` if the transaction committed, but the answer with its rows was lost.
        - `OutcomeUnknown` if the transaction may have committed. Repeat the call under its key, or pass the error's
          `info.transaction` to the method `fence`.
        """
        request = self._request([statement(sql, params, expect_rows)], timeout, idempotency_key)
        return _only_result(await self.submit(request, fence=fence))

    async def execute_many(
        self,
        statements: StatementTuples,
        expect_rows: int = -1,
        timeout: float | None = None,
        idempotency_key: str | UUID = "",
        as_of: AsOf = "",
        max_staleness: Duration = 0,
        session_token: int | str = 0,
        fence: LockFence = "",
    ) -> requests.Reply:
        """Runs several statements as one transaction, in one round trip, and returns the `Reply`.

        Each of the `statements` is `(sql, params)` or `(sql, params, expect_rows)`. The argument `expect_rows` is the
        default for each. See `execute` for `idempotency_key` and `fence`. See `query` for `session_token`, and for
        `as_of` and `max_staleness`, which allow only SELECTs.

        The reply has a `Result` for each statement in `results`, and the transaction's `id`, `commit_ts` and
        `session_token`. Its `repeated` says that an earlier call with the same key ran the statements.

        The errors are those of `execute`, and `info.statement` is the index of the statement that failed. Instead of
        raising `ResultsLost`, this call returns a reply with `results_lost` and no results.
        """
        steps = build_statements(statements, expect_rows)
        staleness_ms = arguments.staleness_ms(max_staleness)
        request = self._request(steps, timeout, idempotency_key, as_of, staleness_ms, session_token)
        return await self.submit(request, fence=fence)

    async def query(
        self,
        sql: str,
        params: Params = (),
        timeout: float | None = None,
        as_of: AsOf = "",
        max_staleness: Duration = 0,
        session_token: int | str = 0,
    ) -> Rows:
        """Runs a SELECT on a snapshot, without locks, and returns its `Rows`.

        By default, the query sees everything that was committed before it began.

        - `params` is a list for the placeholders `$1` and `?`, or a dict for `:name`.
        - `as_of` reads the past. Pass a timestamp from a reply, an aware `datetime`, or an age: a `timedelta`, or a
          text such as `"-5s"` with the unit `ms`, `s`, `m` or `h`.
        - `max_staleness`, in seconds or as a `timedelta`, accepts data of that age, so that nearby replicas can answer.
        - `session_token` comes from an earlier `Reply` or `Rows`. The query sees everything that the earlier request
          read or wrote.

        Raises `BadRequest` for invalid SQL or a statement that writes, and `SnapshotTooOld` if the history at `as_of`
        is gone. Use `stream` for a result that is too long for one reply.
        """
        steps = [statement(sql, params)]
        staleness_ms = arguments.staleness_ms(max_staleness)
        request = self._request(steps, timeout, as_of=as_of, staleness_ms=staleness_ms, session_token=session_token)
        request.read_only = True
        reply = await self.submit(request)
        return Rows(_only_result(reply), reply.session_token)

    def transaction(self, timeout: float | None = None, priority: str = "", fence: LockFence = "") -> AsyncTransaction:
        """Returns an interactive transaction, which has not begun yet.

        `async with` begins it, and commits it at the end of the block, or rolls it back if the block raises. A
        transaction that loses a conflict raises `Conflict`; use `run` to have it retried.

        - `timeout` applies to each call in the transaction, in seconds.
        - `priority` keeps the priority of an aborted transaction for its retry. Pass the error's `info.detail["age"]`.
        - `fence` is a named lock, the id of its lease, or a tuple of these. The commit raises `LockLost` unless they
          are held.
        """
        seconds = self._seconds(timeout)
        return AsyncTransaction(self._channel, lambda: seconds, priority, fence=fence)

    def attach(self, id: str, timeout: float | None = None, fence: LockFence = "") -> AsyncTransaction:
        """Returns the open transaction with this `id`, which another client may have begun.

        See `transaction` for `timeout` and `fence`. This call contacts no node, and raises `NotFound` only for a
        malformed id. An attached transaction does not number its requests and so cannot resend them: a statement whose
        reply is lost raises `Unavailable`, and may have run.
        """
        seconds = self._seconds(timeout)
        txn_id = arguments.checked_id(id, allows_key=False)
        return AsyncTransaction(self._channel, lambda: seconds, id=txn_id, fence=fence)

    async def run(
        self,
        function: Callable[..., Awaitable[T]],
        *args: Any,
        timeout: float | None = None,
        fence: LockFence = "",
        **kwargs: Any,
    ) -> T:
        """Awaits `function(txn, *args, **kwargs)` in an interactive transaction, commits, and returns the function's
        result.

        If the transaction loses a conflict or its node, the function runs again in a new transaction of the same
        priority. So it should have no other side effects. Any other exception rolls the transaction back, and is
        raised.

        `timeout` covers all runs together, in seconds; after it, the last error is raised. See `transaction` for
        `fence`.
        """
        return await run_with_retries(
            self._channel, self._seconds(timeout), lambda txn: function(txn, *args, **kwargs), fence
        )

    async def txn_status(self, id: str, timeout: float | None = None, since: int | datetime = 0) -> requests.TxnStatus:
        """Returns the `TxnStatus` of a transaction: its `state`, `outcome`, `commit_ts` and `reason`.

        `id` is the id of a transaction, or an idempotency key as text. The state is `active`, `undecided`, `committed`,
        `aborted` or `expired`. For a key, pass as `since` an aware `datetime` or a timestamp from before its first use:
        the state is then `expired` if its record may have been deleted.

        Raises `NotFound` for an id that is not from this cluster or for an unknown key, and `OutcomeUnknown` if the
        cluster gives no answer in time.
        """
        id = arguments.checked_id(id)
        seconds = self._seconds(timeout)
        return await look_up_status(self._channel, id, fence=False, seconds=seconds, since=arguments.timestamp(since))

    async def fence(self, id: str, timeout: float | None = None, since: int | datetime = 0) -> requests.TxnStatus:
        """Aborts a transaction unless it has committed, and returns its `TxnStatus`. Use it after `OutcomeUnknown`.

        Afterwards the transaction is committed or never will be. For an idempotency key, this holds as long as its
        record is kept, and an expired key is not fenced. The arguments are those of `txn_status`.

        Raises `NotFound` for an id that is not from this cluster, `Forbidden` for another user's transaction, and
        `OutcomeUnknown` if the fence was not confirmed in time.
        """
        id = arguments.checked_id(id)
        seconds = self._seconds(timeout)
        return await look_up_status(self._channel, id, fence=True, seconds=seconds, since=arguments.timestamp(since))

    async def status(self, wide: bool = True, timeout: float | None = None) -> dict[str, Any]:
        """Returns the cluster's nodes, groups, leaders and lag, in the form of `GET /api/v1/cluster`.

        With `wide`, the contacted node also asks all others. Without it, the result is only that node's own status.
        """
        response = await self._call(lambda n, ms: messages.StatusRequest(n, wide), messages.StatusResponse, timeout)
        return response.status

    async def metrics(self, timeout: float | None = None) -> list[Sample]:
        """Returns the current metrics of all nodes that answer (docs/reference/metrics.md). Each `Sample` has the label
        `node`.
        """
        return (await self._call(lambda n, ms: messages.MetricsRequest(n), messages.MetricsResponse, timeout)).samples

    async def running(self, timeout: float | None = None, *, table_locks: bool = False) -> Workload:
        """Returns a `Workload` with each node's oldest requests and open transactions in `running`, and their `locks`.

        Its `omitted` counts the younger ones that are not listed, and `unreachable` lists the nodes that did not
        answer. With `table_locks`, it has only `locks`, as `pg_locks` needs them: by table, and of more transactions.
        """
        return await self._workload(lambda n, ms: messages.ActivityRequest(n, table_locks), timeout)

    async def cancel(self, id: str, timeout: float | None = None) -> bool:
        """Ends the transaction or read that `running` lists under `id`, and returns True.

        Returns False if the call came too late: the transaction has committed, or the read is over. If the transaction
        had already lost a conflict and is being retried, the retry has a new id, and is not cancelled.

        Raises `Forbidden` unless the caller is its user or an operator. If the cluster cannot confirm the end in time,
        the call raises `OutcomeUnknown`, or `Unavailable` if it did not reach the node of a read.
        """
        try:
            response = await self._send_order(
                lambda n, ms: messages.CancelRequest(n, id), messages.WorkloadResponse, timeout
            )
            cancelled = response.workload
        except Unavailable, OutcomeUnknown:
            if not is_transaction(id):
                raise
            cancelled = Workload()  # the fence decides, or says that the outcome is unknown
        # A request that was listed before its first attempt may have that attempt's id by now.
        current_id = cancelled.running[0].id if cancelled.running else id
        if is_transaction(current_id):
            return (await self.fence(current_id, timeout)).state == TxnState.ABORTED
        if cancelled.unreachable and not cancelled.running:
            raise Unavailable(f"n{cancelled.unreachable[0]} did not answer, so the read may still run there; ask again")
        return bool(cancelled.running)

    async def statistics(self, after: Mapping[int, int] | None = None, timeout: float | None = None) -> Workload:
        """Returns a `Workload` whose `periods` have the nodes' recent statistics of statements, shards and keys.

        To get only new periods, pass as `after` a dict from each node's number to the last period that you have of it.
        """
        return await self._workload(lambda n, ms: messages.StatisticsRequest(n, dict(after or {})), timeout)

    async def totals(self, timeout: float | None = None, *, reset: StatementsReset | None = None) -> Workload:
        """Returns a `Workload` whose `totals` have each node's counters of statements and databases since its start.

        The nodes first forget the statements that `reset` matches. The call needs the cluster secret.
        """
        return await self._workload(lambda n, ms: messages.TotalsRequest(n, reset), timeout)

    async def table_sizes(self, timeout: float | None = None, *, fresh: bool = False) -> Workload:
        """Returns a `Workload` with the last measured `sizes` of the tables, and starts a new measurement if one is
        due.

        The call does not wait for that measurement, so the first call finds no sizes. Ask again until `measuring` is 0.
        With `fresh`, a measurement is due even if the last one is under ten seconds old.
        """
        return await self._workload(lambda n, ms: messages.TableSizesRequest(n, fresh), timeout)

    async def transactions(
        self,
        filter: str = TxnFilter.NEWEST,
        limit: int = 50,
        after: str = "",
        timeout: float | None = None,
        search: TxnSearch | None = None,
    ) -> requests.TxnSummaryPage:
        """Returns a `TxnSummaryPage` with up to `limit` (at most 200) of the transactions that the nodes remember.

        - `filter` is `"newest"`, `"slow"`, `"aborted"` or `"in_doubt"`.
        - `after` is the `next` of the previous page, which is `""` on the last page.
        - `search` selects transactions by the text of a statement, by a table or by a key.

        Raises `BadRequest` for an invalid filter, limit, cursor or search.
        """

        def make_request(request_id: int, ms: int) -> messages.TransactionsRequest:
            if search is None or search == TxnSearch():
                return messages.TransactionsRequest(request_id, filter, limit, after)
            return messages.TransactionSearchRequest(request_id, filter, limit, after, search=search)

        return (await self._call(make_request, messages.TransactionsResponse, timeout)).page

    async def trace(self, id: str, timeout: float | None = None) -> requests.Trace:
        """Returns the `Trace` of a transaction: its `status`, and the `steps` that the nodes still remember.

        `id` is the id of a transaction, or an idempotency key as text. Raises `NotFound` for an id that is not from
        this cluster, or for a key under which nothing was committed.
        """
        txn_id = arguments.checked_id(id)
        if ids.is_key(txn_id):
            txn_id = (await self.txn_status(txn_id, timeout)).transaction
            if not txn_id:
                raise NotFound("nothing was committed under this key", transaction=id)
        return (await self._call(lambda n, ms: messages.TraceRequest(n, txn_id), messages.TraceResponse, timeout)).trace

    async def commits(
        self, commit_group: str, first_ts: int, last_ts: int, after: str = "", timeout: float | None = None
    ) -> requests.CommitsPage:
        """Returns a `CommitsPage` of the transactions that one group committed from the timestamp `first_ts` to
        `last_ts`.

        `commit_group` names the group, such as `"c1"`. The page's `ids` maps commit timestamps to transaction ids. Pass
        its `next` as `after` until that is `""`; a page may be empty although more follow. The pages go back in time.

        Raises `NotFound` for an unknown group, and `BadRequest` for an invalid range.
        """
        response = await self._call(
            lambda n, ms: messages.CommitsRequest(n, commit_group, first_ts, last_ts, after),
            messages.CommitsResponse,
            timeout,
        )
        return response.page

    async def annotate(
        self, annotations: Iterable[tuple[str, int, str, str, str]], timeout: float | None = None
    ) -> None:
        """Adds steps that this program took elsewhere, such as in its own databases, to the traces of transactions.

        An annotation is (transaction id, microseconds since 1970, step, group, detail), for example `(reply.id, at_us,
        "prepared", "billing", "")`. The group names the place of the step. A call takes at most 500 annotations, and
        each text has at most 200 characters.

        Raises `BadRequest` for a malformed annotation. If the nodes refuse one annotation, they keep none. Raises
        `OutcomeUnknown` if they may have been kept. The call is safe to repeat, because a trace shows equal steps once.
        """
        try:
            checked = msgspec.convert(list(annotations), list[requests.TraceAnnotation])
        except msgspec.ValidationError as error:
            raise BadRequest(f"a note is (id, at_us, step, group, detail): {error}; none was kept") from error
        await self._send_order(lambda n, ms: messages.AnnotateRequest(n, checked), messages.AnnotateResponse, timeout)

    async def databases(self, name: str = "", timeout: float | None = None) -> list[requests.DatabaseInfo]:
        """Returns a `DatabaseInfo` for each database, in the order of their names.

        With a `name`, the list has only that database, and is empty if there is none.
        """
        response = await self._call(
            lambda n, ms: messages.DatabasesRequest(n, name, ms), messages.DatabasesResponse, timeout
        )
        return response.databases

    async def tables(
        self, after: str = "", limit: int | None = None, timeout: float | None = None
    ) -> list[requests.TableInfo]:
        """Returns a `TableInfo` for each table of this client's database, in the bytewise order of their names.

        The list begins after the name `after`, and has at most `limit` tables unless that is None. The client fetches
        500 tables at a time, and `timeout` applies to each fetch.
        """
        tables: list[requests.TableInfo] = []
        while limit is None or len(tables) < limit:
            page_size = TABLES_PER_PAGE if limit is None else min(TABLES_PER_PAGE, limit - len(tables))
            page = await self._tables("", tables[-1].name if tables else after, page_size, timeout)
            tables += page
            if len(page) < page_size:
                break
        return tables

    async def table(self, name: str, timeout: float | None = None) -> requests.TableInfo:
        """Returns a table's `TableInfo`: its `name`, `version`, `columns`, `primary_key`, `shard_by` and `checks`.

        `name` is spelled as in the catalog, such as `accounts`, without quotes. Raises `NotFound` if there is no such
        table.
        """
        matches = await self._tables(name, after="", page_size=1, timeout=timeout) if name else []
        if not matches:
            raise NotFound(f'relation "{name}" does not exist', sqlstate="42P01")
        return matches[0]

    async def definitions(self, timeout: float | None = None) -> list[requests.SchemaObject]:
        """Returns a `SchemaObject` for each table, index, view and other object of all databases, in the order of their
        ids.

        Each has its `name`, its `kind`, the `script` that creates it, and the names of the objects that it `needs`. The
        client fetches them in pages, so a concurrent schema change may show in part. Raises `Forbidden` unless the
        caller may read all tables.
        """
        objects: list[requests.SchemaObject] = []

        def make_request(request_id: int, ms: int) -> messages.DefinitionsRequest:
            return messages.DefinitionsRequest(request_id, objects[-1].id if objects else 0, ms)

        while page := (await self._call(make_request, messages.DefinitionsResponse, timeout)).definitions:
            objects.extend(page)
        return objects

    async def access_summary(self, roles: list[int], timeout: float | None = None) -> AccessSummary:
        """Returns an `AccessSummary` of the roles with these ids. Only the cluster's own programs use this.

        It names an `object` that one of the roles owns or was granted, and says whether they `may_write`.
        """
        response = await self._call(
            lambda n, ms: messages.AccessRequest(n, roles, ms), messages.AccessResponse, timeout
        )
        return response.summary

    async def visibility(self, timeout: float | None = None) -> Visibility:
        """Returns the `databases` whose statements the user may see in reports, or None there for all.

        Only the cluster's own programs use this.
        """
        response = await self._call(lambda n, ms: messages.VisibilityRequest(n), messages.VisibilityResponse, timeout)
        return response.visibility

    async def roles_version(self, timeout: float | None = None) -> RolesVersion:
        """Returns the `version` and the `digest` of the nodes' list of roles.

        Only the cluster's own programs use this.
        """
        response = await self._call(messages.RolesRequest, messages.RolesResponse, timeout)
        return response.roles

    async def versions(self, scan: VersionScan, timeout: float | None = None) -> VersionsPage:
        """Returns the page of row versions that `scan` asks for. Backups consist of these pages.

        Only the cluster's own programs use this: it raises `Forbidden` for any user but 0. Raises `SnapshotTooOld` if
        the history that `scan` needs is gone.
        """
        response = await self._call(
            lambda n, ms: messages.VersionsRequest(n, scan, ms), messages.VersionsResponse, timeout
        )
        return response.page

    async def shards(self, timeout: float | None = None) -> list[requests.ShardInfo]:
        """Returns a `ShardInfo` for each shard: its `name`, its hash `slots`, its `members` and its `leader`.

        The list begins with `s0`, which holds the catalog and has no slots.
        """
        return (await self._call(lambda n, ms: messages.ShardsRequest(n), messages.ShardsResponse, timeout)).shards

    async def transfer_leader(self, group: str, node: int, timeout: float | None = None) -> requests.Leadership:
        """Makes the node with the number `node` the leader of `group`, such as `"s1"`, and returns once it leads.

        The result has the `group`, its `leader`, and the leader's `epoch`. The group's preferred leader, which is
        normally its first member, takes over again the next time that it returns from an outage.

        The call needs the operators' credential. Raises `NotFound` if the group does not exist or has no replica on
        that node, and `Unavailable` while the node is down or far behind.
        """

        def make_request(request_id: int, ms: int) -> messages.TransferLeaderRequest:
            return messages.TransferLeaderRequest(request_id, group, node, ms)

        return (await self._send_order(make_request, messages.TransferLeaderResponse, timeout)).leadership

    async def add_node(self, node: int, timeout: float | None = None) -> requests.NodeRemovals:
        """Admits the node with the number `node` to the cluster, and returns once that is recorded.

        The result lists the nodes that are `leaving` and those that were `removed`. The call needs the operators'
        credential. Raises `NotFound` if the node has not asked to join.
        """
        return await self._change_nodes("add", node, successor=0, fewer_replicas=False, timeout=timeout)

    async def remove_node(
        self, node: int, fewer_replicas: bool = False, timeout: float | None = None
    ) -> requests.NodeRemovals:
        """Removes the node with the number `node`, and returns once that is recorded. Its replicas move in the
        background.

        The result lists the nodes that are `leaving` and those that were `removed`. The call needs the operators'
        credential. Raises `BadRequest` if too few nodes would remain for all replicas, or those that would get them are
        down or full, unless `fewer_replicas` is set.
        """
        return await self._change_nodes("remove", node, successor=0, fewer_replicas=fewer_replicas, timeout=timeout)

    async def replace_node(self, node: int, successor: int, timeout: float | None = None) -> requests.NodeRemovals:
        """Replaces a live or dead `node` with `successor`, and returns once that is recorded.

        Both are numbers of nodes, and the successor must have been added with `add_node`. The replicas move in the
        background. The result lists the nodes that are `leaving` and those that were `removed`. The call needs the
        operators' credential.
        """
        return await self._change_nodes("replace", node, successor, fewer_replicas=False, timeout=timeout)

    async def cancel_removal(self, node: int, timeout: float | None = None) -> requests.NodeRemovals:
        """Cancels the removal or replacement of the node with the number `node`, which stays a member.

        The balancer gives it a share of the replicas again. The call needs the operators' credential. Raises
        `BadRequest` if the node is gone already.
        """
        return await self._change_nodes("keep", node, successor=0, fewer_replicas=False, timeout=timeout)

    async def placement(self, timeout: float | None = None) -> PlacementView:
        """Returns a `PlacementView`, which shows where the replicas are and what the balancer does.

        It has the `nodes`, the `groups` with their sizes and loads, the running and recent `moves`, the `obstacles`,
        and the balancer's `settings`.
        """
        return (await self._call(messages.PlacementRequest, messages.PlacementResponse, timeout)).view

    async def split_shard(self, shard: str, timeout: float | None = None) -> PlacementView:
        """Orders a split of `shard`, such as `"s1"`, and returns the `PlacementView` once the order is recorded.

        The split runs in the background, and a shard that has split already is no error. The call needs the operators'
        credential. Raises `NotFound` for an unknown shard, or `BadRequest` with the reason why the shard cannot split
        now.
        """
        return await self._order_balancer(SplitShard(shard), timeout)

    async def move_replica(self, group: str, source: int, target: int, timeout: float | None = None) -> PlacementView:
        """Orders the replica of `group` on the node `source` to move to the node `target`.

        Returns the `PlacementView` once the order is recorded; the move runs in the background. Unless the balancer is
        paused, it evens out an imbalance that the move causes.

        The call needs the operators' credential. Raises `NotFound`, or `BadRequest` with the reason for a refusal.
        """
        return await self._order_balancer(MoveReplica(group, source, target), timeout)

    async def cancel_move(self, group: str, timeout: float | None = None) -> PlacementView:
        """Cancels the running move or split of `group`, and returns the `PlacementView` once it has ended.

        The balancer then leaves the group alone for five minutes, except for repairs. The call needs the operators'
        credential. Raises `BadRequest` if it is too late, and `NotFound` if the group has had no move lately.
        """
        return await self._order_balancer(CancelGroupMove(group), timeout)

    async def configure_balancer(self, /, timeout: float | None = None, **changes: int) -> PlacementView:
        """Changes settings of the balancer, and returns the `PlacementView` once the change is recorded.

        The keywords are fields of `BalancerSettings`, as in `is_paused=True` or `replicas=5`. The call needs the
        operators' credential. Raises `BadRequest` for an unknown setting or an invalid value.
        """
        if not all(type(value) in (int, bool) and 0 <= value < 1 << 63 for value in changes.values()):
            raise BadRequest(f"the balancer's settings are whole numbers from 0 on, unlike {changes}; nothing happened")
        return await self._order_balancer(ChangeSettings(changes), timeout)

    async def _order_balancer(self, order: BalancerOrder, timeout: float | None) -> PlacementView:
        response = await self._send_order(
            lambda n, ms: messages.BalancerOrderRequest(n, order, ms), messages.PlacementResponse, timeout
        )
        return response.view

    async def _change_nodes(
        self, action: str, node: int, successor: int, fewer_replicas: bool, timeout: float | None
    ) -> requests.NodeRemovals:
        def make_request(request_id: int, ms: int) -> messages.ChangeNodesRequest:
            return messages.ChangeNodesRequest(request_id, action, node, successor, fewer_replicas, ms)

        return (await self._send_order(make_request, messages.ChangeNodesResponse, timeout)).nodes

    async def _tables(self, name: str, after: str, page_size: int, timeout: float | None) -> list[requests.TableInfo]:
        """Fetches one page of the tables after `after`, or only the table `name` unless that is ""."""

        def make_request(request_id: int, ms: int) -> messages.TablesRequest:
            return messages.TablesRequest(request_id, name, after, page_size, ms, self._channel.database)

        return (await self._call(make_request, messages.TablesResponse, timeout)).tables

    async def _workload(self, make_request: RequestFactory, timeout: float | None) -> Workload:
        return (await self._call(make_request, messages.WorkloadResponse, timeout)).workload

    async def _send_order(
        self, make_request: RequestFactory, response: type[Response], timeout: float | None
    ) -> Response:
        """Works like `_call` for a request with an effect. Raises OutcomeUnknown if it may have had that effect."""
        return await send_order(self._channel, make_request, response, self._seconds(timeout))

    async def _call(self, make_request: RequestFactory, response: type[Response], timeout: float | None) -> Response:
        """Sends a request that is safe to repeat, and returns the answer of the type `response`.

        `make_request` gets the request's id and the milliseconds that are left. The lambdas above call them `n` and
        `ms`.
        """
        return await call_any_node(self._channel, make_request, response, self._seconds(timeout))

    def _request(
        self,
        statements: list[requests.Statement],
        timeout: float | None,
        key: str | UUID = "",
        as_of: AsOf = "",
        staleness_ms: int = 0,
        session_token: int | str = 0,
    ) -> requests.Request:
        """Checks the caller's arguments, and builds a one-shot request from them."""
        key = arguments.key(key)
        timeout_ms = round(self._seconds(timeout) * 1000)
        return requests.Request(
            statements, timeout_ms, None, key, arguments.as_of_text(as_of), staleness_ms, arguments.token(session_token)
        )

    def _seconds(self, timeout: float | None) -> float:
        """Returns `timeout`, or the client's default for None. Raises BadRequest unless it is positive and finite."""
        if timeout is None:
            return self._timeout
        if not 0 < timeout < math.inf:
            raise BadRequest(f"a timeout is a number of seconds above 0, not {timeout}; nothing was asked")
        return timeout


def _only_result(reply: requests.Reply) -> requests.Result:
    """Returns the result of a request's single statement. Raises ResultsLost if the reply lacks it."""
    if reply.results_lost:
        raise ResultsLost("the transaction is committed, but its answer was lost", transaction=reply.id)
    return reply.results[0]
