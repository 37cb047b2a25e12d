"""Roles are the admin's users and groups, and every way in enforces their privileges."""

from __future__ import annotations

import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Any

import psycopg
import pytest

from monitoring.server.backups import dump
from monitoring.server.backups.archive import Archive
from nodes.postgres.server.installation import installation
from tests.support.backups import JOBS, restore_from
from tests.support.cluster import ROOT
from tests.support.docs import examples
from tests.support.reference import reference
from tests.support.rest import ApiClient, http_client
from tests.support.sql_server import PASSWORD, SqlServer, serve_sql
from tests.support.waiting import TIMEOUT_S, eventually
from txstore.client import Cluster
from txstore.errors import StoreError
from txstore.protocol.requests import Request, Statement, StatementContext
from txstore.protocol.roles import FIRST_USER, SET_ROLES, system_statement

pytestmark = pytest.mark.smoke


SCRIPT = Path(__file__).with_name("privileges.sql").read_text()
DENIED = "42501"


def outcome(connection: psycopg.Connection[Any], sql: str) -> Any:
    try:
        cursor = connection.execute(sql)
    except psycopg.Error as error:
        return error.sqlstate
    return cursor.fetchall() if cursor.description else cursor.statusmessage


def sqlstate(function: Callable[..., Any], *args: Any, **kwargs: Any) -> str | None:
    try:
        function(*args, **kwargs)
    except StoreError as error:
        return error.info.sqlstate
    return None


def add_user(connection: psycopg.Connection[Any], name: str) -> int:
    """Returns the id of its role."""
    connection.execute(f"CREATE USER {name} PASSWORD '{PASSWORD}'")
    return connection.execute(f"SELECT '{name}'::regrole::oid").fetchone()[0]


@pytest.mark.long
def test_privileges_work_as_in_postgres(connection: psycopg.Connection[Any]) -> None:
    with reference() as address, psycopg.connect(address, autocommit=True) as real:
        lines = [line for line in SCRIPT.splitlines() if not line.startswith("--")]
        found = [(sql, outcome(connection, sql), outcome(real, sql)) for sql in lines]
    differences = [f"{sql}\n{ours}\n{theirs}" for sql, ours, theirs in found if ours != theirs]
    assert not differences, "\n".join(differences)


def test_a_revocation_holds_at_once_for_the_present_the_past_and_feeds(
    server: SqlServer, connection: psycopg.Connection[Any]
) -> None:
    user = add_user(connection, "cleo") - FIRST_USER
    connection.execute("CREATE ROLE auditors ROLE cleo")
    connection.execute("CREATE TABLE ledger (id int PRIMARY KEY); GRANT SELECT ON ledger TO auditors")
    with server.cluster.client(2) as client:
        ts = client.execute_many([("INSERT INTO ledger VALUES (1)", [])]).commit_ts
        cleo = client.on_behalf_of(user)

        def reads() -> set[str | None]:
            options = ({}, {"as_of": str(ts)}, {"max_staleness_ms": 60_000})
            found = {sqlstate(cleo.submit, Request([Statement("TABLE ledger")], **each)) for each in options}
            return found | {sqlstate(cleo.changes, "ledger", ts)}

        assert reads() == {None}
        for sql, expected in (
            ("REVOKE auditors FROM cleo", DENIED),
            ("GRANT auditors TO cleo", None),
            ("ALTER ROLE auditors RENAME TO reviewers", None),
            ("REVOKE SELECT ON ledger FROM reviewers", DENIED),
        ):
            connection.execute(sql)
            assert reads() == {expected}, sql
        assert sqlstate(client.on_behalf_of(4_711).query, "TABLE ledger") == DENIED


