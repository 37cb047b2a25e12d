"""Tests the admin's console, tables, plans and connections. The pages run in this process, on real servers."""

from __future__ import annotations

import html
import io
import re
import socket
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime
from typing import Any
from uuid import uuid4

import openpyxl
import psycopg
import pytest
from django.contrib.auth.models import Permission, User
from django.test import Client
from django.utils import timezone

from monitoring.models import MINUTE, KeyUsage
from monitoring.server import store
from monitoring.server.models import Operation
from monitoring.server.pages import console, tables
from monitoring.server.pgwire import admin_client
from tests.support.sql_server import SqlServer
from tests.support.waiting import TIMEOUT_S, eventually, from_all_nodes
from txstore.client import Cluster
from txstore.config.data_dir import DataDir

pytestmark = [pytest.mark.smoke, pytest.mark.django_db]
SCHEMA = """CREATE TABLE owners (id INT PRIMARY KEY, email TEXT UNIQUE, city TEXT);
    CREATE TABLE pets (id INT PRIMARY KEY, owner INT REFERENCES owners); CREATE INDEX by_owner ON pets (owner)"""
# The nodes know users by their ids. So this process and the servers give these the same ones, after the admin's.
USERS = {"may": "", "may-read": "readers", "may-read-write": "writers", "may-read-operate": "readers"}


@pytest.fixture(scope="module")
def cluster(server: SqlServer) -> Iterator[Cluster]:
    with server.connect() as connection, server.cluster.client() as client:
        for name, group in USERS.items():
            connection.execute(f'CREATE USER "{name}" {group and "IN ROLE"} {group}')
        connection.execute(SCHEMA)
        connection.execute("INSERT INTO owners SELECT n, 'mail' || n, '<b>' FROM generate_series(1, 500) n")
        yield client


@pytest.fixture(autouse=True)
def url(server: SqlServer, cluster: Cluster, settings: Any, monkeypatch: pytest.MonkeyPatch) -> str:
    settings.SECRET_KEY = DataDir(server.cluster.directory).django_secret_key()
    settings.SERVERS = [f"postgresql://127.0.0.1:{server.port}"]
    monkeypatch.setattr(store, "cluster", lambda: cluster)
    for module in (console, tables, admin_client):
        monkeypatch.setattr(module, "TIMEOUT_S", int(TIMEOUT_S))
    return settings.SERVERS[0]


def staff(*permissions: str, **options: bool) -> Client:
    name = "-".join(["may", *permissions])
    user, _ = User.objects.get_or_create(pk=2 + list(USERS).index(name), username=name, is_staff=True)
    user.user_permissions.set(Permission.objects.filter(codename__in=permissions))
    client = Client(**options)
    client.force_login(user)
    return client


def text_of(response: Any) -> str:
    assert response.status_code == 200
    content = re.sub(r"<textarea.*</textarea>", "", response.text.rpartition('id="content"')[2], flags=re.S)
    return " ".join(html.unescape(re.sub(r"<[^>]*>", " ", content)).split())


def run(client: Client, sql: str, nonce: object = None) -> Any:
    return client.post("/admin/console/", {"sql": sql, "nonce": nonce or uuid4()})


def test_the_console_has_only_the_rights_of_its_user(cluster: Cluster) -> None:
    write = "DELETE FROM owners WHERE id = 500"
    writer = staff("read", "write")
    assert run(staff(), "SELECT 1").status_code == 403
    assert run(staff("read", "write", enforce_csrf_checks=True), write).status_code == 403
    assert write in writer.get("/admin/console/", {"sql": write}).text
    for sql in (write, f"WITH d AS ({write}) SELECT 1", "DROP TABLE pets", "SELECT 1 FROM pets FOR UPDATE"):
        assert "did not happen. the user may-read may not write" in text_of(run(staff("read"), sql))
    explained = "EXPLAIN ANALYZE DELETE FROM owners WHERE id = 0"
    assert "may not write" in text_of(run(staff("read"), explained))
    page = text_of(run(writer, explained))
    assert ("was carried out (rows=0 " in page, "EXPLAIN changed" in page) == (True, False)
    assert "are reserved for the store" in text_of(run(writer, "CREATE TABLE txstore_mine (id INT)"))
    assert text_of(run(staff("read"), "SELECT current_user, count(*) FROM owners")).count("may-read 500") == 1


