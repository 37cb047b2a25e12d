"""Tests that a restore brings objects back whole, or says what is missing. The tests compare pg_dump's output."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from typing import Any

import psycopg
import pytest

from monitoring.server.backups import hidden, renaming
from monitoring.server.backups.archive import BackupError, Segment
from monitoring.server.backups.jobs import ParallelJobs
from monitoring.server.backups.targets import Target
from monitoring.server.backups.transactions import _commits
from nodes.postgres.server.installation import installation
from tests.support.backups import back_up, restore_from
from tests.support.cluster import drop_everything
from tests.support.sql_server import PASSWORD, SqlServer, serve_sql
from tests.support.tiers import long
from tests.support.waiting import TIMEOUT_S, eventually
from txstore.client import Cluster
from txstore.config.data_dir import DataDir
from txstore.errors import BadRequest, StoreError
from txstore.protocol import restoring
from txstore.protocol.requests import Request, Statement, StatementContext
from txstore.protocol.roles import FIRST_USER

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
from monitoring.server import store
from monitoring.server.backups import logins
from monitoring.server.operations import credentials
issued = credentials.of_this_host()[0]._replace(role="application", expires=datetime(2200, 1, 1, tzinfo=UTC))
records = [issued._replace(serial=f"{number}a", name=f"app{number}") for number in (1, 2)]
"""
OVERLOAD = "FUNCTION to_json(uuid) RETURNS json RETURN NULL::json"
ORDERS = Target(table="orders", database="shop")
FITS = """CREATE FUNCTION fits(anyelement) RETURNS bool LANGUAGE sql AS 'SELECT true';
    ALTER TABLE bait ADD CHECK (fits(id))"""
BAIT = Target(table="bait", database="shop")
# This program restores `orders`, or all of `shop`, and kills itself just before its commit.
KILLED_RESTORE = """import os, signal, sys
from pathlib import Path
from tests.support.backups import restore_from
from txstore.client import Cluster
from monitoring.server.backups import destination, hidden
from monitoring.server.backups.archive import Archive
from monitoring.server.backups.targets import Target
addresses, secret, archive, table = sys.argv[1:]
publish = destination.Destination.publish
def die_before_the_commit(self, work):
    publish(self, lambda within: (work(within), os.kill(os.getpid(), signal.SIGKILL)))
destination.Destination.publish = die_before_the_commit
hidden.LEASE_S = 15
with Cluster.connect(addresses, secret=Path(secret)) as client:
    restore_from(client, Archive(archive), Target(table=table, database="shop"), table or "shop")
"""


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


def once_at(wanted: str, action) -> ParallelJobs:
    """Returns jobs that call `action` when the restore first reports this step."""
    pending = [action]
    return ParallelJobs(1, lambda step, rows: pending and step == wanted and pending.pop()())


def hidden_names(client: Cluster) -> list[str]:
    return [obj.local_name for obj in client.definitions() if restoring.restore_of(obj.local_name)]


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


