"""A REVOKE or DROP OWNED aborts the roles that may not hold it off, and a forced drop ends all sessions or none."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from tests.sim.env.timeline import SECOND
from tests.sim.lockstep import ADMIN_USER, OTHER_USERS, Client, LockstepCluster, lockstep, roles_sql
from tests.sim.sql_sessions import ACCOUNT, SimServer, SimSession
from txstore.protocol import relay
from txstore.protocol.requests import Request, Statement

pytestmark = pytest.mark.slow

SETUP = (
    roles_sql(),
    "CREATE TABLE t (id int PRIMARY KEY)",
    "ALTER TABLE t OWNER TO owner",
    "GRANT ALL ON t TO leaver, third WITH GRANT OPTION",
)
MAY_READ = "SELECT has_table_privilege('leaver', 't', 'SELECT')"


def connect(cluster: LockstepCluster, name: str, node: int, database: str = "txstore") -> SimSession:
    id = (OTHER_USERS | {"admin": ADMIN_USER})[name]
    account = replace(ACCOUNT, id=id, name=name, role_name=name, is_superuser=name == "admin")
    return SimServer(cluster, node).connect(account, database, lock_timeout="5s")


def test_a_revoke_aborts_a_third_role_and_waits_for_the_owner() -> None:
    with lockstep(*SETUP) as cluster:
        admin = connect(cluster, "admin", 1)
        owner = connect(cluster, "owner", 2)
        third = connect(cluster, "third", 3)
        assert third.run("BEGIN; GRANT INSERT ON t TO PUBLIC") == ["BEGIN", "GRANT"]
        assert admin.run("REVOKE SELECT ON t FROM leaver") == ["REVOKE"]
        assert third.run("COMMIT") == ["40001"]
        assert admin.run(MAY_READ) == [["f"], "SELECT 1"]
        assert owner.run("BEGIN; GRANT INSERT ON t TO PUBLIC") == ["BEGIN", "GRANT"]
        admin.send("REVOKE SELECT ON t FROM third")
        cluster.run(3 * SECOND)
        assert not admin.has_answered
        assert (owner.run("COMMIT"), admin.answers()) == (["COMMIT"], ["REVOKE"])


def test_drop_owned_aborts_its_role_and_lets_a_writer_of_what_it_revokes_commit() -> None:
    with lockstep(*SETUP, "CREATE TABLE owned (id int PRIMARY KEY)", "ALTER TABLE owned OWNER TO leaver") as cluster:
        admin = connect(cluster, "admin", 1)
        leaver = connect(cluster, "leaver", 2)
        third = connect(cluster, "third", 3)
        assert leaver.run("BEGIN; INSERT INTO owned VALUES (1)") == ["BEGIN", "INSERT 0 1"]
        assert third.run("BEGIN; INSERT INTO t VALUES (1)") == ["BEGIN", "INSERT 0 1"]
        assert admin.run("DROP OWNED BY leaver") == ["DROP OWNED"]
        assert (leaver.run("COMMIT"), third.run("COMMIT")) == (["40001"], ["COMMIT"])
        assert admin.run(f"{MAY_READ}, to_regclass('owned'), count(*) FROM t") == [["f", None, "1"], "SELECT 1"]


def test_drop_owned_aborts_nobody_for_the_other_statements_of_its_request() -> None:
    setup = (*SETUP[:3], "GRANT ALL ON t TO staff", "CREATE TABLE owned (id int)", "ALTER TABLE owned OWNER TO app")
    with lockstep(*setup) as cluster:
        app = SimServer(cluster, 2).connect(replace(ACCOUNT, role_name="app", is_superuser=False), "txstore")
        assert app.run("BEGIN; INSERT INTO t VALUES (1)") == ["BEGIN", "INSERT 0 1"]
        client = Client(cluster, 1)
        request = Request([Statement("DROP OWNED BY app"), Statement("ALTER TABLE t ADD n int")], 20_000)
        answers: list[object] = []
        client.driver.gateway.submit(request, 0, False, b"", lambda id: None, answers.append)
        client.driver.wake()
        cluster.run(3 * SECOND)
        assert answers == []
        assert app.run("COMMIT") == ["COMMIT"]
        cluster.run(3 * SECOND)
        assert app.run("SELECT to_regclass('owned'), n FROM t") == [[None, None], "SELECT 1"]


def test_a_forced_drop_ends_no_session_unless_it_may_end_those_of_all_nodes() -> None:
    with lockstep(roles_sql()) as cluster:
        owner = connect(cluster, "owner", 1)
        assert owner.run("CREATE DATABASE shop") == ["CREATE DATABASE"]
        cluster.run(SECOND)
        own = connect(cluster, "owner", 2, "shop")
        foreign = connect(cluster, "third", 3, "shop")
        assert owner.run("DROP DATABASE shop WITH (FORCE)") == ["42501"]
        assert [session.run("SELECT 1") for session in (own, foreign)] == [[["1"], "SELECT 1"]] * 2
        own.outputs.clear()
        foreign.server.send(relay.Disconnect(foreign.pid))
        assert owner.run("DROP DATABASE shop WITH (FORCE)") == ["DROP DATABASE"]
        assert own.answers() == ["57P01"]
