"""On every admin page, only users who may read the store see statements, values and other users' ids."""

from __future__ import annotations

from typing import Any

import pytest
from django.contrib.auth.models import Permission, User

from monitoring.pages.redaction import redact
from monitoring.pages.views import READ as READ_OF_THE_PAGES
from monitoring.server.models import READ
from tests.support.fake_admin import status
from tests.support.fake_api import TXN, FakeCluster
from tests.support.urls import SAMPLES, all_paths
from txstore.protocol import ids
from txstore.protocol.requests import (
    DecisionInfo,
    InDoubtParticipant,
    StatementText,
    TableLockCount,
    Trace,
    TraceStep,
    TxnState,
    TxnStatus,
    TxnSummary,
    TxnSummaryPage,
)
from txstore.protocol.workload import ActiveRequest, TxnLocks, Workload

SECRET = "471147"
OTHER = ids.to_text(ids.new_txn_id(9 << 16, 2, 1, 2, "c1", b"abc"))
IN_DOUBT = "/admin/in-doubt/"
LIST = "/admin/transactions/"


def with_secret() -> TxnSummary:
    """Returns a transaction with the secret in every field that a user's statement can reach."""
    return TxnSummary(
        TXN, 2, TxnState.ABORTED, 1, 5_000, 2, ["s1", "s4"],
        [StatementText(f"UPDATE t SET x = {SECRET}", [SECRET])], 0, 0,
        "constraint", f"row ({SECRET}) is there already", OTHER, {"s4": 65_000},
        [InDoubtParticipant("s4", 2, 65_000, [TableLockCount("t", "X", 2)], [OTHER], 4)],
        DecisionInfo("c1", False, 0, f"row ({SECRET})", "3.n2", 41, [1], [1, 2, 3]),
    )  # fmt: skip


@pytest.fixture
def secret_cluster(cluster: FakeCluster) -> FakeCluster:
    """Returns a cluster whose answers contain the secret."""
    txn_status = TxnStatus(TXN, TxnState.ABORTED, "did_not_happen", 0, f"row ({SECRET})")
    steps = [TraceStep(5, 2, "s1", "turned down", {"cause": f"row ({SECRET})", "winner": OTHER})]
    cluster.responses |= {
        "status": status(),
        "transactions": TxnSummaryPage([with_secret()], f"7.{OTHER}", {1: 1}),
        "trace": Trace(TXN, txn_status, with_secret(), steps),
        "running": Workload(
            [ActiveRequest(TXN, 1, 1, "executing", 5, [SECRET])], [TxnLocks(TXN, "s1", 1, [SECRET], OTHER)]
        ),
        "txn_status": txn_status,
        "fence": txn_status,
    }
    return cluster


def staff(client: Any, *permissions: str) -> Any:
    """Logs the client in as a staff user with these permissions and all of Django's view permissions."""
    user = User.objects.create_user("olga", is_staff=True)
    lists = Permission.objects.filter(codename__startswith="view_")
    user.user_permissions.set(lists | Permission.objects.filter(codename__in=permissions))
    client.force_login(user)
    return client


def pages() -> list[str]:
    return [path for path in all_paths({**SAMPLES, "id": TXN}) if path.startswith("/admin/")]


def test_no_page_shows_statements_values_or_ids_to_staff_without_the_permission(
    client: Any, secret_cluster: FakeCluster
) -> None:
    viewer = staff(client)
    assert {LIST, f"{LIST}live/", f"{LIST}{TXN}/", IN_DOUBT, f"{IN_DOUBT}live/"} <= set(pages())
    for path in pages():
        text = viewer.get(path).content.decode().replace(path, "")
        assert [word for word in (SECRET, TXN, OTHER) if word in text] == [], path


def test_staff_without_the_permission_still_sees_operational_details(client: Any, secret_cluster: FakeCluster) -> None:
    viewer = staff(client)
    text = viewer.get(LIST).content.decode()
    for message in ("in doubt", "5.0 ms", "s1, s4", "on n2, attempt 2", "constraint", "prepared: s4 for 65 s"):
        assert message in text, message
    assert "shown to users who may read the store" in text
    text = viewer.get(IN_DOUBT).content.decode()
    for message in ("A transaction", "s1, s4", "X on 2 keys of t", "4 transactions", "ballot 3.n2, slot 41"):
        assert message in text, message


def test_the_transaction_page_names_the_permission_that_it_needs(client: Any, secret_cluster: FakeCluster) -> None:
    response = staff(client).get(f"{LIST}{TXN}/")
    assert response.status_code == 403
    assert "the permission to read the store" in response.content.decode()
    assert secret_cluster.calls == []


def test_the_read_permission_shows_everything(client: Any, secret_cluster: FakeCluster) -> None:
    viewer = staff(client, "read")
    for path in (LIST, f"{LIST}live/", f"{LIST}{TXN}/", IN_DOUBT):
        text = viewer.get(path).content.decode()
        assert SECRET in text, path
        assert TXN in text, path


def test_an_operator_sees_ids_to_resolve_but_no_values(client: Any, secret_cluster: FakeCluster) -> None:
    viewer = staff(client, "operate")
    assert TXN in viewer.get(IN_DOUBT).content.decode()
    response = viewer.post(f"{IN_DOUBT}{TXN}/resolve/", follow=True)
    assert f"{TXN} is aborted" in response.content.decode()
    assert SECRET not in response.content.decode()
    assert SECRET not in viewer.get("/admin/txstore/operation/").content.decode()


def test_a_redacted_transaction_contains_no_user_text() -> None:
    (outline,) = redact(TxnSummaryPage([with_secret()], f"7.{OTHER}")).transactions
    assert not [word for word in (SECRET, TXN, OTHER) if word in repr(outline)]


def test_the_pages_and_rest_require_the_same_permission() -> None:
    assert READ_OF_THE_PAGES == READ
