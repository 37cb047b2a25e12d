"""Checks the files in docker/, and runs the compose services together, each with its environment.

These tests do not execute the Dockerfile's RUN lines. `make image` does, and then runs them on the result, which
TXSTORE_IMAGE names.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
from collections.abc import Iterator

import psycopg
import pytest

from tests.support import compose_file, containers, image
from tests.support.cluster import not_ready_reason
from tests.support.compose import TABLE, api_request, cluster_of, compose_up, wait_ready
from txstore.client import Cluster
from txstore.errors import StoreError
from txstore.server.config.data_dir import Topology

DEFAULT = Topology()


@pytest.fixture(scope="module")
def services(tmp_path_factory: pytest.TempPathFactory) -> Iterator[containers.Containers]:
    with compose_up(tmp_path_factory.mktemp("composition"), compose_file.read(), *compose_file.MONITORING) as started:
        yield started


def test_nothing_is_wrong_in_the_compose_stack():
    assert compose_file.problems(compose_file.read()) == []


def test_the_worker_stops_before_the_nodes():
    """Its tasks would else wait for them, and outlast its grace period."""
    assert {"n1", "n2", "n3"} <= compose_file.read()["services"]["worker"]["depends_on"].keys()


def test_the_image_runs_as_a_user_of_its_own_and_ends_by_sigterm():
    stages = image.parse(image.DOCKERFILE.read_text())
    settings = image.settings_of(stages, stages[-1])
    assert settings.user == "txstore"
    assert settings.stop_signal == "SIGTERM"
    assert settings.command == compose_file.read()["services"]["n1"]["command"]
    assert f"useradd --system --uid {containers.USER} " in dict(stages[-1].steps[:1])["RUN"]


def test_every_service_with_a_health_check_is_healthy(services):
    wait_ready(services)
    for name in services.all:
        if compose_file.health_command(services.compose["services"][name]):
            services.wait_healthy(name)


def test_nodes_of_an_image_run_compiled(services):
    """Without an image, the services run this checkout's sources."""
    wait_ready(services)
    code = "compiled" if os.environ.get("TXSTORE_IMAGE") else "interpreted"
    assert f"n1 runs {code} code" in services["n1"].log.read_text()


def test_money_moves_through_the_web_server_of_the_compose_stack(services):
    wait_ready(services)
    statements = [{"sql": "INSERT INTO accounts (id, balance) VALUES (1, 10), (2, 20), (3, 30)"}]
    for each in ([{"sql": TABLE}], statements):
        status, text = api_request(services, "POST", "/api/v1/transactions", {"statements": each, "timeout_ms": 60_000})
        assert status == 200, text
    with cluster_of(services, "n1", "n2", "n3") as cluster:
        assert int(cluster.query("SELECT SUM(balance) FROM accounts")[0][0]) == 60


def test_the_sql_server_of_the_compose_stack_lets_the_admin_in(services):
    wait_ready(services)
    services.wait_healthy("sql")
    password = (services.directory / "secrets" / "admin-password").read_text().strip()
    with psycopg.connect(
        f"host={services.address('sql')} port=5433 user=admin dbname=txstore", password=password
    ) as sql:
        assert sql.execute("SELECT 6 * %s", [7]).fetchall() == [(42,)]


def test_the_web_server_of_the_compose_stack_has_the_documentation(services):
    wait_ready(services)
    status, text = api_request(services, "GET", "/docs/errors")
    assert (status, '<h2 id="conflict">' in text) == (200, True)


def test_prometheus_accepts_the_metrics_of_the_compose_stack(services):
    wait_ready(services)
    status, text = api_request(services, "GET", "/metrics")
    assert (status, "# TYPE txstore_node_ready " in text) == (200, True)
    subprocess.run(["promtool", "check", "metrics"], input=text, text=True, check=True)


def test_the_worker_runs_the_checks_that_beat_sends_through_redis(services):
    def reason() -> str:
        status, text = api_request(services, "GET", "/api/v1/health")
        checks = {check["check"]: check for check in json.loads(text)["checks"]} if status == 200 else {}
        checks.pop("self_check", None)  # it is off by default
        stale = [name for name, check in checks.items() if check["stale"] or not check["enabled"]]
        healthy = checks and all(checks[name]["state"] == "ok" for name in ("node_answers", "group_leader", "canary"))
        return "" if healthy and not stale else f"{stale} {text}"

    containers.wait_until("every check has run", reason)


