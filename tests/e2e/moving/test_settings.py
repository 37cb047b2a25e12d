"""A moved database behaves as its source did, or the move does not start."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Any

import psycopg
import pytest
from psycopg.conninfo import make_conninfo

from monitoring.server.moving.access import submit
from monitoring.server.moving.record import Phase, Progress
from monitoring.server.moving.source import settings
from monitoring.server.moving.source.address import Source
from nodes.sql.values.collations import Collation
from tests.e2e.moving.moves import Move
from tests.e2e.moving.rehearsal.testbed import Connection
from tests.support import postgres
from tests.support.cluster import HOST
from tests.support.sql_server import SqlServer, serve_sql
from tests.support.waiting import eventually
from txstore.protocol.requests import LOCALE_SETTINGS, Statement, StatementContext

PASSWORD = "of the application"
GERMAN_SERVER = """
timezone = 'Europe/Berlin'
datestyle = 'iso, dmy'
intervalstyle = iso_8601
default_text_search_config = 'pg_catalog.german'
default_transaction_isolation = serializable
pg_trgm.similarity_threshold = 0.9
app.region = north
app.unread = kept
"""
ROLES = """
CREATE ROLE app LOGIN;
CREATE ROLE mover LOGIN REPLICATION IN ROLE app;
GRANT SET ON PARAMETER session_replication_role TO mover;
ALTER ROLE app SET search_path = obsolete;
ALTER ROLE app SET app.tier = 'gold';
"""
SHOP = """
CREATE EXTENSION pg_trgm;
CREATE SCHEMA shop AUTHORIZATION app;
SET ROLE app;
CREATE TABLE shop.people (name text PRIMARY KEY, due date, region text DEFAULT current_setting('app.region'));
INSERT INTO shop.people (name) VALUES ('Adams'), ('de Vries'), ('Émile'), ('Miller'), ('Zhang'), ('walter');
RESET ROLE;
"""
QUERIES = (
    "SELECT name FROM people ORDER BY name",
    "SELECT max(name), upper(min(name)), count(*) FROM people WHERE name BETWEEN 'a' AND 'f'",
    "INSERT INTO people (name, due) VALUES ('Ösel', '03.04.2026') RETURNING to_char(due, 'MM'), region",
    "SELECT ('2026-07-01 00:30'::timestamptz AT TIME ZONE 'UTC')::text, interval '1 day'::text",
    "SELECT to_tsvector('Häuser')::text, 'Miller' % 'Millers', current_setting('app.tier')",
    "SELECT to_char(date '2026-03-04', 'TMMonth'), to_char(1234.5, 'L9G999D9'), to_number('1,5', '99D9')",
    "SHOW default_transaction_isolation",
)
DIFFERENCES = """
import json
from monitoring.server import store
from monitoring.server.moving import settings
from monitoring.server.moving.source.address import Source
sides = settings.of_source(Source({address!r}).connect()), settings.of_store(store.operator_client(), {database!r})
print(json.dumps(settings.differences(*sides, str, ["app"])))
"""
needs_german = pytest.mark.system


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SqlServer]:
    with serve_sql(tmp_path_factory.mktemp("cluster"), nodes=1, shards=1, replicas=1) as started:
        yield started


@pytest.fixture(scope="module")
def admin() -> Iterator[Connection]:
    with ExitStack() as stack:
        source = postgres.PostgresServer("wal_level=logical", "fsync=off", "app.argument=given")
        stack.callback(source.end)
        with (source.directory / "data" / "postgresql.conf").open("a") as file:
            file.write(GERMAN_SERVER)
        source.start()
        connection = stack.enter_context(psycopg.connect(source.address, autocommit=True))
        connection.execute(ROLES)
        yield connection


@contextmanager
def shop(directory: Path, server: SqlServer, admin: Connection, options: str = "") -> Iterator[Move]:
    """Yields a move whose mover is no superuser."""
    with (
        server.cluster.operator() as operator,
        closing(Move(directory, server.cluster, operator, admin, f"OWNER app TEMPLATE template0 {options}")) as move,
    ):
        move.source.execute("SET client_encoding = UTF8")
        move.source.execute("ALTER TABLE notes OWNER TO app; ALTER SEQUENCE unused OWNER TO app")
        move.source.execute(SHOP)
        admin.execute(f"ALTER ROLE app IN DATABASE {move.database} SET search_path = shop, public")
        move.address = make_conninfo(move.address, user="mover")
        yield move


def addresses(move: Move, server: SqlServer) -> list[str]:
    """Returns the application's addresses at the source and in the store."""
    with server.connect() as connection:
        connection.execute(f"ALTER ROLE app PASSWORD '{PASSWORD}'")
    at_source = make_conninfo(move.address, user="app")
    return [at_source, make_conninfo(at_source, host=HOST, port=server.port, password=PASSWORD)]


