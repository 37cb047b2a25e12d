"""Tests that a restore brings back no access that was taken away after the restored moment."""

from __future__ import annotations

import getpass
import json
from collections.abc import Iterator
from pathlib import Path

import psycopg
import pytest

from monitoring.server.backups import dump
from monitoring.server.backups.archive import Archive, BackupError
from monitoring.server.backups.targets import Target
from tests.support.backups import back_up, restore_from, start_log
from tests.support.cluster import running_cluster
from tests.support.sql_server import PASSWORD, SqlServer, serve_sql
from tests.support.tiers import long
from txstore.client import Cluster

SHOP = """CREATE SCHEMA books; GRANT USAGE, CREATE ON SCHEMA books TO clerk;
    CREATE TABLE pay (id serial PRIMARY KEY, amount int, note text); INSERT INTO pay (amount) VALUES (9000);
    CREATE VIEW totals AS SELECT sum(amount) FROM pay;
    CREATE FUNCTION peek(pay) RETURNS int SECURITY DEFINER RETURN 1;
    GRANT SELECT ON pay TO clerk WITH GRANT OPTION; GRANT DELETE, UPDATE (amount, note) ON pay TO clerk;
    GRANT USAGE ON pay_id_seq TO clerk; GRANT SELECT ON totals TO clerk;
    ALTER DEFAULT PRIVILEGES GRANT SELECT ON TABLES TO clerk"""
# The table gets another id, and another name, before it loses its grants.
REVOKE = """TRUNCATE pay RESTART IDENTITY; ALTER TABLE pay RENAME TO wages;
    REVOKE GRANT OPTION FOR SELECT ON wages FROM clerk; REVOKE DELETE, UPDATE (amount) ON wages FROM clerk;
    REVOKE USAGE ON pay_id_seq FROM clerk; REVOKE SELECT ON totals FROM clerk; REVOKE ALL ON FUNCTION peek FROM PUBLIC;
    REVOKE CREATE ON SCHEMA books FROM clerk; REVOKE ALL ON SCHEMA public FROM PUBLIC;
    REVOKE TEMPORARY ON DATABASE shop FROM PUBLIC; ALTER DEFAULT PRIVILEGES REVOKE SELECT ON TABLES FROM clerk"""
KEPT = """SELECT has_table_privilege('clerk', 'pay', 'SELECT'), has_column_privilege('clerk', 'pay', 'note', 'UPDATE'),
    has_schema_privilege('clerk', 'books', 'USAGE'), has_database_privilege('clerk', 'shop', 'CONNECT')"""
REVOKED = """SELECT has_table_privilege('clerk', 'pay', 'SELECT WITH GRANT OPTION'),
    has_table_privilege('clerk', 'pay', 'DELETE'), has_column_privilege('clerk', 'pay', 'amount', 'UPDATE'),
    has_sequence_privilege('clerk', 'pay_id_seq', 'USAGE'), has_table_privilege('clerk', 'totals', 'SELECT'),
    has_function_privilege('clerk', 'peek(pay)', 'EXECUTE'), has_schema_privilege('clerk', 'books', 'CREATE'),
    has_schema_privilege('clerk', 'public', 'USAGE'), has_database_privilege('clerk', 'shop', 'TEMPORARY'),
    EXISTS (SELECT FROM pg_default_acl WHERE defaclacl::text LIKE '%clerk%')"""
PAY = Target(table="pay", database="shop")
TOKENS = "from knox.models import AuthToken; from monitoring.server.state import follower; follower.catch_up()\n"

REGISTER = """from django.utils import timezone
def register():
    for name in ("billing", "removed"):
        Database.objects.create(name=name).users.set(User.objects.filter(username__in=["keeper", "clerk", "leaver"]))
    leaver = User.objects.get(username="leaver")
    ServiceInstance.objects.create(owner=leaver, kind="ttl", ttl_s=3600, registered_at=timezone.now())
follower.change(register)"""
RESTRICT = """
def restrict():
    Database.objects.filter(name="removed").delete()
    Database.objects.get().users.remove(User.objects.get(username="clerk"))
follower.change(restrict)"""


# This restores the whole store, and kills itself in the transaction that publishes it, or right after that.
KILLED_RESTORE = """import os, signal
from django.core.management import call_command
from monitoring.server.backups.destination import Destination
def publish_and_die(self, work, publish=Destination.publish, kill=os.kill, how=(os.getpid(), signal.SIGKILL)):
    publish(self, lambda within: (work(within), {commits} or kill(*how)))
    kill(*how)
Destination.publish = publish_and_die
call_command("restore", "{archive}")"""
LOGGED = """from monitoring import shared_log; shared_log.sync()
print(json.dumps(list(Operation.objects.order_by("at").values_list("what", "outcome", "by", "via"))))"""
OPERATOR = [getpass.getuser(), "command"]


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SqlServer]:
    with serve_sql(tmp_path_factory.mktemp("restored_access"), nodes=1, shards=1, replicas=1) as started:
        run(started, "admin", "; ".join(f"CREATE USER {name} PASSWORD '{PASSWORD}'" for name in ("keeper", "clerk")))
        yield started