@pytest.mark.long
def test_nobody_finds_a_table_until_it_is_whole(server, admin, client, keeper, tmp_path):
    archive = back_up(client, tmp_path)
    keeper.execute("DROP TABLE orders CASCADE")
    without = dumped(server, "shop")
    databases = admin.execute("SELECT datname FROM pg_database").fetchall()
    reader = server.connect("keeper", dbname="shop")

    def look() -> None:
        assert dumped(server, "shop") == without
        assert admin.execute("SELECT datname FROM pg_database").fetchall() == databases
        (name,) = hidden_names(client)
        with pytest.raises(psycopg.OperationalError, match="does not exist"):
            server.connect(dbname=name)
        for sql in ('DROP DATABASE "{}"', 'CREATE DATABASE mine TEMPLATE "{}"', 'GRANT ALL ON DATABASE "{}" TO keeper'):
            with pytest.raises(psycopg.errors.InvalidCatalogName):
                admin.execute(sql.format(name))
        with pytest.raises(psycopg.errors.ReservedName):
            admin.execute(f'CREATE DATABASE "{name}0"')
        (namespace,) = [obj.namespace for obj in client.definitions() if obj.local_name == name]
        query = Statement("TABLE orders", context=StatementContext(database=name, namespace=namespace))
        keeper_id = keeper.execute("SELECT current_user::regrole::oid::int").fetchone()[0] - FIRST_USER
        with pytest.raises(BadRequest, match="does not exist"):
            client.on_behalf_of(keeper_id).submit(Request([query], round(TIMEOUT_S * 1000)))
        reader.execute("BEGIN ISOLATION LEVEL REPEATABLE READ; TABLE audit")

    with reader:
        restore_from(client, archive, ORDERS, "orders", once_at("loading", look))
        # Its snapshot is from before the rows, so it must not find the table empty.
        with pytest.raises(psycopg.errors.SerializationFailure):
            reader.execute("TABLE orders")
    assert hidden_names(client) == []
    logged = " ".join(data for (data,) in client.query("SELECT data FROM txstore_system_log"))
    assert "change privileges of table orders in shop" in logged
    assert "@restoring" not in logged
    keeper.execute("INSERT INTO orders (customer) VALUES (1)")
    assert keeper.execute("TABLE orders").rowcount == keeper.execute("TABLE audit").rowcount == 3


@pytest.mark.long
@pytest.mark.parametrize("table", ["orders", ""], ids=["table", "database"])
def test_a_killed_restore_leaves_nothing_and_can_be_repeated(server, admin, client, keeper, tmp_path, table):
    before = dumped(server, "shop")
    archive = back_up(client, tmp_path)
    if table:
        keeper.execute("DROP TABLE orders CASCADE; DROP FUNCTION note")
    else:
        admin.execute("DROP DATABASE shop WITH (FORCE)")
    without = table and dumped(server, "shop")
    data_dir = DataDir(server.cluster.directory)
    arguments = [",".join(data_dir.node_addresses()), data_dir.cluster_secret_file, archive.location, table]
    (temporary := tmp_path / "temporary").mkdir()
    command = [sys.executable, "-c", KILLED_RESTORE, *arguments]
    killed = subprocess.run(command, env=os.environ | {"TMPDIR": str(temporary)}, timeout=TIMEOUT_S, check=False)
    assert killed.returncode == -signal.SIGKILL
    assert list(temporary.iterdir()) == []
    assert dumped(server, "shop") == without if table else not client.databases("shop")
    midway = back_up(client, tmp_path / "midway")
    with pytest.raises(BackupError, match="there was no"):
        restore_from(client, midway, Target(table=table, database="shop"), "copy")

    restore_from(client, archive, Target(table=table, database="shop"), table or "shop")
    assert dumped(server, "shop") == before
    eventually(lambda: not hidden_names(client), "the nodes to drop what the restore has left")
    assert client.in_database("shop").query("SELECT id FROM orders ORDER BY 1", timeout=TIMEOUT_S)[:] == [[1], [2]]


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


@pytest.mark.parametrize(
    ("definition", "overload"),
    [
        (
            """ALTER TABLE bait ADD CHECK (to_json(id) IS NOT NULL); CREATE VIEW peek AS SELECT to_json(id) FROM bait;
            CREATE TRIGGER t AFTER INSERT ON bait FOR ROW WHEN (to_json(NEW.id) IS NULL) EXECUTE FUNCTION note()""",
            OVERLOAD,
        ),
        long(FITS, "DOMAIN fits AS uuid CHECK (false)"),
        long(FITS, "FUNCTION fits(uuid) RETURNS bool RETURN false"),
    ],
)
def test_no_overload_of_another_role_takes_over_a_restored_call(server, client, keeper, tmp_path, definition, overload):
    keeper.execute(f"GRANT CREATE ON SCHEMA public TO clerk; CREATE TABLE bait (id uuid); {definition}")
    archive = back_up(client, tmp_path)
    keeper.execute("DROP TABLE bait CASCADE")
    with server.connect("clerk", dbname="shop") as clerk:
        clerk.execute(f"CREATE {overload}")
        assert statements_in(restore_from(client, archive, BAIT, "bait").notes) == []
        keeper.execute("INSERT INTO bait VALUES (gen_random_uuid())")
        clerk.execute(f"DROP {overload.partition(' RETURNS')[0].partition(' AS')[0]}")  # nothing depends on it


