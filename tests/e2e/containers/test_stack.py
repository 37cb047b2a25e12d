"""Uses the containers as docs/how-to/install.md describes."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator

import psycopg
import pytest

from tests.e2e.containers import engine
from tests.e2e.containers.stack import TABLE, TIMEOUT_WITH_BUILD_S, Stack, running_stack
from tests.support.admin import AdminClient
from tests.support.cluster import HOST, ROOT
from tests.support.docs import examples
from tests.support.rest import LONGEST_TIMEOUT_MS
from tests.support.waiting import eventually
from txstore.version import VERSION

pytestmark = [pytest.mark.long, pytest.mark.timeout(TIMEOUT_WITH_BUILD_S)]


@pytest.fixture(scope="module")
def stack(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Stack]:
    with running_stack(tmp_path_factory.mktemp("stack")) as started:
        yield started


@pytest.fixture
def sql_variables(stack: Stack, monkeypatch: pytest.MonkeyPatch) -> None:
    stack.wait_healthy("sql")
    monkeypatch.setenv("PGHOST", HOST)
    monkeypatch.setenv("PGPORT", str(stack.ports["sql"]))
    monkeypatch.setenv("PGDATABASE", "txstore")
    monkeypatch.setenv("PGUSER", "admin")
    monkeypatch.setenv("PGPASSWORD", stack.secret("admin-password"))


@pytest.mark.parametrize("service", ["n1", "n2", "n3", "web", "sql", "worker", "redis"])
def test_the_health_check_passes(stack, service):
    stack.wait_healthy(service)


def test_the_nodes_run_compiled(stack):
    assert "n1 runs compiled code" in stack.compose("logs", "n1")


def test_the_embedded_postgresql_is_confined(stack):
    with stack.client("n1") as cluster:
        assert eventually(lambda: cluster.status()["nodes"][0]["postgres"])["missing_confinement"] == ""


def test_the_image_makes_the_secrets_for_a_machine_that_cannot(stack, tmp_path):
    shutil.copy(ROOT / "docker/secrets.sh", tmp_path)
    options = ["--rm", "--user", str(os.getuid()), "--volume", f"{tmp_path}:/docker"]
    engine.run("podman", "run", *options, "txstore", "sh", "/docker/secrets.sh")
    assert (tmp_path / "secrets/cluster-secret").exists()


def test_the_psql_of_the_image_runs_the_tour(stack):
    code, expected = examples(ROOT / "README.md", "sh")[1]
    script = code.replace("$(cat var/admin-password)", stack.secret("admin-password"))
    stack.wait_healthy("sql")
    result = stack.run_in("sql", "sh", "-ec", script)
    assert result.stdout.split() == expected.split(), result.stderr


def test_extensions_icu_and_time_zones_work(sql_variables):
    with psycopg.connect(autocommit=True) as connection:
        connection.execute('CREATE EXTENSION pgcrypto; CREATE EXTENSION "uuid-ossp"')
        query = """SELECT length(digest('a', 'sha256')), length(uuid_generate_v4()::text),
            'ä' < 'b' COLLATE "de-x-icu", (timestamptz '2027-01-01 0:00Z' AT TIME ZONE 'Asia/Tokyo')::time::text"""
        assert connection.execute(query).fetchone() == (32, 36, True, "09:00:00")


def test_a_django_project_migrates(sql_variables):
    migrate = [
        sys.executable,
        "-m",
        "django",
        "migrate",
        "--run-syncdb",
        "--settings=tests.e2e.sql.django.shop.settings",
    ]
    assert "Applying auth.0001_initial... OK" in subprocess.check_output(migrate, cwd=ROOT, text=True)


def test_rest_and_the_python_client_see_the_same_rows(stack):
    for sql in (TABLE, "INSERT INTO accounts VALUES (1, 10), (2, 20), (3, 30)"):
        status, text = stack.request(
            "POST", "/api/v1/transactions", {"statements": [{"sql": sql}], "timeout_ms": LONGEST_TIMEOUT_MS}
        )
        assert status == 200, text
    with stack.client("n1", "n2", "n3") as cluster:
        assert int(cluster.query("SELECT sum(balance) FROM accounts")[0][0]) == 60


def test_the_admin_logs_in_and_sees_the_nodes(stack):
    admin = AdminClient(f"{HOST}:{stack.ports['web']}")
    admin.log_in(stack.secret("admin-password"))
    eventually(lambda: admin.get("/admin/cluster/").count(f"<dd>{VERSION}</dd>") == 3)


def test_the_web_server_has_the_documentation(stack):
    assert '<h2 id="conflict">' in stack.request("GET", "/docs/errors")[1]


def test_the_worker_runs_the_checks_that_beat_sends_through_redis(stack):
    def have_all_run() -> bool:
        status, text = stack.request("GET", "/api/v1/health")
        if status != 200:
            return False
        checks = {check["check"]: check for check in json.loads(text)["checks"]}
        checks.pop("self_check", None)  # it is off by default
        if any(check["stale"] or not check["enabled"] for check in checks.values()):
            return False
        return all(checks[name]["state"] == "ok" for name in ("node_answers", "group_leader", "canary"))

    eventually(have_all_run, lambda: stack.request("GET", "/api/v1/health"))


def test_the_worker_can_act_as_an_operator_and_the_web_server_cannot(stack):
    status, text = stack.request("PUT", "/api/v1/groups/s1/leader", {"node": 3})
    assert (status, json.loads(text)["leader"]) == (200, 3)
    command = ["python", "manage.py", "cluster", "transfer-leader", "s1", "n2"]
    assert "this program cannot connect as an operator" in stack.run_in("web", *command).stderr
    assert "n2 leads s1" in stack.run_in("worker", *command).stdout


def test_a_credential_is_replaced_in_the_containers_while_they_run(stack):
    former = stack.secret("cluster-secret")
    subprocess.run(["sh", stack.directory / "secrets.sh", "renew"], check=True)
    mounted = stack.run_in("web", "cat", "/run/secrets/cluster-secret").stdout.strip()
    assert former != mounted == stack.secret("cluster-secret")
    stack.wait_ready()
    with stack.client("n1", "n2", "n3") as cluster:
        cluster.status()


def test_a_node_sees_only_its_own_secrets_and_network_and_cannot_write_its_image(stack):
    result = stack.run_in("n1", "sh", "-c", "ls /run/secrets; getent hosts redis; id -u; touch /tmp/x x")
    assert result.stdout.split() == ["cluster-secret", "node-secret", "operator-secret", "10001"]
    assert result.stderr.count("Read-only file system") == 1


def test_a_node_that_is_stopped_ends_with_0_and_comes_back_with_its_data(stack):
    stack.compose("stop", "n1")
    assert stack.inspect("n1")["State"]["ExitCode"] == 0
    with stack.client("n2", "n3") as others:
        others.execute("CREATE TABLE meanwhile (id int)")
    stack.compose("start", "n1")
    stack.wait_healthy("n1")
    with stack.client("n1") as restarted:
        assert restarted.status()["boot"] == 2
        assert restarted.query("SELECT count(*) FROM meanwhile")[:] == [[0]]
