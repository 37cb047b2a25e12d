"""Answers a request for the next page of a table's changes (docs/architecture/features.md#change-feeds).

    find the position ── wait until a shard has a change ── read all shards at one snapshot ── merge

A *position* says how far the client has read. A page merges one or more *streams*, each of which is one read of all
shards. There are several if the table was replaced by a copy or a TRUNCATE, or if its deletes are read separately.

It also passes on the requests of backups, each of which reads one shard (docs/architecture/features.md#backups).

*Invariant*: the gateway keeps nothing between two pages, so any node can continue a feed.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import msgspec

from nodes.core.replicated_log import TICK_MS
from nodes.gateway.dispatch import as_of
from nodes.gateway.dispatch.as_of import AsOf
from nodes.gateway.execution.services import Services
from nodes.gateway.execution.statements import decoded
from nodes.gateway.failures.errors import StalePlan
from nodes.gateway.tasks import Canceller, Future, Task, deadline_after
from nodes.sql import feed
from nodes.sql.databases import require_database
from nodes.sql.feed import FeedPhase, FeedPosition, MergeChanges, StreamChanges
from nodes.sql.fragments import FeedPart, Fragment
from nodes.sql.locks import Lock, LockMode
from nodes.sql.prepare import check_reserved_table
from nodes.sql.schema import CATALOG_TABLE, EntryKind, TableDef
from txstore.errors import BadRequest, Forbidden, NotFound, TooManyRequests, Unavailable
from txstore.protocol.feed import MAX_PAGE_CHANGES, Changes
from txstore.protocol.messages import ChangesRequest, VersionsRequest
from txstore.protocol.requests import Statement
from txstore.protocol.versions import CATALOG_SHARD, VersionsPage
from txstore.protocol.workload import PRIVATE_TABLES, SYSTEM_PREFIX

# This many requests may be open at once. A program with the cluster secret has no limit, and is not counted.
MAX_OPEN_PER_USER = 64
MAX_OPEN = 1_024
MAX_STREAMS = 12  # a page reads about this many streams at most, because each takes a round


class FeedServer:
    """Serves the requests of change feeds and of backups at one gateway."""

    def __init__(self, gateway: Services) -> None:
        self._gateway = gateway
        self._catalog = gateway.catalog
        self._open: Counter[int] = Counter()  # the number of open requests, by user

    def handle(self, request: ChangesRequest | VersionsRequest, callback: Callable[[Any], None]) -> Canceller:
        """Calls `callback` once, with a page or a StoreError. Returns the function to call if the client goes away."""

        def on_done(outcome: Any) -> None:
            self._open[request.user] -= 1
            callback(outcome)

        self._open[request.user] += 1
        task = Task(self._page(request) if isinstance(request, ChangesRequest) else self._versions(request), on_done)
        return lambda: task.cancel(Unavailable("the client has gone"))

    async def _versions(self, request: VersionsRequest) -> Any:
        """Returns a backup's next VersionsPage of one shard, as a struct or already encoded.

        The page has the row versions that were committed after `scan.after` (0: a full backup), up to `scan.until` (0:
        now). For a shard that has split, it only names the successors.
        """
        gateway = self._gateway
        scan = request.scan
        if request.user:
            raise Forbidden("only the cluster's own programs may make backups; nothing happened")
        if not all(0 <= number <= as_of.MAX_TIMESTAMP for number in (scan.after, scan.until, *scan.tables)):
            raise BadRequest("a timestamp or the id of a table is out of range")
        deadline = deadline_after(gateway.host.now, request.timeout_ms)
        shard = 0 if scan.shard == CATALOG_SHARD else await gateway.reads.find_shard(scan.shard, deadline)
        ts = await self._timestamp(AsOf(ts=scan.until), deadline)
        if scan.after >= ts:
            return VersionsPage(ts)
        gateway.snapshots.refuse_cancelled(request.user, ts)
        while shard not in gateway.host.shards.retired:
            with suppress(StalePlan):  # the fragment names no table version, so only a split can cause this
                return await self._read_versions(request, ts, deadline)
        return VersionsPage(ts, successors=[f"s{child}" for child in gateway.host.shards.live_within(shard)])

    async def _read_versions(self, request: VersionsRequest, ts: int, deadline: int) -> msgspec.Raw:
        """Reads one page of row versions from the shard, and returns it encoded.

        A snapshot read takes no locks, but waits for the commits in flight that conflict with those which its fragment
        names. So this fragment names whole tables.
        """
        gateway = self._gateway
        scan = request.scan
        locks = [Lock(id, b"", LockMode.S) for id in ([CATALOG_TABLE] if scan.shard == CATALOG_SHARD else scan.tables)]
        parts = {scan.shard: [Fragment(0, "", [], [], locks, writes=False, versions=scan)]}
        _, rows = await gateway.reads.read(parts, deadline, AsOf(ts=ts, is_recent=True), None, request.user)
        answer = decoded(rows[scan.shard])[0]
        page = answer.rows[0][0]  # the shard sends the whole page as one value
        if scan.after:  # an incremental backup needs the history since that timestamp
            gateway.snapshots.hold(scan.after)
        else:
            gateway.snapshots.on_read(request.user, ts, Statement("-- a full backup"), answer.scanned, len(page))
        return msgspec.Raw(page)

    async def _page(self, request: ChangesRequest) -> Any:
        """Returns a feed's next page of Changes, encoded or not.

        Without `until`, it first waits up to `wait_ms` for a change.
        """
        host = self._gateway.host
        self._admit(request)
        deadline = deadline_after(host.now, request.timeout_ms)
        waits_until = min(deadline, host.now + request.wait_ms // TICK_MS)
        # `request.after` is either the position from an earlier page, or a time in the form of `as_of`.
        cursor = feed.read_position(request.after)
        table = await self._readable_table(request, cursor, deadline)
        start = AsOf(ts=cursor.ts) if cursor else as_of.parse(request.after) or AsOf()
        after = await self._timestamp(start, deadline)
        position = cursor or FeedPosition(after, table.id)
        until = None
        if (end := as_of.parse(request.until)) is not None:
            until = await self._timestamp(end, deadline)
            if until <= after:
                table = await self._check_privileges(request, position, deadline)
                return Changes(feed.columns_of(table), [], after, position.text)
        elif waits_until > host.now:
            table = await self._table(request, position, deadline)
            # It waits only if the table has not been replaced since the position, because the shards watch one table.
            if len(self._catalog.lineage.since(table, position)) == 1:
                changed: Future[None] = Future()
                changed.cancellers.append(self._gateway.rpc.watch(table.id, after, waits_until, changed.resolve))
                await changed
        return await self._next_changes(request, position, until, deadline)

    async def _next_changes(
        self, request: ChangesRequest, position: FeedPosition, until: int | None, deadline: int
    ) -> Any:
        """Reads the page after `position`.

        For half of the time that is left, it skips empty pages, such as the one at the end of a replaced table.
        """
        host = self._gateway.host
        skips_until = (host.now + deadline) // 2
        while True:
            try:
                page = await self._read(request, position, until, deadline)
                if host.now >= skips_until or (following := feed.after_empty(page)) is None:
                    return page
                position = following
                continue
            except StalePlan as stale:
                version = stale.version
            await self._gateway.statements.catch_up(version, deadline)

    def _admit(self, request: ChangesRequest) -> None:
        """Raises a StoreError if the table is reserved, the limit is invalid, or too many requests are open."""
        if request.table.startswith(SYSTEM_PREFIX) or request.table in PRIVATE_TABLES:
            check_reserved_table(request.table, request.user)
        if not 1 <= request.limit <= MAX_PAGE_CHANGES:
            raise BadRequest(f"a page has 1 to {MAX_PAGE_CHANGES} changes, not {request.limit}")
        # Both counts already include this request.
        of_users = self._open.total() - self._open[0]
        if request.user and (self._open[request.user] > MAX_OPEN_PER_USER or of_users > MAX_OPEN):
            message = f"n{self._gateway.host.node} has too many open requests for changes"
            raise TooManyRequests(f"{message}; a user may have {MAX_OPEN_PER_USER}. Ask again later")

    async def _readable_table(self, request: ChangesRequest, position: FeedPosition | None, deadline: int) -> TableDef:
        """Returns the table, or refuses the request before it waits.

        It may miss a recent REVOKE, so each answer still needs `_check_privileges`.
        """
        table = await self._table(request, position, deadline)
        with suppress(BadRequest):  # a newer catalog may have the grant
            self._gateway.statements.authorizer.check_feed(table, request)
            return table
        return await self._check_privileges(request, position, deadline)

    async def _check_privileges(
        self, request: ChangesRequest, position: FeedPosition | None, deadline: int
    ) -> TableDef:
        """Returns the table, or raises BadRequest if the user may not read it.

        Unless the role may read all tables, it first waits for the newest catalog, so that it misses no REVOKE.
        """
        statements = self._gateway.statements
        if not statements.authorizer.reads_all(request.user, request.role_id):
            await statements.refresh_catalog(deadline)
        table = await self._table(request, position, deadline)
        statements.authorizer.check_feed(table, request)
        return table

    async def _table(self, request: ChangesRequest, position: FeedPosition | None, deadline: int) -> TableDef:
        """Returns the table from a catalog that is at least as new as the position. Raises NotFound."""
        name = request.table
        table = self._catalog.table_in(request.database, request.table)
        if table is None or position is None or table.id != position.table:
            await self._gateway.statements.refresh_catalog(deadline)
            require_database(self._catalog.table, request.database)
            table = self._catalog.table_in(request.database, name)
        if table is None or table.kind != EntryKind.TABLE or table.job_id or table.id == CATALOG_TABLE:
            raise NotFound(f'table "{name[:200]}" does not exist', sqlstate="42P01")
        return table

    async def _timestamp(self, time: AsOf, deadline: int) -> int:
        """Returns the timestamp once the oracle has reached it. Raises BadRequest if it is far in the future."""
        newest = await self._gateway.statements.wait_for(time, deadline)
        if time.ts > newest:
            message = f"{time.ts} lies in the future, because the newest timestamp is {newest}"
            raise BadRequest(f"{message}: it is not a position of this cluster", sqlstate="22023")
        return time.at(newest)

    async def _read(self, request: ChangesRequest, position: FeedPosition, until: int | None, deadline: int) -> Any:
        """Reads and merges one page. It takes streams until the page may be full, or the next one has other columns."""
        gateway = self._gateway
        shards = self._gateway.host.shards.names
        ts = until or await self._timestamp(AsOf(), deadline)
        table = await self._check_privileges(request, position, deadline)
        streams = self._catalog.lineage.streams(table, position, ts)
        lifetimes = self._catalog.lineage.since(table, position)
        unreadable, privileges_ts = gateway.statements.authorizer.feed_history(lifetimes, request, position.ts)
        # A position within a commit has a key, so a forged one could search for the keys of that commit.
        feed.refuse_unreadable(unreadable, position.ts, position.ts + bool(position.phase))
        columns = streams[0].columns if streams else feed.columns_of(table)
        merge = MergeChanges(
            table.id, columns, [], ts, request.limit, unreadable=unreadable, privileges_ts=privileges_ts
        )
        for count, stream in enumerate(streams):
            is_full = count >= MAX_STREAMS or merge.size >= feed.PAGE_BYTES
            # The page cannot end before a stream of UPSERTS, because the merge joins them with the DELETES before.
            if stream.part != FeedPart.UPSERTS and (is_full or stream.columns != merge.columns):
                merge.unread = FeedPosition(stream.after, stream.table.id, FeedPhase.FIRST)
                break
            fragment = feed.fragment_for(stream, position, request.limit, feed.PAGE_BYTES // len(shards))
            parts = {shard: [fragment] for shard in shards}
            snapshot = AsOf(ts=stream.ts, is_recent=until is None)
            _, rows = await gateway.reads.read(parts, deadline, snapshot, None, request.user)
            merge.responses.append(StreamChanges(stream.table.id, stream.phase, stream.identity, list(rows.values())))
        return await gateway.statements.compute(merge, request.user, deadline)
