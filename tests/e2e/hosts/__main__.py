"""`make hosts` follows the guide on three network namespaces, and lets each host fail in turn under load.
Then it lets each kind of process hang, slows and fills a disk (faults.py), and overloads the machine.

It fails if a commit is lost, the history is not strictly serializable, an alert is missing, a process keeps hanging, a
slow one is restarted, or the traffic shows a row or a secret.
It only prints times, beside their targets.
"""

from __future__ import annotations

import argparse
import os
import re
import shutil
import signal
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import timedelta
from pathlib import Path

from monitoring.selfcheck.checker.dependencies import check
from monitoring.selfcheck.checker.history import HistoryTxn, OpKind
from tests.e2e.hosts import network
from tests.e2e.hosts.clients import OWNER, rest_client
from tests.e2e.hosts.faults import HOST_FAULTS
from tests.e2e.hosts.network import CUTS, Machine
from tests.e2e.hosts.testbed import ExpectedAlert, Testbed, token_in
from tests.support.browser import Window, chromium
from tests.support.waiting import TIMEOUT_S, eventually
from tests.support.webhook import webhook_server
from txstore.client import Cluster
from txstore.config.authority import SERVER, Authority, Subject
from txstore.config.tls import ServerCertificate
from txstore.errors import AuthenticationFailed, TxnOutcome

KILLED = "killed"
REPLACED = "replaced"
BUSY = "busy"
FAULTS_OF_EACH_HOST = (KILLED, *CUTS, REPLACED)
FAULTS = (*FAULTS_OF_EACH_HOST, *HOST_FAULTS, BUSY)
BAD = ("warn", "fail")
KINDS = ("django", "rest", "new")  # of clients
BUSY_S = 30
LOOPS_PER_CORE = 8  # this many endless loops make the machine busy
FAULT_S = 10  # a fault lasts at least this long
MAX_ARCHIVE_LOSS_S = 10
ROW = "{:<26} {:>10} {:>10} {:>16} {:>10} {:>14}"


@contextmanager
def cut_off(machine: Machine, cut: str) -> Iterator[None]:
    machine.cut(cut)
    yield
    machine.heal()


@contextmanager
def killed(bed: Testbed, machine: Machine) -> Iterator[None]:
    machine.power_off()
    yield
    machine.heal()
    bed.restart(machine)


@contextmanager
def replaced(bed: Testbed, machine: Machine, member: Machine) -> Iterator[None]:
    machine.power_off()
    yield
    bed.replace(machine, member)


def survive(bed: Testbed, machine: Machine, name: str) -> None:
    """Causes one fault, waits for its alert, ends it, and prints how long the clients waited."""
    witness = bed.machines[bed.machines.index(machine) - 1]
    alert = ExpectedAlert.node_down(machine)
    if name == KILLED:
        fault = killed(bed, machine)
    elif name == REPLACED:
        fault = replaced(bed, machine, witness)
    elif name in CUTS:
        fault = cut_off(machine, name)
    else:
        half_dead = HOST_FAULTS[name]
        alert = ExpectedAlert(half_dead.check, half_dead.subject.format(node=alert.node), alert.node, BAD)
        fault = half_dead.cause(machine)
    bed.wait_until_no_alert(alert, witness)
    began = time.monotonic_ns()
    with fault:
        bed.wait_for_alert(alert, witness)
        alert_s = (time.monotonic_ns() - began) / 1e9
        time.sleep(max(0, FAULT_S - alert_s))
        bed.clients.wait_until_served()
        waits = [bed.clients.longest_wait_s(kind, began) for kind in KINDS]
        healed = time.monotonic_ns()
    bed.wait_until_whole()
    bed.clients.wait_until_served()
    times = [*waits, alert_s, bed.clients.longest_wait_s("", healed)]
    print(ROW.format(f"{machine.name} {name}", *(f"{seconds:.1f} s" for seconds in times)))