def answers(address: str, *queries: str) -> list[Any]:
    with psycopg.connect(address) as connection, connection.transaction(force_rollback=True):
        return [connection.execute(query).fetchall() for query in queries]


def differences(move: Move, server: SqlServer) -> Any:
    code = DIFFERENCES.format(address=move.address, database=move.database)
    return json.loads(server.web.manage("shell", "--verbosity", "0", "-c", code))


@pytest.mark.long
@pytest.mark.parametrize(
    ("options", "locale"),
    [
        ("LOCALE_PROVIDER icu ICU_LOCALE 'de' ICU_RULES '&b < w'", "C.UTF-8"),
        ("LOCALE 'C.UTF-8'", "C"),
        pytest.param("LOCALE 'de_DE.UTF-8'", "de_DE.UTF-8", marks=[pytest.mark.long, needs_german]),
        pytest.param(
            "LOCALE 'de_DE.ISO-8859-1' ENCODING LATIN1", "de_DE.ISO-8859-1", marks=[pytest.mark.long, needs_german]
        ),
    ],
)
def test_the_application_gets_the_sources_answers(
    tmp_path: Path, server: SqlServer, admin: Connection, options: str, locale: str
) -> None:
    with shop(tmp_path, server, admin, options) as move:
        for name in ("lc_numeric", "lc_time") if "LATIN1" in options else LOCALE_SETTINGS:  # LATIN1 has no euro sign
            admin.execute(f"ALTER DATABASE {move.database} SET {name} = '{locale}'")
        admin.execute(f"ALTER ROLE CURRENT_USER IN DATABASE {move.database} SET app.tier = 'staff'")
        mover = move.start("start", move.address, "--yes", *(["--convert-encoding"] if "LATIN1" in options else []))
        eventually(lambda: move.phase == Phase.FOLLOWING and move.record.read(Progress).is_alive, mover.output)
        assert "may not read the server's files" in mover.output()
        assert f"their settings: app.tier of {admin.info.user}." in mover.output()
        at_source, in_store = addresses(move, server)
        expected = answers(at_source, *QUERIES, "SHOW client_encoding")
        move.run("cutover", "--yes")

        assert answers(in_store, *QUERIES, "SHOW client_encoding") == expected
        assert expected[2] == [("04", "north")]
        assert differences(move, server) == []
        elsewhere = make_conninfo(in_store, dbname="txstore")
        assert answers(elsewhere, "SHOW search_path", "SHOW timezone") == [[('"$user", public',)], [("UTC",)]]


@pytest.mark.long
def test_the_defaults_of_a_role_of_the_store_do_not_come_first(
    tmp_path: Path, server: SqlServer, admin: Connection
) -> None:
    with shop(tmp_path, server, admin) as first, shop(tmp_path, server, admin) as second, server.connect() as store:
        first.follow()
        store.execute("ALTER ROLE app SET timezone = 'Asia/Tokyo'")
        second.follow()

        assert differences(first, server) == [
            "the setting timezone of the role app is 'Europe/Berlin' at the source and 'Asia/Tokyo' in the store"
        ]
        assert answers(addresses(second, server)[1], "SHOW timezone") == [[("Europe/Berlin",)]]
        store.execute("ALTER ROLE app RESET ALL")


@pytest.mark.long
def test_start_refuses_what_the_store_cannot_match(tmp_path: Path, server: SqlServer, admin: Connection) -> None:
    with shop(tmp_path, server, admin) as move:
        move.source.execute(f"""
            ALTER DATABASE {move.database} SET transform_null_equals = true;
            ALTER DATABASE {move.database} SET array_nulls = true;
            ALTER ROLE app IN DATABASE {move.database} SET bytea_output = escape;
            ALTER ROLE mover IN DATABASE {move.database} SET timezone = 'Asia/Tokyo';
            UPDATE pg_db_role_setting SET setconfig = setconfig || '{{lc_monetary=xx_XX.UTF-8}}' WHERE setrole = 0
                AND setdatabase = (SELECT oid FROM pg_database WHERE datname = current_database());
            ALTER TABLE shop.people ADD price money""")

        *obstacles, verdict = move.run("start", move.address, "--yes", status=1).splitlines()

        expected = [
            "hide the server's: timezone.", "SET transform_null_equals TO 'off'", "ALTER ROLE app SET bytea_output",
            "column price of shop.people", "lacks the locale xx_XX.UTF-8",
        ]  # fmt: skip
        assert [text in line for text, line in zip(expected, obstacles, strict=True)] == [True] * len(expected)
        assert "cannot start" in verdict
        assert move.phase is None
        assert move.operator.databases(move.database) == []
        assert move.at_source("SELECT pubname FROM pg_publication") == []


