"""Declared invariants on a real cluster: the check names the transaction, under load and after kill -9 as well."""

from __future__ import annotations

import time
import uuid
from concurrent.futures import ThreadPoolExecutor

import pytest
from django.contrib.auth.models import Group, User
from django.test import Client

from monitoring import collect
from monitoring.health import overall, runs
from monitoring.invariants import checking
from monitoring.models import Invariant, Violation
from nodes.recorders.trace import NEWEST_KEPT
from tests.support.cluster import running_cluster
from tests.support.statuses import reset_caches
from tests.support.waiting import TIMEOUT_MS
from txstore.errors import BadRequest, NotFound, SnapshotTooOld, Unavailable
from txstore.protocol.visibility import Visibility

pytestmark = [pytest.mark.smoke, pytest.mark.django_db]
PAGE = "/admin/monitoring/invariant/"


class Bank:
    """A table of 100 accounts with an invariant that has been checked once."""

    def __init__(self, client, monkeypatch):
        monkeypatch.setattr(collect, "cluster", lambda: client)
        reset_caches(monkeypatch)
        self.client = client
        self.table = f"accounts_{uuid.uuid4().hex}"
        self.query = f"SELECT sum(balance) FROM {self.table}"
        self.change = f"UPDATE {self.table} SET balance = balance + $1 WHERE id = $2"
        client.execute(f"CREATE TABLE {self.table} (id INT PRIMARY KEY, balance BIGINT)")
        client.execute(f"INSERT INTO {self.table} VALUES " + ", ".join(f"({id}, 1000)" for id in range(100)))
        self.invariant = Invariant.objects.create(name="total", query=self.query, expected="100000")
        assert self.check() is None

    def add(self, amount, *accounts):
        return self.client.execute_many([(self.change, [amount, account]) for account in accounts]).id

    def transfers(self, count):
        def transfer(number):
            self.client.execute_many([(self.change, [-1, number % 40]), (self.change, [1, 40 + number % 40])])

        with ThreadPoolExecutor(8) as pool:
            list(pool.map(transfer, range(count)))

    def check(self):
        Invariant.objects.update(checked_at=None)
        checking.run()
        return Violation.objects.first()


@pytest.fixture
def bank(local_cluster, monkeypatch):
    with local_cluster.client(1) as client:
        yield Bank(client, monkeypatch)


def blamed(violation):
    return [each["transaction"] for each in violation.breaks]


def test_the_first_break_is_named_although_it_healed_and_the_verdict_fails_until_the_repair(bank, admin_client):
    first = bank.add(7, 1)
    bank.add(-7, 2)
    bank.transfers(10)
    again = bank.add(1, *range(9))
    bank.add(1, 3)
    violation = bank.check()
    assert blamed(violation) == [first, again]
    assert (violation.breaks[0]["before"], violation.breaks[0]["after"]) == ("100000", "100007")
    assert "checked every commit" in violation.conclusion
    for path in (PAGE, f"{PAGE}{bank.invariant.pk}/change/"):
        assert f"/admin/transactions/{first}/" in admin_client.get(path).text
    runs.run_check("1", "invariants", {})
    assert "The invariant total has been broken" in [each.headline for each in overall.verdict().reasons]
    bank.add(-10, 1)
    assert bank.check().ended_at is not None
    assert [each.state for each in checking.samples()] == ["ok"]


@pytest.mark.long
def test_a_slow_change_by_hand_is_found_with_its_statement_among_thousands_of_transfers(bank):
    manual_sql = f"UPDATE {bank.table} SET balance = 5 WHERE id = 99"
    with bank.client.transaction() as txn:
        for _ in range(6):  # its id is then more than a page older than its commit
            txn.execute(manual_sql)
            bank.transfers(100)
    bank.transfers(NEWEST_KEPT + 100)
    began = time.monotonic()
    violation = bank.check()
    print(f"check and search took {time.monotonic() - began:.1f} s")
    assert blamed(violation) == [txn.id]
    assert manual_sql in violation.breaks[0]["statements"]
    assert "checked every commit" not in violation.conclusion


