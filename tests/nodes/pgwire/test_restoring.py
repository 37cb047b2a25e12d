"""Tests that a restore brings objects back whole, or says what is missing. The tests compare pg_dump's output."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from itertools import product
from typing import Any

import psycopg
import pytest

from nodes.postgres.server.installation import installation
from tests.support.backups import back_up, restore_from
from tests.support.cluster import drop_everything
from tests.support.sql_server import PASSWORD, SqlServer, serve_sql
from tests.support.tiers import long
from tests.support.waiting import TIMEOUT_S
from txstore.client import Cluster
from txstore.errors import StoreError
from txstore.server.backups import restore as restoring
from txstore.server.backups.archive import BackupError, Segment
from txstore.server.backups.targets import Target
from txstore.server.backups.transactions import _commits
from txstore.server.config.data_dir import DataDir

Connection = psycopg.Connection[Any]
# `twice` fails while the role `restoring` exists, which shows whether a restore runs it.
SHOP = """CREATE FUNCTION twice(n int) RETURNS int IMMUTABLE LANGUAGE plpgsql
        AS $$ BEGIN ASSERT to_regrole('restoring') IS NULL; RETURN 2 * n; END $$;
    CREATE TABLE customers (id int PRIMARY KEY);
    CREATE TABLE audit (id int);
    CREATE TABLE orders (id serial PRIMARY KEY, customer int REFERENCES customers, note text CHECK (note <> ''));
    CREATE TABLE lines (id int REFERENCES orders ON DELETE CASCADE CHECK (twice(id) > 0),
        gross int GENERATED ALWAYS AS (twice(id)) STORED);
    CREATE INDEX ON lines (twice(id));
    CREATE FUNCTION note() RETURNS trigger SECURITY DEFINER LANGUAGE plpgsql
        AS 'BEGIN INSERT INTO public.audit VALUES (NEW.id); RETURN NULL; END';
    CREATE TRIGGER noted AFTER INSERT ON orders FOR EACH ROW EXECUTE FUNCTION note();
    CREATE VIEW recent AS SELECT id FROM orders;
    CREATE MATERIALIZED VIEW doubled AS SELECT twice(id) FROM recent;
    CREATE UNIQUE INDEX ON doubled (twice);
    COMMENT ON TABLE orders IS 'all; of them'; COMMENT ON COLUMN orders.note IS 'a\\b';
    COMMENT ON CONSTRAINT orders_pkey ON orders IS 'key'; COMMENT ON CONSTRAINT orders_note_check ON orders IS 'full';
    COMMENT ON TRIGGER noted ON orders IS 'for the auditors';
    GRANT SELECT, INSERT (customer) ON orders TO clerk; GRANT USAGE ON orders_id_seq TO clerk;
    GRANT SELECT ON recent TO sales WITH GRANT OPTION;
    INSERT INTO customers VALUES (1), (2); INSERT INTO orders (customer) VALUES (1), (2);
    INSERT INTO lines VALUES (1)"""
CERTIFICATES = """from datetime import UTC, datetime
from txstore.server import store
from txstore.server.backups import logins
from txstore.server.operations import credentials
issued = credentials.of_this_host()[0]._replace(role="application", expires=datetime(2200, 1, 1, tzinfo=UTC))
records = [issued._replace(serial=f"{number}a", name=f"app{number}") for number in (1, 2)]
"""
OVERLOAD = "FUNCTION to_json(uuid) RETURNS json RETURN NULL::json"
DISABLINGS = (
    "ALTER TABLE orders DISABLE TRIGGER USER",
    "ALTER TABLE orders DISABLE TRIGGER ALL",
    "DO $$ BEGIN ALTER TABLE orders DISABLE TRIGGER USER; DELETE FROM orders; END $$",
)
ORDERS = Target(table="orders", database="shop")


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SqlServer]:
    """The tests count on the ids of their roles, and replace the users. So they do not share their cluster."""
    with serve_sql(tmp_path_factory.mktemp("restoring"), nodes=1, shards=2, replicas=1) as started:
        yield started


@pytest.fixture(scope="module")
def admin(server: SqlServer) -> Iterator[Connection]:
    with server.connect() as connection:
        for name in ("keeper", "clerk"):
            connection.execute(f"CREATE USER {name} PASSWORD '{PASSWORD}'")
        connection.execute("CREATE ROLE sales")
        yield connection


@pytest.fixture
def client(server: SqlServer) -> Iterator[Cluster]:
    with server.cluster.client() as connected:
        yield connected


@pytest.fixture
def keeper(server: SqlServer, admin: Connection) -> Iterator[Connection]:
    """Yields the connection of an ordinary user who owns the database `shop`."""
    admin.execute("CREATE DATABASE shop OWNER keeper")
    with server.connect("keeper", dbname="shop") as connection:
        connection.execute(SHOP)
        connection.execute("REFRESH MATERIALIZED VIEW doubled")
        yield connection
    admin.execute("DROP DATABASE IF EXISTS shop WITH (FORCE)")


def dumped(server: SqlServer, database: str, *options: str) -> list[str]:
    command = [installation() / "pg_dump", "--schema-only", *options, database]
    done = subprocess.run(command, env=server.environment(), capture_output=True, text=True, timeout=TIMEOUT_S)
    assert (done.returncode, done.stderr) == (0, "")
    return [line for line in done.stdout.splitlines() if not line.startswith("\\")]  # these have a random key


def statements_in(notes: tuple[str, ...]) -> list[str]:
    """Returns the statements of each note that has some."""
    return [note.partition("\n")[2] for note in notes if "\n" in note]


def test_a_dropped_table_comes_back_whole_and_a_copy_says_what_it_lacks(server, admin, client, keeper, tmp_path):
    before = dumped(server, "shop")
    archive = back_up(client, tmp_path)
    keeper.execute("DROP TABLE orders CASCADE; DROP FUNCTION note")
    admin.execute("CREATE ROLE restoring")
    restored = restore_from(client, archive, ORDERS, "orders")
    admin.execute("DROP ROLE restoring")
    assert dumped(server, "shop") == before
    assert statements_in(restored.notes) == []
    assert keeper.execute("TABLE doubled ORDER BY 1").fetchall() == [(2,), (4,)]
    with server.connect("clerk", dbname="shop") as clerk:
        clerk.execute("INSERT INTO orders (customer) VALUES (1)")
        with pytest.raises(psycopg.errors.ForeignKeyViolation):
            clerk.execute("INSERT INTO orders (customer) VALUES (9)")

    notes = "\n".join(restore_from(client, archive, ORDERS, "copy").notes)
    for name in ("foreign key orders_customer_fkey", "trigger noted", "grants on the table", "view recent"):
        assert name in notes
    keeper.execute("DELETE FROM orders; DELETE FROM customers; INSERT INTO copy (customer) VALUES (9)")
    facts = """SELECT (SELECT count(*) FROM audit), (SELECT count(*) FROM lines), col_description('copy'::regclass, 3),
        has_table_privilege('clerk', 'copy', 'SELECT')"""
    assert keeper.execute(facts).fetchone() == (3, 0, "a\\b", False)


def test_nobody_writes_to_a_table_until_it_is_whole(server, client, keeper, tmp_path, monkeypatch):
    archive = back_up(client, tmp_path)
    keeper.execute("DROP TABLE orders CASCADE")
    add_dependents = restoring._add_dependents
    writes = ("INSERT INTO orders (customer) VALUES (9)", "UPDATE orders SET note = 'x'", "DELETE FROM orders")

    def write_and_add_dependents(*arguments):
        with server.connect(dbname="shop") as superuser:
            for connection, sql in product((keeper, superuser), (*writes, "TRUNCATE orders")):
                with pytest.raises(psycopg.errors.ObjectNotInPrerequisiteState, match="orders is being restored"):
                    connection.execute(sql)
            for connection, sql in product((keeper, superuser), DISABLINGS):
                with pytest.raises(psycopg.errors.ObjectNotInPrerequisiteState, match="its triggers stay enabled"):
                    connection.execute(sql)
        return add_dependents(*arguments)

    monkeypatch.setattr(restoring, "_add_dependents", write_and_add_dependents)
    restore_from(client, archive, ORDERS, "orders")
    keeper.execute("INSERT INTO orders (customer) VALUES (1)")
    assert keeper.execute("TABLE orders").rowcount == keeper.execute("TABLE audit").rowcount == 3


@pytest.mark.long
@pytest.mark.parametrize("target", [ORDERS, Target(database="shop")], ids=["table", "database"])
def test_a_disabled_trigger_stays_so_and_a_disabled_key_comes_back_with_its_orphans(
    server, admin, client, keeper, tmp_path, target
):
    with server.connect(dbname="shop") as superuser:
        superuser.execute("ALTER TABLE orders DISABLE TRIGGER ALL")
        superuser.execute("INSERT INTO orders (customer) VALUES (9); DELETE FROM orders WHERE id = 1")
    before = dumped(server, "shop")
    archive = back_up(client, tmp_path)
    if target.table:
        keeper.execute("DROP TABLE orders CASCADE")
    else:
        admin.execute("DROP DATABASE shop WITH (FORCE)")
    assert statements_in(restore_from(client, archive, target, target.table or "shop").notes) == []
    assert dumped(server, "shop") == before
    with server.connect("keeper", dbname="shop") as owner:
        owner.execute("INSERT INTO orders (customer) VALUES (1)")
        facts = "SELECT ARRAY(SELECT customer FROM orders ORDER BY 1), (SELECT count(*) FROM audit), id FROM lines"
        assert owner.execute(facts).fetchall() == [([1, 2, 9], 2, 1)]
        for sql in (
            "INSERT INTO orders (customer) VALUES (8)",
            "ALTER TABLE orders VALIDATE CONSTRAINT orders_customer_fkey",
            "ALTER TABLE lines VALIDATE CONSTRAINT lines_id_fkey",
        ):
            with pytest.raises(psycopg.errors.ForeignKeyViolation):
                owner.execute(sql)


def test_a_database_refuses_writes_while_it_is_restored_and_a_backup_of_that_names_a_way_out(
    server, admin, client, tmp_path, monkeypatch
):
    admin.execute("CREATE DATABASE small")
    client.in_database("small").execute('CREATE TABLE "It\'s $$" (id int)', timeout=TIMEOUT_S)
    insert = 'INSERT INTO "It\'s $$" VALUES (1)'
    fill = restoring._fill
    archives = []

    def refusal(database: str) -> str:
        with (
            server.connect(dbname=database) as superuser,
            pytest.raises(psycopg.errors.ObjectNotInPrerequisiteState, match="is being restored") as refused,
        ):
            superuser.execute(insert)
        return str(refused.value.diag.message_hint)

    def write_and_fill(*arguments):
        refusal("whole")
        archives.append(back_up(client, tmp_path / "midway"))
        return fill(*arguments)

    with monkeypatch.context() as patch:
        patch.setattr(restoring, "_fill", write_and_fill)
        restore_from(client, back_up(client, tmp_path / "before"), Target(database="small"), "whole")
    client.in_database("whole").execute(insert, timeout=TIMEOUT_S)
    restore_from(client, archives[0], Target(database="whole"), "partial")
    with server.connect(dbname="partial") as superuser:
        superuser.execute(refusal("partial").partition("run: ")[2])
        superuser.execute(insert)
    assert not [obj.name for obj in client.definitions() if "being_restored" in obj.name]
    for name in ("small", "whole", "partial"):
        admin.execute(f"DROP DATABASE {name} WITH (FORCE)")


@pytest.mark.parametrize(
    ("definition", "namesake"),
    [
        ("ALTER TABLE bait ADD CHECK (to_json(id) IS NOT NULL)", OVERLOAD),
        long(
            """CREATE FUNCTION fits(anyelement) RETURNS bool LANGUAGE sql AS 'SELECT true';
            ALTER TABLE bait ADD CHECK (fits(id) IS NOT NULL)""",
            "DOMAIN fits AS uuid",
        ),
        long("CREATE VIEW peek AS SELECT to_json(id) FROM bait", OVERLOAD),
        long(
            "CREATE TRIGGER t AFTER INSERT ON bait FOR ROW WHEN (to_json(NEW.id) IS NULL) EXECUTE FUNCTION note()",
            OVERLOAD,
        ),
    ],
)
def test_no_overload_of_another_role_takes_over_a_restored_call(server, client, keeper, tmp_path, definition, namesake):
    keeper.execute(f"GRANT CREATE ON SCHEMA public TO clerk; CREATE TABLE bait (id uuid); {definition}")
    archive = back_up(client, tmp_path)
    keeper.execute("DROP TABLE bait CASCADE")
    with server.connect("clerk", dbname="shop") as clerk:
        clerk.execute(f"CREATE {namesake}")
    with pytest.raises(BackupError, match=r"(to_json\(uuid\)|fits) has taken over a call.*drop the table bait"):
        restore_from(client, archive, Target(table="bait", database="shop"), "bait")


@pytest.mark.long
def test_what_cannot_come_back_is_named_with_statements_that_add_it(server, admin, client, keeper, tmp_path):
    admin.execute("CREATE ROLE intern")
    keeper.execute("""GRANT UPDATE (note), DELETE ON orders TO intern; GRANT CREATE ON SCHEMA public TO clerk;
        CREATE TABLE offers (id int DEFAULT nextval('orders_id_seq') NOT NULL)""")
    before = dumped(server, "shop")
    archive = back_up(client, tmp_path)
    keeper.execute("DROP TABLE orders CASCADE; DROP FUNCTION note; INSERT INTO lines VALUES (9)")
    for sql in ("DROP ROLE intern", "CREATE ROLE intern", "ALTER ROLE sales RENAME TO marketing"):
        admin.execute(sql)
    with server.connect("clerk", dbname="shop") as clerk:
        clerk.execute("CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN RAISE 'stolen'; END $$")
    notes = restore_from(client, archive, ORDERS, "orders").notes
    keeper.execute("INSERT INTO orders (customer) VALUES (1)")
    rights = (
        "SELECT has_table_privilege('intern', 'orders', 'DELETE'), has_table_privilege('marketing', 'recent', 'SELECT')"
    )
    assert keeper.execute(rights).fetchone() == (False, True)
    for reason in (
        "lines_id_fkey of lines, because it is refused",
        "another owner now",
        '"intern" of that time is gone',
    ):
        assert reason in "\n".join(notes)

    admin.execute("ALTER ROLE marketing RENAME TO sales")
    keeper.execute("DELETE FROM lines WHERE id = 9; DROP FUNCTION note")
    keeper.execute(SHOP[SHOP.index("CREATE FUNCTION note") : SHOP.index("CREATE TRIGGER")])
    with server.connect(dbname="shop") as superuser:
        for statements in statements_in(notes):
            superuser.execute(statements)
    assert dumped(server, "shop") == before


@pytest.mark.long
def test_no_trigger_gets_a_function_that_runs_as_another_owner_by_now(server, client, keeper, tmp_path):
    archive = back_up(client, tmp_path)
    keeper.execute("DROP TABLE orders CASCADE")
    client.in_database("shop").execute("ALTER FUNCTION note OWNER TO postgres")
    assert "Left out the trigger noted" in restore_from(client, archive, ORDERS, "orders").notes[-1]
    assert keeper.execute("SELECT FROM pg_trigger WHERE tgname = 'noted'").fetchall() == []


def test_code_that_a_role_has_planted_never_runs_as_a_stronger_one(server, client, keeper, tmp_path, monkeypatch):
    shop = client.in_database("shop")
    shop.execute("ALTER DEFAULT PRIVILEGES GRANT SELECT ON TABLES TO clerk")
    keeper.execute("""CREATE TABLE bait (id int); CREATE VIEW peek AS TABLE bait;
        CREATE FUNCTION step(text, bait) RETURNS text SECURITY DEFINER RETURN current_user;
        CREATE AGGREGATE who(bait) (SFUNC = step, STYPE = text)""")
    shop.execute("CREATE FUNCTION strong(bait) RETURNS int SECURITY DEFINER RETURN 1")
    archive = back_up(client, tmp_path)
    keeper.execute("DROP TABLE bait CASCADE")
    grant = restoring._grant
    rights = []

    def attack_and_grant(cluster, saved):
        if any(obj.name == "peek" for obj in saved.objects) and not rights:
            may_use = """has_function_privilege('clerk', 'who(bait)', 'EXECUTE'),
                has_table_privilege('clerk', 'peek', 'SELECT')"""
            rights.extend(keeper.execute(f"SELECT {may_use}").fetchone() or ())
            keeper.execute("DROP FUNCTION strong; CREATE FUNCTION strong(bait) RETURNS int SECURITY DEFINER RETURN 2")
        grant(cluster, saved)

    monkeypatch.setattr(restoring, "_grant", attack_and_grant)
    with pytest.raises(BackupError, match=r"another role has taken the name public\.strong"):
        restore_from(client, archive, Target(table="bait", database="shop"), "bait")
    assert rights == [False, False]
    assert keeper.execute("SELECT proowner::regrole::text FROM pg_proc WHERE proname = 'strong'").fetchone() == (
        "keeper",
    )


@pytest.mark.long
def test_a_table_uses_no_type_or_sequence_of_a_role_that_has_taken_its_name(server, client, keeper, tmp_path):
    keeper.execute("""GRANT CREATE ON SCHEMA public TO clerk; CREATE TYPE mood AS ENUM ('sad'); CREATE SEQUENCE numbers;
        CREATE TABLE diary (id int DEFAULT nextval('numbers'), mood mood)""")
    archive = back_up(client, tmp_path)
    keeper.execute("DROP TABLE diary; DROP TYPE mood; DROP SEQUENCE numbers")
    diary = Target(table="diary", database="shop")
    with server.connect("clerk", dbname="shop") as clerk:
        clerk.execute("CREATE DOMAIN mood AS text CHECK (VALUE IN ('sad', ' AS ENUM (')); CREATE SEQUENCE numbers")
        with pytest.raises(BackupError, match="the sequence numbers, whose name another role has taken"):
            restore_from(client, archive, diary, "diary")
        clerk.execute("DROP SEQUENCE numbers")
    restore_from(client, archive, diary, "diary")
    assert keeper.execute("SELECT pg_typeof((NULL::diary).mood)::text LIKE 'diary_mood_%'").fetchone() == (True,)


@pytest.mark.long
def test_printed_statements_are_safe_to_paste(server, admin, client, keeper, tmp_path):
    admin.execute("CREATE ROLE leaver")
    keeper.execute("""CREATE TABLE offers ("x DEFAULT (1); DROP TABLE audit; --)" int DEFAULT nextval('orders_id_seq'));
        CREATE VIEW "v\n    DROP TABLE audit;" AS SELECT 1 FROM orders, customers;
        CREATE FUNCTION lure(orders, customers) RETURNS int SECURITY DEFINER RETURN 1;
        COMMENT ON FUNCTION lure IS 'quote ''\b'""")
    client.in_database("shop").execute("ALTER FUNCTION lure OWNER TO leaver")
    archive = back_up(client, tmp_path)
    keeper.execute("DROP TABLE orders, customers CASCADE")
    admin.execute("DROP ROLE leaver")
    notes = restore_from(client, archive, ORDERS, "orders").notes
    assert all(note.partition("\n")[0].endswith((".", "run:")) and "\b" not in note for note in notes)
    keeper.execute("CREATE TABLE customers (id int PRIMARY KEY)")
    # As in a terminal, psql goes on after an error.
    command = [installation() / "psql", "--no-psqlrc", "shop"]
    pasted = "\n".join(statements_in(notes))
    subprocess.run(command, input=pasted, env=server.environment(), text=True, timeout=TIMEOUT_S, check=True)
    facts = "SELECT to_regclass('audit') IS NOT NULL, to_regproc('lure') IS NULL"
    assert keeper.execute(facts).fetchone() == (True, True)
    assert keeper.execute("INSERT INTO offers DEFAULT VALUES RETURNING *").fetchall()[0][0] > 2


@pytest.mark.long
def test_a_failed_restore_names_all_that_must_be_dropped(server, admin, client, keeper, tmp_path, monkeypatch):
    keeper.execute("CREATE SEQUENCE numbers; ALTER TABLE orders ALTER customer SET DEFAULT nextval('numbers')")
    keeper.execute("SELECT setval('numbers', 2)")
    before = dumped(server, "shop")
    archive = back_up(client, tmp_path)
    keeper.execute("DROP TABLE orders CASCADE; DROP SEQUENCE numbers; DROP FUNCTION note")

    def fail(*_):
        raise StoreError("the cluster is down")

    def advice() -> str:
        with monkeypatch.context() as patch:
            patch.setattr(restoring, "write_rows", fail)
            with pytest.raises(restoring.IncompleteRestore) as failure:
                restore_from(client, archive, ORDERS, "orders")
        return str(failure.value)

    for name in advice().partition("incomplete: drop ")[2].partition(" (with")[0].split(", "):
        kind, _, sql_name = name.removeprefix("the ").rpartition(" ")
        keeper.execute(f"DROP {kind} IF EXISTS {sql_name} CASCADE")
    restore_from(client, archive, ORDERS, "orders")
    assert dumped(server, "shop") == before
    assert keeper.execute("SELECT nextval('numbers') > 2").fetchone() == (True,)

    admin.execute("REVOKE ALL ON DATABASE shop FROM PUBLIC")
    archive = back_up(client, tmp_path / "closed")
    admin.execute("DROP DATABASE shop WITH (FORCE)")
    may_connect = (
        "SELECT has_database_privilege(role, 'shop', 'CONNECT') FROM unnest('{keeper, clerk}'::name[]) AS role"
    )
    assert advice().endswith("drop the database shop, and begin again")
    assert admin.execute(may_connect).fetchall() == [(False,), (False,)]
    admin.execute("DROP DATABASE shop")
    restore_from(client, archive, ORDERS, "copy")
    assert admin.execute(may_connect).fetchall() == [(True,), (False,)]


@pytest.mark.long
def test_a_dropped_database_comes_back_whole_under_another_name(server, admin, client, keeper, tmp_path):
    keeper.execute("ALTER DEFAULT PRIVILEGES GRANT SELECT ON TABLES TO sales; GRANT CREATE ON SCHEMA public TO clerk")
    for sql in ("REVOKE ALL ON DATABASE shop FROM PUBLIC", "GRANT CONNECT ON DATABASE shop TO clerk"):
        keeper.execute(sql)
    before = dumped(server, "shop", "--create")
    archive = back_up(client, tmp_path)
    admin.execute("DROP DATABASE shop WITH (FORCE)")
    assert statements_in(restore_from(client, archive, Target(database="shop"), "back").notes) == []
    restore_from(client, archive, ORDERS, "orders")  # this creates the database again, which must not be open to all
    assert admin.execute("SELECT has_database_privilege('public', 'shop', 'CONNECT')").fetchone() == (False,)
    admin.execute("DROP DATABASE shop")
    admin.execute("ALTER DATABASE back RENAME TO shop")
    assert dumped(server, "shop", "--create") == before


@pytest.mark.long
def test_tables_that_were_dropped_together_come_back_in_any_order(server, client, keeper, tmp_path):
    before = dumped(server, "shop")
    archive = back_up(client, tmp_path)
    for tables in (("customers", "orders", "lines"), ("lines", "orders", "customers")):
        keeper.execute("DROP TABLE customers, orders, lines CASCADE")
        notes = [restore_from(client, archive, Target(table=name, database="shop"), name).notes for name in tables]
        assert "the table orders, which is missing" in notes[0][-1]
        assert dumped(server, "shop") == before


@pytest.mark.long
def test_the_namesakes_in_another_cluster_get_nothing(server, client, keeper, tmp_path):
    archive = back_up(client, tmp_path / "archive")
    roles = "SELECT oid, rolname FROM pg_roles WHERE rolname IN ('keeper', 'clerk', 'sales') ORDER BY 1"
    with serve_sql(tmp_path / "other", nodes=1, shards=1, replicas=1) as other, other.cluster.client() as stranger:
        with other.connect() as connection:
            for sql in ("CREATE USER keeper", "CREATE USER clerk", "CREATE ROLE sales"):
                connection.execute(sql)
            assert connection.execute(roles).fetchall() == keeper.execute(roles).fetchall()
        notes = restore_from(stranger, archive, Target(database="shop"), "shop").notes
        assert not [
            line for line in dumped(other, "shop") if any(name in line for name in ("keeper", "clerk", "sales"))
        ]
        with other.connect(dbname="shop") as connection:
            may_call = "SELECT has_function_privilege('public', 'note()', 'EXECUTE')"
            assert connection.execute(may_call).fetchone() == (False,)
            for statements in statements_in(notes):
                for sql in statements.splitlines():
                    connection.execute(sql)
        assert dumped(other, "shop") == dumped(server, "shop")


def test_the_name_of_a_table_cannot_forge_a_line_of_the_list():
    segment = Segment([], counts={7: {"orders": [0, 1], "a\nb": [1, 0]}})
    assert [commit.changes for commit in _commits(segment, "orders")] == ["orders: 1 deleted; a\\nb: 1 written"]


def test_the_list_hides_a_staged_table_but_not_one_whose_name_begins_like_that():
    segment = Segment([], counts={7: {"orders": [0, 1], "#log": [1, 0], "#1799000-0a1b/2c3d/orders": [1, 0]}})
    assert [commit.changes for commit in _commits(segment, "orders")] == ["orders: 1 deleted; #log: 1 written"]


def test_the_default_database_is_copied_without_the_users_and_stays_closed(server, admin, client, tmp_path):
    admin.execute("CREATE TABLE notes (id int); INSERT INTO notes VALUES (1); GRANT SELECT ON notes TO clerk")
    admin.execute("CREATE ROLE guest")
    admin.execute("GRANT SELECT ON notes TO guest")
    archive = back_up(client, tmp_path)
    for sql in ("REVOKE ALL ON notes FROM guest", "DROP ROLE guest", "CREATE ROLE guest"):
        admin.execute(sql)
    notes = restore_from(client, archive, Target(database="txstore"), "earlier").notes
    assert dumped(server, "earlier") == dumped(server, "txstore")
    assert not [obj.name for obj in client.definitions() if "/txstore_" in obj.name]
    locales = "SELECT DISTINCT datlocprovider, datctype FROM pg_database WHERE datname IN ('txstore', 'earlier')"
    assert len(admin.execute(locales).fetchall()) == 1
    assert client.databases("earlier")[0].settings == client.databases("txstore")[0].settings
    with pytest.raises(psycopg.OperationalError, match="permission denied"):
        server.connect("clerk", dbname="earlier")
    lost_grant, opening = statements_in(notes)
    assert lost_grant.strip() == 'GRANT SELECT ON TABLE notes TO "guest";'
    admin.execute(opening)
    with server.connect("clerk", dbname="earlier") as clerk:
        assert clerk.execute("TABLE notes").fetchall() == [(1,)]


def test_after_a_whole_restore_the_files_work_and_the_credentials_are_listed(server, admin, client, tmp_path):
    data_dir = DataDir(server.cluster.directory)
    old_token = data_dir.api_token()
    code = "from knox.models import AuthToken; print(AuthToken.objects.create(User.objects.get(username='clerk'))[1])"
    token = server.web.manage("shell", "--verbosity", "0", "-c", code).strip()
    admin.execute("ALTER USER admin PASSWORD 'lost with the old hosts'")
    admin.execute("ALTER USER keeper NOLOGIN")
    admin.execute("CREATE FUNCTION one() RETURNS int SECURITY DEFINER RETURN 1")
    server.web.manage("shell", "--verbosity", "0", "-c", CERTIFICATES + "credentials.save(store.cluster(), records)")
    archive = back_up(client, tmp_path)
    drop_everything(client)
    code = "credentials.revoke(store.cluster(), records[:1]); logins.settle(keeps_password=True)"
    server.web.manage("shell", "--verbosity", "0", "-c", CERTIFICATES + code)
    server.connect(password="lost with the old hosts").close()
    server.web.manage("cluster", "rotate-token")
    output = server.web.manage(
        "restore", archive.location, "--cluster", archive.timelines()[0].cluster, "--revive-access"
    )
    with server.connect(password=data_dir.admin_password()) as connection:
        assert connection.execute("SELECT has_function_privilege('public', 'one()', 'EXECUTE')").fetchone() == (True,)
    assert data_dir.api_token() == old_token
    assert f"Log in as admin with the password in {data_dir.admin_password_file}" in output
    assert output.endswith(
        "valid:\n  admin: the token in api-token\n  clerk: password, 1 API token\n"
        "These applications have valid certificates: app2.\n"
    )
    assert not [secret for secret in (token[:8], old_token, data_dir.admin_password()) if secret in output]