@pytest.mark.long
def test_the_worker_can_act_as_an_operator_and_the_web_server_cannot(services):
    wait_ready(services)
    status, text = api_request(services, "PUT", "/api/v1/groups/s1/leader", {"node": 3})
    assert (status, json.loads(text)["leader"]) == (200, 3)
    command = ["env", "USER=olga", "python", "manage.py", "cluster", "transfer-leader", "s1", "n2"]
    refused = services["web"].run(command)
    assert refused.returncode == 1
    assert "this program cannot connect as an operator" in refused.stderr
    assert "n2 leads s1" in services["worker"].run(command).stdout


def test_a_credential_is_replaced_in_the_containers_while_they_run(services):
    folder = services.directory / "secrets"
    former = (folder / "cluster-secret").read_text()
    subprocess.run(["sh", compose_file.FOLDER / "secrets.sh", "renew", folder], check=True)
    assert (folder / "cluster-secret").read_text() != former
    wait_ready(services)
    with cluster_of(services, "n1", "n2", "n3") as cluster:
        cluster.status()


@pytest.mark.long
def test_the_admin_can_log_in_with_the_generated_password(services):
    password = (services.directory / "secrets" / "admin-password").read_text().strip()
    script = (
        "import django; django.setup(); from django.contrib.auth import authenticate; from django.db import connection;"
        f"print(connection.vendor, authenticate(username='admin', password='{password}'))"
    )
    done = services["web"].run(["python", "-c", script])
    assert done.stdout.split() == ["sqlite", "admin"], done.stderr
    assert api_request(services, "GET", "/admin/login/")[0] == 200


def test_a_service_sees_its_own_secrets_and_its_own_networks_and_cannot_write_its_image(services):
    result = services["n1"].run(
        ["sh", "-c", "ls /run/secrets; grep -c -e postgres -e redis /etc/hosts; id -u; touch /tmp/x x"]
    )
    assert result.stdout.split() == ["cluster-secret", "node-secret", "operator-secret", "0", containers.USER]
    assert result.stderr.count("Read-only file system") == 1


@pytest.mark.long
def test_a_node_that_is_stopped_ends_with_0_and_comes_back_with_its_data(services):
    wait_ready(services)
    with cluster_of(services, "n2", "n3") as others:
        services["n1"].signal(signal.SIGTERM)
        assert services["n1"].wait() == 0
        containers.wait_until("other nodes lead all groups", lambda: missing_leader(others))
        assert services["n1"].run(["python", "-m", "nodes", "check"]).returncode == 1
        services["n1"].start()
        services.wait_healthy("n1")
        cluster_id = others.status()["cluster_id"]
    with cluster_of(services, "n1") as restarted:
        assert (restarted.status()["cluster_id"], restarted.status()["boot"]) == (cluster_id, 2)


def missing_leader(cluster: Cluster) -> str:
    try:
        return not_ready_reason(cluster.status(), DEFAULT.shards, 0, {})
    except StoreError as error:
        return str(error)


@pytest.mark.parametrize(
    ("service", "key", "value", "message"),
    [
        ("n1", "ports", ["127.0.0.1:7101:7101"], "n1: publishes 127.0.0.1:7101:7101"),
        ("web", "ports", ["8000:8000"], "web: publishes 8000:8000"),
        ("web", "ports", ["127.0.0.1:8000:8001"], "web: publishes 127.0.0.1:8000:8001"),
        ("n2", "read_only", False, "n2: read_only is False"),
        ("n2", "stop_signal", "SIGKILL", "n2: stop_signal is 'SIGKILL'"),
        ("n2", "stop_grace_period", "1s", "n2: is given only 1s to end"),
        ("n3", "restart", "no", "n3: restart is 'no'"),
        ("prepare", "restart", "always", "prepare: restart is 'always'"),
        ("n1", "volumes", ["elsewhere:/var/lib/txstore"], "n1: elsewhere is none of volumes"),
        ("web", "secrets", [], "web: names the secret broker-url, and is not given it"),
        ("web", "secrets", ["cluster-secret", "operator-secret"], "web: operator-secret is missing, or not for it"),
        ("n1", "secrets", [], "n1: node-secret is missing, or not for it"),
        ("redis", "healthcheck", {}, "worker: waits for redis, which has no health check"),
        ("n1", "networks", ["front"], "n2: n1 cannot be reached at n1:7101"),
        ("n1", "build", {"context": ".."}, "one service builds the image, and the others take it"),
    ],
)
def test_each_mistake_in_a_compose_file_is_reported(service, key, value, message):
    compose = compose_file.read()
    compose["services"][service][key] = value
    assert message in compose_file.problems(compose)


