"""Alerts follow their checks, and people hear of each one once."""

from __future__ import annotations

from datetime import timedelta

import pytest
from django.core.exceptions import ImproperlyConfigured
from django_celery_beat.models import PeriodicTask

from monitoring import collect, tasks
from monitoring.alerts import dispatch, lifecycle, mail, news, senders, smtp
from monitoring.checks.base import StatusPoll
from monitoring.health import overall, watchdog
from monitoring.models import RELAPSE_WINDOW, Alert, Receiver, Silence
from tests.support import statuses
from tests.support.alerts import OVERLOAD_ROUNDS, ROUND_S, overload, record_run
from txstore.config import environment
from txstore.config.data_dir import DataDir, Host

pytestmark = pytest.mark.slow

HOUR = 3_600


def subjects(mails) -> list[str]:
    return [each["Subject"].removeprefix("[txstore] ") for each in mails]


def posts(webhook) -> list[str]:
    return [f"{each['check']} {each['subject']} {each['after']}" for each in webhook.changes()]


def silence(harness, check: str = "", subject: str = "") -> None:
    Silence.objects.create(check_name=check, subject=subject, until=harness.now + timedelta(hours=1))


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
        ("fail fail ok ok warn", ["pending", "resolved"]),
        ("fail fail ok ok warn warn", ["warn"]),
    ],
)
def test_an_alert_follows_the_samples_of_its_check(harness, samples, alerts):
    for state in samples.split():
        harness.record_runs("disk_space", runs=1, n2=state)
    assert [each.status for each in Alert.objects.all()] == alerts
    assert not Alert.objects.filter(message__in=["n2 is ok", "n2 is unknown"])


def test_an_alert_ends_with_its_subject_or_check_but_an_anomaly_stays(harness):
    harness.record_runs("disk_space", n1="fail", n2="fail")
    harness.record_runs("self_check", bank="fail")
    harness.record_runs("disk_space", n1="fail")
    assert {each.subject for each in Alert.objects.open()} == {"n1", "bank"}
    PeriodicTask.objects.update(enabled=False)
    harness.wait(5)
    lifecycle.prune(harness.now + timedelta(days=366))
    assert [(each.subject, each.state) for each in Alert.objects.all()] == [("bank", "firing")]


def test_the_warning_of_a_self_check_is_told_at_once_although_its_task_is_off(harness, webhook):
    PeriodicTask.objects.update(enabled=False)
    harness.record_runs("self_check", bank="warn")
    assert posts(webhook) == ["self_check bank warn"]
    harness.wait(lifecycle.MANUAL_WARNING.total_seconds())
    assert posts(webhook)[1:] == ["self_check bank ok"]


@pytest.mark.parametrize("send_alerts", [tasks.send_alerts, watchdog.notify], ids=["worker", "web server"])
def test_the_webhook_hears_of_an_alert_that_is_switched_off_and_on(harness, webhook, send_alerts):
    harness.record_runs("watch", worker="fail")  # only then does the web server send alerts
    harness.record_runs("disk_space", n1="ok", n2="fail")
    PeriodicTask.objects.update(enabled=False)
    send_alerts()
    send_alerts()
    assert posts(webhook)[1:] == ["disk_space n2 fail", "disk_space n2 ok"]
    assert webhook.received[-1]["cause"] == "its check is switched off"
    PeriodicTask.objects.update(enabled=True)
    harness.record_runs("disk_space", n1="ok", n2="fail")
    assert posts(webhook)[3:] == ["disk_space n2 fail"]


def test_a_dead_node_and_forty_groups_send_one_mail_and_one_for_the_end(harness, mails):
    for state in ("fail", "ok"):
        harness.record_runs("node_answers", n2=state)
        harness.wait(5)
        harness.record_runs("group_leader", **{f"s{number}": state for number in range(40)})
        harness.record_runs("canary", cluster=state)
        for _ in range(15):
            harness.wait(5)
    assert subjects(mails) == ["FAIL Node down: n2 (and 40 more)", "RESOLVED Node down: n2 (and 40 more)"]
    assert "http://127.0.0.1:8000/docs/monitoring#node_answers" in mails[0].get_payload()


def test_forty_groups_share_one_post(harness, webhook):
    harness.record_runs("group_leader", **{f"s{number}": "fail" for number in range(40)})
    assert (len(webhook.received), len(posts(webhook))) == (1, 40)


