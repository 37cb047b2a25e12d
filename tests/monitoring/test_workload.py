"""The tree of waits, the stored statistics, and who may see them."""

from __future__ import annotations

from datetime import timedelta
from types import SimpleNamespace
from typing import Any

import pytest
from django.contrib.auth.models import Permission, User
from django.test import Client
from django.utils import timezone

from monitoring.models import KeyUsage, StatementUsage
from monitoring.templatetags.figures import brief_sql
from monitoring.workload import running, statements, usage
from txstore.protocol import ids
from txstore.protocol.visibility import Visibility
from txstore.protocol.workload import (
    ActiveRequest,
    EvaluatedBy,
    KeyCounts,
    ShardCounts,
    SlowCall,
    StatementCounts,
    StatisticsPeriod,
    TxnLocks,
    Workload,
    latency_bin,
)

pytestmark = pytest.mark.django_db
A, B, C, D = (ids.to_text(ids.new_txn_id(1 << 20, 1, 1, number, "c1", b"abc")) for number in range(4))
DAY = timedelta(days=1)


def waits(*pairs: tuple[str, str]) -> Workload:
    listed = [ActiveRequest(id, 1, 0, "executing", 100, ["secret"]) for id in (D, C, B)]
    return Workload(listed, [TxnLocks(id, "s1", 1, ["secret"], blocker, "secret") for id, blocker in pairs])


def cluster_with(*counts: StatementCounts, keys: tuple[KeyCounts, ...] = ()) -> Any:
    period = StatisticsPeriod(1, 1, list(counts), [ShardCounts("accounts", "s1", 1, 2)], list(keys))
    return SimpleNamespace(statistics=lambda after: Workload(periods=[period]))


def ranked(length: timedelta, order: str = "total_s") -> list[dict[str, Any]]:
    selection = statements.Selection(usage.Interval.covering(timezone.now() - length, timezone.now()))
    return statements.ranked(statements.totals(selection), order)


def test_the_root_cause_comes_first_even_if_its_gateway_is_gone() -> None:
    trees = running.trees(waits((C, B), (B, A), (A, "")))
    shapes = [[(work.id, work.depth, work.blocks) for work in tree] for tree in trees]
    assert shapes == [[(A, 0, 2), (B, 1, 1), (C, 2, 0)], [(D, 0, 0)]]


def test_a_long_wait_comes_before_a_long_queue() -> None:
    idle, stuck = (ids.to_text(ids.new_txn_id(1 << 20, 1, 1, number, "c1", b"abc")) for number in (8, 9))
    response = waits((C, B), (B, A), (A, ""), (idle, ""), (stuck, idle))
    response.locks[-1].waited_ms = 60_000
    assert [tree[0].id for tree in running.trees(response)] == [idle, A, D]


def test_a_brief_text_keeps_the_tables_of_a_join_apart() -> None:
    assert brief_sql('UPDATE "t" SET "n" = "t"."n" WHERE "t"."id" = ?') == 'UPDATE "t" SET "n" = "n" WHERE "id" = ?'
    for text in ('DELETE FROM "t" USING "u" WHERE "t"."id" = "u"."id"', 'DELETE FROM "s"."t" WHERE "id" = ?'):
        assert brief_sql(text) == text


def test_a_cycle_of_waits_lists_each_member_once() -> None:
    (tree,) = running.trees(waits((B, C), (C, D), (D, B)))
    assert sorted(work.id for work in tree) == sorted([B, C, D])


def test_statements_add_up_over_the_period_and_expire() -> None:
    now = timezone.now()
    usage.copy(cluster_with(StatementCounts("often", calls=9, total_s=3, longest_s=1)), now - 3 * DAY)
    for longest_s in (2, 1):
        usage.copy(cluster_with(StatementCounts("slow", calls=1, total_s=longest_s, longest_s=longest_s)), now)
    assert [(row["calls"], row["mean_s"], row["longest_s"]) for row in ranked(DAY / 24)] == [(2, 1.5, 2)]
    usage.prune(now)
    assert [row["text"] for row in ranked(7 * DAY, "calls")] == ["often", "slow"]
    assert [row["text"] for row in ranked(7 * DAY, "mean_s")] == ["slow", "often"]
    usage.prune(now + 15 * DAY)
    assert not StatementUsage.objects.exists()


def test_a_statement_is_shown_with_its_last_plan(admin_client: Client) -> None:
    now = timezone.now()
    for plan, at in (("scan of old", now - DAY / 48), ("scan of now", now), ("by index", now), ("", now)):
        usage.copy(cluster_with(StatementCounts("text", plan=plan)), at)
    page = admin_client.get(f"/admin/statements/{statements.statement_id('', 'text')}/").text
    assert ("by index" in page, "scan of" in page) == (True, False)


