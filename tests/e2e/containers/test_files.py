"""Checks the rules for docker/ whose breach would not stop the containers from working."""

from __future__ import annotations

import subprocess

import pytest
import yaml

from tests.support.cluster import ROOT

pytestmark = pytest.mark.smoke


COMPOSE = yaml.safe_load((ROOT / "docker/compose.yaml").read_text())
SERVICES = COMPOSE["services"]
NODES = {"n1", "n2", "n3"}


def holders_of(secret: str) -> set[str]:
    return {name for name, service in SERVICES.items() if secret in service.get("secrets", [])}


def test_only_nodes_and_the_worker_have_more_than_a_clients_credential():
    assert holders_of("node-secret") == NODES
    assert holders_of("operator-secret") == {*NODES, "worker"}


def test_services_are_unprivileged_and_publish_only_on_loopback():
    for name, service in SERVICES.items():
        assert (service["cap_drop"], service["security_opt"]) == (["ALL"], ["no-new-privileges:true"]), name
        assert service["image"] != "txstore" or service["read_only"], name
        assert all(port.startswith("127.0.0.1:") for port in service.get("ports", [])), name


def test_every_variable_is_a_documented_one():
    documented = (ROOT / "docs/reference/configuration.md").read_text()
    variables = {name for service in SERVICES.values() for name in service.get("environment", {})}
    own = {name.removesuffix("_FILE") for name in variables if name.startswith("TXSTORE_")}
    assert own
    assert {name for name in own if name not in documented} == set()


def test_the_nodes_choose_the_number_of_shards():
    """A default in this file would make them refuse the data of a version with another default."""
    assert {SERVICES[node]["environment"]["TXSTORE_SHARDS"] for node in NODES} == {"${TXSTORE_SHARDS:-}"}


def test_the_worker_stops_before_the_nodes():
    """Its tasks would else wait for them, and outlast its grace period."""
    assert SERVICES["worker"]["depends_on"].keys() >= NODES


def test_all_secrets_are_made_once_and_only_for_their_owner(tmp_path):
    folder = tmp_path / "secrets"

    def make_secrets() -> dict[str, str]:
        subprocess.run(["sh", ROOT / "docker/secrets.sh", folder], check=True)
        return {file.name: file.read_text() for file in folder.iterdir()}

    generated = make_secrets()
    assert generated.keys() == {*COMPOSE["secrets"], "authority.pem"}
    assert make_secrets() == generated
    assert len(set(generated.values())) == len(generated)
    assert folder.stat().st_mode & 0o777 == 0o700