def test_a_check_that_flaps_is_one_alert_and_soon_stays_quiet(harness, webhook):
    for state in ["warn", "ok"] * 20:
        harness.record_runs("disk_space", n2=state)
        harness.wait(20)
    assert [change["after"] for change in webhook.received] == ["warn", "ok", "warn"]
    assert Alert.objects.get().status == "resolved"
    harness.wait(news.HOLDS[-1].total_seconds())
    assert posts(webhook)[3:] == ["disk_space n2 ok"]
    assert len({body["id"] for body in webhook.received}) == 4
    harness.wait(RELAPSE_WINDOW.total_seconds())
    harness.record_runs("disk_space", n2="warn")
    assert (posts(webhook)[4:], Alert.objects.count()) == (["disk_space n2 warn"], 2)


@pytest.mark.long
def test_an_overload_gives_a_handful_of_posts_and_delays_no_other_fault(harness, webhook, seed):
    events = []
    for number, checks in enumerate(overload(seed, host=1)):
        if number >= 100:
            checks["disk_space"] = {"n3": "fail"}
        for check, states in checks.items():
            events += record_run(check, states, harness.now)
        harness.wait(ROUND_S)
        assert ("disk_space n3 fail" in posts(webhook)) == (number > 100)
        if number == OVERLOAD_ROUNDS:
            during_overload = len(webhook.received) - 1
    for _ in range(15):
        harness.wait(60)
    print(f"{len(events)} changes gave {during_overload} posts, and {len(webhook.received) - 1} with their ends")
    assert len(events) > 77
    assert during_overload <= 7
    assert len(webhook.received) <= 11
    last_heard = {(change["check"], change["subject"]): change["after"] for change in webhook.changes()}
    assert {topic for topic, state in last_heard.items() if state != "ok"} == {("disk_space", "n3")}


def test_a_first_failure_or_slow_disk_is_told_at_once_despite_an_overload(harness, webhook):
    harness.record_runs("canary", cluster="warn")
    harness.record_runs("replica_lag", n1="warn")
    harness.record_runs("server_answers", web="fail", sql="ok")
    harness.record_runs("server_answers", web="fail", sql="fail")
    harness.record_runs("fsync_latency", n2="warn")
    assert [body["check"] for body in webhook.received] == ["canary", "server_answers", "fsync_latency"]
    harness.record_runs("fsync_latency", n2="warn", n3="warn")
    harness.wait(news.DIGEST_INTERVAL.total_seconds() - 1)
    assert len(webhook.received) == 3
    harness.wait(1)
    assert posts(webhook)[-1] == "fsync_latency n3 warn"


def test_a_second_failure_that_lasts_is_told_despite_an_overload(harness, webhook):
    harness.record_runs("group_leader", s0="fail", s1="ok")
    harness.record_runs("group_leader", s0="fail", s1="fail")
    harness.wait(news.LASTING.total_seconds() - 1)
    assert posts(webhook) == ["group_leader s0 fail"]
    harness.wait(1)
    assert posts(webhook)[1:] == ["group_leader s1 fail"]


def test_a_program_that_has_hung_delays_no_news_of_the_worker(harness, webhook):
    harness.record_runs("commit_latency", cluster="warn")
    harness.record_runs("watch", sql="fail", worker="ok")
    harness.record_runs("watch", sql="fail", worker="fail")
    assert posts(webhook)[1:] == ["watch sql fail", "watch worker fail"]


@pytest.mark.parametrize(
    ("dead", "slow_disks", "places"),
    [
        ([], [], [0, 1, 2]),
        ([1], [], [0, 1, 2]),
        ([1, 2, 3], [], [2, 0, 1]),
        ([], ["n2"], [2, 0, 1]),
        ([], ["n1", "n4", "n5"], [0, 1, 2]),
    ],
)
def test_a_host_with_several_nodes_has_one_place_in_the_line(harness, settings, monkeypatch, dead, slow_disks, places):
    harness.record_runs("fsync_latency", **{"n3": "ok"} | dict.fromkeys(slow_disks, "warn"))
    hosts = [Host(1, "a", nodes=3), Host(4, "b"), Host(5, "c")]
    status = statuses.status([statuses.node(number, up=number not in dead) for number in range(1, 6)])
    monkeypatch.setattr(collect, "status", lambda: StatusPoll(status, last=status))
    monkeypatch.setattr(DataDir, "hosts", lambda _: hosts)
    for host, place in zip(hosts, places, strict=True):
        settings.HOST_NODE = host.node
        assert (
            senders.Line(harness.now).wait_for(Alert(check_name="disk_space"), is_urgent=True) == place * senders.WAIT
        )


