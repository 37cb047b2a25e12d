"""Only users who may read the store see statements, values and other users' ids, on whatever page of the admin."""

from __future__ import annotations

from typing import Any

import pytest
from django.contrib.auth.models import Permission, User

from monitoring.redaction import without_contents
from monitoring.views import READ as READ_OF_THE_PAGES
from nodes import ids
from nodes.requests import (
    ABORTED,
    Decision,
    Doubt,
    Fate,
    LocksOn,
    StatementText,
    Step,
    Trace,
    Transaction,
    Transactions,
)
from nodes.workload import Locks, Running, Workload
from tests.addresses import SAMPLES, addresses
from tests.admin.conftest import status
from tests.api.conftest import TXN, FakeCluster
from txstore.models import READ

SECRET = "471147"
OTHER = ids.to_text(ids.mint(9 << 16, 2, 1, 2, "c1", b"abc"))
IN_DOUBT, LIST = "/admin/in-doubt/", "/admin/transactions/"


def telling() -> Transaction:
    """It has the secret in every text that a user's statement can get into."""
    return Transaction(
        TXN, 2, ABORTED, 1, 5_000, 2, ["s1", "s4"], [StatementText(f"UPDATE t SET x = {SECRET}", [SECRET])], 0, 0,
        "constraint", f"row ({SECRET}) is there already", OTHER, {"s4": 65_000},
        [Doubt("s4", 2, 65_000, [LocksOn("t", "X", 2)], [OTHER], 4)],
        Decision("c1", False, 0, f"row ({SECRET})", "3.n2", 41, [1], [1, 2, 3]),
    )  # fmt: skip


@pytest.fixture
def told(cluster: FakeCluster) -> FakeCluster:
    """A cluster that tells the secret wherever it is asked."""
    fate = Fate(TXN, ABORTED, "did_not_happen", 0, f"row ({SECRET})")
    steps = [Step(5, 2, "s1", "turned down", {"cause": f"row ({SECRET})", "winner": OTHER})]
    cluster.answers |= {
        "status": status(),
        "transactions": Transactions([telling()], f"7.{OTHER}", {1: 1}),
        "trace": Trace(TXN, fate, telling(), steps),
        "running": Workload([Running(TXN, 1, 1, "executing", 5, [SECRET])], [Locks(TXN, "s1", 1, [SECRET], OTHER)]),
        "fate": fate,
        "fence": fate,
    }
    return cluster


def staff(client: Any, *permissions: str) -> Any:
    """A client that is logged in as a user of staff, who may also see every list of Django's own admin."""
    user = User.objects.create_user("olga", is_staff=True)
    lists = Permission.objects.filter(codename__startswith="view_")
    user.user_permissions.set(lists | Permission.objects.filter(codename__in=permissions))
    client.force_login(user)
    return client


def pages() -> list[str]:
    return [path for path in addresses({**SAMPLES, "id": TXN}) if path.startswith("/admin/")]


def test_no_page_shows_statements_values_or_ids_to_staff_without_the_permission(client: Any, told: FakeCluster) -> None:
    asked = staff(client)
    assert {LIST, f"{LIST}live/", f"{LIST}{TXN}/", IN_DOUBT, f"{IN_DOUBT}live/"} <= set(pages())
    for path in pages():
        text = asked.get(path).content.decode().replace(path, "")
        assert [word for word in (SECRET, TXN, OTHER) if word in text] == [], path


def test_staff_without_the_permission_sees_what_keeps_the_cluster_healthy(client: Any, told: FakeCluster) -> None:
    asked = staff(client)
    text = asked.get(LIST).content.decode()
    for words in ("in doubt", "5.0 ms", "s1, s4", "on n2, attempt 2", "constraint", "prepared: s4 for 65 s"):
        assert words in text, words
    assert "shown to users who may read the store" in text
    text = asked.get(IN_DOUBT).content.decode()
    for words in ("A transaction", "s1, s4", "X on 2 keys of t", "4 transactions", "ballot 3.n2, slot 41"):
        assert words in text, words


def test_the_page_of_one_transaction_says_which_permission_it_takes(client: Any, told: FakeCluster) -> None:
    answer = staff(client).get(f"{LIST}{TXN}/")
    assert answer.status_code == 403
    assert "the permission to read the store" in answer.content.decode()
    assert told.asked == []


def test_who_may_read_the_store_sees_all_of_it(client: Any, told: FakeCluster) -> None:
    asked = staff(client, "read")
    for path in (LIST, f"{LIST}live/", f"{LIST}{TXN}/", IN_DOUBT):
        text = asked.get(path).content.decode()
        assert SECRET in text, path
        assert TXN in text, path


def test_an_operator_is_told_ids_to_resolve_and_no_reason_that_has_values(client: Any, told: FakeCluster) -> None:
    asked = staff(client, "operate")
    assert TXN in asked.get(IN_DOUBT).content.decode()
    answer = asked.post(f"{IN_DOUBT}{TXN}/resolve/", follow=True)
    assert f"{TXN} is aborted" in answer.content.decode()
    assert SECRET not in answer.content.decode()
    assert SECRET not in asked.get("/admin/txstore/operation/").content.decode()


def test_what_is_passed_on_without_the_permission_has_no_text_of_a_user() -> None:
    (outline,) = without_contents(Transactions([telling()], f"7.{OTHER}")).transactions
    assert not [word for word in (SECRET, TXN, OTHER) if word in repr(outline)]


def test_the_pages_ask_for_the_permission_that_rest_asks_for() -> None:
    assert READ_OF_THE_PAGES == READ