def test_a_statement_is_shown_with_its_planning_and_its_evaluators(admin_client: Client) -> None:
    for evaluators in ({EvaluatedBy.GATEWAY: 300}, {EvaluatedBy.GATEWAY: 699, EvaluatedBy.POSTGRES: 1}):
        counts = StatementCounts("new", sum(evaluators.values()), plans=10, planning_s=1.5, evaluators=evaluators)
        usage.copy(cluster_with(counts, StatementCounts("of an older version", 1, total_s=1)), timezone.now())
    listed = admin_client.get("/admin/statements/?order=planning_s").context["page"]
    shown = [f"{row['planning_s']}; {row['hit_rate']}; {row['evaluator']}".replace("\xa0", " ") for row in listed]
    assert shown == ["3.0; 98 %; gateway 99 %, PostgreSQL 1 %", "0.0; ; "]
    assert "waiting for a plan" in admin_client.get(f"/admin/statements/{listed[0]['id']}/").text


def test_the_list_is_searched_filtered_sorted_and_paged(admin_client: Client) -> None:
    many = [StatementCounts(f"q{n}", calls=1, total_s=n, database="shop", application="web") for n in range(30)]
    job = StatementCounts("Job", calls=1, longest_s=9, latencies={latency_bin(9): 1}, database="bi", application="cron")
    usage.copy(cluster_with(*many, job, StatementCounts("canary", total_s=99, is_own=True)), timezone.now())

    def listed(query: str) -> list[str]:
        return [row["text"] for row in admin_client.get(f"/admin/statements/?{query}").context["page"]]

    assert listed("") == [f"q{n}" for n in range(29, 4, -1)]
    assert listed("page=2&database=shop") == ["q4", "q3", "q2", "q1", "q0"]
    assert (listed("own=on")[0], listed("order=p99_s")[0]) == ("canary", "Job")
    for query in ("q=jO", "q=b+j", "database=bi", "application=cron", f"q={statements.fingerprint('Job')}"):
        assert listed(query) == ["Job"]
    assert admin_client.get("/admin/statements/?q=job").context["page"][0]["p99_s"] == 9
    assert listed("until=2020-01-01") == []


