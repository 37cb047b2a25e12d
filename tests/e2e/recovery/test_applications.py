"""The nodes hold an application to its rights, and shut it out when its credential is revoked."""

from __future__ import annotations

import io
from collections.abc import Callable, Iterator
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
from django.core.management import CommandError, call_command

from monitoring.checks.rules import Certificates
from monitoring.server import store
from monitoring.server.operations import credentials
from nodes.runtime import rights
from tests.support.cluster import LocalCluster
from tests.support.waiting import TIMEOUT_S, eventually
from txstore.atomic import decisions
from txstore.client import Cluster
from txstore.config.authority import Subject
from txstore.config.data_dir import DataDir
from txstore.errors import AuthenticationFailed, Forbidden, LockLost, StoreError
from txstore.protocol import library_sql
from txstore.protocol.applications import DEFAULT_RIGHTS, RIGHTS, sql_user_right, user_of
from txstore.protocol.credentials import CredentialRole
from txstore.protocol.requests import Request, Statement


def connect(cluster: LocalCluster, secret: str | Path, node: int = 1) -> Cluster:
    return Cluster.connect(cluster.addresses[node], secret=secret, timeout=TIMEOUT_S, discover=False)


def manage(*arguments: object) -> str:
    call_command("cluster", *map(str, arguments), stdout=(output := io.StringIO()))
    return output.getvalue()


def decision(user: int) -> decisions.Insert:
    return decisions.insert([decisions.Branch("", "", decisions.new_row(user), "default", "db", decisions.now())])


@pytest.fixture(autouse=True)
def data_dir(local_cluster: LocalCluster, settings: Any) -> DataDir:
    settings.DATA_DIR = DataDir(local_cluster.directory)
    return settings.DATA_DIR


@pytest.fixture(scope="module")
def shop(local_cluster: LocalCluster) -> Iterator[Cluster]:
    with local_cluster.client() as client:
        client.execute("CREATE TABLE items (id INT PRIMARY KEY)")
        credentials.save(client, [credentials.Record.of(secret := local_cluster.application("shop", *DEFAULT_RIGHTS))])
    with connect(local_cluster, secret) as application:
        decisions.prefix(application)
        yield application


def test_the_default_rights_cover_rows_locks_and_own_decisions(shop: Cluster) -> None:
    with shop.lock("stock", 60) as lock:
        shop.execute("INSERT INTO items VALUES (1)", fence=lock)
        assert [claim.owner for claim in shop.locks()] == [user_of("shop")]
    with pytest.raises(LockLost):
        shop.execute("DELETE FROM items", fence=lock.lease)
    assert shop.run(lambda txn: txn.execute("DELETE FROM items WHERE id = 1").row_count) == 1
    assert shop.load("items", [{"id": 2}]) == 1
    shop.execute(*decision(decisions.user(shop)))
    (row,) = decisions.older_than(shop, timedelta(hours=-1), decisions.Location("db", decisions.name_of("default")))
    decisions.delete(shop, [row])
    assert not decisions.is_commit(shop, row)


