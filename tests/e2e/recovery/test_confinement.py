"""Even the superuser of a node's embedded PostgreSQL gets no further than that server."""

from __future__ import annotations

import os
import pwd
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psycopg
import pytest

from nodes.postgres.client.connection import SUPERUSER
from nodes.postgres.server.installation import installation
from tests.support.cluster import ROOT, LocalCluster, running_cluster
from tests.support.node_processes import directory_of
from tests.support.waiting import eventually

pytestmark = pytest.mark.smoke


needs_landlock = pytest.mark.system

# Stands for machine code that the superuser has loaded. It prints what was allowed.
INTRUDER = """
import ctypes, os, socket, sys
from pathlib import Path
from nodes.postgres.server.confinement import confine
from nodes.postgres.server.installation import installation

os.chdir(sys.argv[1])
os.mkdir("own")
Path("secret").write_text("secret")
service = socket.socket(socket.AF_UNIX)
service.bind("service")
service.listen()
confine(installation() / "postgres", Path("own"))
libc = ctypes.CDLL(None)

def new_socket(family=socket.AF_UNIX, kind=socket.SOCK_STREAM):
    # Python's own call would add a flag, which alone makes the filter refuse.
    if (descriptor := libc.socket(family, kind, 0)) < 0:
        raise PermissionError
    return socket.socket(fileno=descriptor)

attempts = {
    "write its own file": lambda: Path("own/file").write_text("x"),
    "listen": lambda: new_socket().bind("own/socket"),
    "read": lambda: Path("secret").read_text(),
    "read the node's environment": lambda: Path(f"/proc/{os.getppid()}/environ").read_bytes(),
    "symlink": lambda: os.symlink("../secret", "own/symlink"),
    "link": lambda: os.link("secret", "own/link"),
    "move": lambda: os.rename("secret", "own/moved"),
    "delete": lambda: os.unlink("secret"),
    "TCP": lambda: new_socket(socket.AF_INET),
    "UDP": lambda: new_socket(socket.AF_INET, socket.SOCK_DGRAM),
    "local datagrams": lambda: new_socket(socket.AF_UNIX, socket.SOCK_DGRAM),
    "a pair": lambda: socket.socketpair(type=socket.SOCK_DGRAM),
    "connect": lambda: new_socket().connect("service"),
}
for name, attempt in attempts.items():
    try:
        attempt()
        print(name)
    except OSError:
        pass
"""


@pytest.fixture(scope="module")
def local_cluster() -> Iterator[LocalCluster]:
    """The server's system user owns all files of this node, also if the tests run as root."""
    with (
        tempfile.TemporaryDirectory() as folder,
        running_cluster(Path(folder), nodes=1, shards=1, replicas=1) as cluster,
        cluster.client() as client,
    ):
        eventually(lambda: client.status()["nodes"][0]["postgres"])
        for path in [Path(folder), *Path(folder).rglob("*")]:
            os.chown(path, (directory_of(cluster) / ".s.PGSQL.5432").stat().st_uid, -1)
        yield cluster


@pytest.fixture
def superuser(local_cluster: LocalCluster) -> Iterator[psycopg.Connection[Any]]:
    host = str(directory_of(local_cluster))
    with psycopg.connect(host=host, port=5432, user=SUPERUSER, dbname="template1", autocommit=True) as connection:
        yield connection


@pytest.mark.system
def test_another_process_of_the_servers_user_reaches_neither_its_socket_nor_its_files(local_cluster, superuser):
    """Root's nodes run the server as `nobody`, whom other daemons use too."""
    nobody = pwd.getpwnam("nobody")
    directory = directory_of(local_cluster)
    (data,) = directory.glob("data*")
    log_in = [installation() / "psql", "-h", directory, "-p5432", "-U", SUPERUSER, "-c", "SELECT 1", "template1"]
    through_process = f"/proc/{superuser.info.backend_pid}/cwd/pg_hba.conf"
    for command in (log_in, ["cat", data / "pg_hba.conf"], ["cat", through_process]):
        result = subprocess.run(
            command, user=nobody.pw_uid, group=nobody.pw_gid, extra_groups=[], env={}, cwd="/", capture_output=True
        )
        assert b"Permission denied" in result.stderr, command