def test_a_host_that_was_cut_off_does_not_report_the_others_when_it_is_back(harness, settings, monkeypatch):
    status = statuses.status([statuses.node(number) for number in (1, 2, 3)])
    monkeypatch.setattr(collect, "status", lambda: StatusPoll(status, last=status))
    monkeypatch.setattr(DataDir, "hosts", lambda _: [Host(1, "a"), Host(2, "b"), Host(3, "c")])
    settings.HOST_NODE = 1
    alert = Alert(check_name="node_answers", subject="n3", state="firing", severity="fail", host=1)
    assert senders.Line(harness.now).wait_for(alert, is_urgent=True) == timedelta.max
    alert.host = 2
    assert senders.Line(harness.now).wait_for(alert, is_urgent=True) == senders.WAIT


def test_a_symptom_is_reported_only_if_it_outlasts_its_cause(harness, webhook):
    harness.record_runs("node_answers", runs=1, n2="fail")
    harness.record_runs("replica_lag", n1="warn", n2="warn")
    harness.record_runs("aborts", cluster="warn")
    harness.record_runs("node_answers", n2="fail")
    harness.record_runs("node_answers", n2="ok")
    harness.wait(10)
    harness.record_runs("aborts", cluster="ok")
    assert posts(webhook) == ["replica_lag n1 warn", "node_answers n2 fail", "node_answers n2 ok"]
    harness.wait(15)
    harness.wait(15)
    assert posts(webhook)[3:] == ["replica_lag n2 warn"]


def test_a_silence_mutes_only_what_it_matches_and_only_until_its_end(harness, webhook, mails):
    silence(harness, subject="n2")
    silence(harness, check="canary")
    harness.record_runs("disk_space", n1="warn", n2="fail")
    harness.wait(HOUR - 100)
    assert (posts(webhook), subjects(mails)) == (["disk_space n1 warn"], ["WARN Disk space: n1"])
    harness.wait(100)
    assert (posts(webhook)[1:], subjects(mails)[1:]) == (["disk_space n2 fail"], ["FAIL Disk space: n2"])


def test_a_receiver_that_heard_the_beginning_hears_the_end_despite_a_silence(harness, webhook, mails):
    for state in ("warn", "fail", "ok", "fail", "ok"):
        harness.record_runs("disk_space", n2=state)
        harness.wait(60)
        silence(harness)
    harness.wait(2 * HOUR)
    assert posts(webhook) == ["disk_space n2 warn", "disk_space n2 ok"]
    assert subjects(mails) == ["WARN Disk space: n2", "RESOLVED Disk space: n2"]


def test_an_acknowledgement_stops_reminders_until_it_ends_or_things_get_worse(harness, mails):
    harness.record_runs("disk_space", n2="warn")
    for seconds, count in ((10, 1), (3 * HOUR, 1), (HOUR, 2)):
        harness.wait(seconds)
        assert len(mails) == count
    for seconds, count in ((11 * HOUR, 2), (12 * HOUR, 3), (60, 3)):
        Alert.objects.update(acknowledged_until=harness.now + timedelta(hours=12))
        harness.wait(seconds)
        assert len(mails) == count
    harness.record_runs("disk_space", n2="fail")
    harness.wait(10)
    assert (subjects(mails)[3:], Alert.objects.get().acknowledged_until) == (["FAIL Disk space: n2"], None)


def test_a_receiver_that_fails_is_tried_again_and_stops_no_other(harness, mails, settings, admin_client):
    port = settings.EMAIL_PORT
    settings.EMAIL_PORT = 9
    settings.ALERTMANAGER_URL = "http://127.0.0.1:9"
    harness.record_runs("disk_space", n2="fail")
    harness.wait(10)
    assert "did not accept the mail" in admin_client.get("/admin/alerts/").text
    settings.EMAIL_PORT = port
    harness.wait(5)
    assert len(mails) == 1
    assert dict(Receiver.objects.values_list("name", "failures")) == {"mail": 0, "Alertmanager": 2}


def test_two_processes_send_one_mail(harness, mails, monkeypatch):
    send = smtp.deliver
    monkeypatch.setattr(smtp, "deliver", lambda *arguments: (dispatch.run(harness.now), send(*arguments))[1])
    harness.record_runs("disk_space", n2="fail")
    harness.wait(10)
    assert len(mails) == 1


def test_a_clock_that_is_set_back_delays_no_mail(harness, mails):
    harness.wait(0)
    harness.record_runs("disk_space", n2="fail")
    harness.wait(-HOUR)
    assert len(mails) == 1


def test_the_web_server_mails_that_the_worker_has_stopped(harness, mails, monkeypatch):
    monkeypatch.setattr(overall.ages, "uptime_s", lambda: 99.0)
    watchdog.poll()
    harness.now += mail.GROUP_WAIT
    watchdog.notify()
    assert subjects(mails) == ["FAIL Program stopped: worker (and 1 more)"]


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