REFUSED: dict[str, Callable[[Cluster], object]] = {
    "drop": lambda app: app.execute("DROP TABLE items"),
    "alter": lambda app: app.execute("/* SELECT */ ALTER TABLE items ADD name TEXT"),
    "truncate": lambda app: app.execute("TRUNCATE items"),
    "drop behind the library": lambda app: app.execute_many([(library_sql.LOCK_CREATE, []), ("DROP TABLE items", [])]),
    "another user": lambda app: app.on_behalf_of(1).query("SELECT 1"),
    "internal": lambda app: app.submit(Request([Statement("DELETE FROM txstore_decisions", is_internal=True)])),
    "internal condition": lambda app: app.submit(
        Request([Statement("SELECT 1")], conditions=[Statement("DELETE FROM txstore_decisions", is_internal=True)])
    ),
    "a condition that is no fence": lambda app: app.submit(
        Request([Statement("SELECT 1")], conditions=[Statement("TABLE items")])
    ),
    "too many fences": lambda app: app.execute("SELECT 1", fence=("0" * 32 + "YQ",) * (rights.MAX_LOCK_FENCES + 1)),
    "time": lambda app: app.submit(Request([Statement("SELECT now()", now_us=1)])),
    "statistics": lambda app: app.submit(Request([Statement("TABLE pg_locks", cluster_rows={"locks": "[]"})])),
    "sequences": lambda app: app.submit(Request([Statement("INSERT INTO items VALUES (9)", drawn={1: (7, True, 5)})])),
    "restore": lambda app: app.submit(Request([Statement("INSERT INTO items VALUES (9)", is_restore=True)])),
    "system table": lambda app: app.query("SELECT * FROM txstore_system_credentials"),
    "unloading a system table": lambda app: app.unload("txstore_system_credentials", io.BytesIO(), "csv"),
    "loading a system table": lambda app: app.load("txstore_system_credentials", [{}]),
    "all decisions": lambda app: app.execute("DELETE FROM txstore_decisions"),
    "a decision of the cluster": lambda app: app.execute(*decision(0)),
    "a second decision of another": lambda app: app.execute(
        library_sql.decision_insert(2), [*decision(user_of("shop"))[1], *decision(user_of("other"))[1]]
    ),
    "deleting that of another": lambda app: decisions.delete(app, [decisions.new_row(user_of("other"))]),
    "a lock of the store": lambda app: app.lock("txstore.beat", 60).acquire(),
    "all locks in a transaction": lambda app: app.run(lambda txn: txn.query(library_sql.LOCK_LIST_ALL, ["", 1])),
    "all locks before a write": lambda app: app.execute_many(
        [(library_sql.LOCK_LIST_ALL, ["", 1]), ("DELETE FROM items", [])]
    ),
    "a lock in a transaction": lambda app: app.run(lambda txn: txn.execute(library_sql.LOCK_CLEAR, ["a", ""])),
    "a job": lambda app: app.execute(library_sql.MAP_DELETE, ["job"]),
    "the work of others": lambda app: app.running(),
    "an operator's command": lambda app: app.transfer_leader("s1", 1),
}


@pytest.mark.parametrize("attempt", REFUSED)
def test_the_default_rights_do_not_cover(shop: Cluster, attempt: str) -> None:
    with pytest.raises(StoreError) as refused:
        REFUSED[attempt](shop)
    assert refused.value.info.sqlstate == "42501"


def test_other_rights_allow_more_or_less(local_cluster: LocalCluster, shop: Cluster) -> None:
    with connect(local_cluster, local_cluster.application("migrations", *RIGHTS)) as owner:
        owner.execute("CREATE SEQUENCE numbers")
        with pytest.raises(StoreError, match="permission denied"):
            owner.execute("DROP TABLE txstore_decisions")
    with connect(local_cluster, local_cluster.application("reports", "read")) as reader:
        reader.query("SELECT * FROM items")
        reader.unload("items", io.BytesIO(), "csv")
        with pytest.raises(Forbidden, match="lacks the right `write`"):
            reader.load("items", [{"id": 3}])
        for sql in ("DELETE FROM items", "SELECT setval('numbers', 5)", "SELECT * FROM items FOR UPDATE"):
            with pytest.raises(Forbidden, match="lacks the right `write`"):
                reader.execute(sql)
        with pytest.raises(Forbidden, match="lacks the right `write`"), reader.transaction() as txn:
            txn.execute("DELETE FROM items")
    with connect(local_cluster, local_cluster.application("billing", "atomic")) as decider, pytest.raises(Forbidden):
        decider.query("SELECT * FROM items")