@pytest.fixture
def client(server: SqlServer) -> Iterator[Cluster]:
    run(server, "admin", "CREATE DATABASE shop OWNER keeper")
    run(server, "keeper", SHOP, "shop")
    with server.cluster.client() as connected:
        yield connected
    run(server, "admin", "DROP DATABASE IF EXISTS shop WITH (FORCE)")


def run(server: SqlServer, user: str, script: str, database: str = "txstore") -> None:
    with server.connect(*([] if user == "admin" else [user]), dbname=database) as connection:
        for sql in script.split(";"):
            connection.execute(sql)


def answers(server: SqlServer, query: str) -> list[object]:
    with server.connect(dbname="shop") as connection:
        return list(connection.execute(query).fetchone() or ())


def audit_log(server: SqlServer) -> list[list[str]]:
    return json.loads(server.web.manage("shell", "--verbosity", "0", "-c", f"import json; {LOGGED}"))


@pytest.mark.long
def test_the_grants_of_a_restore_are_logged_with_its_operator(server, client, tmp_path):
    back_up(client, tmp_path)
    run(server, "keeper", "DROP TABLE pay CASCADE", "shop")
    server.web.manage("restore", str(tmp_path), "--database", "shop", "--table", "pay", "--as", "pay")
    assert [entry for entry in audit_log(server) if "pay " in entry[0]][-2:] == [
        ["restore --database shop --table pay --as pay", "happened", *OPERATOR],
        ["change privileges of table pay in shop", "happened", *OPERATOR],
    ]


@pytest.mark.long
def test_a_backup_does_not_count_the_rows_of_the_system_tables(server, client, tmp_path):
    assert server.web.manage("backup", str(tmp_path)).startswith("Saved 1 row ")


@pytest.mark.long
def test_a_killed_whole_restore_is_logged_and_so_is_what_it_has_published(server, client, tmp_path):
    archive = back_up(client, tmp_path / "archive")
    asked = ["restore", "asked", *OPERATOR]
    replaced = ["replace all users, tokens and privileges", "happened", *OPERATOR]
    with serve_sql(tmp_path / "new", nodes=1, shards=1, replicas=1) as new, new.cluster.client() as new_client:
        for commits, expected in [(False, [asked]), (True, [asked, asked, replaced])]:
            with pytest.raises(AssertionError):
                new.web.manage("shell", "-c", KILLED_RESTORE.format(commits=commits, archive=archive.location))
            assert bool(new_client.databases("shop")) == commits
            assert [entry for entry in audit_log(new) if entry in (asked, replaced)] == expected


@pytest.mark.parametrize("target", [PAY, long(Target(database="shop"))], ids=["table", "database"])
def test_a_dropped_object_comes_back_without_the_grants_that_it_had_lost(server, client, tmp_path, target):
    archive = back_up(client, tmp_path)
    run(server, "keeper", f"{REVOKE}; DROP TABLE wages CASCADE", "shop")
    if not target.table:
        run(server, "admin", "DROP DATABASE shop WITH (FORCE)")
    notes = "\n".join(restore_from(client, archive, target, target.table or "shop").notes)
    assert answers(server, KEPT) == [True] * 4
    assert answers(server, REVOKED) == [False] * 10
    assert "were revoked later" in notes
    assert 'GRANT DELETE ON TABLE pay TO "clerk";' in notes

    # What the restored table loses does not come back with the next restore either.
    run(server, "keeper", "REVOKE SELECT ON pay FROM clerk; DROP TABLE pay CASCADE", "shop")
    restore_from(client, archive, PAY, "pay")
    assert answers(server, KEPT) == [False, True, True, True]
    run(server, "keeper", "DROP TABLE pay CASCADE", "shop")
    restore_from(client, archive, PAY, "pay", revives_access=True)
    assert answers(server, REVOKED)[:6] == [True] * 6


@pytest.mark.long
def test_a_former_owner_gets_nothing_back_and_the_next_one_gets_no_old_code(server, client, tmp_path):
    archive = back_up(client, tmp_path)
    run(server, "keeper", "CREATE OR REPLACE FUNCTION peek(pay) RETURNS int SECURITY DEFINER RETURN 2", "shop")
    run(server, "admin", "REASSIGN OWNED BY keeper TO clerk; DROP TABLE pay CASCADE", "shop")
    notes = "\n".join(restore_from(client, archive, PAY, "pay").notes)
    owners = """SELECT array_agg(DISTINCT relowner::regrole::text), has_table_privilege('keeper', 'pay', 'SELECT'),
        (SELECT proowner::regrole::text FROM pg_proc WHERE proname = 'peek')
        FROM pg_class WHERE relname IN ('pay', 'pay_id_seq', 'totals')"""
    assert answers(server, owners) == [["clerk"], False, "txstore_orphan"]
    assert 'ALTER ROUTINE public.peek(pay) OWNER TO "clerk";' in notes