def test_the_console_exports_the_whole_result_of_a_query_and_never_writes(cluster: Cluster) -> None:
    writer = staff("read", "write")

    def export(sql: str) -> Any:
        return writer.post("/admin/console/", {"sql": sql, "nonce": uuid4(), "export": "xlsx"})

    response = export("SELECT id, '=1+1' AS note, 1.50 AS price, DATE '2026-04-03' AS due FROM owners ORDER BY id")
    rows = list(openpyxl.load_workbook(io.BytesIO(response.content), data_only=True).active.values)
    assert rows[0] == ("id", "note", "price", "due")
    assert rows[-1] == (500, "=1+1", 1.5, datetime.fromisoformat("2026-04-03"))
    assert len(rows) == 501
    for sql in ("DELETE FROM pets", "WITH d AS (DELETE FROM pets) SELECT 1", "SELECT 1; SELECT 2", "TABLE nowhere"):
        assert "did not happen" in text_of(export(sql))


def test_system_tables_are_closed_even_to_a_superuser(cluster: Cluster, admin_client: Client) -> None:
    cluster.execute("CREATE TABLE txstore_system_test (hidden INT PRIMARY KEY)")
    for sql in ("TABLE", "SELECT 1; TABLE", "EXPLAIN TABLE", "DELETE FROM", "DROP TABLE"):
        assert "permission denied" in text_of(run(admin_client, f"{sql} txstore_system_test"))
    for page in ("live", "table/live", "table/rows"):
        assert not re.search(
            "hidden|_system_", text_of(admin_client.get(f"/admin/tables/{page}/?name=txstore_system_test"))
        )
    cluster.execute("DROP TABLE txstore_system_test")


def test_a_form_that_is_sent_twice_writes_once(cluster: Cluster) -> None:
    writer = staff("read", "write")
    nonce = uuid4()
    sql = "UPDATE owners SET city = city || '!' WHERE id = 7"
    first = run(writer, sql, nonce)
    assert "UPDATE changed 1 row" in text_of(first)
    assert "nothing ran again" in text_of(run(writer, sql, nonce))
    assert cluster.query("SELECT city FROM owners WHERE id = 7")[:] == [["<b>!"]]
    assert str(nonce) not in first.text
    assert str(nonce) in run(writer, "DELETE FROM nothing", nonce).text
    assert all("committed" in text_of(run(writer, "CREATE TABLE once (id INT)", nonce)) for _ in range(2))
    link = re.search(r'href="([^"]+)">Show the transaction', first.text)[1]
    eventually(lambda: f"{sql} Plan Read owners, by key (id)" in text_of(writer.get(link)))


@pytest.mark.parametrize("sql", ["SELECT visit(8)", "SELECT 1; SELECT visit(9)", "SELECT nextval('tickets') + 40"])
def test_a_select_that_writes_and_is_sent_twice_writes_once(cluster: Cluster, server: SqlServer, sql: str) -> None:
    with server.connect() as connection:
        connection.execute(
            """DROP TABLE IF EXISTS visits; DROP SEQUENCE IF EXISTS tickets;
            CREATE TABLE visits (owner INT); CREATE SEQUENCE tickets;
            CREATE OR REPLACE FUNCTION visit(INT) RETURNS INT LANGUAGE sql
            AS 'INSERT INTO visits VALUES ($1) RETURNING 41'"""
        )
    writer = staff("read", "write")
    nonce = uuid4()
    first, second = (text_of(run(writer, sql, nonce)) for _ in range(2))
    assert " 41" in first
    assert " 41" in second
    assert "nothing ran again" in second
    assert len(cluster.query("TABLE visits")) == sql.count("visit")


