"""An engineer finds and ends what blocks a real cluster, and sees afterwards which statement and key it was."""

from __future__ import annotations

import re
from concurrent.futures import ThreadPoolExecutor

import pytest
from playwright.sync_api import Browser, expect

from tests.support.admin import AdminClient
from tests.support.browser import Window
from tests.support.cluster import LocalCluster
from tests.support.rest import ApiClient, http_client
from tests.support.waiting import TIMEOUT_S, eventually, from_all_nodes
from tests.support.web import WebServer
from txstore.client import Cluster
from txstore.errors import BadRequest, Forbidden, TransactionAborted
from txstore.protocol.workload import RequestState, StatisticsPeriod, TxnSearch

pytestmark = pytest.mark.smoke


def make_table(client: Cluster, name: str, rows: int = 20) -> str:
    """Returns the statement that changes one row."""
    client.execute(f"CREATE TABLE {name} (id BIGINT PRIMARY KEY, balance BIGINT)")
    client.execute_many([(f"INSERT INTO {name} VALUES ($1, 0)", [id]) for id in range(rows)])
    return f"UPDATE {name} SET balance = balance + 1 WHERE id = $1"


def waiting(client: Cluster) -> list[str]:
    return [each.id for each in client.running().locks if each.blocker]


def check_page(window: Window, name: str) -> None:
    for window.width in (390, 1440):
        window.page.set_viewport_size({"width": window.width, "height": 900})
        window.page.reload()
        window.screenshot(name)
        assert (window.overflow(), window.errors) == (0, [])


@pytest.mark.long
def test_an_operator_ends_the_root_cause_and_the_statistics_name_its_victim(
    client: Cluster, web: WebServer, browser: Browser
) -> None:
    add = make_table(client, "accounts")
    web.start_worker()
    web.start_beat()
    window = Window(browser, web.address, 1440, "light")
    window.log_in(web.password)
    page = window.page
    for _ in range(10):
        client.execute(add, [7])
    with ThreadPoolExecutor() as threads, client.transaction() as root, client.transaction(TIMEOUT_S) as middle:
        root.query("SELECT balance FROM accounts WHERE id = 7 FOR UPDATE")
        middle.execute(add, [2])
        second = threads.submit(middle.execute, add, [7])
        threads.submit(client.execute, add, [2], timeout=TIMEOUT_S)
        window.open("/admin/running/")
        tree = page.locator("section", has_text="One transaction blocks 2 others")
        expect(tree.locator(".tx-depth-0")).to_contain_text(re.compile("root cause.*idle in.*FOR UPDATE", re.S))
        expect(tree.locator(".tx-depth-2")).to_contain_text("the row (id) = (2) of accounts")
        check_page(window, "running")
        page.get_by_label(f"End {root.id}").click()
        expect(page.locator("section", has_text="End it")).to_contain_text("FOR UPDATE")
        page.get_by_role("button", name="End it").click()
        expect(page.get_by_text("It was ended")).to_be_visible()
        assert second.result().row_count == 1
        assert client.txn_status(root.id).state == "aborted"
        root.rollback()
    window.open("/admin/txstore/operation/")
    expect(page.get_by_text(f"end {root.id}")).to_be_visible()

    def max_waiting() -> str:
        window.open("/admin/statements/?order=lock_wait_s")
        return " ".join(" ".join(page.locator("tbody tr").all_inner_texts()[:1]).split())

    # The columns are the total time, the calls, three more times, the rows read and returned, and the lock waits.
    wanted = r"UPDATE accounts SET balance = balance \+ \? WHERE id = \? .*s 13 .*s 13 13 [\d.]+ m?s"
    eventually(lambda: re.match(wanted, max_waiting()))
    expect(page.locator("tbody")).not_to_contain_text("txstore_")
    check_page(window, "statements")
    page.locator("tbody a").first.click()
    expect(page.locator(".tx-tree li li")).to_contain_text("Read accounts, by key (id)")
    expect(page.locator("section", has_text="Plan hits")).to_contain_text(re.compile(r"\d+\s%\s*Evaluator: shards"))
    check_page(window, "statement")
    window.open("/admin/tables/")
    page.get_by_role("link", name="accounts").click()
    table = page.locator("section", has=page.get_by_role("heading", name="accounts"))
    expect(table).to_contain_text(re.compile(r"It has 20 rows.*Hottest keys: 7 ", re.S))
    check_page(window, "tables")
    table.get_by_role("link", name="7", exact=True).click()
    expect(page.locator(".tx-line")).to_have_count(13)
    check_page(window, "search")
    eventually(lambda: client.transactions(search=TxnSearch("txstore_canary")).transactions)
    assert "txstore_canary" not in repr(client.transactions(limit=200))


