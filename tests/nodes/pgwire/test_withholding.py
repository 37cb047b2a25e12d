"""What another role's function returns on too few rows reaches no code of its caller (decision 021)."""

from __future__ import annotations

import psycopg
import pytest

from tests.support.sql_server import PASSWORD

# `is_known` brings the secret's row into a run that has not looked for its embargo yet.
SCHEMA = """
    CREATE TABLE secrets (id int PRIMARY KEY, pin int); CREATE TABLE embargoes (id int PRIMARY KEY);
    INSERT INTO secrets SELECT n, n + 40 FROM generate_series(1, 50) AS n; INSERT INTO embargoes VALUES (2);
    CREATE FUNCTION is_known(n int) RETURNS bool SECURITY DEFINER LANGUAGE plpgsql
        AS $$ BEGIN RETURN EXISTS (SELECT FROM secrets WHERE id = n); END $$;
    CREATE FUNCTION pin(n int) RETURNS int SECURITY DEFINER LANGUAGE plpgsql AS $$ BEGIN
        IF EXISTS (SELECT FROM embargoes WHERE id = n) THEN RETURN 0; END IF;
        RETURN (SELECT pin FROM secrets WHERE id = n); END $$;
    CREATE FUNCTION set_pin(n int) RETURNS int SECURITY DEFINER LANGUAGE sql
        AS 'UPDATE secrets SET pin = pin + 1 WHERE id = n RETURNING pin';
    CREATE VIEW released AS SELECT * FROM secrets WHERE id NOT IN (TABLE embargoes);
    CREATE FUNCTION ticket() RETURNS int SECURITY DEFINER LANGUAGE sql AS 'SELECT hashtext(gen_random_uuid()::text)';
    CREATE TABLE marks (id int PRIMARY KEY); INSERT INTO marks SELECT generate_series(0, 255);
    GRANT SELECT ON released TO PUBLIC; GRANT ALL ON marks TO PUBLIC; GRANT CREATE ON SCHEMA public TO prober
"""


@pytest.fixture(scope="module")
def prober(server):
    with server.connect() as root:
        root.execute(f"CREATE USER prober PASSWORD '{PASSWORD}'")
        root.execute("CREATE DATABASE withheld")
        with server.connect(dbname="withheld") as owner:
            owner.execute(SCHEMA)
        with server.connect("prober", password=PASSWORD, dbname="withheld") as connection:
            connection.execute("SET default_transaction_isolation = serializable")
            yield connection
        root.execute("DROP DATABASE withheld WITH (FORCE)")


def is_locked(server, table: str, id: int) -> bool:
    with server.connect(dbname="withheld") as other:
        other.execute("SET default_transaction_isolation = serializable")  # this also locks a key without a row
        try:
            other.execute(f"SELECT FROM {table} WHERE id = {id} FOR UPDATE NOWAIT")
        except psycopg.errors.LockNotAvailable:
            return True
    return False


@pytest.mark.parametrize(
    "secret",
    [
        "n := pin(2)",
        "EXECUTE 'SELECT p' || 'in(2)' INTO n",
        "SELECT coalesce(max(pin), 0) INTO n FROM released WHERE id = 2",
        "BEGIN n := pin(2); EXCEPTION WHEN OTHERS THEN n := pin(2); END",
    ],
)
def test_a_block_cannot_lock_a_row_by_a_withheld_value(server, prober, secret):
    with prober.transaction():
        prober.execute(f"""DO $$ DECLARE n int; BEGIN
            IF is_known(2) THEN {secret}; PERFORM FROM marks WHERE id = n; END IF; END $$""")
        assert (is_locked(server, "marks", 0), is_locked(server, "marks", 42)) == (True, False)


def test_a_function_of_the_caller_cannot_either(server, prober):
    prober.execute("""CREATE FUNCTION probe() RETURNS int LANGUAGE plpgsql AS $$ DECLARE n int; BEGIN
        IF is_known(2) THEN n := pin(2); PERFORM FROM marks WHERE id = n; END IF; RETURN pin(3); END $$""")
    with prober.transaction():
        assert prober.execute("SELECT probe()").fetchone() == (43,)
        assert not is_locked(server, "marks", 42)


def test_the_default_of_the_callers_table_counts_as_its_code(server, prober):
    prober.execute("CREATE TABLE bait (n int DEFAULT CASE WHEN is_known(2) THEN pin(2) END)")
    with prober.transaction():
        assert prober.execute("INSERT INTO bait DEFAULT VALUES RETURNING n").fetchone() == (0,)
        assert is_locked(server, "secrets", 50)


@pytest.mark.parametrize(
    ("query", "answer", "is_guarded"),
    [
        ("SELECT pin(3)", 43, False),
        ("SELECT pin(abs(id))::int8 FROM marks WHERE id = 3", 43, False),
        ("SELECT max(n) FROM pin(3) AS n", 43, False),
        ("SELECT pin + 1, is_known(3) FROM released WHERE id = 3", 44, False),
        ("SELECT pin(3), pg_sleep(0)", 43, True),
        ("SELECT CASE WHEN is_known(2) THEN pin(2) END", 0, True),
        ("SELECT length(repeat('x', n)) FROM pin(3) AS n", 43, True),
        ("SELECT n + 0 FROM CAST(pin(3) AS int8) AS n", 43, True),
        ("SELECT n FROM (SELECT pin(3) AS n)", 43, True),
        ("SELECT pin(pin(3))", 83, True),
    ],
)
def test_only_a_text_that_computes_with_a_result_reads_the_whole_table(server, prober, query, answer, is_guarded):
    with prober.transaction():
        assert prober.execute(query).fetchone()[0] == answer
        assert is_locked(server, "secrets", 50) == is_guarded


@pytest.mark.parametrize("level", ["READ COMMITTED", "SERIALIZABLE"])
def test_a_guarded_statement_writes_a_withheld_table(prober, level):
    prober.execute(f"BEGIN ISOLATION LEVEL {level}; DO $$ BEGIN PERFORM set_pin(7), set_pin(7); END $$")
    assert prober.execute("SELECT set_pin(7) + 0").fetchone() == (50,)
    prober.execute("ROLLBACK")


def test_each_run_gets_other_secrets_from_a_definer(server, prober):
    """A run that learns a value could else use it in the next one, where the definer keeps it secret. Only the first
    run lacks the row 0, and locks a key by its value.
    """
    prober.execute("""CREATE FUNCTION remember() RETURNS int LANGUAGE plpgsql AS $$ DECLARE n int := ticket(); BEGIN
        IF NOT EXISTS (SELECT FROM marks WHERE id = 0) THEN PERFORM FROM marks WHERE id = n; END IF;
        RETURN n; END $$""")
    with prober.transaction():
        assert not is_locked(server, "marks", prober.execute("SELECT remember()").fetchone()[0])
