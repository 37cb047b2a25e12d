"""Builds machines out of network namespaces, and breaks their connections.

`isolate` moves this program into namespaces of its own, so it changes nothing on the real machine, and all its
processes end with it. It is then the client and the load balancer, and has the bridge between the hosts.
"""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

from tests.support import programs
from tests.support.cluster import ROOT
from tests.support.waiting import TIMEOUT_S, eventually
from txstore.config.data_dir import DataDir

BRIDGE = "br0"
CLIENT_IP = "10.43.0.100"
HOST_IPS = "10.43.0.1-10.43.0.3"
DISK_SIZE = "4G"  # of each machine; it is a sparse file
ALERTS = "alerts.example.com"
_ISOLATED = "TXSTORE_TEST_ISOLATED"
# Each cut has a hook and a rule of nftables. Only the first one also keeps clients away.
CUTS = {
    "cut off": ("input", 'iifname "eth0" drop'),
    "hears no other host": ("input", f'iifname "eth0" ip saddr {HOST_IPS} drop'),
    "cannot be dialled": ("input", f'iifname "eth0" ip saddr {HOST_IPS} tcp dport < 10000 drop'),
    "cannot dial": ("output", f'oifname "eth0" ip daddr {HOST_IPS} tcp dport < 10000 drop'),
}


def sh(script: str) -> str:
    return subprocess.run(["sh", "-ec", script], check=True, stdout=subprocess.PIPE, text=True).stdout


def isolate() -> None:
    """Starts this program again in new namespaces, below a shell that reaps orphans."""
    if not os.environ.get(_ISOLATED):
        unshare = ["unshare", "--net", "--mount", "--pid", "--kill-child", "--mount-proc"]
        os.execvpe(
            "unshare", [*unshare, "sh", "-c", '"$@"; exit $?', "sh", *sys.orig_argv], {**os.environ, _ISOLATED: "1"}
        )


def set_up(folder: Path) -> None:
    """Provides the names, the shared folder and the command `txstore` that the guide expects."""
    folder.chmod(0o755)  # the embedded PostgreSQL runs as another user
    names = [f"10.43.0.{number} db{number}.example.com db{number}" for number in (1, 2, 3)]
    names += ["127.0.0.1 localhost", f"{CLIENT_IP} store.example.com {ALERTS}", ""]
    (folder / "names").write_text("\n".join(names))
    sh(f"""mkdir -p /run/netns {folder}/srv/backups {folder}/bin
        mount -t tmpfs none /run/netns; mount --bind {folder}/names /etc/hosts; mount --bind {folder}/srv /srv
        ip link set lo up; ip link add {BRIDGE} address 02:43:00:00:01:00 up type bridge
        ip address add {CLIENT_IP}/24 dev {BRIDGE}""")
    (folder / "bin/txstore").write_text(f'#!/bin/sh\nexec {sys.executable} {ROOT}/manage.py "$@"\n')
    (folder / "bin/txstore").chmod(0o755)
    programs.put_on_path()
    os.environ.update(PATH=f"{folder}/bin:{os.environ['PATH']}", HOME=str(folder), TXSTORE_COMPILE="0")


class Machine:
    """Has a namespace, a host name and a disk. `process` is the command that runs txstore on it."""

    def __init__(self, folder: Path, number: int) -> None:
        self.name = name = f"db{number}"
        self.address = f"{name}.example.com"
        self.home = folder / name
        self.data_dir = DataDir(self.home / "txstore")
        self.output_file = self.home / "output"
        self.home.mkdir()
        disk = folder / f"{name}.disk"
        sh(f"truncate -s {DISK_SIZE} {disk}; mkfs.ext4 -q -m 0 {disk}; mount -o loop,noinit_itable {disk} {self.home}")
        sh(f"""ip netns add {name}; ip link add {name} master {BRIDGE} up type veth peer name eth0 netns {name}
            ip -n {name} address add 10.43.0.{number}/24 dev eth0
            ip -n {name} link set eth0 up; ip -n {name} link set lo up""")

    @property
    def node(self) -> int:
        return self.data_dir.require_host().node

    def _command(self, script: str, variables: dict[str, str]) -> list[str]:
        variables = {
            "HOME": str(self.home),
            "PYTHONPATH": str(ROOT / "tests/support/endless_loop"),
            "TMPDIR": str(self.home),
            "TXSTORE_HOME": str(self.data_dir.path),
            **variables,
        }
        prefix = ["ip", "netns", "exec", self.name, "unshare", "--uts", "env", *map("=".join, variables.items())]
        return [*prefix, "bash", "-ec", f"hostname {self.name}\n{script}"]

    def run(self, script: str, code: int = 0, input: str = "", **variables: str) -> str:
        """Returns the output of a script, which must exit with `code`."""
        command = self._command(script, variables)
        result = subprocess.run(command, input=input, capture_output=True, text=True, timeout=2 * TIMEOUT_S)
        assert result.returncode == code, f"{self.name}: {script}{result.stdout}{result.stderr}"
        return result.stdout + result.stderr

    def start(self, script: str, **variables: str) -> None:
        with self.output_file.open("w") as output:
            self.process = subprocess.Popen(self._command(script, variables), stdout=output, stderr=output)

    def output(self) -> str:
        return self.output_file.read_text()

    def wait_ready(self) -> None:
        eventually(lambda: "txstore is ready" in self.output() or self.process.poll() is not None, self.output)
        assert self.process.poll() is None, self.output()

    def stop(self) -> None:
        os.kill(int(self.data_dir.pid_file.read_text()), signal.SIGTERM)
        assert self.process.wait(TIMEOUT_S) == 0, self.output()

    def power_off(self) -> None:
        """Kills all its processes. No packet tells the others, until `heal`."""
        self._filter("output", "drop")
        while pids := sh(f"ip netns pids {self.name}").split():
            for pid in pids:
                with suppress(ProcessLookupError):
                    os.kill(int(pid), signal.SIGKILL)

    def wipe(self) -> None:
        """Empties the machine, and keeps its last data directory as `old`."""
        shutil.rmtree(self.home / "old", ignore_errors=True)
        self.data_dir.path.rename(self.home / "old")

    def unmount(self) -> None:
        """Takes the disk away from a machine that is off, and keeps a copy of its logs in its folder."""
        logs = [self.output_file, *self.home.glob("*/logs/*"), *self.home.glob("*/nodes/*/log")]
        contents = {log: log.read_bytes() for log in logs if log.exists()}
        sh(f"umount --lazy {self.home}")
        for log, content in contents.items():
            log.parent.mkdir(parents=True, exist_ok=True)
            log.write_bytes(content)

    def cut(self, kind: str) -> None:
        self._filter(*CUTS[kind])

    def heal(self) -> None:
        sh(f"ip netns exec {self.name} nft flush ruleset")

    def _filter(self, hook: str, rule: str) -> None:
        table = f"table inet faults {{ chain {hook} {{ type filter hook {hook} priority 0; {rule}; }}; }}"
        sh(f"ip netns exec {self.name} nft '{table}'")
