"""The pages of alerts, the hook for Alertmanager, and the generated files."""

from __future__ import annotations

import io
import re
from base64 import b64encode
from datetime import timedelta

import pytest
from django.core.management import call_command
from django.urls import resolve
from django_celery_beat.models import PeriodicTask

from monitoring.alerts import alertmanager
from monitoring.alerts.catalog import EVIDENCE, INHIBITIONS
from monitoring.checks.rules import TITLES
from monitoring.export.__main__ import ROOT, files
from monitoring.models import Alert, SeriesAnomaly, Silence
from monitoring.server.models import Operation

LIST = "/admin/alerts/"
FORM = {"reason": "a new disk", "minutes": 60}
PASSWORD = "a long password for the hook"
REPORTED = {
    "status": "firing",
    "fingerprint": "ab",
    "startsAt": "0001-01-01T00:00:00Z",
    "labels": {"alertname": "Hot\0"},
}


@pytest.fixture
def page(harness) -> str:
    harness.record_runs("disk_space", n2="fail")
    return f"{LIST}{Alert.objects.get().pk}/"


@pytest.fixture
def report(harness, client, settings):
    settings.ALERTMANAGER_PASSWORD = PASSWORD

    def post(password: str = PASSWORD, left_out: int = 0, **changes: object) -> int:
        headers = {"Authorization": "Basic " + b64encode(f"alertmanager:{password}".encode()).decode()}
        body = {"alerts": [REPORTED | changes], "truncatedAlerts": left_out, "groupKey": "{}:{}"}
        return client.post("/hooks/alertmanager", body, "application/json", headers=headers).status_code

    return post


def test_the_page_lists_what_became_unusual_first(page, harness, admin_client):
    now_s = int(harness.now.timestamp())
    for series, ago_s in (("p99:n1", 60), ("blocking:accounts", 300), ("cpu:n1", 9_000)):
        SeriesAnomaly.objects.create(
            series=series, since_s=now_s - ago_s, until_s=now_s - ago_s + 60, value=9, low=0, high=1
        )
    text = admin_client.get(page).text
    assert text.index("Lock waits on accounts") < text.index("Latency p99 on n1")
    assert "CPU on n1" not in text


def test_an_operator_acknowledges_and_silences_and_each_step_is_logged(page, harness, admin_client):
    assert "It is acknowledged by admin" in admin_client.post(page, FORM, follow=True).text
    assert "it is silenced by admin" in admin_client.post(page, FORM | {"silence": ""}, follow=True).text
    assert Silence.objects.get().until == harness.now + timedelta(hours=1)
    assert "silenced by" not in admin_client.post(f"{LIST}silences/{Silence.objects.get().pk}/end/", follow=True).text
    assert "It is silenced by" in admin_client.post(LIST, FORM | {"subject": "n2"}, follow=True).text
    logged = [each.what.split()[0] for each in Operation.objects.order_by("id")]
    assert logged == ["acknowledge", "silence", "end-silence", "silence"]


def test_other_staff_may_only_look(page, client, django_user_model):
    assert client.get(page).status_code == 302
    client.force_login(django_user_model.objects.create(username="staff", is_staff=True))
    assert "n2 is fail" in client.get(page).text
    assert {client.post(path, FORM).status_code for path in (page, LIST, f"{LIST}silences/1/end/")} == {403}


@pytest.mark.parametrize("wrong", [{"reason": " "}, {"reason": "\0"}, {"minutes": ""}, {"minutes": 10**30}])
def test_nothing_is_muted_without_a_reason_and_an_end(page, admin_client, wrong):
    assert {admin_client.post(path, FORM | wrong).status_code for path in (page, LIST)} == {400}
    assert not Operation.objects.exists()


def test_a_reported_alert_is_shown_once_notifies_nobody_and_ends(report, harness, mails, admin_client):
    assert (report(), report()) == (204, 204)
    harness.wait(60)
    assert "Hot" in admin_client.get(f"{LIST}{Alert.objects.open().get().pk}/").text
    assert (report(status="resolved"), Alert.objects.get().state, mails) == (204, "resolved", [])


def test_the_hook_stores_nothing_from_unauthenticated_clients_from_wrong_bodies_or_from_ourselves(report, settings):
    assert (report("wrong"), report(fingerprint=""), report(labels={"origin": "txstore"})) == (401, 400, 204)
    settings.ALERTMANAGER_PASSWORD = ""
    assert (report(""), Alert.objects.count()) == (401, 0)


def test_reported_alerts_are_bounded_in_number_and_time(report, harness, monkeypatch):
    monkeypatch.setattr(alertmanager, "MAX_RECEIVED", 2)
    for fingerprint in "abc":
        report(fingerprint=fingerprint)
    harness.wait(14 * 3_600)
    assert list(Alert.objects.values_list("fingerprint", "state")) == [("c", "resolved"), ("b", "resolved")]


def test_alerts_that_a_report_leaves_out_are_counted_and_do_not_end(report, harness, admin_client):
    report(fingerprint="a")
    for _ in range(4):
        assert report(fingerprint="b", left_out=7) == 204
        harness.wait(4 * 3_600)
    assert Alert.objects.open().count() == 3
    assert "has left out 7 alerts" in admin_client.get(LIST).text
    report(fingerprint="b")
    harness.wait(0)
    assert [alert.fingerprint for alert in Alert.objects.open()] == ["b"]


def test_the_exported_rules_follow_the_admin(db):
    PeriodicTask.objects.filter(args='["in_doubt_age"]').update(kwargs='{"warn_ms": 1500}')
    PeriodicTask.objects.filter(args='["canary"]').update(enabled=False)
    rules = call_command("alert_rules", stdout=io.StringIO())
    assert re.findall("expr: (.*)", rules)[0] == "max(txstore_in_doubt_oldest_seconds) >= 1.5"
    assert "TxstoreCanary" not in rules


def test_the_generated_files_are_current():
    assert [path.name for path, text in files().items() if path.read_text() != text] == [], (
        "python -m monitoring.export"
    )


def test_the_catalog_names_real_checks_and_pages_and_is_documented():
    pairs = {(rule.cause, symptom) for rule in INHIBITIONS for symptom in rule.symptoms}
    section, _, _ = (ROOT / "docs/how-to/observability.md").read_text().partition("### Receivers")
    rows = re.findall(r"^\| `(\w+)` \| (.*)", section, re.MULTILINE)
    assert pairs == {(cause, symptom) for cause, text in rows for symptom in re.findall(r"`(\w+)`", text)}
    assert set(EVIDENCE).union(*pairs) <= set(TITLES)
    assert all(resolve(path.partition("?")[0]).url_name for path in EVIDENCE.values())
