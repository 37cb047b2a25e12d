"""Three hosts, each a process with its own database, share alerts and the audit log through a real node.

The hosts run on one virtual clock, and get scripted samples and statuses. One that is cut off gets a client that
always fails.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack
from typing import Any

import pytest

from tests.support.alerts import OVERLOAD_ROUNDS, ROUND_S, overload
from tests.support.cluster import LocalCluster, running_cluster
from tests.support.other_host import Shell, other_host
from tests.support.web import WebServer
from tests.support.webhook import WebhookReceiver, webhook_server
from txstore.errors import StoreError

SET_UP = """
from datetime import UTC, datetime, timedelta
from monitoring import collect
from monitoring.checks.base import StatusPoll
from tests.support import statuses
from tests.support.alerts import record_run
from txstore.errors import Unavailable

class Unreachable:
    def submit(self, request):
        raise Unavailable("no node answers")

def status():
    nodes = [statuses.node(number, up=number not in dead) for number in (1, 2, 3)]
    return StatusPoll(statuses.status(nodes), last=statuses.status(nodes))

def run_round(at_s, checks):
    global now
    now = datetime.fromtimestamp(at_s, UTC)
    for check, states in checks.items():
        record_run(check, states, now)
    dispatch.run(now)

dead = []
is_cut_off = False
timezone.now = lambda: now
collect.status = status
collect.cluster = lambda **_: Unreachable() if is_cut_off else store.cluster()
peers.TIMEOUT_S = peers.CREATE_TIMEOUT_S = webhooks.TIMEOUT_S = 60
"""
ALERTS = "[[row.pk, row.encode()] for row in Alert.objects.exclude(state='pending')]"
AUDIT_LOG = "[[row.pk, row.host, row.what, row.outcome] for row in Operation.objects.order_by('id')]"


class Hosts:
    """The hosts 1 to 3, with the receiver of their webhook."""

    def __init__(self, shells: list[Shell], receiver: WebhookReceiver) -> None:
        self.shells = dict(enumerate(shells, 1))
        self.receiver = receiver
        self.now_s = 1_800_000_000

    def everywhere(self, line: str) -> list[Any]:
        return [shell(line) for shell in self.shells.values()]

    def agreed(self, line: str) -> Any:
        """Returns the value of an expression, which must be the same on all hosts."""
        values = self.everywhere(line)
        assert values == values[:1] * 3
        return values[0]

    def run(self, rounds: int, on: tuple[int, ...] = (3, 2, 1), step_s: int = ROUND_S, **checks: Any) -> None:
        """Lets the hosts `on` record the samples and send alerts. By default, the first host in line comes last."""
        for _ in range(rounds):
            self.now_s += step_s
            for number in on:
                self.shells[number](f"run_round({self.now_s}, {checks})")

    def told(self) -> list[str]:
        return [f"{body['check']} {body['subject']} {body['after']}" for body in self.receiver.changes()]

    def firing(self) -> list[str]:
        self.agreed(ALERTS)
        return self.agreed("sorted(map(str, Alert.objects.filter(state='firing')))")


@pytest.fixture(scope="module")
def running_hosts(cluster: LocalCluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Hosts]:
    with ExitStack() as stack:
        receiver = stack.enter_context(webhook_server())
        homes = [other_host(cluster, tmp_path_factory.mktemp("host")) for _ in range(3)]
        hosts = Hosts([stack.enter_context(Shell(WebServer(home))) for home in homes], receiver)
        for number, shell in hosts.shells.items():
            shell(f"exec({SET_UP!r}, globals())")
            shell(f"settings.HOST_NODE, settings.NOTIFY_URL = {number}, {receiver.url!r}")
        yield hosts


@pytest.fixture
def hosts(running_hosts: Hosts) -> Hosts:
    """Returns the hosts an hour after the previous test, with nothing left to tell."""
    running_hosts.everywhere("dead = []; is_cut_off = False")
    running_hosts.run(4, step_s=900)
    assert running_hosts.firing() == []
    running_hosts.receiver.received.clear()
    return running_hosts


def entries(cluster: LocalCluster) -> list[list[Any]]:
    with cluster.client() as client:
        return client.query("SELECT * FROM txstore_system_log ORDER BY position")[:]


def test_a_fault_that_all_hosts_see_is_one_alert_with_one_acknowledgement(hosts, cluster):
    hosts.run(4, disk_space={"n2": "fail"})
    assert (hosts.firing(), hosts.told()) == (["Disk space: n2"], ["disk_space n2 fail"])
    before = entries(cluster)
    hosts.run(5, disk_space={"n2": "fail"})
    assert entries(cluster) == before

    hosts.shells[2]("Alert.objects.open().get().change(acknowledged_by='olga', acknowledged_until=now)")
    hosts.run(5, disk_space={"n2": "ok"})
    assert hosts.agreed("Alert.objects.first().acknowledged_by") == "olga"
    assert (hosts.firing(), hosts.told()[1:]) == ([], ["disk_space n2 ok"])
    before = entries(cluster)
    hosts.run(3, step_s=600, disk_space={"n2": "ok"})
    assert entries(cluster) == before


@pytest.mark.long
def test_a_fault_that_one_host_sees_shows_on_all_until_that_host_is_gone(hosts):
    hosts.run(2, on=(3,), watch={"worker": "fail"}, canary={"cluster": "fail"})
    assert hosts.told() == ["watch worker fail"]
    for _ in range(10):
        hosts.run(1, on=(3,), step_s=20, canary={"cluster": "fail"})
        hosts.run(1, on=(1, 2), step_s=20, watch={"worker": "ok"}, canary={"cluster": "ok"})
    hosts.run(2)
    assert hosts.firing() == ["Canary", "Program stopped: worker on n3"]
    hosts.run(8, on=(1, 2), step_s=60, canary={"cluster": "ok"})
    assert sorted(hosts.told()) == ["canary cluster fail", "canary cluster ok", "watch worker fail", "watch worker ok"]
    hosts.run(2, on=(3,), watch={"worker": "ok"}, canary={"cluster": "ok"})


def test_the_next_host_sends_what_the_first_cannot(hosts):
    hosts.run(4, on=(3, 2), disk_space={"n1": "fail"})
    assert hosts.told() == ["disk_space n1 fail"]
    hosts.everywhere("dead = [1]")
    hosts.run(2, node_answers={"n1": "fail"})
    assert hosts.told()[1:] == ["node_answers n1 fail"]
    hosts.run(4, node_answers={"n1": "ok"}, disk_space={"n1": "ok"})
    assert len(hosts.told()) == 4


def test_without_the_store_one_host_sends_and_the_alerts_become_one_later(hosts):
    hosts.everywhere("is_cut_off = True")
    hosts.run(8, disk_space={"n2": "fail"})
    assert hosts.told() == ["disk_space n2 fail"]
    assert hosts.agreed("list(map(str, Alert.objects.open()))") == ["Disk space: n2"]
    hosts.shells[2]("Alert.objects.open().get().change(acknowledged_by='oleg', acknowledged_until=now)")
    hosts.everywhere("is_cut_off = False")
    hosts.run(3, disk_space={"n2": "fail"})
    assert hosts.firing() == ["Disk space: n2"]
    assert hosts.agreed("Alert.objects.open().get().acknowledged_by") == "oleg"
    hosts.run(4, disk_space={"n2": "ok"})
    assert hosts.told() == ["disk_space n2 fail", "disk_space n2 ok"]


def test_a_host_that_was_cut_off_from_the_receiver_too_raises_no_false_alarm_on_its_return(hosts):
    hosts.shells[1]("is_cut_off = True; dead = [2, 3]; url = settings.NOTIFY_URL; settings.NOTIFY_URL = ''")
    hosts.run(2, on=(1,), node_answers={"n2": "fail", "n3": "fail"})
    hosts.shells[1]("is_cut_off = False; dead = []; settings.NOTIFY_URL = url")
    hosts.run(4, node_answers={"n2": "ok", "n3": "ok"})
    assert not [change for change in hosts.told() if change.endswith("fail")]


def test_an_alert_that_has_ended_does_not_fire_again_when_a_recovery_rewinds_the_log(hosts, cluster):
    hosts.run(4, disk_space={"n2": "fail"})
    last_position = entries(cluster)[-1][1]
    hosts.run(4, disk_space={"n2": "ok"})
    with cluster.client() as client:
        client.execute("DELETE FROM txstore_system_log WHERE position > $1", [last_position])
    hosts.run(2)
    assert (hosts.firing(), hosts.told()) == ([], ["disk_space n2 fail", "disk_space n2 ok"])


@pytest.mark.long
@pytest.mark.parametrize("lost_entries", [2, 1], ids=["the relapse and its post", "only its post"])
def test_a_relapse_and_its_end_are_told_once_when_a_recovery_rewinds_the_log(hosts, cluster, lost_entries):
    for state in ("fail", "ok", "fail"):
        hosts.run(3, disk_space={"n2": state})
    last_position = entries(cluster)[-1][1]
    with cluster.client() as client:
        client.execute("DELETE FROM txstore_system_log WHERE position > $1", [last_position - lost_entries])
    hosts.run(2)
    assert hosts.firing() == ["Disk space: n2"]
    hosts.run(4, step_s=30, disk_space={"n2": "ok"})
    assert [change.split()[-1] for change in hosts.told()] == ["fail", "ok", "fail", "ok"]


def test_what_a_cut_off_host_has_told_of_an_ended_alert_is_corrected(hosts):
    hosts.run(3, on=(1, 2, 3), disk_space={"n2": "warn"})
    hosts.shells[1]("is_cut_off = True")
    hosts.run(6, on=(2,), step_s=60, disk_space={"n2": "ok"})
    hosts.run(2, on=(1,), disk_space={"n2": "fail"})
    hosts.shells[1]("is_cut_off = False")
    hosts.run(1, on=(1,))
    hosts.run(5, on=(2, 3, 1), disk_space={"n2": "ok"})
    assert hosts.firing() == []
    assert [change.split()[-1] for change in hosts.told()] == ["warn", "ok", "fail", "ok"]


def test_a_relapse_that_was_raised_without_the_store_has_posts_with_new_ids(hosts):
    hosts.shells[1]("is_cut_off = True")
    for state in ("fail", "ok"):
        hosts.run(2, on=(3,), disk_space={"n2": state})
        hosts.run(2, on=(3,), step_s=15)
    hosts.run(2, on=(1,), disk_space={"n2": "fail"})
    hosts.shells[1]("is_cut_off = False")
    hosts.run(2, on=(1,), disk_space={"n2": "fail"})
    hosts.run(5, on=(1,), step_s=30, disk_space={"n2": "ok"})
    assert [change.split()[-1] for change in hosts.told()] == ["fail", "ok", "fail", "ok"]
    assert len({body["id"] for body in hosts.receiver.received}) == 4


def test_each_audit_entry_reaches_all_hosts_once_and_returns_after_the_log_was_rewound(hosts, cluster):
    def act(number: int, what: str) -> None:
        hosts.shells[number](f"audit.logged({what!r}, 'olga', 'command', lambda: 'done', str)")

    act(1, "first")
    backup = entries(cluster)
    assert "first" in backup[-1][5]
    hosts.shells[2]("is_cut_off = True")
    act(2, "without the store")
    act(3, "beside it")
    hosts.shells[2]("is_cut_off = False")
    hosts.run(2)
    log = hosts.agreed(AUDIT_LOG)
    assert sorted(row[1:] for row in log) == [
        [1, "first", "happened"], [2, "without the store", "happened"], [3, "beside it", "happened"],
    ]  # fmt: skip
    assert len(entries(cluster)) == len(backup) + 2

    with cluster.client() as client:
        client.execute("DELETE FROM txstore_system_log WHERE position > $1", [backup[-1][1]])
    hosts.shells[1]("[model.objects.all().delete() for model in (Operation, Alert, LogCursor)]")
    act(1, "on a new host")
    hosts.run(2)
    assert [row for row in hosts.agreed(AUDIT_LOG) if row[2] != "on a new host"] == log
    assert len(entries(cluster)) == len(backup) + 3


@pytest.mark.long
def test_a_whole_restore_brings_the_audit_log_back_beside_the_entries_of_the_new_cluster(hosts, tmp_path):
    archive = str(tmp_path / "archive")
    hosts.shells[1]("audit.logged('before the backup', 'olga', 'command', lambda: 'done', str)")
    hosts.shells[1]("store.cluster().execute('CREATE TABLE notes (id INT PRIMARY KEY)'); None")
    saved = hosts.shells[1](AUDIT_LOG)
    hosts.shells[1](f"call_command('backup', {archive!r}, stdout=io.StringIO())")
    with running_cluster(tmp_path / "new", nodes=1, replicas=1, shards=2) as new, Shell(WebServer(new)) as shell:
        shell("peers.TIMEOUT_S = peers.CREATE_TIMEOUT_S = 60")
        shell("audit.logged('on the new cluster', 'olga', 'command', lambda: 'done', str)")
        (own,) = shell(AUDIT_LOG)
        shell(f"call_command('restore', {archive!r}, stdout=io.StringIO()); shared_log.sync()")
        log = shell(AUDIT_LOG)
        assert [row for row in [*saved, own] if row not in log] == []
        assert [row[2:] for row in log if row not in [*saved, own]] == [["restore", "happened"]]
        assert sorted(entry[4] for entry in entries(new) if entry[3] == "txstore.operation") == [row[0] for row in log]


def test_pruning_keeps_the_audit_log_and_the_last_version_of_each_alert(hosts, cluster):
    hosts.shells[1]("audit.logged('kept', 'olga', 'command', lambda: 'done', str)")
    hosts.run(3, disk_space={"n2": "fail"})
    hosts.run(3, disk_space={"n2": "ok"})
    before = entries(cluster)
    hosts.shells[1]("shared_log.prune(Alert, lifecycle.RETENTION, now + timedelta(days=2))")
    newest = {(entry[3], entry[4]): entry for entry in before}
    assert entries(cluster) == sorted(newest.values()) != before
    hosts.shells[1]("shared_log.prune(Alert, lifecycle.RETENTION, now + timedelta(days=400))")
    assert entries(cluster) == [entry for entry in before if entry[3] == "txstore.operation"]


def test_an_entry_of_a_release_without_addresses_is_read_and_not_delivered_again(hosts, cluster):
    hosts.shells[1]("audit.logged('model', 'olga', 'command', lambda: 'done', str)")
    _, end, _, kind, id, data, written_s = entries(cluster)[-1]
    old = data.replace('"address":"",', "").replace("model", "older")
    assert "address" not in old
    with cluster.client() as client:
        values = [end + 1, "old token", kind, id + 1, old, written_s]
        client.execute("INSERT INTO txstore_system_log VALUES (0, $1, $2, $3, $4, $5, $6)", values)
    hosts.shells[1]("shared_log.sync()")
    assert hosts.shells[1](f"Operation.objects.get(pk={id + 1}).what") == "older"
    assert entries(cluster)[-1][1] == end + 1


def test_entries_that_cannot_be_read_stop_no_alert(hosts, cluster):
    hosts.shells[1]("audit.logged('readable', 'olga', 'command', lambda: 'done', str)")
    _, end, _, kind, _, data, written_s = entries(cluster)[-1]
    unreadable = [("txstore.future", "{}"), (kind, "{"), (kind, "{}"), (kind, data.replace('"olga"', "null"))]
    with cluster.client() as client:
        for number, (bad_kind, bad_data) in enumerate(unreadable, 1):
            values = [end + number, f"token {number}", bad_kind, number, bad_data, written_s]
            client.execute("INSERT INTO txstore_system_log VALUES (0, $1, $2, $3, $4, $5, $6)", values)
        hosts.run(4, disk_space={"n2": "fail"})
        assert (hosts.firing(), hosts.told()) == (["Disk space: n2"], ["disk_space n2 fail"])
        assert hosts.agreed(AUDIT_LOG)[-1][2] == "readable"
        hosts.run(3, disk_space={"n2": "ok"})
        client.execute("DELETE FROM txstore_system_log WHERE id <= $1", [len(unreadable)])


def test_a_user_can_neither_read_nor_change_the_log(hosts, cluster):
    with cluster.client() as client:
        for sql in ("TABLE txstore_system_log", "DELETE FROM txstore_system_log"):
            with pytest.raises(StoreError, match="permission denied"):
                client.on_behalf_of(7).execute(sql)


@pytest.mark.long
@pytest.mark.parametrize("outage_every", [0, 3], ids=["steady store", "store times out"])
def test_an_overload_of_three_hosts_gives_a_handful_of_posts(hosts, seed, outage_every):
    views = zip(*(overload(seed, host) for host in hosts.shells), strict=True)
    for number, checks_of_hosts in enumerate(views):
        hosts.now_s += ROUND_S
        for host, checks in enumerate(checks_of_hosts, 1):
            is_cut_off = outage_every and number < OVERLOAD_ROUNDS and (number // 2 + host) % outage_every == 0
            hosts.shells[host](f"is_cut_off = {bool(is_cut_off)}; run_round({hosts.now_s}, {checks})")
    during_overload = len(hosts.receiver.received)
    hosts.run(20, step_s=60, **{check: states for check, states in checks.items() if check != "server_answers"})
    print(f"{during_overload} posts, and {len(hosts.receiver.received)} with their ends")
    assert hosts.firing() == []
    assert during_overload <= 8
    assert set({(body["check"], body["subject"]): body["after"] for body in hosts.receiver.changes()}.values()) == {
        "ok"
    }