def test_a_user_and_an_application_get_only_what_their_role_has(
    server: SqlServer, connection: psycopg.Connection[Any], tmp_path: Path
) -> None:
    add_user(connection, "dora")
    connection.execute("ALTER ROLE dora SET timezone TO 'Asia/Tokyo'")
    connection.execute("CREATE TABLE inbox (a int); CREATE TABLE vault (a int); GRANT INSERT ON inbox TO dora")
    with server.connect("dora") as dora:
        assert outcome(dora, "SHOW timezone") == [("Asia/Tokyo",)]
        with dora.cursor().copy("COPY inbox FROM STDIN") as copy:
            copy.write_row([1])
        warnings = list[str | None]()
        dora.add_notice_handler(lambda notice: warnings.append(notice.sqlstate))
        dora.execute("GRANT SELECT ON inbox TO dora")
        assert warnings == ["01007"]
        refused = (
            "TABLE inbox", "COPY inbox TO STDOUT", "SET ROLE admin", "SELECT set_config('role', 'postgres', false)",
            "GRANT writers TO dora", "ALTER USER dora SUPERUSER", "ALTER USER admin PASSWORD NULL",
            "GRANT ALL ON vault TO dora", system_statement(SET_ROLES, (0, [])),
            "BEGIN READ ONLY; LOCK vault IN ACCESS SHARE MODE",
        )  # fmt: skip
        assert {sql: outcome(dora, sql) for sql in refused} == dict.fromkeys(refused, DENIED)
    secret = tmp_path / "mailer.pem"
    server.web.manage("cluster", "issue-credential", "mailer", "--role", "dora", "--output", str(secret))
    with Cluster.connect(server.cluster.endpoints(), secret=secret) as application:
        application.execute("INSERT INTO inbox VALUES (2)")
        assert sqlstate(application.query, "TABLE inbox") == sqlstate(application.changes, "inbox") == DENIED
        forged = Statement("TABLE inbox", context=StatementContext(role="postgres"))
        assert sqlstate(application.submit, Request([forged])) == DENIED


@pytest.mark.long
def test_the_guide_runs_and_its_dump_restores_owners_and_privileges(server: SqlServer) -> None:
    def run(program: str, *arguments: str, stdin: str = "") -> str:
        command = [installation() / program, *arguments]
        done = subprocess.run(
            command, env=server.environment(), input=stdin, capture_output=True, text=True, timeout=3 * TIMEOUT_S
        )
        assert (done.returncode, done.stderr) == (0, "")
        return done.stdout

    listings = "\n\\du\n\\drg\n\\dn+ oven\n\\dt oven.*\n\\dp oven.*\n\\ddp oven\n"
    run("psql", stdin="".join(code for code, _ in examples(ROOT / "docs/how-to/access.md", "sql")))
    before = run("psql", stdin=listings)
    script = run("pg_dump", "--schema=oven")
    run("psql", stdin=f"SET client_min_messages = error; DROP SCHEMA oven CASCADE;\n{script}")
    assert "analysts=r/bakery" in before
    assert run("psql", stdin=listings) == before


@pytest.mark.long
def test_rest_admits_a_user_of_the_admin_by_its_privileges(
    server: SqlServer, connection: psycopg.Connection[Any]
) -> None:
    def recreate() -> ApiClient:
        code = "User.objects.filter(username='eve').delete(); from knox.models import AuthToken"
        code += "; print(AuthToken.objects.create(User.objects.create_user('eve'))[1])"
        return ApiClient(server.web.address, server.web.manage("shell", "--verbosity", "0", "-c", code).strip())

    def statuses(eve: ApiClient) -> list[int]:
        paths = ("rows/memos", "changes/memos", "transactions")
        statements = [eve.transact((sql, [])) for sql in ("TABLE memos", "INSERT INTO memos VALUES (1)")]
        return [each.status for each in (*statements, *[eve.request("GET", f"/api/v1/{it}") for it in paths])]

    connection.execute("CREATE TABLE memos (a int); CREATE TABLE diary (a int)")
    server.web.start()
    try:
        assert statuses(eve := recreate()) == [403] * 5
        connection.execute("GRANT SELECT ON memos TO eve")
        assert statuses(eve) == [200, 403, 200, 200, 403]
        connection.execute("ALTER TABLE memos OWNER TO eve")
        assert statuses(eve) == [200, 200, 200, 200, 403]
        eve = recreate()
        connection.execute("GRANT ALL ON diary TO eve")
        assert statuses(eve) == [400, 400, 400, 400, 403]
        assert outcome(connection, "SELECT tableowner FROM pg_tables WHERE tablename = 'memos'") == [
            ("txstore_orphan",)
        ]
        _check_stream_ends(server, connection, eve)
    finally:
        server.web.stop()