@pytest.mark.long
def test_an_overload_that_appears_during_the_publication_takes_over_no_call(
    server, client, keeper, tmp_path, monkeypatch
):
    keeper.execute("""GRANT CREATE ON SCHEMA public TO clerk;
        CREATE TABLE bait (id uuid CHECK (to_json(id) IS NOT NULL))""")
    archive = back_up(client, tmp_path)
    keeper.execute("DROP TABLE bait")
    without_rivals = renaming.without_rivals

    def overload_first(*arguments):
        monkeypatch.undo()
        with server.connect("clerk", dbname="shop") as clerk:
            clerk.execute(f"CREATE {OVERLOAD}")
        return without_rivals(*arguments)

    monkeypatch.setattr(renaming, "without_rivals", overload_first)
    restore_from(client, archive, BAIT, "bait")
    assert keeper.execute("INSERT INTO bait VALUES (gen_random_uuid())").rowcount == 1


@pytest.mark.long
def test_a_name_in_the_body_of_a_restored_function_must_not_be_that_of_another_role(server, client, keeper, tmp_path):
    keeper.execute("""GRANT CREATE ON SCHEMA public TO clerk; CREATE FUNCTION helper() RETURNS int RETURN 1;
        CREATE FUNCTION first() RETURNS int LANGUAGE plpgsql AS 'BEGIN RETURN helper(); END';
        CREATE TABLE bait (id int DEFAULT first())""")
    archive = back_up(client, tmp_path)
    keeper.execute("DROP TABLE bait, audit, orders CASCADE; DROP FUNCTION first, helper, note")
    with server.connect("clerk", dbname="shop") as clerk:
        clerk.execute("CREATE FUNCTION helper() RETURNS int RETURN 2; CREATE TABLE audit (id int)")
    with pytest.raises(BackupError, match=r"helper\(\), whose name another role has taken"):
        restore_from(client, archive, BAIT, "bait")
    notes = "\n".join(restore_from(client, archive, ORDERS, "orders").notes)
    assert "note(), because it uses the table audit, whose name another role has taken" in notes
    assert keeper.execute("SELECT FROM pg_trigger WHERE tgname = 'noted'").fetchall() == []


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


@pytest.mark.long
def test_what_a_role_plants_during_a_restore_gets_neither_its_rows_nor_a_stronger_owner(
    server, client, keeper, tmp_path
):
    shop = client.in_database("shop")
    shop.execute("ALTER DEFAULT PRIVILEGES GRANT SELECT ON TABLES TO clerk")
    keeper.execute("CREATE TABLE bait (id int); INSERT INTO bait VALUES (1); CREATE VIEW peek AS TABLE bait")
    shop.execute("CREATE FUNCTION strong(bait) RETURNS int SECURITY DEFINER RETURN 1")
    archive = back_up(client, tmp_path)
    keeper.execute("DROP TABLE bait CASCADE")
    planting = once_at("publishing", lambda: keeper.execute("CREATE TABLE bait (id int)"))
    with pytest.raises(BackupError, match="already has the table bait"):
        restore_from(client, archive, BAIT, "bait", planting)
    assert keeper.execute("SELECT count(*), to_regproc('strong') FROM bait").fetchone() == (0, None)

    keeper.execute("DROP TABLE bait")
    restore_from(client, archive, BAIT, "bait")
    facts = """SELECT relowner::regrole::text, has_table_privilege('clerk', oid, 'SELECT') FROM pg_class
        WHERE relname IN ('bait', 'peek')"""
    assert keeper.execute(facts).fetchall() == [("keeper", False)] * 2


