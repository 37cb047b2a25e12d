"""The terminal, the admin's page and the health check show the records of the moves."""

from __future__ import annotations

import html
import time
from collections.abc import Iterator
from typing import Any

import pytest
from django.contrib.auth.models import Permission
from django.test import Client
from django_celery_beat.models import PeriodicTask

from monitoring import collect
from monitoring.checks.rules import Moves
from monitoring.checks.states import CheckSample
from monitoring.health.runs import run_check
from monitoring.server import store
from monitoring.server.moving import health, record, status
from monitoring.server.moving.record import Identity, Phase, Progress, Record, State, summaries
from monitoring.server.moving.unfit import UnfitTable
from tests.support.cluster import HOST, LocalCluster, free_ports
from tests.support.waiting import TIMEOUT_S
from txstore.client import Cluster

MIB = 1 << 20
SOURCE = "dbname=shop host=old.example"
SILENCE_S = 1_000  # a test is far shorter, so a report is either fresh or silent however slow the machine is
DROP_RECORDS = "DROP TABLE IF EXISTS txstore_system_host_moves"
DIVERGED = "the row (id)=(secret) of public.orders is missing"
UNFIT = "the store cannot hold the row (id = secret) of public.orders"


@pytest.fixture
def cluster(client: Cluster, monkeypatch: pytest.MonkeyPatch) -> Iterator[Cluster]:
    """Yields the client that the check and the page use. The move of `shop` ends with the test."""
    monkeypatch.setattr(store, "cluster", lambda: client)
    monkeypatch.setattr(health, "TIMEOUT_S", TIMEOUT_S)
    monkeypatch.setattr(record, "SILENT_AFTER_S", SILENCE_S - 1)
    client.execute(DROP_RECORDS)  # other files share the cluster
    yield client
    client.execute(DROP_RECORDS)


def report(cluster: Cluster, phase: Phase, age_s: float = 0, **progress: Any) -> None:
    """Records a move whose mover has reported `age_s` ago."""
    move = Record(cluster, "shop")
    if move.read(Identity) is None:
        move.create(Identity("txstore_move_00000000", SOURCE))
    move.take_over()
    move.save(State(phase))
    move.report(Progress(time.time() - age_s, "a.example", **progress))


def sample(**thresholds: float) -> CheckSample:
    (only,) = Moves(**thresholds).evaluate(collect.moves(), {})
    return only


def test_without_a_move_the_check_is_ok_and_leaves_no_trace(cluster: Cluster, local_cluster: LocalCluster) -> None:
    aborts = local_cluster.complete_status()["aborts"]
    assert (sample().subject, sample().state) == ("cluster", "ok")
    assert local_cluster.complete_status()["aborts"] == aborts


def test_the_check_judges_the_slot_the_mover_and_the_way_back(cluster: Cluster) -> None:
    cases = [
        ("ok", Phase.FOLLOWING, 0, {"slot_bytes": 400 * MIB, "slot_room_bytes": 600 * MIB, "wal_bytes_per_s": MIB}),
        ("warn", Phase.COPYING, 0, {"slot_bytes": 1_024 * MIB}),
        ("fail", Phase.FOLLOWING, 0, {"slot_bytes": 8_192 * MIB}),
        ("warn", Phase.FOLLOWING, 0, {"slot_bytes": 60 * MIB, "slot_room_bytes": 40 * MIB}),
        ("fail", Phase.FOLLOWING, 0, {"slot_room_bytes": 0}),
        ("warn", Phase.FOLLOWING, 0, {"has_stopped": True}),
        ("warn", Phase.FOLLOWING, SILENCE_S, {}),
        ("fail", Phase.FOLLOWING, 4 * SILENCE_S, {}),
        ("fail", Phase.FOLLOWING, SILENCE_S, {"wal_bytes_per_s": 9 * MIB}),
        ("fail", Phase.FOLLOWING, SILENCE_S, {"wal_bytes_per_s": MIB, "slot_room_bytes": 1_100 * MIB}),
        ("ok", Phase.CUTTING_OVER, 0, {}),
        ("fail", Phase.CUTTING_OVER, SILENCE_S, {}),
        ("ok", Phase.MOVED, 0, {"slot_bytes": 8_192 * MIB, "lag_s": 1}),
        ("warn", Phase.MOVED, 0, {"lag_s": 60}),
        ("fail", Phase.MOVED, SILENCE_S, {}),
        ("fail", Phase.RETURNING, 0, {"has_stopped": True}),
        ("fail", Phase.REOPENING, SILENCE_S, {}),
        ("ok", Phase.RETURNED, 4 * SILENCE_S, {"has_stopped": True, "slot_bytes": 8_192 * MIB}),
    ]
    for expected, phase, age_s, progress in cases:
        report(cluster, phase, age_s, **progress)
        assert (sample().subject, sample().state) == ("shop", expected), (phase, age_s, progress, sample().message)