@pytest.mark.long
def test_an_interrupted_search_names_the_transaction_after_all_nodes_were_killed(bank, local_cluster, monkeypatch):
    def unreachable():
        raise Unavailable("no node answers")

    culprit = bank.add(1, 5)
    checking.check(Invariant.objects.get())
    with monkeypatch.context() as patch:
        patch.setattr(collect, "cluster", unreachable)
        assert bank.check().conclusion == ""
        assert [each.state for each in checking.samples()] == ["fail"]
    local_cluster.kill(*local_cluster.node_ids)
    local_cluster.wait_ready(caught_up=True)
    assert blamed(bank.check()) == [culprit]


@pytest.mark.long
def test_an_invariant_that_is_declared_too_late_still_finds_the_transaction(bank):
    culprit = bank.add(1, 5)
    Invariant.objects.update(held_ts=0)
    violation = bank.check()
    assert blamed(violation) == [culprit]
    assert "No check has seen the invariant hold" in violation.conclusion


@pytest.mark.long
def test_nobody_is_blamed_when_the_history_is_gone(tmp_path, monkeypatch):
    constants = {"history_kept_ms": 1_000, "snapshot_age_max_ms": 1_000, "watermark_every_ms": 200}
    with (
        running_cluster(tmp_path, nodes=1, shards=1, replicas=1, constants=constants) as cluster,
        cluster.client() as client,
    ):
        bank = Bank(client, monkeypatch)
        broke_at = client.txn_status(bank.add(1, 5)).commit_ts

        def write_until_gc():
            while client.query(bank.query, as_of=broke_at):
                bank.transfers(1)

        with pytest.raises(SnapshotTooOld):
            write_until_gc()
        violation = bank.check()
    assert blamed(violation) == []
    assert violation.conclusion.startswith("No transaction can be named")


def test_a_query_that_fails_is_a_warning_and_no_violation(bank):
    bank.client.execute(f"DROP TABLE {bank.table}")
    assert bank.check() is None
    assert [each.state for each in checking.samples()] == ["warn"]


def test_the_form_refuses_what_is_no_select_and_a_new_expectation_starts_afresh(bank, admin_client, monkeypatch):
    monkeypatch.setattr("monitoring.pages.invariants.VALIDATION_TIMEOUT_MS", TIMEOUT_MS)
    path = f"{PAGE}{bank.invariant.pk}/change/"
    fields = {"name": "total", "query": bank.query, "expected": "100001", "every_s": 5, "enabled": "on"}
    for query in (f"DELETE FROM {bank.table}", f"DROP TABLE {bank.table}", "SELEKT", "SELECT 1 FROM x", "SELECT $1"):
        assert "The store refuses this query" in admin_client.post(path, fields | {"query": query}).text
    bank.add(1, 1)
    assert bank.check().result == "100001"
    stale = Invariant.objects.get()
    assert admin_client.post(path, fields).status_code == 302
    checking.check(stale)
    assert bank.check().ended_at is not None
    assert Violation.objects.count() == 1
    assert admin_client.post(f"{PAGE}{bank.invariant.pk}/delete/", {"post": "yes"}).status_code == 302


@pytest.mark.parametrize(
    ("groups", "database", "responses"),
    [
        ([], "txstore", [403, 403]),
        (["readers"], "txstore", [200, 403]),
        (["readers", "operators"], "txstore", [200, 200]),
        (["readers", "operators"], "shop", [200, 403]),
    ],
)
def test_readers_see_invariants_and_operators_who_may_connect_declare_them(groups, database, responses, monkeypatch):
    monkeypatch.setattr("monitoring.pages.invariants.visibility_of", lambda user: Visibility({database: ""}))
    user = User.objects.create(username="olga", is_staff=True)
    browser = Client()
    user.groups.set(Group.objects.filter(name__in=groups))
    browser.force_login(user)
    assert [browser.get(path).status_code for path in (PAGE, f"{PAGE}add/")] == responses


def test_invalid_requests_about_commits_are_refused(client):
    with pytest.raises(NotFound):
        client.commits("x", 1, 2)
    for arguments in ((0, 1), (2, 1), (1, 1 << 63), (1, 2, "no cursor")):
        with pytest.raises(BadRequest):
            client.commits("c1", *arguments)