def survive_overload(bed: Testbed) -> None:
    """Takes most of the CPU time from all hosts. The clients must still be served, and nothing may be killed."""

    def kills() -> int:
        logs = [machine.data_dir.node_folder(machine.node) / "log" for machine in bed.machines]
        texts = [log.read_text() for log in logs] + [machine.output() for machine in bed.machines]
        return len(re.findall("so it (?:is|was) killed", "".join(texts)))

    kills_before = kills()
    balancer_log = bed.folder / "haproxy.log"
    log_offset = len(balancer_log.read_text())
    began = time.monotonic_ns()
    loops = [subprocess.Popen(["sh", "-c", "while :; do :; done"]) for _ in range(LOOPS_PER_CORE * os.cpu_count())]
    try:
        time.sleep(BUSY_S)
        bed.clients.wait_until_served()
    finally:
        for loop in loops:
            loop.kill()
            loop.wait()
    waits = [bed.clients.longest_wait_s(kind, began) for kind in KINDS]
    print(ROW.format(f"all hosts {BUSY}", *(f"{seconds:.1f} s" for seconds in waits), "", ""))
    logged = balancer_log.read_text()[log_offset:]
    print(f"Meanwhile the load balancer took a host out {len(re.findall('Server web/.* is DOWN', logged))} times.")
    assert "has no server available" not in logged, logged
    assert kills() == kills_before
    bed.wait_until_whole()


def lost_commits(bed: Testbed, final: HistoryTxn) -> list[HistoryTxn]:
    """Returns the acknowledged transactions that the final state lacks, and checks the history without them."""
    present = {value for read in final.operations for value in read.value}
    for txn in bed.clients.history:
        assert len({each.value in present for each in txn.operations if each.kind == OpKind.APPEND}) == 1, (
            txn.describe()
        )
    lost = [txn for txn in bed.clients.writes() if txn.operations[0].value not in present]
    for txn in lost:
        txn.outcome = TxnOutcome.DID_NOT_HAPPEN
    verdict = check([*bed.clients.history, final])
    assert verdict.holds, "\n".join(map(str, verdict.anomalies))
    assert all(verdict.edges[kind] for kind in ("ww", "wr", "rw")), verdict.edges
    return lost


def refuse_join_tokens(bed: Testbed) -> None:
    member, stranger = bed.machines[:2]
    expired = token_in(member.run("txstore cluster join-token --minutes 0.001"))
    tokens = {"was revoked": bed.first_token, "expired at": expired, "is wrong": "0" * 32 + expired[32:]}
    tokens["another authority"] = expired[:33] + "0" * 64 + expired[97:]
    ports = {f"TXSTORE_{name}_PORT": str(port) for port, name in enumerate(("AGENT", "NODE", "WEB", "SQL"), 6000)}
    for message, token in tokens.items():
        assert message in stranger.run(f"txstore join {token}", 2, TXSTORE_HOME=str(bed.folder / "none"), **ports)
    assert not (bed.folder / "none").exists()


def refusal_of(address: str, credential: str) -> str:
    try:
        with Cluster.connect(f"{address}:7101", secret=credential, discover=False) as cluster:
            cluster.status(wide=False)
    except AuthenticationFailed as error:
        return str(error)
    return ""


def refuse_credentials(bed: Testbed) -> None:
    first, second, third = bed.machines
    first.run("txstore cluster issue-credential shop --rights monitor --output ~/shop.pem")
    credential = (first.home / "shop.pem").read_text()
    eventually(lambda: not refusal_of(third.address, credential))
    second.run("txstore cluster revoke-credential shop")
    eventually(lambda: "revoked" in refusal_of(third.address, credential))
    expired = first.data_dir.authority().issue(Subject("client"), -timedelta(hours=1))
    assert "expired" in refusal_of(third.address, expired)
    forged = Authority.generate().issue(Subject("client")) + first.data_dir.ca_file.read_text()
    assert "authority" in refusal_of(third.address, forged)
    with rest_client(f"https://{first.address}:8000") as admin:
        made = admin.post("/api/v1/tokens", json={}).raise_for_status().json()
        bed.secrets.add(made["token"])
        with rest_client(f"https://{second.address}:8000", made["token"]) as user:
            user.get("/api/v1/tables").raise_for_status()
            admin.delete(f"/api/v1/tokens/{made['id']}").raise_for_status()
            eventually(lambda: user.get("/api/v1/tables").status_code == 401)
    print("Wrong, expired and revoked certificates and tokens are refused with their reason.")