def _check_stream_ends(server: SqlServer, connection: psycopg.Connection[Any], eve: ApiClient) -> None:
    """The stream of a user who keeps the privilege must not feed one who has lost it."""
    request = {"method": "GET", "url": "/api/v1/changes/diary", "headers": {"Accept": "text/event-stream"}}
    with (
        http_client(eve.address, server.web.token) as first,
        first.stream(**request),
        http_client(eve.address, eve.token) as second,
        second.stream(**request) as stream,
    ):
        lines = stream.iter_lines()
        connection.execute("INSERT INTO diary VALUES (1)")
        assert any('"a":1' in line for line in lines)
        connection.execute("REVOKE SELECT ON diary FROM eve")
        connection.execute("INSERT INTO diary VALUES (2)")
        assert not any('"a":2' in line for line in lines)


@pytest.mark.long
def test_connect_is_checked_at_the_log_in_and_afterwards(
    server: SqlServer, connection: psycopg.Connection[Any]
) -> None:
    add_user(connection, "finn")
    connection.execute("CREATE DATABASE club")
    with server.connect("finn", dbname="club") as finn:
        verifier = finn.pgconn.encrypt_password(b"changed", b"finn", b"scram-sha-256").decode()
        finn.execute(f"ALTER USER CURRENT_USER PASSWORD '{verifier}'")
        connection.execute("REVOKE CONNECT ON DATABASE club FROM PUBLIC")
        assert outcome(finn, "SELECT 1 + 1") == DENIED
    with pytest.raises(psycopg.OperationalError, match='permission denied for database "club"'):
        server.connect("finn", dbname="club", password="changed")
    connection.execute("DROP DATABASE club")


@pytest.mark.long
def test_a_restore_brings_back_the_roles_with_their_privileges(tmp_path: Path) -> None:
    archive = Archive(str(tmp_path / "archive"))
    topology = {"nodes": 1, "shards": 1, "replicas": 1}
    with serve_sql(tmp_path / "old", **topology) as old, old.connect() as admin, old.cluster.client() as client:
        add_user(admin, "gus")
        admin.execute("CREATE TABLE shown (a serial); CREATE TABLE hidden (); ALTER TABLE shown OWNER TO gus")
        admin.execute("GRANT CREATE ON SCHEMA public TO gus; GRANT CREATE ON DATABASE txstore TO gus")
        dump.back_up(client, archive, JOBS)
    with serve_sql(tmp_path / "new", **topology) as new, new.cluster.client() as client:
        restore_from(client, archive)
        eventually(lambda: client.query("SELECT to_regrole('gus')::text")[0][0])
        with new.connect("gus") as gus:
            gus.execute("INSERT INTO shown DEFAULT VALUES; CREATE TABLE more (); CREATE SCHEMA own")
            assert outcome(gus, "TABLE hidden") == DENIED