@pytest.mark.long
def test_a_materialized_view_whose_rows_no_longer_fit_is_left_out(server, client, keeper, tmp_path):
    keeper.execute("""CREATE TABLE prices (amount int); INSERT INTO prices VALUES (1);
        CREATE MATERIALIZED VIEW offers AS SELECT id, amount FROM orders, prices""")
    archive = back_up(client, tmp_path)
    keeper.execute("DROP TABLE orders CASCADE")
    change = once_at("publishing", lambda: keeper.execute("ALTER TABLE prices ALTER amount TYPE text"))
    notes = "\n".join(restore_from(client, archive, ORDERS, "orders", change).notes)
    assert "Left out the materialized view offers, because it is refused now (the restored rows do not fit" in notes
    assert keeper.execute("SELECT count(*), to_regclass('offers') FROM doubled").fetchone() == (2, None)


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
def test_a_failed_restore_changes_nothing(server, admin, client, keeper, tmp_path, monkeypatch):
    keeper.execute("CREATE SEQUENCE numbers; ALTER TABLE orders ALTER customer SET DEFAULT nextval('numbers')")
    keeper.execute("SELECT setval('numbers', 2)")
    before = dumped(server, "shop")
    archive = back_up(client, tmp_path)
    keeper.execute("DROP TABLE orders CASCADE; DROP SEQUENCE numbers; DROP FUNCTION note")

    def write_nothing(*_):
        raise StoreError("the cluster is down")

    def fail() -> None:
        with monkeypatch.context() as patch:
            patch.setattr(hidden, "write_rows", write_nothing)
            with pytest.raises(StoreError, match="the cluster is down"):
                restore_from(client, archive, ORDERS, "orders")
        assert hidden_names(client) == []

    fail()
    restore_from(client, archive, ORDERS, "orders")
    assert dumped(server, "shop") == before
    assert keeper.execute("SELECT nextval('numbers') > 2").fetchone() == (True,)

    admin.execute("REVOKE ALL ON DATABASE shop FROM PUBLIC")
    archive = back_up(client, tmp_path / "closed")
    admin.execute("DROP DATABASE shop WITH (FORCE)")
    fail()
    assert not client.databases("shop")
    restore_from(client, archive, ORDERS, "copy")
    may_connect = (
        "SELECT has_database_privilege(role, 'shop', 'CONNECT') FROM unnest('{keeper, clerk}'::name[]) AS role"
    )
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
def test_roles_of_the_same_names_in_another_cluster_get_nothing(server, client, keeper, tmp_path):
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
    assert [commit.changes for commit in _commits(segment, "orders", {})] == ["orders: 1 deleted; a\\nb: 1 written"]


def test_the_list_hides_a_staged_table_but_not_one_whose_name_begins_like_that():
    segment = Segment([], counts={7: {"orders": [0, 1], "#log": [1, 0], "#1799000-0a1b/2c3d/orders": [1, 0]}})
    assert [commit.changes for commit in _commits(segment, "orders", {})] == ["orders: 1 deleted; #log: 1 written"]


@pytest.mark.long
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


def test_a_whole_restore_fails_if_the_nodes_have_dropped_what_it_has_built(admin, client, tmp_path):
    drop_everything(client)
    admin.execute("CREATE TABLE notes AS SELECT 1 AS id")
    archive = back_up(client, tmp_path)
    drop_everything(client)

    def lose_the_databases(step: str, rows: int) -> None:
        for name in hidden_names(client) if step == "publishing" else ():
            client.submit(Request([Statement(f'DROP DATABASE "{name}"', is_restore=True)]))

    target = Target(cluster=archive.timelines()[0].cluster)
    with pytest.raises(BackupError, match="given it up"):
        restore_from(client, archive, target, jobs=ParallelJobs(concurrency=1, show=lose_the_databases))
    assert restore_from(client, archive, target).rows == 1
    assert admin.execute("TABLE notes").fetchall() == [(1,)]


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