def undo_mistake(bed: Testbed) -> None:
    section = "Undoing a mistake"
    machine = bed.machines[1]
    rows = "psql -c 'TABLE orders ORDER BY id'"
    before = bed.on_client(rows)
    assert "DELETE 1000" in bed.on_client(bed.guide(section))
    (txn,) = eventually(lambda: re.findall(r"(\S+) +orders: 1,?000 deleted", machine.run(bed.guide(section, 1))))
    machine.run(bed.guide(section, 2), input="y\n", TRANSACTION=txn)
    assert bed.on_client(rows) == before
    machine.run(bed.guide("Changing a setting"))
    eventually(lambda: all(each.data_dir.shared_settings().get("TXSTORE_BACKUP_DAYS") for each in bed.machines))
    print("An emptied table is back, as it was just before the DELETE.")


def look_at_admin(machine: Machine, unreached: int, banner: str) -> None:
    with chromium() as browser:
        window = Window(browser, f"{machine.address}:8000", 1440, "light", "https")
        window.log_in(os.environ["PGPASSWORD"])
        window.open("/admin/cluster/hosts/")
        window.page.get_by_text(banner).first.wait_for()
        assert window.page.get_by_text("not reached", exact=True).count() == unreached
        window.check_layout(f"hosts-{unreached}-down")
        window.page.get_by_label("Log of agent").last.click()
        window.page.get_by_text("is a member of the cluster").wait_for()
        window.check_layout("host-log")


def destroy(bed: Testbed, machines: list[Machine]) -> int:
    """Turns machines off under load, and returns the time."""
    bed.clients.start()
    bed.clients.wait_until_served()
    time.sleep(MAX_ARCHIVE_LOSS_S)
    destroyed_at = time.monotonic_ns()
    for machine in machines:
        machine.power_off()
    bed.clients.stop()
    return destroyed_at


def report_loss(bed: Testbed, what: str, destroyed_at: int) -> float:
    bed.wait_for_balancer()
    lost = lost_commits(bed, bed.clients.read_all())
    age_s = max([0, *(destroyed_at - txn.ended for txn in lost)]) / 1e9
    print(f"{what}: no transaction is half applied, and {len(lost)} commits of the last {age_s:.1f} s are lost.")
    return age_s


def lose_majority(bed: Testbed) -> None:
    *dead, survivor = bed.machines
    alerts = [ExpectedAlert.node_down(machine) for machine in dead]
    for alert in alerts:
        bed.wait_until_no_alert(alert, survivor)
    destroyed_at = destroy(bed, dead)
    for alert in alerts:
        bed.wait_for_alert(alert, survivor)
    look_at_admin(survivor, 2, "does not serve")
    survivor.stop()
    print(survivor.run(bed.guide("Losing two hosts for good"), input="yes\n"))
    bed.restart(survivor)
    survivor.wait_ready()
    report_loss(bed, "Rebuilt from one survivor", destroyed_at)
    for machine in dead:
        machine.heal()
        bed.restart(machine)
    assert [machine.process.wait(TIMEOUT_S) for machine in dead] == [3, 3]
    for machine in dead:
        bed.replace(machine, survivor)
    bed.wait_until_whole()
    print("The two old hosts were shut out when they came back, and two empty ones have joined.")


