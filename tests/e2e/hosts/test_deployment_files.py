"""The tools that read the files for systemd, HAProxy and Kubernetes accept them."""

from __future__ import annotations

import os
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest
import yaml

from tests.support import programs
from tests.support.cluster import ROOT, free_ports
from tests.support.waiting import eventually
from txstore.config.authority import Authority
from txstore.config.data_dir import DataDir

MANIFESTS = ROOT / "docker/kubernetes/txstore.yaml"


def run(*command: object, **variables: str) -> tuple[int, str]:
    """Returns the exit status, and the warnings or errors."""
    result = subprocess.run(list(map(str, command)), env={**os.environ, **variables}, capture_output=True, text=True)
    return result.returncode, result.stderr


@pytest.mark.system
def test_systemd_accepts_the_unit(tmp_path: Path) -> None:
    """It also checks that the program exists, so the unit gets one that does."""
    text = (ROOT / "docker/systemd/txstore.service").read_text()
    (unit := tmp_path / "txstore.service").write_text(text.replace("/opt/txstore/bin/txstore", sys.executable))
    assert run("systemd-analyze", "verify", "--recursive-errors=no", unit) == (0, "")


@pytest.mark.system
def test_haproxy_accepts_its_configuration(tmp_path: Path) -> None:
    text = (ROOT / "docker/haproxy/haproxy.cfg").read_text()
    for number in (1, 2, 3):
        text = text.replace(f"db{number}.example.com", f"127.0.0.{number}")
    (file := tmp_path / "haproxy.cfg").write_text(text)
    (ca := tmp_path / "ca.crt").write_text(Authority.generate().text)
    assert run("/usr/sbin/haproxy", "-c", "-f", file, TXSTORE_CA=str(ca)) == (0, "")


@pytest.mark.long
def test_only_the_first_pod_creates_a_cluster_and_only_without_a_token(tmp_path: Path) -> None:
    (container,) = list(yaml.safe_load_all(MANIFESTS.read_text()))[-1]["spec"]["template"]["spec"]["containers"]
    script = f"cd {ROOT}\n{container['command'][-1].removesuffix('exec python manage.py up' + os.linesep)}"
    ports = zip(("AGENT", "NODE", "WEB", "SQL"), free_ports(4), strict=True)
    variables = {f"TXSTORE_{name}_PORT": str(port) for name, port in ports}
    variables |= {"PATH": os.path.dirname(sys.executable), "TXSTORE_HOME": str(tmp_path), "NAMESPACE": "shop"}
    for pod, token in (("txstore-1", ""), ("txstore-0", "old")):
        assert "join token" in run("/bin/sh", "-ec", script, POD=pod, TXSTORE_JOIN_TOKEN=token, **variables)[1]
    for token in ("", "old"):
        assert run("/bin/sh", "-ec", script, POD="txstore-0", TXSTORE_JOIN_TOKEN=token, **variables) == (0, "")
    assert DataDir(tmp_path).require_host().address == "txstore-0.txstore-hosts.shop.svc"


@pytest.mark.long
def test_the_api_server_of_kubernetes_accepts_the_manifests(tmp_path: Path) -> None:
    kubernetes = programs.installed("kubernetes", "kubernetes-server=1.34", "kubernetes-client", "etcd")
    etcd, peers, port = free_ports(3)
    (key := tmp_path / "key.pem").write_text(Authority.generate().text)
    (tmp_path / "users").write_text("secret,admin,1,system:masters\n")
    url = f"http://127.0.0.1:{etcd}"
    servers = [
        f"etcd --listen-client-urls={url} --advertise-client-urls={url} --listen-peer-urls=http://127.0.0.1:{peers}",
        f"kube-apiserver --etcd-servers={url} --bind-address=127.0.0.1 --secure-port={port} --cert-dir=."
        f" --advertise-address=10.43.0.1 --token-auth-file=users --service-account-issuer=test"
        f" --service-account-key-file={key} --service-account-signing-key-file={key}",
    ]
    kubectl = [kubernetes / "kubectl", f"--server=https://127.0.0.1:{port}", "--token=secret"]
    kubectl += ["--insecure-skip-tls-verify", f"--cache-dir={tmp_path}"]
    with ExitStack() as stack:
        for program, *arguments in map(str.split, servers):
            server = stack.enter_context(subprocess.Popen([kubernetes / program, *arguments], cwd=tmp_path))
            stack.callback(server.kill)
        eventually(lambda: run(*kubectl, "get", "--raw=/readyz")[0] == 0)
        assert run(*kubectl, "label", "namespace/default", "pod-security.kubernetes.io/warn=restricted") == (0, "")
        assert run(*kubectl, "apply", "--validate=strict", "-f", MANIFESTS) == (0, "")
