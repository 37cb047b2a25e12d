"""Follows docs/how-to/install.md on three machines. Every command that sets something up comes from that page."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
from collections.abc import Collection
from pathlib import Path
from typing import Any, NamedTuple

import httpx

from monitoring.checks.rules import ABOUT_OWN_HOST
from tests.e2e.hosts import network
from tests.e2e.hosts.clients import URL, Clients, rest_client
from tests.e2e.hosts.network import Machine, sh
from tests.support.docs import DOCS, EXAMPLE, examples
from tests.support.waiting import eventually
from tests.support.webhook import WebhookReceiver

GUIDE = DOCS / "how-to/install.md"


class Guide:
    """Has the examples that say where they run, by their section and their order in it."""

    def __init__(self) -> None:
        parts = re.split(r"^## (.+)$", GUIDE.read_text(), flags=re.MULTILINE)
        self._scripts = {
            (heading, index): script
            for heading, text in zip(parts[1::2], parts[2::2], strict=True)
            for index, script in enumerate(code for _, code, _ in EXAMPLE.findall(text) if code.startswith("# on "))
        }
        self.unused = set(self._scripts)

    def __call__(self, heading: str, index: int = 0) -> str:
        self.unused.discard((heading, index))
        return self._scripts[heading, index]


def token_in(output: str) -> str:
    return re.findall(r" join (\S+)", output)[0]


def get(url: str, path: str) -> httpx.Response | None:
    """Returns the response if it is a success."""
    try:
        with rest_client(url) as client:
            response = client.get(path)
    except httpx.TransportError:
        return None
    return response if response.is_success else None


class ExpectedAlert(NamedTuple):
    """The alert that a fault on the host of the node with the name `node` must raise, with one of the `states`."""

    check: str
    subject: str
    node: str
    states: Collection[str] = ("fail",)

    def matches(self, alert: dict[str, Any], reporter: str | None) -> bool:
        """All hosts have subjects such as `sql`, so for those the reporter must be the faulty host."""
        is_of_host = self.check not in ABOUT_OWN_HOST or reporter == self.node
        return is_of_host and (alert["check"], alert["subject"]) == (self.check, self.subject)

    @classmethod
    def node_down(cls, machine: Machine) -> ExpectedAlert:
        return cls("node_answers", f"n{machine.node}", f"n{machine.node}")


class Testbed:
    """Has the hosts, the load balancer and the clients. `secrets` collects what no packet may show."""

    def __init__(self, folder: Path, alerts: WebhookReceiver) -> None:
        self.folder = folder
        self.alerts = alerts
        self.guide = Guide()
        self.machines = [Machine(folder, number) for number in (1, 2, 3)]
        self.secrets: set[str] = set()
        self.capture_file = folder / "traffic.pcap"
        command = ["tcpdump", "-i", network.BRIDGE, "-U", "-B", "65536", "-Z", "root", "-w", str(self.capture_file)]
        self.capture = subprocess.Popen(command, stderr=subprocess.PIPE, text=True)
        assert "listening on" in self.capture.stderr.readline()

    def create(self) -> None:
        first, *others = self.machines
        first.start(self.guide("Creating the cluster"))
        first.wait_ready()
        self.first_token = token_in(first.output())
        for machine in others:
            machine.start(self.guide("Creating the cluster", 1), TOKEN=self.first_token)
        shutil.copy(first.data_dir.ca_file, self.folder)
        self.backup_key = (first.home / "backup-key").read_text().strip()
        os.environ.update(PGPASSWORD=first.data_dir.admin_password(), API_TOKEN=first.data_dir.api_token())
        os.environ["SHOP_PASSWORD"] = "the-password-of-the-shop"
        self.secrets |= {os.environ["PGPASSWORD"], os.environ["API_TOKEN"], self.first_token[:32], self.backup_key}
        self.secrets |= {first.data_dir.django_secret_key(), first.data_dir.authority_file.read_text().splitlines()[2]}
        self.wait_until_whole()
        assert "n3" in others[0].run(self.guide("Creating the cluster", 2))
        first.run(self.guide("Creating the cluster", 3))

    def start_balancer(self) -> None:
        with (self.folder / "haproxy.log").open("a") as log:
            self.balancer = subprocess.Popen(["bash", "-ec", self.guide("Connecting")], stdout=log, stderr=log)
        self.wait_for_balancer()

    def wait_for_balancer(self) -> None:
        eventually(lambda: get(URL, "/api/v1/tables"))

    def close(self) -> None:
        for machine in self.machines:
            machine.power_off()
            machine.unmount()
        (self.folder / "alerts.log").write_text("".join(f"{each}\n" for each in self.alerts.received))
        if hasattr(self, "clients"):
            self.clients.stop()

    def connect(self) -> None:
        self.start_balancer()
        assert '"item"' in self.on_client(self.guide("Connecting", 1))
        (settings,) = (code for code, _ in examples(GUIDE, "python") if code.startswith("DATABASES"))
        exec(settings, names := {"os": os})
        self.clients = Clients(names["DATABASES"])

    def on_client(self, script: str) -> str:
        """Runs a script with the variables that the client has exported before."""
        exports = self.guide("Connecting", 1).splitlines()[1]
        return sh(f"{exports}\n{script}")

    def restart(self, machine: Machine) -> None:
        machine.start(self.guide("When a host fails"))

    def replace(self, machine: Machine, member: Machine) -> None:
        """Empties a machine that is off, and lets it join through `member`."""
        token = token_in(member.run(self.guide("Replacing a host")))
        self.secrets.add(token[:32])
        machine.wipe()
        machine.heal()
        machine.start(self.guide("Replacing a host", 1), TOKEN=token)

    def wait_until_whole(self) -> None:
        """Waits until each host sees all three as the voters of every group, and no alert on a node is open."""
        for machine in self.machines:
            machine.wait_ready()
        eventually(lambda: not self._missing(), self._missing)

    def _missing(self) -> Any:
        nodes = sorted(machine.node for machine in self.machines)
        for machine in self.machines:
            url = machine.data_dir.require_host().web_url
            status = get(url, "/api/v1/cluster")
            ready = get(url, "/readyz")
            if not (status and ready and "ok\tnode_answers" in ready.text):
                return f"{machine.name} is not ready: {ready and ready.text}"
            if [host.node for host in machine.data_dir.hosts()] != nodes:
                return machine.data_dir.hosts()
            for group in status.json()["groups"]:
                if not (group["leader"] and sorted(group["members"]) == nodes and len(group["replicas"]) == len(nodes)):
                    return group
        return None

    def wait_until_no_alert(self, alert: ExpectedAlert, witness: Machine) -> None:
        """Waits until the `witness` answers without this alert, so an earlier fault cannot pass for the next."""
        eventually(lambda: _firing(alert, witness) == [], lambda: _firing(alert, witness))

    def wait_for_alert(self, alert: ExpectedAlert, witness: Machine) -> None:
        """Waits until the `witness` lists the alert, and the webhook's last news of its subject agrees.

        That news may be older than the fault, because the recovery of a subject that flaps is held back. The listing
        is not, if `wait_until_no_alert` was called before the fault.
        """

        def is_told() -> bool:
            told = [change["after"] for change in self.alerts.changes() if alert.matches(change, change.get("host"))]
            return bool(told) and told[-1] in alert.states

        def is_listed() -> bool:
            return any(listed["severity"] in alert.states for listed in _firing(alert, witness) or ())

        eventually(lambda: is_listed() and is_told(), lambda: (alert, _firing(alert, witness), self.alerts.changes()))


def _firing(alert: ExpectedAlert, witness: Machine) -> list[dict[str, Any]] | None:
    """Returns the firing alerts that match, as the `witness` lists them, or None if it does not answer."""
    response = get(witness.data_dir.require_host().web_url, "/api/v1/alerts?state=firing")
    if response is None:
        return None
    return [listed for listed in response.json()["results"] if alert.matches(listed, f"n{listed['host']}")]