def lose_all(bed: Testbed) -> None:
    machine = bed.machines[0]
    with rest_client() as client:
        cluster_id = client.get("/api/v1/cluster").json()["cluster_id"]
    destroyed_at = destroy(bed, bed.machines)
    machine.wipe()
    machine.heal()
    init = bed.guide("Creating the cluster").splitlines()[-1]
    machine.start(init, TXSTORE_BACKUPS="/srv/backups", TXSTORE_BACKUP_KEY=bed.backup_key)
    machine.wait_ready()
    machine.run(f"txstore restore --cluster {cluster_id}")
    # The restore has given `admin` the password of the new cluster.
    bed.clients.use_password(machine.data_dir.admin_password())
    shutil.copy(machine.data_dir.ca_file, bed.folder)
    bed.balancer.terminate()
    bed.balancer.wait()
    bed.start_balancer()
    assert report_loss(bed, "Restored after the loss of all hosts", destroyed_at) <= MAX_ARCHIVE_LOSS_S


def check_capture(bed: Testbed) -> None:
    """One packet in plain text shows that the search would find something."""
    bed.machines[0].run(f"echo sent in plain text > /dev/udp/{network.CLIENT_IP}/9")
    eventually(lambda: b"sent in plain text" in bed.capture_file.read_bytes())
    bed.capture.send_signal(signal.SIGINT)
    assert "\n0 packets dropped by kernel" in bed.capture.communicate()[1]
    traffic = bed.capture_file.read_bytes()
    texts = {OWNER, "a blue bicycle", "shop_ledger", "PRIVATE KEY", "HTTP/1.1", *bed.secrets}
    assert [text for text in texts if text.encode() in traffic] == []
    print(f"{len(traffic) / 1e6:.0f} MB of captured traffic show no row, no statement and no secret.")


def run(bed: Testbed, faults: list[tuple[Machine, str]], with_disasters: bool) -> None:
    bed.create()
    bed.connect()
    if with_disasters:
        look_at_admin(bed.machines[0], 0, "The store serves")
        refuse_join_tokens(bed)
        refuse_credentials(bed)
    bed.clients.start()
    bed.clients.wait_until_served()
    print(ROW.format("the longest wait for", "Django", "REST", "new connections", "the alert", "while healing"))
    print(ROW.format("target", "5 s", "5 s", "10 s", "15 s", ""))
    for machine, fault in faults:
        if fault == BUSY:
            survive_overload(bed)
        else:
            survive(bed, machine, fault)
    bed.clients.stop()
    assert lost_commits(bed, bed.clients.read_all()) == []
    print(f"None of {len(bed.clients.writes())} acknowledged commits is lost; the history is strictly serializable.")
    if with_disasters:
        undo_mistake(bed)
        lose_majority(bed)
        lose_all(bed)
        assert not bed.guide.unused, bed.guide.unused
    check_capture(bed)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.e2e.hosts", description=__doc__)
    parser.add_argument("--faults", nargs="*", choices=FAULTS, default=FAULTS, help="cause only these, in this order")
    parser.add_argument("--once", action="store_true", help="kill, cut off and replace one host instead of each")
    parser.add_argument("--without-disasters", action="store_true", help="cause only the faults of single hosts")
    options = parser.parse_args()
    network.isolate()
    folder = Path(tempfile.mkdtemp(prefix="txstore-hosts-"))
    print(f"The hosts are in {folder}, which stays if the run fails.")
    network.set_up(folder)
    (receiver := folder / "alerts.pem").write_text(Authority.generate().issue(Subject(SERVER, hosts=[network.ALERTS])))
    os.environ["SSL_CERT_FILE"] = str(receiver)
    with webhook_server((network.CLIENT_IP, 8443), ServerCertificate(receiver, receiver).read().context) as alerts:
        bed = Testbed(folder, alerts)
        faults = []
        for turn, fault in enumerate(options.faults):
            is_for_each = fault in FAULTS_OF_EACH_HOST and not options.once
            faults += [(machine, fault) for machine in (bed.machines if is_for_each else [bed.machines[turn % 3]])]
        try:
            run(bed, faults, not options.without_disasters)
        finally:
            bed.close()
    shutil.rmtree(folder)


if __name__ == "__main__":
    main()