@needs_landlock
def test_the_superuser_can_neither_read_nor_write_the_files_of_the_node(local_cluster, client, superuser):
    assert client.status()["nodes"][0]["postgres"]["missing_confinement"] == ""
    assert superuser.execute("SELECT pg_read_file('PG_VERSION')").fetchone() == ("18\n",)
    secrets = list(local_cluster.directory.rglob("*secret"))
    stores = list(local_cluster.directory.rglob("*.db"))
    assert secrets
    assert stores
    for path in secrets + stores:
        for sql in (
            f"SELECT pg_read_binary_file('{path}')",
            f"SELECT pg_ls_dir('{path.parent}')",
            f"COPY (SELECT 1) TO '{path}'",
        ):
            with pytest.raises(psycopg.errors.InsufficientPrivilege, match="Permission denied"):
                superuser.execute(sql)
    with pytest.raises(psycopg.Error, match="could not execute command"):
        superuser.execute("COPY (SELECT 1) TO PROGRAM 'true'")


@needs_landlock
def test_machine_code_reaches_neither_other_files_nor_the_network(tmp_path):
    allowed = subprocess.check_output([sys.executable, "-c", INTRUDER, tmp_path], cwd=ROOT, text=True)
    assert allowed.splitlines() == ["write its own file", "listen"]


def test_users_can_call_only_the_reviewed_routines(superuser):
    def public(condition: str) -> set[str]:
        query = f"SELECT proname FROM pg_proc WHERE has_function_privilege('public', oid, 'EXECUTE') AND {condition}"
        return {name for (name,) in superuser.execute(query)}

    # The worker calls these while its transaction has a user's role. Users are refused (test_intrusion.py).
    assert public("prokind = 'p'") == {
        "txstore_become",
        "txstore_forget_plans",
        "txstore_lend_role",
        "txstore_set_local",
        "txstore_used_sequences",
    }
    assert public("oid IN (SELECT lanvalidator FROM pg_language)") == set()
    # These run as the superuser, so they must never get an object of a user.
    assert public("prosecdef AND proname !~ '^pg_(try_)?advisory_'") == {
        "pg_notify",
        "pg_sleep",
        "txstore_ask_session",
        "txstore_checkpoint",
        "txstore_cluster_rows",
        "txstore_figures",
        "txstore_forget_plans",
        "txstore_lend_role",
        "txstore_listen",
        "txstore_log_ddl",
        "txstore_note_modes",
        "txstore_note_table_lock",
        "txstore_note_truncation",
        "txstore_number_planning",
        "txstore_read_clock",
        "txstore_set_config",
        "txstore_switch_in_code",
        "txstore_used_sequences",
    }
    assert public("prosecdef AND NOT proargtypes::regtype[] <@ '{text, bool, int4, int8, float8, regrole}'") == set()
    is_ours_and_text = "oid >= 12000 AND pronamespace = 11 AND probin IS NULL AND prosqlbody IS NULL AND prokind <> 'a'"
    assert public(f"{is_ours_and_text} AND concat(proconfig) !~ 'search_path=pg_catalog'") == {
        "current_schema", "current_schemas", "current_setting", "currval", "pg_show_all_settings", "txstore_record",
        "txstore_version", "txstore_write_out", "pg_input_error_info", "pg_input_is_valid", "txstore_run_command",
        "txstore_run_ddl", "txstore_truncate", "set_config", "txstore_set_constraints",
    }  # fmt: skip


def test_the_roles_of_monitors_open_nothing_of_the_embedded_server(superuser):
    more_than_public = """SELECT proname FROM pg_proc
            WHERE has_function_privilege(%(role)s, oid, 'EXECUTE') > has_function_privilege('public', oid, 'EXECUTE')
        UNION ALL SELECT relname FROM pg_class
            WHERE has_table_privilege(%(role)s, oid, 'SELECT') > has_table_privilege('public', oid, 'SELECT')
        UNION ALL SELECT rolname FROM pg_authid
            WHERE pg_has_role(%(role)s, oid, 'MEMBER') AND rolname NOT IN (%(role)s, 'pg_read_all_stats')"""
    for role in ("pg_monitor", "pg_signal_backend"):
        assert superuser.execute(more_than_public, {"role": role}).fetchall() == []


def test_each_role_gets_its_own_random_values(superuser):
    def drawn_by(role: str) -> bytes:
        with superuser.transaction(force_rollback=True):
            superuser.execute("CALL txstore_begin_statement('', '', '', '0', false, 'auto', 'key', '')")
            superuser.execute(f"SET LOCAL ROLE {role}")
            return superuser.execute("SELECT txstore_random_block()").fetchone()[0]

    assert drawn_by("txstore") == drawn_by("txstore") != drawn_by("pg_monitor")