def test_new_application_names_displace_no_cheap_statement(db: None, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(usage, "MAX_ROWS", 3)
    now = timezone.now()
    usage.copy(cluster_with(StatementCounts("cheap", calls=1, application="web")), now)
    for n in range(1, 6):
        costly = StatementCounts("costly", calls=1, total_s=n, application=f"w{n}", slow_calls=[SlowCall(n, 0)])
        usage.copy(cluster_with(costly), now)
    kept = StatementUsage.objects.filter(span_s=60).values_list("text", "application", "calls")
    assert set(kept) == {("cheap", "web", 1), ("costly", "(several applications)", 4), ("costly", "w5", 1)}


def test_a_filter_offers_only_the_busiest_applications(admin_client: Client) -> None:
    count = statements.MAX_NAMES + 1
    usage.copy(
        cluster_with(*[StatementCounts("q", total_s=n, application=f"w{n}") for n in range(count)]), timezone.now()
    )
    page = admin_client.get("/admin/statements/").text
    assert ('value="w0"' in page, 'value="w1"' in page) == (False, True)


def test_a_statement_merges_the_latencies_and_examples_of_all_periods(admin_client: Client) -> None:
    now = timezone.now()
    for calls, seconds, at in ((90, 0.001, now), (8, 0.1, now), (2, 3.0, now - DAY / 48)):
        counts = StatementCounts("text", calls, longest_s=seconds, latencies={latency_bin(seconds): calls})
        counts.slow_calls = [SlowCall(seconds, 0, A)]
        usage.copy(cluster_with(counts), at)
    page = admin_client.get(f"/admin/statements/{statements.statement_id('', 'text')}/")
    percentiles = [page.context["statement"][name] for name in statements.PERCENTILES]
    assert percentiles == pytest.approx([0.001, 0.1, 3.0], rel=0.1)
    assert [example["seconds"] for example in page.context["examples"]] == [3.0, 0.1, 0.001]
    assert [bar["label"] for bar in page.context["charts"][0]["bars"]] == ["2", "98"]
    assert f"/admin/transactions/{A}/" in page.text
    assert admin_client.get("/admin/statements/unknown/").status_code == 404


def test_the_read_of_a_join_stands_above_the_read_that_feeds_it() -> None:
    lines = ["Read a, scan", "Read b, scan", "Read c, by key (id), for the rows of a", "The gateway evaluates"]
    (root,) = statements.plan_tree("\n".join(lines))
    assert [(step.text, len(step.inputs)) for step in root.inputs] == [(lines[1], 0), (lines[2], 1)]


def test_a_database_with_the_name_of_an_earlier_one_does_not_show_its_statements() -> None:
    counts = [
        StatementCounts(text, database="shop", namespace=f"@shop#{id}/") for id, text in enumerate(["old", "new"])
    ]
    usage.copy(cluster_with(*counts), timezone.now())
    interval = usage.Interval.covering(timezone.now() - DAY, timezone.now())
    for databases, texts in (({"shop": "@shop#1/"}, ["new"]), ({"renamed": "@shop#0/"}, ["old"])):
        selection = statements.Selection(interval, visibility=Visibility(databases))
        assert [row["text"] for row in statements.totals(selection)] == texts


def test_other_staff_cannot_guess_texts_or_names_by_searching(client: Client) -> None:
    usage.copy(cluster_with(StatementCounts("secret", database="secret", application="secret")), timezone.now())
    client.force_login(User.objects.create(username="staff", is_staff=True))
    queries = ("q=secret", "q=wrong", "database=secret", "database=wrong")
    assert [len(client.get(f"/admin/statements/?{query}").context["page"]) for query in queries] == [0, 0, 1, 1]
    assert "secret" not in client.get("/admin/statements/").text
    assert client.get(f"/admin/statements/{statements.statement_id('secret', 'secret')}/").status_code == 403


def test_a_period_that_two_workers_fetch_counts_once() -> None:
    cluster = cluster_with(StatementCounts("text", calls=1))

    def racing(after: dict[int, int]) -> Workload:
        usage.copy(cluster, timezone.now())
        return cluster.statistics(after)

    usage.copy(SimpleNamespace(statistics=racing), timezone.now())
    assert [row["calls"] for row in ranked(DAY)] == [1]


def test_a_full_bucket_keeps_its_heaviest_rows() -> None:
    usage.copy(cluster_with(keys=tuple(KeyCounts("accounts", str(n), n) for n in range(600))), timezone.now())
    assert set(KeyUsage.objects.values_list("calls", flat=True)) == set(range(600 - usage.MAX_ROWS, 600))


@pytest.mark.parametrize("path", ["running/", "running/live/", "statements/"])
def test_only_readers_see_texts_and_keys(client: Client, monkeypatch: pytest.MonkeyPatch, path: str) -> None:
    monkeypatch.setattr(running._running, "get", lambda fresh_s: waits((B, A), (A, "")))
    usage.copy(cluster_with(StatementCounts("secret", plan="secret")), timezone.now())
    user = User.objects.create(username="staff", is_staff=True)
    client.force_login(user)
    hidden = client.get(f"/admin/{path}")
    assert (hidden.status_code, "secret" in hidden.text, A in hidden.text) == (200, False, False)
    user.user_permissions.add(Permission.objects.get(codename="read"))
    assert "secret" not in client.get(f"/admin/{path}").text  # no node confirms that it may connect
    user.user_permissions.add(Permission.objects.get(codename="write"))
    assert "secret" in client.get(f"/admin/{path}").text
    assert client.post(f"/admin/running/{A}/end/").status_code == 403


def test_the_page_adds_up_the_progress_that_nodes_report(admin_client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    listed = [ActiveRequest(f"r{A[1:]}", node, 0, "using a snapshot", 100, [], rows_read=600) for node in (1, 2)]
    listed.append(ActiveRequest(B, 1, 0, "executing", 100, [], rows_written=7))
    monkeypatch.setattr(running._running, "get", lambda fresh_s: Workload(listed))
    page = admin_client.get("/admin/running/").text
    assert [page.count(each) for each in ("read 1,200 rows", "written 7 rows", "End…")] == [1, 1, 2]


@pytest.mark.parametrize("query", ["minutes=0", "minutes=1e99", "until=0001-01-01", "until=x", "order=text"])
def test_a_wrong_period_is_explained(admin_client: Client, query: str) -> None:
    answer = admin_client.get(f"/admin/statements/?{query}")
    assert (answer.status_code, 'class="tx-alarm"' in answer.text) == (200, True)


def test_an_id_of_slashes_shows_the_list(admin_client: Client) -> None:
    assert admin_client.get("/admin/transactions/?id=//").status_code == 200