@pytest.mark.long
def test_the_mover_names_a_refused_object_with_its_remedy(tmp_path: Path, server: SqlServer, admin: Connection) -> None:
    with shop(tmp_path, server, admin) as move:
        move.source.execute("CREATE RULE kept AS ON DELETE TO notes DO INSTEAD NOTHING")

        output = move.run("start", move.address, "--yes", status=1)

        assert "rule public.notes kept" in output
        assert "Replace the rule with a trigger" in output
        move.run("abandon", "--yes")
        assert move.at_source("SELECT pubname FROM pg_publication") == []


@pytest.mark.long
def test_a_columns_collation_must_sort_alike(tmp_path: Path, server: SqlServer, admin: Connection) -> None:
    with shop(tmp_path, server, admin) as move:
        # This collation sorts as it would under another version of the source's libraries.
        move.source.execute("""
            ALTER COLLATION pg_catalog."de-x-icu" RENAME TO replaced;
            ALTER COLLATION pg_catalog."sv-x-icu" RENAME TO "de-x-icu";
            ALTER TABLE shop.people ADD town text COLLATE "de-x-icu", ADD street text COLLATE "fr-x-icu" """)

        obstacle, _ = move.run("start", move.address, "--yes", status=1).splitlines()

        assert "Under the collation de-x-icu" in obstacle
        assert "would order texts" in obstacle


@pytest.mark.long
@pytest.mark.parametrize(
    ("encoding", "obstacle"),
    [
        ("SQL_ASCII", "where the store has characters"),
        ("EUC_JP", "SET client_encoding TO 'UTF8'"),
        ("LATIN1", "depend on their bytes: index public.hashed"),
        ("LATIN2", "pass --convert-encoding"),
        ("WIN1252", "order texts"),  # its euro sign comes before the letters with accents
    ],
)
def test_an_encoding_that_would_change_results_is_an_obstacle(
    tmp_path: Path, server: SqlServer, admin: Connection, encoding: str, obstacle: str
) -> None:
    with (
        server.cluster.operator() as operator,
        closing(Move(tmp_path, server.cluster, operator, admin, f"TEMPLATE template0 ENCODING {encoding}")) as move,
    ):
        move.source.execute("CREATE INDEX hashed ON notes (md5(body))")
        assert obstacle in move.run("start", move.address, "--yes", status=1)


def test_only_the_servers_files_show_a_custom_setting_that_no_object_reads(admin: Connection) -> None:
    with Source(admin.info.dsn).connect() as conn:
        behavior = settings.of_source(conn)
        assert conn.execute("SHOW timezone").fetchall() == [("UTC",)]

    assert behavior.effective()["app.unread"] == "kept"
    assert behavior.effective()["app.argument"] == "given"
    assert behavior.effective("app")["search_path"] == "obsolete"
    assert "app.tier" not in behavior.effective()


def test_a_locale_that_sorts_by_code_points_keeps_the_ranges_of_indexes() -> None:
    options = settings.locale_of({"datcollate": "C.utf8", "datctype": "C.utf8"})

    assert Collation(options["locale_provider"], options["lc_collate"]).is_bytewise
    assert options["lc_ctype"] == "C.utf8"


# -- the store's side


