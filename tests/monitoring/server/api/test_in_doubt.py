"""Tests the admin pages that list and resolve in-doubt transactions, with their permissions and the audit log."""

from __future__ import annotations

import re
from datetime import timedelta
from typing import Any

import pytest
from django.contrib.auth.models import Group, User
from django.utils import timezone

from monitoring.pages.charts import format_age
from monitoring.server.models import Operation
from tests.support.fake_api import KEY, TXN, FakeCluster
from txstore.errors import BadRequest, NotFound, OutcomeUnknown, Unavailable
from txstore.protocol import ids
from txstore.protocol.requests import (
    DecisionInfo,
    InDoubtParticipant,
    TableLockCount,
    TxnState,
    TxnStatus,
    TxnSummary,
    TxnSummaryPage,
)

PAGE = "/admin/in-doubt/"
RESOLVE = f"{PAGE}{TXN}/resolve/"
OTHER = ids.to_text(ids.new_txn_id(9 << 16, 2, 1, 2, "c1", b"abc"))


def text_of(response: Any) -> str:
    return re.sub(r"\s+", " ", re.sub(r"<[^>]*>", " ", response.content.decode()))


def user(*groups: str, **fields: Any) -> User:
    created = User.objects.create_user("olga", **fields)
    created.groups.set(Group.objects.filter(name__in=groups))
    return created


@pytest.fixture
def operator(client: Any) -> Any:
    client.force_login(user("operators", is_staff=True))
    return client


def in_doubt(decision: DecisionInfo | None = None, waiting: int = 1) -> TxnSummaryPage:
    locks = [TableLockCount("accounts", "IX", 0), TableLockCount("accounts", "X", 2)]
    participants = [InDoubtParticipant("s4", 2, 65_000, locks, [OTHER] * min(waiting, 1), waiting)]
    one = TxnSummary(
        TXN,
        1,
        TxnState.UNDECIDED,
        1,
        shards=["s1", "s4"],
        in_doubt={"s4": 65_000},
        prepared=participants,
        decision=decision,
    )
    return TxnSummaryPage([one], "", {1: 1}, [3])


def test_the_page_shows_participants_votes_locks_waiters_and_the_missing_decision(
    operator: Any, cluster: FakeCluster
) -> None:
    cluster.responses["transactions"] = in_doubt(waiting=4)
    response = operator.get(PAGE)
    text = text_of(response)
    for message in (
        TXN, "Gateway n1", "Commit group c1", "Participants s1, s4", "Decision none is known: c1 has not decided",
        "s4 led by n2", f"Vote yes, {format_age(65_000)} ago", "and 3 more",
        "IX on the table accounts; X on 2 keys of accounts",
        "s1 Not in doubt there", "n3 did not answer", "Resolve",
    ):  # fmt: skip
        assert message in text, message
    assert f"/admin/transactions/{OTHER}/" in response.content.decode()
    assert cluster.calls == [("transactions", ("in_doubt", 25, ""))]
    assert text_of(operator.get(f"{PAGE}live/")) in text


def test_a_decision_is_shown_with_its_ballot_slot_and_replicas(operator: Any, cluster: FakeCluster) -> None:
    decision = DecisionInfo("c1", True, 77, "", "3.n2", 41, [1, 3], [1, 2, 3])
    cluster.responses["transactions"] = in_doubt(decision)
    assert "commit at 77, by c1, in ballot 3.n2, slot 41; applied by n1, n3, of n1, n2, n3" in text_of(
        operator.get(PAGE)
    )
    forgotten = DecisionInfo("c1", False, 0, "fenced", "", 0, [1], [1, 2, 3])
    cluster.responses["transactions"] = in_doubt(forgotten)
    message = "abort (fenced), by c1, its ballot and slot are forgotten; applied by n1, of n1, n2, n3"
    assert message in text_of(operator.get(PAGE))


def test_the_page_says_when_nothing_is_in_doubt(operator: Any, cluster: FakeCluster) -> None:
    assert "Nothing is in doubt" in text_of(operator.get(PAGE))
    cluster.responses["transactions"] = Unavailable("no node answers")
    response = operator.get(PAGE)
    assert (response.status_code, "Nothing is in doubt" in text_of(response)) == (503, False)
    assert "no node answers" in text_of(response)


DATABASES = f"{PAGE}databases/"