@pytest.mark.parametrize(
    ("service", "variable", "value", "message"),
    [
        ("n1", "TXSTORE_SHARD", "6", "n1: TXSTORE_SHARD is missing, or nobody reads it"),
        ("n1", "TXSTORE_ENGINE", None, "n1: TXSTORE_ENGINE is missing, or nobody reads it"),
        ("web", "DATABASE_URI", "x", "web: DATABASE_URI is missing, or nobody reads it"),
        ("web", "TXSTORE_NODES_AT", "n2:7101,n1:7101,n3:7101", "web: n1 cannot be reached at n2:7101"),
        ("n1", "TXSTORE_NODE", "2", "n2: n1 cannot be reached at n1:7101"),
    ],
)
def test_a_wrong_variable_in_a_compose_file_is_reported(service, variable, value, message):
    compose = compose_file.read()
    variables = {**compose["services"][service]["environment"], variable: value}
    compose["services"][service]["environment"] = {name: each for name, each in variables.items() if each is not None}
    assert message in compose_file.problems(compose)


def test_a_secret_that_the_script_does_not_create_is_reported():
    compose = compose_file.read()
    compose["secrets"]["certificate"] = {"file": "secrets/certificate"}
    assert "secrets: secrets/certificate is not made by secrets.sh" in compose_file.problems(compose)


def test_the_script_warns_of_users_that_must_be_imported(tmp_path, capfd):
    containers.make_secrets(tmp_path)
    assert "compose.import.yaml" not in capfd.readouterr().err
    (tmp_path / "secrets" / "database-url").touch()
    containers.make_secrets(tmp_path)
    assert "compose.import.yaml" in capfd.readouterr().err


def test_secrets_are_made_once_and_only_for_their_owner(tmp_path):
    containers.make_secrets(tmp_path)
    generated = {file.name: file.read_text() for file in (tmp_path / "secrets").iterdir()}
    containers.make_secrets(tmp_path)
    assert {file.name: file.read_text() for file in (tmp_path / "secrets").iterdir()} == generated
    assert len(set(generated.values())) == len(generated)
    assert (tmp_path / "secrets").stat().st_mode & 0o777 == 0o700


def test_variables_of_a_compose_file_are_filled_in(tmp_path):
    file = tmp_path / "compose.yaml"
    file.write_text('a: ["${X:-1}:${Y:-2}", $$HOME]\n')
    assert compose_file.read(file, {"Y": "3"}) == {"a": ["1:3", "$HOME"]}
    file.write_text("a: ${X}\n")
    with pytest.raises(ValueError, match="NAME:-default"):
        compose_file.read(file)


def test_an_instruction_that_is_not_known_is_refused():
    with pytest.raises(ValueError, match="ADD"):
        image.parse("FROM debian:bookworm-slim\nADD x y\n")


def test_the_build_context_has_the_copied_files_and_no_private_ones():
    files = image.context_files()
    assert {
        "manage.py",
        "requirements.txt",
        "nodes/__main__.py",
        "txstore/server/wsgi.py",
        "docs/reference/errors.md",
    } <= set(files)
    product = {"nodes", "monitoring", "txstore", "templates", "docs"}
    stages = image.parse(image.DOCKERFILE.read_text())
    copied = {arguments.split()[0] for name, arguments in stages[-1].steps if name == "COPY"}
    assert {folder for folder in product if (image.ROOT / folder).exists()} <= copied
    assert not [file for file in files if file.startswith(("var/", "docker/", "tests/", ".")) or "__pycache__" in file]