def test_an_error_has_its_place_and_undoes_the_whole_text(cluster: Cluster) -> None:
    writer = staff("read", "write")
    write = "INSERT INTO pets VALUES (1, 1);\r\n"
    page = run(writer, f"{write}SELECT 'ä',\r\n  nothing FROM pets")
    assert "Line 3, column 3" in text_of(page)
    assert "<mark>nothing</mark>" in page.text
    page = run(writer, write * 2)
    assert re.search(r"did not happen.*23505.*Line 2, column 1", text_of(page))
    assert writer.get(re.search(r'href="([^"]+)">Show the transaction', page.text)[1]).status_code == 200
    for sql in (";", "((", "BEGIN", "SELECT $1", "SELECT '\0'", "SELECT 1;" * 101):
        assert re.search("did not happen|Nothing was run", text_of(run(writer, sql))), sql
    assert cluster.query("SELECT id FROM pets")[:] == []


@pytest.mark.parametrize(
    ("sql", "shown"),
    [
        ("SELECT * FROM owners", "The first 200 rows (there are more)"),
        ("SELECT generate_series(1, 50000)", "The first 200 rows (there are more)"),
        ("SELECT id FROM owners WHERE md5(email) = md5('mail499')", "1 row id int 499"),
        ("SELECT repeat('x', 501), NULL; SELECT city FROM owners WHERE id = 1", "x… null 1 row city text <b>"),
        ("EXPLAIN SELECT * FROM owners WHERE email = ''", "by index owners_email_key"),
    ],
)
def test_results_are_limited_and_escaped(sql: str, shown: str) -> None:
    assert shown in text_of(run(staff("read"), sql))