def test_a_mover_that_has_never_reported_is_a_warning(cluster: Cluster) -> None:
    Record(cluster, "shop").create(Identity("txstore_move_00000000", SOURCE))
    assert sample().state == "warn"


def test_a_store_that_does_not_answer_leaves_the_moves_unknown(
    local_cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch, admin_client: Any
) -> None:
    with Cluster.connect(f"{HOST}:{free_ports(1)[0]}", secret=local_cluster.secret) as nowhere:
        monkeypatch.setattr(store, "cluster", lambda: nowhere)
        monkeypatch.setattr(health, "TIMEOUT_S", 0.1)
        assert sample().state == "unknown"
        assert "The cluster does not answer" in admin_client.get("/admin/moves/live/").text


@pytest.mark.django_db
def test_a_run_of_the_check_records_the_move_without_its_problem(cluster: Cluster) -> None:
    report(cluster, Phase.FOLLOWING, has_stopped=True, problem=DIVERGED)
    (event,) = run_check("first", "moves", {"patience": 1})
    assert (event.subject, event.after) == ("shop", "warn")
    assert "secret" not in event.cause


def test_the_terminal_shows_the_progress_and_the_next_command(cluster: Cluster) -> None:
    report(cluster, Phase.COPYING, copied_tables=2, total_tables=5, copied_rows=1_500, total_rows=1_000)
    (summary,) = summaries(cluster)
    line = status.one_line_progress(summary.state, summary.progress)
    assert line.startswith("copying: 2 of 5 tables, 1,500 of about 1,500 rows")
    assert "move start" not in "\n".join(status.describe(summary))

    report(cluster, Phase.FOLLOWING, SILENCE_S, wal_bytes_per_s=1_024, slot_bytes=2_048 * MIB, problem=DIVERGED)
    text = "\n".join(status.describe(summaries(cluster)[0]))
    for part in (DIVERGED, "probably keeps 2.0 GiB", f"move start '{SOURCE}' --database shop", "move abandon"):
        assert part in text
    assert "move cutover" not in text


def test_the_page_shows_each_phase_with_the_admins_thresholds(cluster: Cluster, admin_client: Any) -> None:
    assert "No database is being moved" in admin_client.get("/admin/moves/").text
    for phase in Phase:
        report(cluster, phase)
        assert status.MEANINGS[phase] in html.unescape(admin_client.get("/admin/moves/live/").text)

    report(cluster, Phase.FOLLOWING, lag_s=3, slot_bytes=64 * MIB)
    page = admin_client.get("/admin/moves/").text
    for part in ("3 s", "keeps 64 MiB", "move cutover --database shop"):
        assert part in page
    assert "Health check:" not in page
    PeriodicTask.objects.filter(name="Check: moves").update(kwargs='{"warn_slot_mib": 64}')
    assert "Health check:" in admin_client.get("/admin/moves/").text


def test_only_staff_see_the_page_and_only_readers_the_problem(cluster: Cluster, django_user_model: Any) -> None:
    report(cluster, Phase.FOLLOWING, has_stopped=True, problem=DIVERGED)
    move = Record(cluster, "shop")
    move.take_over()
    move.save(State(Phase.FOLLOWING, unfit={1: UnfitTable("public.orders", {"hash": UNFIT})}))
    visitor = Client()
    assert [visitor.get(path).status_code for path in ("/admin/moves/", "/admin/moves/live/")] == [302, 401]
    user = django_user_model.objects.create_user("olga", is_staff=True)
    visitor.force_login(user)
    page = visitor.get("/admin/moves/").text
    assert ("reports a problem" in page, "secret" in page) == (True, False)
    user.user_permissions.add(Permission.objects.get(content_type__app_label="txstore", codename="read"))
    page = visitor.get("/admin/moves/").text
    assert f"{DIVERGED};\n{UNFIT};\n{status.UNFIT_ADVICE}.</p>" in page
    assert "following; its mover has stopped; the source has 1 unfit row in public.orders.</p>" in page