@pytest.mark.parametrize("rows", [[1], [1, 2, 3]], ids=["one shard", "several shards"])
def test_a_waiting_write_is_ended_at_once_and_not_tried_again(client: Cluster, rows: list[int]) -> None:
    add = make_table(client, f"ended{len(rows)}")
    with ThreadPoolExecutor() as threads, client.transaction() as holder:
        holder.execute(add, [1])
        write = threads.submit(client.execute_many, [(add, [row]) for row in rows], timeout=TIMEOUT_S)
        (id,) = eventually(lambda: waiting(client))
        assert client.cancel(id)
        assert isinstance(write.exception(), TransactionAborted)
    assert not client.cancel(holder.id)
    assert client.query(f"SELECT id, balance FROM ended{len(rows)} WHERE balance > 0")[:] == [[1, 1]]


def test_rest_lists_who_blocks_whom_and_the_admin_ends_the_blocker(client: Cluster, web: WebServer) -> None:
    add = make_table(client, "blocked", rows=1)
    rest = ApiClient(web.address, web.token)
    admin = AdminClient(web.address)
    admin.log_in(web.password)
    with ThreadPoolExecutor() as threads, client.transaction(TIMEOUT_S) as holder:
        holder.execute(add, [0])
        write = threads.submit(client.execute, add, [0], timeout=TIMEOUT_S)

        def blockers() -> list[tuple[str, int]]:
            listed = rest.request("GET", "/api/v1/running").body["results"]
            return [(work["id"], work["blocks"]) for work in listed if work["blocks"]]

        assert eventually(blockers) == [(holder.id, 1)]
        path = f"/admin/running/{holder.id}/end/"
        assert "UPDATE blocked" in admin.get(path)
        assert "It was ended" in admin.post(path, {})
        assert write.result().row_count == 1
        holder.rollback()
    assert client.query("SELECT balance FROM blocked")[:] == [[1]]
    assert f"end {holder.id}" in admin.get("/admin/txstore/operation/")


@pytest.mark.long
def test_a_long_read_has_an_id_by_which_its_user_or_an_operator_ends_it(
    local_cluster: LocalCluster, client: Cluster, web: WebServer
) -> None:
    """Each comparison takes milliseconds, so the read would need minutes."""
    client.execute("CREATE TABLE texts (id BIGINT PRIMARY KEY)")
    for first in range(0, 10_000, 500):
        client.execute(f"INSERT INTO texts VALUES {', '.join(f'({id})' for id in range(first, first + 500))}")
    sql = "SELECT count(*) FROM texts WHERE " + " OR ".join(f"CAST(id + {n} AS TEXT) || $1 LIKE $2" for n in range(10))
    rest = ApiClient(web.address, web.token)
    with ThreadPoolExecutor() as threads, local_cluster.client(3) as other:
        read = threads.submit(other.on_behalf_of(1).query, sql, ["ab" * 2_000, "%" + "a_" * 100 + "c%"], TIMEOUT_S)

        def listed() -> list[dict[str, str]]:
            assert not read.done(), read.result()
            found = rest.request("GET", "/api/v1/running").body["results"]
            return [each for each in found if (each["statements"], each["state"]) == ([sql], RequestState.READING)]

        (found,) = eventually(listed)
        assert (found["node"], found["user"]) == ("n3", "admin")
        with pytest.raises(Forbidden):
            client.on_behalf_of(78).cancel(found["id"])
        assert rest.request("DELETE", f"/api/v1/transactions/{found['id']}").body["ended"]
        assert read.exception().info.sqlstate == "57014"
        assert not client.on_behalf_of(1).cancel(found["id"])