def test_only_a_decision_enters_a_transaction_of_the_sql_user(local_cluster: LocalCluster, shop: Cluster) -> None:
    secret = local_cluster.application("shop", *DEFAULT_RIGHTS, sql_user_right(7))
    with local_cluster.client() as client, connect(local_cluster, secret) as application:
        txn = client.on_behalf_of(7).transaction()
        txn.begin()
        with pytest.raises(Forbidden, match="--sql-user"):
            shop.on_behalf_of(7).attach(txn.id).execute(*decision(user_of("shop")))
        with pytest.raises(Forbidden):
            application.on_behalf_of(7).attach(txn.id).execute("DELETE FROM items")
        application.on_behalf_of(7).attach(txn.id).execute(*decision(user_of("shop")))
        txn.rollback()


def test_an_expired_credential_is_told_so(local_cluster: LocalCluster, data_dir: DataDir) -> None:
    secret = data_dir.authority().issue(Subject(CredentialRole.APPLICATION, "shop"), timedelta(hours=-1))
    with connect(local_cluster, secret) as client, pytest.raises(AuthenticationFailed, match="has expired"):
        client.status()


def test_the_check_warns_until_the_expiring_credential_is_revoked(
    local_cluster: LocalCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def states() -> list[str]:
        return [each.state for each in Certificates().evaluate(credentials.certificate_facts(), {})]

    with local_cluster.client() as client:
        monkeypatch.setattr(store, "cluster", lambda: client)
        monkeypatch.setattr(credentials, "CHECK_TIMEOUT_S", TIMEOUT_S)
        manage("issue-credential", "brief", "--days", 20, "--output", tmp_path / "brief.pem")
        assert states() == ["ok", "warn"]
        assert Certificates(fail_days=400).evaluate(credentials.certificate_facts(), {})[0].state == "fail"
        manage("revoke-credential", "--serial", manage("list-credentials").partition("brief")[2].split()[0])
        assert states() == ["ok", "ok"]


def test_wrong_arguments_change_nothing(data_dir: DataDir) -> None:
    before = manage("list-credentials")
    for arguments in (
        ["issue-credential", "../shop"],
        ["issue-credential", "shop", "--rights", "read,operator"],
        ["issue-credential", "shop", "--output", data_dir.node_secret_file],
        ["revoke-credential", "nobody"],
        ["revoke-credential", "--file", data_dir.node_secret_file],
    ):
        with pytest.raises(CommandError):
            manage(*arguments)
    assert manage("list-credentials") == before


def is_revoked(client: Cluster) -> bool:
    try:
        client.status(wide=False)
    except AuthenticationFailed as error:
        return "was revoked" in str(error)
    return False


@pytest.fixture
def no_restarts(local_cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(local_cluster, "restart_s", None)


@pytest.mark.usefixtures("no_restarts")
def test_a_revocation_ends_open_connections_and_reaches_a_node_that_was_down(
    local_cluster: LocalCluster, shop: Cluster, tmp_path: Path
) -> None:
    manage("issue-credential", "leaked", "--output", file := tmp_path / "leaked.pem")
    with connect(local_cluster, file) as at_n1, connect(local_cluster, file, 3) as at_n3:
        assert not is_revoked(at_n1)
        local_cluster.kill(3)
        manage("revoke-credential", "leaked")
        eventually(lambda: is_revoked(at_n1))
        local_cluster.start(3)
        assert is_revoked(at_n3)
    assert not is_revoked(shop)


@pytest.mark.long
@pytest.mark.usefixtures("no_restarts")
def test_a_restarted_node_knows_its_revocations_without_a_majority(local_cluster: LocalCluster, tmp_path: Path) -> None:
    manage("issue-credential", "lost", "--output", file := tmp_path / "lost.pem")
    manage("revoke-credential", "--file", file)
    with connect(local_cluster, file) as client:
        eventually(lambda: is_revoked(client))
        for node in local_cluster.node_ids:
            local_cluster.kill(node)
        local_cluster.start(1)
        assert is_revoked(client)