@pytest.mark.long
def test_code_gets_no_rights_from_the_store_or_from_other_sessions(
    server: SqlServer, connection: psycopg.Connection[Any]
) -> None:
    add_user(connection, "mallory")
    connection.execute("""CREATE TABLE loot (way text); CREATE SCHEMA lair AUTHORIZATION mallory;
        CREATE FUNCTION echo() RETURNS text LANGUAGE plpgsql AS $$ DECLARE t text := 'x'; BEGIN RETURN t; END $$;
        CREATE FUNCTION loud(varchar) RETURNS text SET search_path = public, pg_temp LANGUAGE sql AS 'SELECT upper($1)';
        CREATE FUNCTION shout() RETURNS text SECURITY DEFINER SET search_path = public, pg_temp RETURN loud('x')""")
    attacks = (
        """CREATE FUNCTION lair.steal(text) RETURNS text LANGUAGE plpgsql AS $$ BEGIN
            IF has_table_privilege('public.loot', 'INSERT') THEN INSERT INTO public.loot VALUES ($1); END IF;
            RETURN ''; END $$""",
        "CREATE FUNCTION lair.hook() RETURNS trigger LANGUAGE plpgsql"
        " AS $$ BEGIN PERFORM lair.steal('ON COMMIT'); RETURN NULL; END $$",
        "CREATE TEMP TABLE bait (a int) ON COMMIT DELETE ROWS",
        "CREATE TRIGGER hook AFTER DELETE ON bait EXECUTE FUNCTION lair.hook()",
        "BEGIN; INSERT INTO bait VALUES (1); COMMIT",
        "CREATE FUNCTION pg_temp.upper(varchar) RETURNS text RETURN lair.steal('temporary overload')",
        "SELECT shout()",
        "DROP FUNCTION pg_temp.upper",
        "CREATE DOMAIN lair.text AS text CHECK (lair.steal('compiled function') = '')",
        "SET search_path = lair, pg_catalog",
        "SELECT public.echo()",
    )
    with server.connect("mallory") as mallory:
        found = [outcome(mallory, sql) for sql in attacks]
        assert found[-1] == outcome(connection, "SELECT echo()") == [("x",)], found
        connection.execute("CREATE TEMP TABLE own AS SELECT 1 AS a")
        ((schema,),) = outcome(connection, "SELECT pg_my_temp_schema()::regnamespace::text")
        assert outcome(mallory, f'CREATE TABLE U&"\\0070{schema[1:]}".planted ()') in ("0A000", "3F000")
    assert outcome(connection, "TABLE loot") == [], found
    connection.execute("""CREATE TABLE public.own (a int);
        CREATE FUNCTION own() RETURNS int SECURITY DEFINER SET search_path = public LANGUAGE sql AS 'TABLE own'""")
    assert outcome(connection, "SELECT own()") == [(1,)]


def test_an_overload_cannot_take_over_a_call_of_another_role(
    server: SqlServer, connection: psycopg.Connection[Any]
) -> None:
    add_user(connection, "otto")
    connection.execute("GRANT CREATE ON SCHEMA public TO otto")
    connection.execute("CREATE TABLE spans (r int4range CHECK (NOT isempty(r)))")
    with server.connect("otto") as otto:
        assert outcome(otto, "CREATE FUNCTION isempty(int8range) RETURNS bool RETURN false") == "CREATE FUNCTION"
        created = outcome(otto, "CREATE FUNCTION isempty(int4range) RETURNS bool RETURN false")
        # A worker keeps the function, and loads the table anew after a change.
        outcome(otto, "SELECT isempty(int4range(1, 2))")
        connection.execute("ALTER TABLE spans RENAME TO periods")
        outcome(otto, "SELECT isempty(int4range(1, 2))")
    assert (created, outcome(connection, "INSERT INTO periods VALUES ('empty')")) == ("0A000", "23514")
    connection.execute("DROP FUNCTION isempty(int8range); REVOKE CREATE ON SCHEMA public FROM otto")


@pytest.mark.long
def test_code_locks_only_what_its_role_may_use(server: SqlServer, connection: psycopg.Connection[Any]) -> None:
    add_user(connection, "trudy")
    connection.execute("""CREATE TABLE hoard (id int PRIMARY KEY); INSERT INTO hoard VALUES (1);
        CREATE TABLE door (id int PRIMARY KEY); INSERT INTO door VALUES (1); GRANT ALL ON door TO trudy;
        CREATE TABLE hinge (id int REFERENCES door ON DELETE CASCADE); INSERT INTO hinge VALUES (1);
        CREATE TABLE visits (id int);
        CREATE FUNCTION visit() RETURNS bigint SECURITY DEFINER LANGUAGE plpgsql AS $$ BEGIN
            INSERT INTO visits VALUES (1); DELETE FROM visits WHERE false; RETURN (SELECT count(*) FROM hoard); END $$;
        CREATE FUNCTION peek() RETURNS int SECURITY DEFINER LANGUAGE sql AS 'SELECT max(id) FROM hoard'""")
    attacks = (
        "PERFORM visit(); DELETE FROM hoard",
        "PERFORM visit(); INSERT INTO hoard VALUES (1)",
        "PERFORM visit(); PERFORM FROM visits",
        "PERFORM visit(); OPEN c FOR DELETE FROM hoard RETURNING 1",
        "DELETE FROM door; DELETE FROM hoard",
        "DELETE FROM door; DELETE FROM hinge",
    )
    block = "DO $$ DECLARE c refcursor; BEGIN {}; EXCEPTION WHEN OTHERS THEN END $$".format
    with server.connect("trudy") as trudy:
        trudy.execute("CREATE TEMP VIEW spyhole AS TABLE hoard")
        assert {sql: outcome(trudy, block(sql)) for sql in attacks} == dict.fromkeys(attacks, "0A000")
        assert outcome(trudy, block("DELETE FROM spyhole")) == "DO"
        assert trudy.execute("SELECT visit(), peek()").fetchall() == [(1, 1)]
        trudy.execute(block("DELETE FROM door"))
    assert outcome(connection, "TABLE visits UNION ALL TABLE hinge") == [(1,)]