def test_every_node_can_search_a_table_as_soon_as_it_exists(local_cluster: LocalCluster, client: Cluster) -> None:
    for node in local_cluster.addresses:
        with local_cluster.client(node) as other:
            for name in (f"new_{node}_{number}" for number in range(5)):
                client.execute(f"CREATE TABLE {name} (id INT PRIMARY KEY)")
                assert other.transactions(search=TxnSearch(table=name, key="1")).transactions == []


def test_transactions_are_found_by_statement_table_and_key(client: Cluster) -> None:
    client.execute("CREATE TABLE lines (shop TEXT, number INT, PRIMARY KEY (shop, number))")
    insert = "INSERT INTO lines VALUES ($1, $2)"
    first, second, third = (client.execute_many([(insert, key)]).id for key in (["a, b", 1], ["a, b", 2], ["c", 1]))

    def found(**terms: str) -> set[str]:
        return {each.id for each in from_all_nodes(client.transactions, search=TxnSearch(**terms)).transactions}

    assert found(statement="into LINES") == {first, second, third} <= found(table="lines")
    assert found(table="lines", key='"a, b"') == {first, second}
    assert found(table="lines", key="c, 1") == {third}
    assert found(table="lines", key="c", statement="delete") == set()
    for table, key in [("", "1"), ("nothing", ""), ("lines", "a, x"), ("lines", "a, 1, 2"), ("lines", "\0")]:
        with pytest.raises(BadRequest):
            found(table=table, key=key)


def test_a_long_key_is_listed_without_being_decoded(client: Cluster) -> None:
    client.execute("CREATE TABLE blobs (id BYTEA PRIMARY KEY)")
    with client.transaction() as holder:
        holder.execute("DELETE FROM blobs WHERE id = $1", [bytes(10_000)])
        assert "a long key of table blobs" in repr(from_all_nodes(client.running).locks)


@pytest.mark.parametrize("parameter", ["charset=hex", 'charset=utf-8; CHARSET = "idna"', "a*=x'y'%41"])
def test_a_caller_cannot_choose_the_codec(web: WebServer, parameter: str) -> None:
    headers = {"Authorization": f"Bearer {web.token}", "Content-Type": f"application/json; {parameter}"}
    for method, path, status in [
        ("GET", "/metrics", 200),
        ("GET", "/api/v1/transactions?statement=%41", 200),
        ("POST", "/api/v1/transactions", 415),
    ]:
        with http_client(web.address) as http:
            assert http.request(method, path, content="{}", headers=headers).status_code == status


@pytest.mark.long
def test_gathered_statements_are_counted_and_computed_defaults_are_listed(client: Cluster) -> None:
    client.execute("CREATE TABLE mails (id INT GENERATED ALWAYS AS IDENTITY PRIMARY KEY, address TEXT UNIQUE)")
    assert [column.has_default for column in client.table("mails").columns] == [True, False]
    for number in range(10):
        client.execute("INSERT INTO mails (address) VALUES ($1)", [str(number)])

    periods: list[StatisticsPeriod] = []

    def writes() -> int:
        periods.extend(client.statistics({each.node: each.number for each in periods}).periods)
        return sum(each.writes for period in periods for each in period.shards if each.table == "mails")

    eventually(lambda: writes() == 10)


def test_a_query_after_a_schema_change_in_one_request_gets_advice(client: Cluster) -> None:
    with pytest.raises(BadRequest, match="separate requests"):
        client.execute_many([("CREATE TABLE soon (id INT)", []), ("INSERT INTO soon VALUES (1)", [])])