def test_a_role_has_defaults_for_one_database(server: SqlServer) -> None:
    with server.connect() as store:
        for sql in ("CREATE DATABASE north", f"CREATE USER clerk PASSWORD '{PASSWORD}'", "CREATE USER other"):
            store.execute(sql)
        store.execute("ALTER ROLE clerk SET timezone = 'Asia/Tokyo'")

        def zones(user: str, *databases: str) -> list[str]:
            addresses = [
                make_conninfo(**server.options(user) | {"password": PASSWORD, "dbname": name}) for name in databases
            ]
            return [answers(address, "SHOW timezone")[0][0][0] for address in addresses]

        with server.connect("clerk", password=PASSWORD) as clerk:
            assert (
                clerk.execute("ALTER USER clerk IN DATABASE north SET TIME ZONE 'Europe/Oslo'").statusmessage
                == "ALTER ROLE"
            )
            with pytest.raises(psycopg.errors.InsufficientPrivilege):
                clerk.execute("ALTER ROLE other IN DATABASE north SET TIME ZONE 'Europe/Oslo'")
            with pytest.raises(psycopg.errors.InvalidParameterValue):
                clerk.execute("ALTER ROLE clerk IN DATABASE north SET TIME ZONE 'Nowhere'")
        store.execute("ALTER DATABASE north RENAME TO south")
        store.execute("ALTER ROLE clerk RENAME TO teller")
        store.execute("ALTER DATABASE south RESET ALL")
        assert zones("teller", "south", "txstore") == ["Europe/Oslo", "Asia/Tokyo"]
        listed = "SELECT setconfig FROM pg_db_role_setting WHERE setrole = 'teller'::regrole"
        assert store.execute(listed).fetchall() == [(["timezone=Europe/Oslo"],)]

        store.execute("ALTER ROLE teller IN DATABASE south RESET ALL")
        assert zones("teller", "south") == ["Asia/Tokyo"]


@pytest.mark.long
def test_a_backup_has_the_defaults_of_a_role_in_a_database(tmp_path: Path, server: SqlServer) -> None:
    with server.connect() as store:
        store.execute("CREATE DATABASE saved")
        store.execute(f"CREATE USER keeper PASSWORD '{PASSWORD}'")
        store.execute('ALTER ROLE keeper IN DATABASE saved SET search_path = "it\'s", public')
        store.execute("ALTER ROLE keeper RENAME TO warden")
        server.web.manage("backup", str(tmp_path / "backup"))
        store.execute("DROP DATABASE saved")
    server.web.manage("restore", str(tmp_path / "backup"), "--database", "saved", "--as", "saved")

    with server.connect("warden", password=PASSWORD, dbname="saved") as store:
        assert store.execute("SHOW search_path").fetchall() == [('"it\'s", public',)]


@pytest.mark.long
def test_a_users_search_configuration_can_be_the_default(server: SqlServer) -> None:
    with server.connect() as store:
        store.execute("CREATE DATABASE library")
        store.execute("ALTER DATABASE library SET default_text_search_config = 'public.own'")
    with server.connect(dbname="library") as store:
        store.execute("CREATE TABLE books (id int PRIMARY KEY, words tsvector)")
        store.execute("CREATE TEXT SEARCH CONFIGURATION own (COPY = german)")
        store.execute("INSERT INTO books VALUES (1, to_tsvector('Häuser'))")
        store.execute("ALTER TABLE books ADD more tsvector DEFAULT to_tsvector('Mäuse')")
        store.execute("CREATE TABLE copy AS SELECT words, more FROM books WHERE words @@ to_tsquery('Haus')")
        assert store.execute("SELECT concat(words, more) FROM copy, pg_class WHERE relname = 'copy'").fetchall() == [
            ("'haus':1'maus':1",)
        ]
    with server.cluster.operator() as operator:
        context = StatementContext(database="library")
        (result,) = submit(operator, [Statement("SELECT to_tsvector('Häuser')::text", context=context, settings=())])
        assert [list(row) for row in result.rows] == [["'haus':1"]]


@pytest.mark.long
@needs_german
def test_money_is_refused_under_a_locale_that_would_misread_it(server: SqlServer) -> None:
    with server.connect() as store:
        store.execute("CREATE DOMAIN fee AS money")
        store.execute("CREATE TABLE prices (id int PRIMARY KEY, price money); CREATE TABLE fees (fee fee)")
        store.execute("CREATE TABLE wallets (id int PRIMARY KEY, money numeric)")
        store.execute("SET lc_monetary = 'de_DE.UTF-8'")
        for sql in ("TABLE prices", "INSERT INTO fees VALUES ('1,50')", "SELECT 1.5::money"):
            with pytest.raises(psycopg.errors.FeatureNotSupported, match="lc_monetary"):
                store.execute(sql)
        copying = store.cursor().copy("COPY prices FROM STDIN")
        with pytest.raises(psycopg.errors.FeatureNotSupported, match="lc_monetary"), copying as copy:
            copy.write("1\t1,50\n")
        assert store.execute("SELECT to_char(count(money), 'FM9L') FROM wallets").fetchall() == [("0€",)]