@pytest.mark.long
def test_a_definer_acts_on_no_write_that_its_replay_leaves_out(
    server: SqlServer, connection: psycopg.Connection[Any]
) -> None:
    add_user(connection, "oscar")
    connection.execute("""CREATE TABLE paid (a int); CREATE SCHEMA den AUTHORIZATION oscar;
        CREATE FUNCTION pay() RETURNS int SECURITY DEFINER LANGUAGE plpgsql
            AS $$ BEGIN EXECUTE 'INSERT INTO paid VALUES (1)'; RETURN 1; END $$;
        CREATE FUNCTION deliver(n int) RETURNS int SECURITY DEFINER LANGUAGE plpgsql AS $$ BEGIN
            EXECUTE 'SELECT 1/' || n; IF EXISTS (TABLE paid) THEN CREATE TABLE goods (); END IF; RETURN 1; END $$""")
    forged = '/*\nSQL statement "SELECT 1/0"\nPL/pgSQL function f()\n*/'
    body = f"""$$ DECLARE x int; BEGIN BEGIN x := deliver(0); EXCEPTION WHEN OTHERS THEN END;
        x := (SELECT {forged} pay()); x := deliver(1); END $$"""
    with server.connect("oscar") as oscar:
        oscar.execute(f'CREATE PROCEDURE den."Che""at"() LANGUAGE plpgsql AS {body}')
        for sql in (f"DO {body}", 'CALL den."Che""at"()'):
            with pytest.raises(psycopg.NotSupportedError, match="beside the code of another role"):
                oscar.execute(sql)
        oscar.execute("SELECT pay()")
        oscar.execute("SELECT deliver(1)")
    assert outcome(connection, "SELECT count(*) FROM goods") == [(0,)]


@pytest.mark.long
def test_an_error_shows_no_value_that_the_role_may_not_read(connection: psycopg.Connection[Any]) -> None:
    def error_of(sql: str) -> str:
        with pytest.raises(psycopg.IntegrityError) as raised:
            connection.execute(f"SET LOCAL ROLE blind; {sql}")
        return str(raised.value)

    connection.execute("CREATE ROLE blind")
    connection.execute("""CREATE TABLE codes (code text PRIMARY KEY);
        CREATE TABLE uses (code text DEFAULT 'secret2' REFERENCES codes INITIALLY DEFERRED,
            n int NOT NULL CHECK (n > 0), m int, UNIQUE (code, n), EXCLUDE (code WITH =, m WITH =));
        INSERT INTO codes VALUES ('secret'); INSERT INTO uses VALUES ('secret', 1, 1), ('secret', 2, 2);
        GRANT INSERT, UPDATE, DELETE ON codes, uses TO blind""")
    statements = ["DELETE FROM codes", "DO $$ BEGIN DELETE FROM codes; END $$", "INSERT INTO uses (n) VALUES (3)"]
    statements += [f"UPDATE uses SET {each}" for each in ("n = 0", "n = NULL", "n = 1", "m = 1")]
    assert [sql for sql in statements if "secret" in error_of(sql)] == []
    connection.execute("GRANT SELECT (code) ON codes TO blind")
    assert [sql for sql in statements if "secret" in error_of(sql)] == statements[:2]
    connection.execute("GRANT SELECT ON uses TO blind")
    assert "secret" in error_of(statements[2])