def overdue_rows(count: int) -> list[list[Any]]:
    """Returns rows for databases that have waited for a minute."""
    decided = timezone.now() - timedelta(seconds=60)
    return [[KEY, 0, f"billing{number}", decided - timedelta(seconds=1), decided] for number in range(count)]


def test_databases_that_have_not_committed_are_listed_with_what_to_do(operator: Any, cluster: FakeCluster) -> None:
    cluster.responses["query"] = overdue_rows(26)
    response = operator.get(DATABASES)
    text = text_of(response)
    for message in ("billing0 waits for 60 s", "start it", "manage.py settle_prepared", "Newer entries are not shown"):
        assert message in text, message
    assert "billing25" not in text
    assert f"/admin/transactions/?table=txstore_decisions&amp;key={KEY}%2C0" in response.content.decode()
    ((_, (before, limit)),) = cluster.calls
    assert (timezone.now() - before >= timedelta(seconds=5), limit) == (True, 26)


def test_the_section_is_empty_when_no_database_waits(operator: Any, cluster: FakeCluster) -> None:
    assert text_of(operator.get(DATABASES)).strip() == ""
    cluster.responses["query"] = BadRequest('relation "txstore_decisions" does not exist', sqlstate="42P01")
    assert text_of(operator.get(DATABASES)).strip() == ""
    cluster.responses["query"] = Unavailable("s2 has no leader")
    assert "cannot be read now. s2 has no leader" in text_of(operator.get(DATABASES))


def test_staff_that_may_not_read_the_store_sees_databases_without_ids(client: Any, cluster: FakeCluster) -> None:
    cluster.responses["query"] = overdue_rows(1)
    assert client.get(DATABASES).status_code == 401
    client.force_login(user(is_staff=True))
    response = client.get(DATABASES).content.decode()
    assert ("billing0" in response, KEY in response) == (True, False)


def test_only_operators_can_resolve_a_transaction(client: Any, cluster: FakeCluster) -> None:
    cluster.responses["transactions"] = in_doubt()
    assert client.get(PAGE).status_code == 302
    client.force_login(user("writers", is_staff=True))
    assert "Resolve t" not in text_of(client.get(PAGE))
    for method in ("get", "post"):
        assert getattr(client, method)(RESOLVE).status_code == 403
    assert [method for method, _ in cluster.calls] == ["transactions"]
    assert not Operation.objects.exists()


def test_resolving_asks_for_confirmation_and_fences_the_transaction(operator: Any, cluster: FakeCluster) -> None:
    text = text_of(operator.get(RESOLVE))
    assert "commit group, c1, for its decision" in text
    assert "c1 decides abort. The transaction can then never commit" in text
    assert cluster.calls == []
    response = operator.post(RESOLVE, follow=True)
    assert response.redirect_chain == [(PAGE, 302)]
    assert f"{TXN} is aborted: its shards are being notified." in text_of(response)
    assert cluster.calls[0] == ("fence", TXN)
    row = Operation.objects.get()
    assert (row.by, row.via, row.what, row.outcome, row.message) == (
        "olga", "admin", f"resolve {TXN}", "happened", "aborted"
    )  # fmt: skip


def test_resolving_a_committed_transaction_reports_its_commit(operator: Any, cluster: FakeCluster) -> None:
    cluster.responses["fence"] = TxnStatus(TXN, "committed", "happened", 77)
    assert f"{TXN} was committed at 77" in text_of(operator.post(RESOLVE, follow=True))
    assert Operation.objects.get().message == "committed"


@pytest.mark.parametrize(
    ("error", "message"),
    [
        (OutcomeUnknown("the fence was not confirmed: no quorum"), "c1 did not say what it decided"),
        (NotFound("the id was issued by another cluster"), "issued by another cluster"),
    ],
)
def test_a_failure_to_resolve_is_shown_and_logged(
    operator: Any, cluster: FakeCluster, error: Any, message: str
) -> None:
    cluster.responses["fence"] = error
    assert message in text_of(operator.post(RESOLVE, follow=True))
    row = Operation.objects.get()
    assert (row.outcome, row.message) == (error.info.outcome, str(error))


@pytest.mark.parametrize("id", ["t1", KEY, "x" * 41])
def test_a_malformed_id_is_not_found(operator: Any, cluster: FakeCluster, id: str) -> None:
    for method in ("get", "post"):
        assert getattr(operator, method)(f"{PAGE}{id}/resolve/").status_code == 404
    assert cluster.calls == []
