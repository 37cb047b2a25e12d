"""Defines every call of the client once, as a coroutine (docs/reference/client.md).

`AsyncCluster` inherits them, and `Cluster` wraps each as a blocking method. Every call returns within its timeout or
raises a StoreError, whose `info.outcome` says whether it happened. The work is done in `submission` (one-shot
requests), `transaction` (interactive transactions), `rpc` and `pool`. `loading`, `feeds` and `locks` add more calls.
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
from txstore.client.rpc import RequestFactory, call_any_node, look_up_status
from txstore.client.statements import Params, Rows, StatementTuples, build_statements, statement
from txstore.client.submission import Submission
from txstore.client.transaction import AsyncTransaction, run_with_retries
from txstore.errors import BadRequest, NotFound, ResultsLost, Unavailable
from txstore.protocol import ids, messages, requests
from txstore.protocol.credentials import load_credential
from txstore.protocol.lock_table import Fence, conditions_of
from txstore.protocol.placement import BalancerOrder, ChangeSettings, MoveReplica, PlacementView, SplitShard
from txstore.protocol.roles import AccessSummary, RolesVersion
from txstore.protocol.samples import Sample
from txstore.protocol.versions import VersionScan, VersionsPage
from txstore.protocol.workload import TxnSearch, Workload, is_transaction

TABLES_PER_PAGE = 500

T = TypeVar("T")


class BaseCluster(BulkMixin, FeedMixin, LockMixin):
    """Talks to one cluster. `timeout` is the default for each call, in seconds."""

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
        """Returns a client for the nodes at `"host:port,host:port"`, without connecting yet. Raises ValueError for a
        malformed address, an unusable credential, or a limit that is not positive.

        `secret` is a credential, whose certificate decides what the client may do. Pass the contents of its file,
        or its path, which is reread when the file changes. `timeout` is the default for each call. A call waits if
        all `max_connections` connections to each node are busy. An idle connection is kept for `idle_timeout`, and a
        node that does not answer within `connect_timeout` is skipped. All times are in seconds. `local_node` has one
        or more of the addresses, which get all calls while they answer. Without `discover`, the client uses only the
        given addresses, and not those that it learns from the nodes.
        """
        credential = load_credential(secret)
        nodes = [arguments.address(part.strip()) for part in addresses.split(",")]
        limits = PoolLimits(max_connections, idle_timeout, connect_timeout)
        local = [nodes.index(arguments.address(part.strip())) for part in local_node.split(",") if part]
        return cls(ConnectionPool(nodes, credential, env or cls._env(), limits, local, discover), timeout)

    def on_behalf_of(self, user: int) -> Self:
        """Returns a client whose transactions belong to `user`. It is cheap to create, shares this client's
        connections, and closes with it. The program numbers its users from 1 to 16,777,215, and 0 is the program
        itself. Other numbers raise BadRequest."""
        return type(self)(self._pool, self._timeout, user, self._channel.database, self._channel.session)

    def for_session(self, number: int) -> Self:
        """Returns a client that stays at one gateway, however many other calls run there. Consecutive numbers, from 1,
        get different gateways. It shares the connections, like `on_behalf_of`."""
        return type(self)(self._pool, self._timeout, self._channel.user, self._channel.database, number)

    @property
    def database(self) -> str:
        return self._channel.database

    def in_database(self, name: str) -> Self:
        """Returns a client whose statements, tables and feeds are those of this database. It shares the connections,
        like `on_behalf_of`. Its calls raise BadRequest (3D000) if there is no such database."""
        return type(self)(self._pool, self._timeout, self._channel.user, name, self._channel.session)

    async def close(self) -> None:
        """Closes the idle connections. Later calls raise Unavailable."""
        self._pool.close()

    async def submit(self, request: requests.Request, in_order: bool = False, fence: Fence = "") -> requests.Reply:
        """Runs a one-shot request within its `timeout_ms`. Raises OutcomeUnknown only if its status stays unknown. With
        `in_order`, it goes to the first address that answers, instead of the best gateway. With a `fence`, which is a
        lock or the id of its lease, it raises LockLost unless that lock is held."""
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
        fence: Fence = "",
    ) -> requests.Result:
        """Runs one statement as a transaction. Raises ResultsLost if it committed but the reply was lost. With an
        `idempotency_key` it happens at most once, and every repeat returns the same result."""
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
        fence: Fence = "",
    ) -> requests.Reply:
        """Runs several statements as one transaction, in one round trip. `expect_rows` is the default for each. With an
        `idempotency_key` they happen at most once, and the reply's `repeated` says that an earlier call ran them. See
        `query` for `session_token`, and for `as_of` and `max_staleness`, which allow only SELECTs."""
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
        """Runs a SELECT on a snapshot and returns its rows.

        `as_of` reads the past: pass a timestamp from a reply, an aware datetime, or an age ("-5s" or a timedelta).
        Raises SnapshotTooOld if that history is gone. `max_staleness` (seconds or a timedelta) accepts data of that
        age, so that nearby replicas can answer. With the `session_token` of an earlier reply or `Rows`, the query sees
        everything that the earlier request read or wrote.
        """
        steps = [statement(sql, params)]
        staleness_ms = arguments.staleness_ms(max_staleness)
        request = self._request(steps, timeout, as_of=as_of, staleness_ms=staleness_ms, session_token=session_token)
        request.read_only = True
        reply = await self.submit(request)
        return Rows(_only_result(reply), reply.session_token)

    def transaction(self, timeout: float | None = None, priority: str = "", fence: Fence = "") -> AsyncTransaction:
        """Returns an interactive transaction, which `with` begins and commits. `timeout` applies to each call in it. To
        keep the priority of an aborted transaction, pass its error's `info.detail["age"]` as `priority`."""
        seconds = self._seconds(timeout)
        return AsyncTransaction(self._channel, lambda: seconds, priority, fence=fence)

    def attach(self, id: str, timeout: float | None = None, fence: Fence = "") -> AsyncTransaction:
        """Attaches to an open transaction, which another client may have begun. Raises NotFound for an invalid id. Its
        requests are not numbered, so a statement whose reply is lost raises Unavailable and may have run."""
        seconds = self._seconds(timeout)
        txn_id = arguments.checked_id(id, allows_key=False)
        return AsyncTransaction(self._channel, lambda: seconds, id=txn_id, fence=fence)

    async def run(
        self,
        function: Callable[..., Awaitable[T]],
        *args: Any,
        timeout: float | None = None,
        fence: Fence = "",
        **kwargs: Any,
    ) -> T:
        """Calls `function(txn, *args, **kwargs)` in an interactive transaction, commits, and returns its result. If the
        transaction loses a conflict or its node, the function runs again in a new one of the same priority, until the
        timeout. So it should have no other side effects."""
        return await run_with_retries(
            self._channel, self._seconds(timeout), lambda txn: function(txn, *args, **kwargs), fence
        )

    async def txn_status(self, id: str, timeout: float | None = None, since: int | datetime = 0) -> requests.TxnStatus:
        """Returns the status of a transaction, by id or key. Raises NotFound for an id that is not from this cluster,
        or an unknown key. For a key, pass as `since` a time or cluster timestamp from before its first use: the state
        is then *expired* if its record may have been deleted."""
        id = arguments.checked_id(id)
        seconds = self._seconds(timeout)
        return await look_up_status(self._channel, id, fence=False, seconds=seconds, since=arguments.timestamp(since))

    async def fence(self, id: str, timeout: float | None = None, since: int | datetime = 0) -> requests.TxnStatus:
        """Works like `txn_status`, and guarantees that a transaction that has not committed yet never will. For a key,
        this holds as long as its record is kept. An expired key is not fenced."""
        id = arguments.checked_id(id)
        seconds = self._seconds(timeout)
        return await look_up_status(self._channel, id, fence=True, seconds=seconds, since=arguments.timestamp(since))

    async def status(self, wide: bool = True, timeout: float | None = None) -> dict[str, Any]:
        """Returns the nodes, groups, leaders and lag. With `wide`, the contacted node also asks all others."""
        response = await self._call(lambda n, ms: messages.StatusRequest(n, wide), messages.StatusResponse, timeout)
        return response.status

    async def metrics(self, timeout: float | None = None) -> list[Sample]:
        """Returns the samples of all nodes that answer, each with the label `node` (docs/reference/metrics.md)."""
        return (await self._call(lambda n, ms: messages.MetricsRequest(n), messages.MetricsResponse, timeout)).samples

    async def running(self, timeout: float | None = None) -> Workload:
        """Returns the oldest requests and open transactions of each node in `running`, and their `locks`."""
        return await self._workload(lambda n, ms: messages.ActivityRequest(n), timeout)

    async def cancel(self, id: str, timeout: float | None = None) -> bool:
        """Ends the transaction or read that `running` lists under `id`. Returns False if that came too late: the
        transaction has committed, or the read is over. Only its user and operators may end it."""
        try:
            found = await self._workload(lambda n, ms: messages.CancelRequest(n, id), timeout)
        except Unavailable:
            if not is_transaction(id):
                raise
            found = Workload()  # the fence decides, or says that the outcome is unknown
        newest = found.running[0].id if found.running else id  # it may have been listed before its first attempt
        if is_transaction(newest):
            return (await self.fence(newest, timeout)).state == requests.ABORTED
        if found.unreachable and not found.running:
            raise Unavailable(f"n{found.unreachable[0]} did not answer, so the read may still run there; ask again")
        return bool(found.running)

    async def statistics(self, after: Mapping[int, int] | None = None, timeout: float | None = None) -> Workload:
        """Returns recent statistics in `periods`. `after` maps nodes to the last period that the caller has."""
        return await self._workload(lambda n, ms: messages.StatisticsRequest(n, dict(after or {})), timeout)

    async def table_sizes(self, timeout: float | None = None) -> Workload:
        """Returns the last measured `sizes`, and starts a new measurement if one is due. The first call finds none."""
        return await self._workload(lambda n, ms: messages.TableSizesRequest(n), timeout)

    async def transactions(
        self,
        filter: str = requests.NEWEST,
        limit: int = 50,
        after: str = "",
        timeout: float | None = None,
        search: TxnSearch | None = None,
    ) -> requests.TxnSummaryPage:
        """Returns a page of the `newest`, `slow`, `aborted` or `in_doubt` transactions that the nodes remember.
        `after` is the `next` of the previous page. Raises BadRequest for a wrong filter, limit, cursor or search."""

        def make_request(request_id: int, ms: int) -> messages.TransactionsRequest:
            if search is None or search == TxnSearch():
                return messages.TransactionsRequest(request_id, filter, limit, after)
            return messages.TransactionSearchRequest(request_id, filter, limit, after, search=search)

        return (await self._call(make_request, messages.TransactionsResponse, timeout)).page

    async def trace(self, id: str, timeout: float | None = None) -> requests.Trace:
        """Returns the remembered steps and the status of a transaction, by id or key. Raises NotFound for an id that is
        not from this cluster, or a key under which nothing was committed."""
        txn_id = arguments.checked_id(id)
        if ids.is_key(txn_id):
            txn_id = (await self.txn_status(txn_id, timeout)).transaction
            if not txn_id:
                raise NotFound("nothing was committed under this key", transaction=id)
        return (await self._call(lambda n, ms: messages.TraceRequest(n, txn_id), messages.TraceResponse, timeout)).trace

    async def commits(
        self, commit_group: str, first_ts: int, last_ts: int, after: str = "", timeout: float | None = None
    ) -> requests.CommitsPage:
        """Returns a page of the transactions that the group `commit_group` committed from `first_ts` to `last_ts`.
        `after` is the `next` of the previous page. Raises NotFound for an unknown group, BadRequest for a wrong
        range."""
        response = await self._call(
            lambda n, ms: messages.CommitsRequest(n, commit_group, first_ts, last_ts, after),
            messages.CommitsResponse,
            timeout,
        )
        return response.page

    async def annotate(
        self, annotations: Iterable[tuple[str, int, str, str, str]], timeout: float | None = None
    ) -> None:
        """Adds steps that this program took elsewhere, such as in its own databases, to the traces of transactions. An
        annotation is (id, microseconds since 1970, step, group, detail): `(reply.id, at_us, "prepared", "billing",
        "")`. A call takes at most 500 of them. If it raises an error, the nodes keep none of them."""
        try:
            checked = msgspec.convert(list(annotations), list[requests.TraceAnnotation])
        except msgspec.ValidationError as error:
            raise BadRequest(f"a note is (id, at_us, step, group, detail): {error}; none was kept") from error
        await self._call(lambda n, ms: messages.AnnotateRequest(n, checked), messages.AnnotateResponse, timeout)

    async def databases(self, name: str = "", timeout: float | None = None) -> list[requests.DatabaseInfo]:
        """Returns all databases in the order of their names, or only the one with this `name`, if it exists."""
        response = await self._call(
            lambda n, ms: messages.DatabasesRequest(n, name, ms), messages.DatabasesResponse, timeout
        )
        return response.databases

    async def tables(
        self, after: str = "", limit: int | None = None, timeout: float | None = None
    ) -> list[requests.TableInfo]:
        """Returns up to `limit` tables whose names come after `after`, in bytewise order."""
        found: list[requests.TableInfo] = []
        while limit is None or len(found) < limit:
            page_size = TABLES_PER_PAGE if limit is None else min(TABLES_PER_PAGE, limit - len(found))
            page = await self._tables("", found[-1].name if found else after, page_size, timeout)
            found += page
            if len(page) < page_size:
                break
        return found

    async def table(self, name: str, timeout: float | None = None) -> requests.TableInfo:
        """Returns a table by its name in the catalog (`accounts`, without quotes). Raises NotFound."""
        found = await self._tables(name, after="", page_size=1, timeout=timeout) if name else []
        if not found:
            raise NotFound(f'relation "{name}" does not exist', sqlstate="42P01")
        return found[0]

    async def definitions(self, timeout: float | None = None) -> list[requests.SchemaObject]:
        """Returns the objects of all databases, by their ids. A schema change between two pages may show in part."""
        found: list[requests.SchemaObject] = []

        def make_request(request_id: int, ms: int) -> messages.DefinitionsRequest:
            return messages.DefinitionsRequest(request_id, found[-1].id if found else 0, ms)

        while page := (await self._call(make_request, messages.DefinitionsResponse, timeout)).definitions:
            found.extend(page)
        return found

    async def access_summary(self, roles: list[int], timeout: float | None = None) -> AccessSummary:
        """Tells the cluster's own programs what the roles with these ids own or were granted."""
        response = await self._call(
            lambda n, ms: messages.AccessRequest(n, roles, ms), messages.AccessResponse, timeout
        )
        return response.summary

    async def roles_version(self, timeout: float | None = None) -> RolesVersion:
        """Tells the cluster's own programs which list of roles the nodes have."""
        response = await self._call(messages.RolesRequest, messages.RolesResponse, timeout)
        return response.roles

    async def versions(self, scan: VersionScan, timeout: float | None = None) -> VersionsPage:
        """Returns a page of what backups consist of. Raises SnapshotTooOld, or Forbidden for any user but 0."""
        response = await self._call(
            lambda n, ms: messages.VersionsRequest(n, scan, ms), messages.VersionsResponse, timeout
        )
        return response.page

    async def shards(self, timeout: float | None = None) -> list[requests.ShardInfo]:
        """Returns every shard with its slots and nodes, `s0` first."""
        return (await self._call(lambda n, ms: messages.ShardsRequest(n), messages.ShardsResponse, timeout)).shards

    async def transfer_leader(self, group: str, node: int, timeout: float | None = None) -> requests.Leadership:
        """Makes the node the group's leader, and returns once it leads. Raises NotFound if the group does not exist or
        has no replica there, and Unavailable while the node is down or far behind. The group's preferred leader takes
        over again the next time that it returns from an outage."""

        def make_request(request_id: int, ms: int) -> messages.TransferLeaderRequest:
            return messages.TransferLeaderRequest(request_id, group, node, ms)

        return (await self._call(make_request, messages.TransferLeaderResponse, timeout)).leadership

    async def add_node(self, node: int, timeout: float | None = None) -> requests.NodeRemovals:
        """Admits a node, and returns once that is recorded. Raises NotFound if the node has not asked to join."""
        return await self._change_nodes("add", node, successor=0, fewer_replicas=False, timeout=timeout)

    async def remove_node(
        self, node: int, fewer_replicas: bool = False, timeout: float | None = None
    ) -> requests.NodeRemovals:
        """Removes a node, and returns once that is recorded; its replicas then move in the background. Raises
        BadRequest if too few nodes would remain for all replicas, unless `fewer_replicas` is set."""
        return await self._change_nodes("remove", node, successor=0, fewer_replicas=fewer_replicas, timeout=timeout)

    async def replace_node(self, node: int, successor: int, timeout: float | None = None) -> requests.NodeRemovals:
        """Replaces a live or dead node with `successor`, which must have been added. Returns once that is recorded; the
        replicas then move in the background."""
        return await self._change_nodes("replace", node, successor, fewer_replicas=False, timeout=timeout)

    async def placement(self, timeout: float | None = None) -> PlacementView:
        """Returns the nodes, the groups with their sizes and loads, and the balancer's moves and settings."""
        return (await self._call(messages.PlacementRequest, messages.PlacementResponse, timeout)).view

    async def split_shard(self, shard: str, timeout: float | None = None) -> PlacementView:
        """Orders a split, and returns once that is recorded. A shard that has split already is no error. Raises
        NotFound, or BadRequest with the reason why the shard cannot split now."""
        return await self._order(SplitShard(shard), timeout)

    async def move_replica(self, group: str, source: int, target: int, timeout: float | None = None) -> PlacementView:
        """Orders a replica from the node `source` to `target`, and returns once that is recorded. Raises NotFound, or
        BadRequest with the reason. Unless the balancer is paused, it evens out an imbalance that this causes."""
        return await self._order(MoveReplica(group, source, target), timeout)

    async def configure_balancer(self, /, timeout: float | None = None, **changes: int) -> PlacementView:
        """Changes fields of BalancerSettings, as in `is_paused=True` or `replicas=5`. Raises BadRequest."""
        if not all(type(value) in (int, bool) and 0 <= value < 1 << 63 for value in changes.values()):
            raise BadRequest(f"the balancer's settings are whole numbers from 0 on, unlike {changes}; nothing happened")
        return await self._order(ChangeSettings(changes), timeout)

    async def _order(self, order: BalancerOrder, timeout: float | None) -> PlacementView:
        response = await self._call(
            lambda n, ms: messages.BalancerOrderRequest(n, order, ms), messages.PlacementResponse, timeout
        )
        return response.view

    async def _change_nodes(
        self, action: str, node: int, successor: int, fewer_replicas: bool, timeout: float | None
    ) -> requests.NodeRemovals:
        def make_request(request_id: int, ms: int) -> messages.ChangeNodesRequest:
            return messages.ChangeNodesRequest(request_id, action, node, successor, fewer_replicas, ms)

        return (await self._call(make_request, messages.ChangeNodesResponse, timeout)).nodes

    async def _tables(self, name: str, after: str, page_size: int, timeout: float | None) -> list[requests.TableInfo]:
        def make_request(request_id: int, ms: int) -> messages.TablesRequest:
            return messages.TablesRequest(request_id, name, after, page_size, ms, self._channel.database)

        return (await self._call(make_request, messages.TablesResponse, timeout)).tables

    async def _workload(self, make_request: RequestFactory, timeout: float | None) -> Workload:
        return (await self._call(make_request, messages.WorkloadResponse, timeout)).workload

    async def _call(self, make_request: RequestFactory, response: type[Response], timeout: float | None) -> Response:
        """Sends a request that is safe to repeat."""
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
        key = arguments.key(key)
        timeout_ms = round(self._seconds(timeout) * 1000)
        return requests.Request(
            statements, timeout_ms, None, key, arguments.as_of_text(as_of), staleness_ms, arguments.token(session_token)
        )

    def _seconds(self, timeout: float | None) -> float:
        if timeout is None:
            return self._timeout
        if not 0 < timeout < math.inf:
            raise BadRequest(f"a timeout is a number of seconds above 0, not {timeout}; nothing was asked")
        return timeout


def _only_result(reply: requests.Reply) -> requests.Result:
    if reply.results_lost:
        raise ResultsLost("the transaction is committed, but its answer was lost", transaction=reply.id)
    return reply.results[0]
