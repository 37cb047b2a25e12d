"""Alerts follow their checks, and people hear of each one once."""

from __future__ import annotations

from datetime import timedelta

import pytest
from django.core.exceptions import ImproperlyConfigured
from django_celery_beat.models import PeriodicTask

from monitoring.alerts import dispatch, lifecycle, mail
from monitoring.alerts.models import Alert, Receiver, Silence
from monitoring.checks import oversight
from txstore.server.config import environment

HOUR = 3_600


def subjects(mails) -> list[str]:
    return [each["Subject"].removeprefix("[txstore] ") for each in mails]


def posts(webhook) -> list[str]:
    return [f"{each['check']} {each['subject']} {each['after']}" for each in webhook.got]


def silence(watch, check: str = "", subject: str = "") -> None:
    Silence.objects.create(check_name=check, subject=subject, until=watch.now + timedelta(hours=1))


@pytest.mark.parametrize(
    ("samples", "alerts"),
    [
        ("ok fail", ["pending"]),
        ("ok fail ok", []),
        ("ok warn warn", ["warn"]),
        ("warn warn fail fail", ["fail"]),
        ("fail fail ok fail ok", ["fail"]),
        ("fail fail unknown unknown", ["fail"]),
        ("fail fail ok ok", ["resolved"]),
        ("fail fail ok ok warn warn", ["warn", "resolved"]),
    ],
)
def test_an_alert_follows_the_samples_of_its_check(watch, samples, alerts):
    for state in samples.split():
        watch.find("disk_space", runs=1, n2=state)
    assert [each.status for each in Alert.objects.all()] == alerts
    assert not Alert.objects.filter(words__in=["n2 is ok", "n2 is unknown"])


def test_an_alert_ends_with_its_subject_or_check_but_an_anomaly_stays(watch):
    watch.find("disk_space", n1="fail", n2="fail")
    watch.find("self_check", bank="fail")
    watch.find("disk_space", n1="fail")
    assert {each.subject for each in Alert.objects.open()} == {"n1", "bank"}
    PeriodicTask.objects.update(enabled=False)
    watch.wait(5)
    lifecycle.thin(watch.now + timedelta(days=366))
    assert [(each.subject, each.state) for each in Alert.objects.all()] == [("bank", "firing")]


def test_a_dead_node_and_forty_groups_send_one_mail_and_one_for_the_end(watch, mails):
    for state in ("fail", "ok"):
        watch.find("node_answers", n2=state)
        watch.wait(5)
        watch.find("group_leader", **{f"s{number}": state for number in range(40)})
        watch.find("canary", cluster=state)
        for _ in range(15):
            watch.wait(5)
    assert subjects(mails) == ["FAIL Node down: n2 (and 40 more)", "RESOLVED Node down: n2 (and 40 more)"]
    assert "http://127.0.0.1:8000/docs/monitoring#node_answers" in mails[0].get_payload()


def test_a_symptom_is_reported_only_if_it_outlasts_its_cause(watch, webhook):
    watch.find("node_answers", runs=1, n2="fail")
    watch.find("replica_lag", n1="warn", n2="warn")
    watch.find("aborts", cluster="warn")
    watch.find("node_answers", n2="fail")
    watch.find("node_answers", n2="ok")
    watch.wait(10)
    watch.find("aborts", cluster="ok")
    assert posts(webhook) == ["replica_lag n1 warn", "node_answers n2 fail", "node_answers n2 ok"]
    watch.wait(15)
    watch.wait(15)
    assert posts(webhook)[3:] == ["replica_lag n2 warn"]


def test_a_silence_mutes_only_what_it_matches_and_only_until_its_end(watch, webhook, mails):
    silence(watch, subject="n2")
    silence(watch, check="canary")
    watch.find("disk_space", n1="warn", n2="fail")
    watch.wait(HOUR - 100)
    assert (posts(webhook), subjects(mails)) == (["disk_space n1 warn"], ["WARN Disk space: n1"])
    watch.wait(100)
    assert (posts(webhook)[1:], subjects(mails)[1:]) == (["disk_space n2 fail"], ["FAIL Disk space: n2"])


def test_a_receiver_that_heard_the_beginning_hears_the_end_despite_a_silence(watch, webhook, mails):
    for state in ("warn", "fail", "ok", "fail", "ok"):
        watch.find("disk_space", n2=state)
        watch.wait(60)
        silence(watch)
    watch.wait(2 * HOUR)
    assert posts(webhook) == ["disk_space n2 warn", "disk_space n2 ok"]
    assert subjects(mails) == ["WARN Disk space: n2", "RESOLVED Disk space: n2"]


def test_an_acknowledgement_stops_reminders_until_it_ends_or_things_get_worse(watch, mails):
    watch.find("disk_space", n2="warn")
    for seconds, count in ((10, 1), (3 * HOUR, 1), (HOUR, 2)):
        watch.wait(seconds)
        assert len(mails) == count
    for seconds, count in ((11 * HOUR, 2), (12 * HOUR, 3), (60, 3)):
        Alert.objects.update(acknowledged_until=watch.now + timedelta(hours=12))
        watch.wait(seconds)
        assert len(mails) == count
    watch.find("disk_space", n2="fail")
    watch.wait(10)
    assert (subjects(mails)[3:], Alert.objects.get().acknowledged_until) == (["FAIL Disk space: n2"], None)


def test_a_receiver_that_fails_is_tried_again_and_stops_no_other(watch, mails, settings, admin_client):
    port, settings.EMAIL_PORT, settings.ALERTMANAGER_URL = settings.EMAIL_PORT, 9, "http://127.0.0.1:9"
    watch.find("disk_space", n2="fail")
    watch.wait(10)
    assert "did not accept the mail" in admin_client.get("/admin/alerts/").text
    settings.EMAIL_PORT = port
    watch.wait(5)
    assert len(mails) == 1
    assert dict(Receiver.objects.values_list("name", "failures")) == {"mail": 0, "Alertmanager": 2}


def test_two_processes_send_one_mail(watch, mails, monkeypatch):
    send = mail.send_mail
    monkeypatch.setattr(mail, "send_mail", lambda *arguments: (dispatch.run(watch.now), send(*arguments)))
    watch.find("disk_space", n2="fail")
    watch.wait(10)
    assert len(mails) == 1


def test_a_clock_that_is_set_back_delays_no_mail(watch, mails):
    watch.wait(0)
    watch.find("disk_space", n2="fail")
    watch.wait(-HOUR)
    assert len(mails) == 1


def test_the_web_server_mails_that_the_worker_has_stopped(watch, mails, monkeypatch):
    monkeypatch.setattr(oversight.health.ages, "watched_s", lambda: 99.0)
    oversight.look()
    watch.now += mail.GROUP_WAIT
    oversight.tell()
    assert subjects(mails) == ["FAIL Health checks stopped: worker (and 1 more)"]


@pytest.mark.parametrize(
    ("read", "name"),
    [
        (environment.mail, "TXSTORE_MAIL_URL"),
        (environment.mail, "TXSTORE_MAIL_TO"),
        (environment.mail, "TXSTORE_MAIL_FROM"),
        (environment.alertmanager_url, "TXSTORE_ALERTMANAGER_URL"),
        (environment.alertmanager_password, "TXSTORE_ALERTMANAGER_PASSWORD"),
        (environment.public_url, "TXSTORE_PUBLIC_URL"),
    ],
)
def test_a_wrong_setting_is_refused_by_name(read, name):
    with pytest.raises(ImproperlyConfigured, match=name):
        read({name: "nonsense"})
