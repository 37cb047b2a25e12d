"""Stops a majority of a transaction's commit group, and checks that the in-doubt page shows and resolves it."""

from __future__ import annotations

import re
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from playwright.sync_api import expect

from nodes.core.locality import initial_placement
from nodes.sql.keys import shard_slot
from nodes.sql.shard_map import ShardMap
from tests.support import browser as browsers
from tests.support.browser import Window
from tests.support.cluster import DEFAULT_ELECTION_TIMEOUT, NO_REBALANCING, LocalCluster, begin_in, running_cluster
from tests.support.waiting import eventually
from tests.support.web import WebServer
from txstore.client import Cluster
from txstore.errors import OutcomeUnknown, StoreError
from txstore.protocol.requests import TxnFilter, TxnState, TxnSummary

pytestmark = pytest.mark.alone  # the second write must begin within the second for which the gateway keeps a timestamp

NODES = 5
SHARDS = 5
REPLICAS = 3
PLACEMENT = initial_placement(NODES, SHARDS, REPLICAS)
STOPPED = PLACEMENT["c1"][:2]  # two of three, so c1 cannot decide
PAGE = "/admin/in-doubt/"
ADD = "UPDATE held SET balance = balance + $1 WHERE id = $2"


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[LocalCluster]:
    with running_cluster(
        tmp_path / "cluster",
        DEFAULT_ELECTION_TIMEOUT | NO_REBALANCING,
        nodes=NODES,
        shards=SHARDS,
        replicas=REPLICAS,
        restart_s=None,
    ) as started:
        yield started


def available_shards() -> list[int]:
    """Returns two shards that keep their leader and a majority while the commit group has none."""
    return [shard for shard in range(1, SHARDS + 1) if set(PLACEMENT[f"s{shard}"][:2]).isdisjoint(STOPPED)]


def row_of(shard: int) -> int:
    return next(id for id in range(1, 1_000) if ShardMap(SHARDS).shard_of(shard_slot(["BIGINT"], [id])) == shard)


def in_doubt(client: Cluster) -> TxnSummary | None:
    """Returns the transaction that is in doubt at both shards and blocks another."""
    try:
        found = client.transactions(TxnFilter.IN_DOUBT).transactions
    except StoreError:
        return None
    return next((each for each in found if len(each.prepared) == 2 and any(one.waiting for one in each.prepared)), None)


def test_a_transaction_in_doubt_is_shown_and_can_be_resolved(cluster: LocalCluster) -> None:
    rows = [row_of(shard) for shard in available_shards()]
    gateway = next(node for node in cluster.node_ids if node not in STOPPED and node not in PLACEMENT["c1"])
    web = WebServer(cluster)
    web.start()
    try:
        with cluster.client(gateway) as client, browsers.chromium() as browser, ThreadPoolExecutor(2) as threads:
            client.execute("CREATE TABLE held (id BIGINT PRIMARY KEY, balance BIGINT NOT NULL)")
            client.execute_many([("INSERT INTO held (id, balance) VALUES ($1, 100)", [row]) for row in rows])
            window = Window(browser, web.address, 1440, "light")
            window.log_in(web.password)
            client.execute(ADD, [0, rows[0]])  # so that the plan is known
            txn = begin_in(client, "c1", timeout=15.0)
            txn.execute_many([(ADD, [1, row]) for row in rows])
            for node in STOPPED:
                cluster.pause(node)
            commit = threads.submit(txn.commit)
            waiting = threads.submit(client.execute, ADD, [10, rows[0]], timeout=300.0)  # and this all the browsing
            found = eventually(lambda: in_doubt(client))
            _check_pages(window, found)
            _open_resolve(window, found)
            _submit_resolve(window, found, "c1 did not say what it decided", "unknown")
            with pytest.raises(OutcomeUnknown):
                commit.result()
            _open_resolve(window, found)  # once c1 is back, the transaction ends by itself and leaves the page
            for node in STOPPED:
                cluster.resume(node)
            _submit_resolve(window, found, f"{found.id} (was committed|is aborted)", "happened")
            assert waiting.result().row_count == 1
            eventually(lambda: not client.transactions(TxnFilter.IN_DOUBT).transactions)
            window.open(PAGE)
            expect(window.page.get_by_text("Nothing is in doubt")).to_be_visible()
            status = client.txn_status(found.id)  # its gateway's commit may have arrived before our fence
            assert status.state in (TxnState.COMMITTED, TxnState.ABORTED)
            one = int(status.state == TxnState.COMMITTED)
            balances = [client.query("SELECT balance FROM held WHERE id = $1", [row])[0] for row in rows]
            assert balances == [[110 + one], [100 + one]]
            assert (window.errors, window.external_urls) == ([], [])
            window.context.close()
    finally:
        web.stop()


def _check_pages(window: Window, found: TxnSummary) -> None:
    page = window.page
    window.open(PAGE)
    card = page.locator("section.tx-card", has=page.get_by_text(found.id))
    expect(card).to_contain_text("none is known: c1 has not decided")
    expect(card).to_contain_text(", ".join(found.shards))
    for doubt in found.prepared:
        expect(card).to_contain_text(f"{doubt.shard} led by n{doubt.node}")
    expect(card).to_contain_text("X on 1 key of held")
    (waiter,) = {id for doubt in found.prepared for id in doubt.waiting}
    expect(card.locator(f"a[title='{waiter}']")).to_be_visible()
    window.check_layout("in-doubt")
    window.open(f"/admin/transactions/{found.id}/")
    expect(page.get_by_role("link", name="what is in doubt")).to_be_visible()
    expect(page.locator(".tx-steps li", has_text="times, until").filter(has_text="asks").first).to_be_visible()
    assert page.locator(".tx-steps li").count() < 60
    window.check_layout("in-doubt-one")


def _open_resolve(window: Window, found: TxnSummary) -> None:
    page = window.page
    window.open(PAGE)
    page.get_by_role("link", name=f"Resolve {found.id}").click()
    expect(page.get_by_text("c1 decides abort. The transaction can then never commit")).to_be_visible()
    window.check_layout("resolve")


def _submit_resolve(window: Window, found: TxnSummary, message: str, outcome: str) -> None:
    page = window.page
    page.get_by_role("button", name="Resolve it").click()
    expect(page.get_by_text(re.compile(message))).to_be_visible()
    window.check_layout(f"resolve-{outcome}")
    window.open("/admin/txstore/operation/")
    expect(page.locator("tr", has_text=f"resolve {found.id}").first).to_contain_text(outcome)