@pytest.mark.long
def test_an_object_that_has_disappeared_within_a_gap_comes_back_without_grants(server, client, tmp_path):
    archive = back_up(client, tmp_path)
    saved = Target(archive.timelines()[0].full_backups()[0], database="shop", table="pay")
    run(server, "keeper", "DROP TABLE pay CASCADE", "shop")
    back_up(client, tmp_path)
    notes = "\n".join(restore_from(client, archive, saved, "pay").notes)
    assert answers(server, KEPT) == [False, False, True, True]
    assert "does not show whether these grants were revoked" in notes


@pytest.mark.long
def test_a_damaged_segment_that_may_have_revoked_access_needs_consent(server, client, tmp_path):
    timeline, writer = start_log(client, Archive(str(tmp_path / "archive")))
    earlier = Target(timeline.full_backups()[0], database="shop", table="pay")
    run(server, "keeper", "REVOKE SELECT ON pay FROM clerk", "shop")
    writer.extend()
    inventory = timeline.inventory()
    Path(str(timeline), inventory.files[inventory.log[-1]]).write_bytes(b"damaged")
    assert restore_from(client, timeline.archive, earlier, "copy").rows == 1  # the cluster knows what it held
    with running_cluster(tmp_path / "new", nodes=1, shards=1, replicas=1) as cluster, cluster.client() as new:
        with pytest.raises(BackupError, match="nothing tells which access was taken away"):
            restore_from(new, timeline.archive, earlier, "pay")
        assert restore_from(new, timeline.archive, earlier, "pay", revives_access=True).rows == 1


@pytest.mark.long
def test_the_whole_store_of_an_earlier_time_has_no_access_that_was_taken_away_later(server, client, tmp_path):
    def shell(web, code: str) -> str:
        return web.manage("shell", "--verbosity", "0", "-c", TOKENS + code).strip()

    users = "; ".join(f"CREATE USER {name} PASSWORD '{PASSWORD}'" for name in ("leaver", "suspended", "demoted"))
    run(server, "admin", f"{users}; ALTER USER demoted SUPERUSER; CREATE ROLE sales; CREATE ROLE staff")
    run(server, "admin", "GRANT sales, staff TO clerk; GRANT pg_read_all_stats TO clerk")
    make_token = "AuthToken.objects.create(User.objects.get(username='keeper'))[0].pk"
    kept, revoked = shell(server.web, f"print({make_token}, {make_token})").split()
    shell(server.web, REGISTER)
    timeline, writer = start_log(client, Archive(str(tmp_path / "archive")))
    earlier = dump.now(client)
    run(server, "keeper", REVOKE, "shop")
    later = f"""DROP USER leaver; ALTER USER suspended NOLOGIN; ALTER USER demoted NOSUPERUSER; REVOKE sales FROM clerk;
        REVOKE pg_read_all_stats FROM clerk; ALTER USER clerk PASSWORD 'a new secret';
        CREATE USER intruder SUPERUSER PASSWORD '{PASSWORD}'"""
    run(server, "admin", later)
    shell(server.web, f"follower.change(AuthToken.objects.filter(pk='{revoked}').delete)")
    shell(server.web, RESTRICT)
    writer.extend()

    with serve_sql(tmp_path / "new", nodes=1, shards=1, replicas=1) as new:
        output = new.web.manage("restore", timeline.archive.location, "--time", str(earlier))
        assert "keeper: password, 1 API token\n" in output
        assert [entry for entry in audit_log(new) if entry[0].startswith(("restore", "replace"))][-2:] == [
            ["restore", "happened", *OPERATOR],
            ["replace all users, tokens and privileges", "happened", *OPERATOR],
        ]
        assert answers(new, KEPT) == [True] * 4
        assert answers(new, REVOKED) == [False] * 10
        roles = """SELECT pg_has_role('clerk', 'staff', 'USAGE'), pg_has_role('clerk', 'sales', 'USAGE'),
            pg_has_role('clerk', 'pg_read_all_stats', 'USAGE'), has_table_privilege('demoted', 'pay', 'SELECT'),
            (SELECT amount FROM pay)"""
        assert answers(new, roles) == [True, False, False, False, 9000]
        assert shell(new.web, "print(*AuthToken.objects.values_list('pk', flat=True))") == kept
        users = "print(*Database.objects.values_list('name', 'users__username'), ServiceInstance.objects.count())"
        assert shell(new.web, users) == "('billing', 'keeper') 0"
        new.connect("clerk", password="a new secret", dbname="shop").close()
        for name in ("clerk", "leaver", "suspended", "intruder"):
            with pytest.raises(psycopg.OperationalError):
                new.connect(name, dbname="shop")
