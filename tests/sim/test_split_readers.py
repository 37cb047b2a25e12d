"""Feeds, backups and reads of one shard go on across splits, also through a gateway that has not heard of them."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any
from unittest.mock import patch

import msgspec
import pytest
from msgspec import Raw

from monitoring.server.backups import dump, transactions
from nodes.core.txn.participant.watches import Watches
from nodes.gateway.dispatch.reads import ReadRouter
from nodes.messages import NodeCommitsRequest
from nodes.reports import commits, listing
from nodes.sql import feed
from nodes.storage.sqlite import versions
from tests.sim.env.timeline import SECOND
from tests.sim.lockstep import Client, lockstep
from tests.sim.splitting import ROWS, TABLE, forget_splits, ids_on
from txstore.errors import NotFound, StoreError
from txstore.protocol import ids
from txstore.protocol.feed import Changes
from txstore.protocol.messages import ChangesRequest, VersionsRequest
from txstore.protocol.requests import END_OF_SHARD, PageRequest, Request, Statement
from txstore.protocol.versions import VersionScan, VersionsPage

pytestmark = pytest.mark.slow

TIMEOUT_MS = 30_000


class Reader(Client):
    """Has the calls of a real client that these readers use. If it `forgets`, each begins with the initial map."""

    forgets = False

    def _ask(self, call: Any, kind: Any = None) -> Any:
        known = self.driver.shards
        if self.forgets:
            forget_splits(self)
        self.call(lambda done: call(lambda it: done(msgspec.msgpack.decode(it, type=kind) if type(it) is Raw else it)))
        if self.forgets:
            del self.driver.placement.on_retired
            self.driver.shards = known
        if isinstance(self.response, StoreError):
            raise self.response
        return self.response

    def changes(self, after: str, limit: int = 100, wait_ms: int = 0) -> Any:
        request = ChangesRequest(0, "t", after, "", limit, wait_ms, TIMEOUT_MS)
        return self._ask(partial(self.driver.gateway.feeds.handle, request), Changes)

    def versions(self, scan: VersionScan, timeout: float) -> Any:
        return self._ask(partial(self.driver.gateway.feeds.handle, VersionsRequest(0, scan, TIMEOUT_MS)), VersionsPage)

    def page(self, shard: str, after: bytes = b"", rows: int = 3) -> Any:
        request = Request(
            [Statement("SELECT id FROM t", page=PageRequest(rows, after, shard))], TIMEOUT_MS, read_only=True
        )
        return self._ask(partial(self.driver.gateway.submit, request, 0, False, b"", lambda id: None)).results[0]

    def shards(self, timeout: float) -> Any:
        return listing.shards(self.driver)

    def status(self, timeout: float) -> Any:
        return {"groups": [{"group": name} for name in self.driver.placement.all_members()]}

    def commits(self, group: str, first_ts: int, last_ts: int, after: str, timeout: float) -> Any:
        if group not in self.driver.placement.all_members():
            raise NotFound(group)
        request = NodeCommitsRequest(0, group, first_ts, last_ts, ids.max_id_at(last_ts))
        return commits.of_node(self.cluster.leader_of(group).driver, request).page

    def events(self) -> list[Callable[[], None]]:
        """Returns what happens between the first pages."""
        split = self.cluster.split
        forget = partial(setattr, self, "forgets", True)
        return [partial(split, "s1"), partial(split, "s3"), forget, partial(self.cluster.delete, "s1")]


KEYS = {
    "INT": [str(each) for each in range(-9, 9)],
    "TEXT": [*"aAbBzZ019 éÿ\uffee\U0001f600", "", "ab", "10"],
    "FLOAT8": ["NaN", "Infinity", "-Infinity", *(str(each / 2) for each in range(-7, 7))],
    "BYTEA": ["", *(f"\\x{each:02x}" for each in range(0, 256, 15))],
    "NUMERIC": [str(each) for each in range(18)],  # it needs a hidden key
}


@pytest.mark.parametrize("type", [it if it == "INT" else pytest.param(it, marks=pytest.mark.long) for it in KEYS])
def test_a_feed_continues_in_the_middle_of_a_transaction(type: str) -> None:
    with lockstep(f"CREATE TABLE t (id {type} PRIMARY KEY, n INT)") as cluster:
        reader = Reader(cluster, 1)
        seen = []
        page = reader.changes("")
        events = reader.events()
        reader.rounds("INSERT INTO t VALUES " + ", ".join(f"('{key}', {n})" for n, key in enumerate(KEYS[type])))
        while (page := reader.changes(page.position, 2)).changes:
            seen += [each.after["n"] for each in page.changes]
            assert len(seen) <= len(KEYS[type])
            if events:
                events.pop(0)()
        assert (sorted(seen), events) == (list(range(len(KEYS[type]))), [])


def test_a_waiting_feed_wakes_when_its_shard_splits_or_has_split() -> None:
    with lockstep(*TABLE) as cluster:
        reader = Reader(cluster, 1)
        position = reader.changes("").position
        began = cluster.timeline.now
        cluster.timeline.at(SECOND, partial(cluster.request_split, "s1"))
        reader.changes(position, wait_ms=TIMEOUT_MS // 2)
        assert SECOND < cluster.timeline.now - began < 3 * SECOND
        reader.rounds(f"DELETE FROM t WHERE id = {ids_on(3)[0]}")
        cluster.run(SECOND)
        for node, each in cluster.nodes.items():
            each.stores.live["s1"].sync()
            cluster.crash(node)
            cluster.start(node)
        cluster.run(3 * SECOND)
        reader = Reader(cluster, 1)
        began = cluster.timeline.now
        reader.forgets = True
        assert len(reader.changes(position, wait_ms=TIMEOUT_MS // 2).changes) == 1
        assert cluster.timeline.now - began < SECOND


@pytest.mark.parametrize("is_full", [False, True])
def test_a_backup_gets_each_version_once(is_full: bool) -> None:
    with patch.object(versions, "PAGE_ROWS", 3), lockstep(TABLE[0]) as cluster:
        reader: Any = Reader(cluster, 1)
        after = 0 if is_full else dump.now(reader)
        events = reader.events()
        seen = []
        for sql in (TABLE[1], "UPDATE t SET n = -1"):
            reader.rounds(sql)
        scan = VersionScan("s1", after, 0, [reader.driver.catalog.table("t").id])
        for page in dump.pages(reader, scan):
            seen += [list(map(int, each.values)) for each in page.rows]
            if events and page.rows:
                events.pop(0)()
        expected = [[id, n] for id in ids_on(1) for n in ([-1] if is_full else [-1, id])]
        assert (sorted(seen), events) == (expected, [])
        assert sum(len(page.rows) for page in dump.pages(reader, scan)) == len(expected)


def test_the_archiver_finds_the_ids_in_new_and_in_retired_shards(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(transactions, "SEARCH_S", 3_600)
    with lockstep(*TABLE) as cluster:
        reader: Any = Reader(cluster, 1)

        def commit() -> dict[int, str]:
            reader.rounds(f"UPDATE t SET n = n + 1 WHERE id = {ids_on(7)[0]}")
            return {reader.response.commit_ts: reader.response.id}

        finder = transactions.IdFinder()
        committed = commit()
        assert finder.find(reader, set(committed)) == committed
        for shard in ("s1", "s3"):
            cluster.split(shard)
            committed |= commit()
        assert finder.find(reader, set(committed)) == committed
        cluster.delete("s1")
        committed = commit()
        assert finder.find(reader, set(committed)) == committed


def test_the_name_of_a_shard_means_the_same_rows_for_ever() -> None:
    with lockstep(*TABLE) as cluster:
        reader = Reader(cluster, 1)
        pages = [reader.page("s1")]
        events = reader.events()
        while pages[-1].next != END_OF_SHARD:
            if events:
                events.pop(0)()
            pages.append(reader.page("s1", pages[-1].next))
        assert ([id for page in pages for (id,) in page.rows], events) == (ids_on(1), [])
        assert [id for (id,) in reader.page("s8", rows=ROWS).rows] == ids_on(8)
        reader.forgets = False
        for forged in ("s5", "s15", "s99999", "s0", "s01", "c1", "s" + "9" * 5_000):
            with pytest.raises(NotFound, match=r"those are s7, s8, s4, s2$"):
                reader.page(forged)


async def believe(self: ReadRouter, name: str, deadline: int) -> int:
    return int(name[1:])


MUTANTS: dict[str, Any] = {
    "a feed merges shard by shard": (
        (feed, "_order", lambda change: (change.commit_ts, change.source, [])),
        partial(test_a_feed_continues_in_the_middle_of_a_transaction, "INT"),
    ),
    "a retired shard keeps its watches": (
        (Watches, "on_split", lambda self: None),
        test_a_waiting_feed_wakes_when_its_shard_splits_or_has_split,
    ),
    "a gateway believes any name": (
        (ReadRouter, "find_shard", believe),
        test_the_name_of_a_shard_means_the_same_rows_for_ever,
    ),
    "the successors of a shard begin again": (
        (dump, "replace", lambda scan, **fields: msgspec.structs.replace(scan, **{"cursor": b""} | fields)),
        partial(test_a_backup_gets_each_version_once, True),
    ),
}


@pytest.mark.long
@pytest.mark.parametrize("bug", MUTANTS)
def test_a_mutant_is_found(bug: str, monkeypatch: pytest.MonkeyPatch) -> None:
    edit, test = MUTANTS[bug]
    monkeypatch.setattr(*edit)
    with pytest.raises((AssertionError, pytest.fail.Exception)):
        test()