def test_a_statement_that_exceeds_the_time_is_ended(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(console, "TIMEOUT_S", 0.3)
    assert "did not happen" in text_of(run(staff("read"), "SELECT count(*) FROM (SELECT generate_series(1, 1e12)) s"))


def test_tables_are_found_by_a_column_and_only_readers_see_their_contents() -> None:
    reader = staff("read")
    search = "/admin/tables/live/?q=CITY&by=rows"
    eventually(lambda: re.search(r"Writes owners city 500 \S+ KB 3 2 0 0 Tables 1 to 1 ", text_of(reader.get(search))))
    assert "No table matches" in text_of(staff().get(search))
    page = "/admin/tables/table/live/?name=owners"
    rows = "/admin/tables/table/rows/?name=owners"
    KeyUsage.objects.create(span_s=MINUTE, at=timezone.now(), table="owners", key="secret", calls=2)
    eventually(lambda: re.search("500 rows.*secret.*email text.*owners_email_key", text_of(reader.get(page))))
    assert not re.search("email|secret", text_of(staff().get(page)))
    assert "REFERENCES owners" in text_of(reader.get(page.replace("owners", "pets")))
    assert re.search("The first 20 rows.*mail1 ", text_of(reader.get(rows)))
    assert staff().get(rows).status_code == 403
    assert "no such table" in text_of(reader.get(f"{page}x"))


def test_a_recorded_plan_agrees_with_explain_and_has_no_values(cluster: Cluster) -> None:
    plans = {
        "SELECT 1 FROM owners WHERE city = 'mail9'": "Read owners, scan on all shards\nThe shards run the SELECT",
        "SELECT * FROM owners ORDER BY email LIMIT 9": "Read owners, by index owners_email_key, first rows only",
        "SELECT * FROM pets JOIN owners o ON o.id = owner WHERE email = 'mail9'": (
            "Read owners, by index owners_email_key\nRead pets, by index by_owner, for the rows of owners"
        ),
    }
    with cluster.transaction() as txn:
        for sql in plans:
            txn.query(sql)
    recorded = from_all_nodes(lambda: cluster.trace(txn.id)).transaction.statements
    for each, (sql, plan) in zip(recorded, plans.items(), strict=True):
        assert each.plan.startswith(plan)
        assert "9" not in each.plan
        explained = str(cluster.query(f"EXPLAIN {sql}")[:])
        assert re.findall(r"by index \w+", each.plan) == re.findall(r"by index \w+", explained)


def test_an_operator_cancels_a_statement_and_ends_a_connection(server: SqlServer, url: str, cluster: Cluster) -> None:
    operator = staff("read", "operate")
    live = f"/admin/connections/live/?server={url}"
    write = "UPDATE owners SET city = 'secret' WHERE id = 2"
    with ThreadPoolExecutor() as threads, server.connect() as waiter, server.connect(application_name="shop") as holder:
        holder.execute(f"BEGIN; {write}")
        waiting = threads.submit(waiter.execute, write)
        (id,) = eventually(lambda: [each.id for each in cluster.running().locks if each.blocker])
        eventually(lambda: f"/admin/transactions/{id}/" in operator.get(live).text)
        eventually(lambda: f"{write} Plan Read owners, by key" in text_of(operator.get("/admin/running/live/")))
        held = operator.get(f"{live}&q=shop")
        assert re.search(f"idle in transaction for .* admin from 127.0.0.1 with shop no TLS.*{write}", text_of(held))
        assert holder.execute("SHOW txstore.transaction").fetchone()[0] in held.text
        for page in (live, "/admin/running/live/"):
            assert not re.search("secret|Plan|/transactions/t|/end/", staff().get(page).text)
        assert "No connection matches" in text_of(staff().get(f"{live}&q=secret"))

        end = re.search(r'href="([^"]+/end/[^"]+)"', held.text)[1]
        assert staff("read", "write").post(end).status_code == 403
        assert "End the connection" in text_of(operator.get(end))
        operator.post(re.search(r'href="([^"]+/cancel/[^"]+)"', operator.get(live).text)[1])
        assert "user request" in str(waiting.exception())
        operator.post(end)
        assert waiter.execute("SELECT city FROM owners WHERE id = 2 FOR UPDATE").fetchone() == ("<b>",)
        with pytest.raises(psycopg.OperationalError):
            holder.execute("COMMIT")
    assert [(each.what.split()[0], each.outcome) for each in Operation.objects.all()] == [
        ("end", "happened"),
        ("cancel", "happened"),
    ]


def test_a_server_that_does_not_answer_is_named_and_an_unknown_one_is_not_asked(settings: Any) -> None:
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        other = f"postgresql://127.0.0.1:{closed.getsockname()[1]}"
        assert staff().get("/admin/connections/live/", {"server": other}).status_code == 404
        settings.SERVERS = [*settings.SERVERS, other]
        assert other in text_of(staff().get("/admin/connections/"))
        assert f"{other} cannot be reached" in text_of(staff().get("/admin/connections/live/", {"server": other}))


def test_the_reserved_login_needs_its_password_and_runs_no_sql(server: SqlServer) -> None:
    with pytest.raises(psycopg.OperationalError, match="password authentication failed"):
        server.connect(admin_client.ADMIN_USER)
    connection = server.connect(admin_client.ADMIN_USER, password=admin_client.admin_password())
    with connection, pytest.raises(psycopg.Error, match="may only send"):
        connection.execute("SELECT * FROM owners")


@pytest.mark.long
def test_the_pages_show_the_database_that_is_chosen(cluster: Cluster) -> None:
    cluster.execute("CREATE DATABASE other")
    cluster.in_database("other").execute("CREATE TABLE owners (elsewhere INT UNIQUE)")
    client = staff("read")
    query = {"dbname": "other", "name": "owners"}
    listed = text_of(client.get("/admin/tables/live/", query))
    assert ("owners" in listed, "pets" in listed) == (True, False)
    for page in ("live", "rows"):
        assert "elsewhere" in text_of(client.get(f"/admin/tables/table/{page}/", query))
    assert "elsewhere" in text_of(client.post("/admin/console/", {**query, "sql": "TABLE owners", "nonce": uuid4()}))
