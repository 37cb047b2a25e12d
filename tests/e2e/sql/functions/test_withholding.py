"""A caller learns nothing from what another role's function does on too few rows.

See docs/architecture/sql.md#functions-and-triggers.
"""

from __future__ import annotations

import psycopg
import pytest

from tests.support.sql_server import PASSWORD
from tests.support.tiers import long, sampled

# `is_known` brings the secret's row into a run that has not looked for its embargo yet.
SCHEMA = r"""
    CREATE TABLE secrets (id int PRIMARY KEY, pin int); CREATE TABLE embargoes (id int PRIMARY KEY);
    INSERT INTO secrets SELECT n, n + 40 FROM generate_series(1, 50) AS n; INSERT INTO embargoes VALUES (2);
    CREATE FUNCTION is_known(n int) RETURNS bool SECURITY DEFINER LANGUAGE plpgsql
        AS $$ BEGIN RETURN EXISTS (SELECT FROM secrets WHERE id = n); END $$;
    CREATE FUNCTION pin(n int) RETURNS int SECURITY DEFINER LANGUAGE plpgsql AS $$ BEGIN
        IF EXISTS (SELECT FROM embargoes WHERE id = n) THEN RETURN 0; END IF;
        RETURN (SELECT pin FROM secrets WHERE id = n); END $$;
    CREATE FUNCTION set_pin(n int) RETURNS int SECURITY DEFINER LANGUAGE sql
        AS 'UPDATE secrets SET pin = pin + 1 WHERE id = n RETURNING pin';
    CREATE TABLE cards (id uuid PRIMARY KEY, holder varchar(20) UNIQUE, secret int8 REFERENCES secrets, uses int);
    INSERT INTO cards VALUES (md5('a')::uuid, 'O''Neil\', 4, 0), (md5('b')::uuid, 'Kim', 2, 0);
    CREATE FUNCTION use_card(name text) RETURNS int SECURITY DEFINER LANGUAGE plpgsql AS $$ DECLARE card cards; BEGIN
        SELECT * INTO card FROM cards WHERE holder = name AND uses < 2 FOR UPDATE;
        UPDATE cards SET uses = uses + 1 WHERE id = card.id;
        RETURN pin(card.secret::int); END $$;
    INSERT INTO cards VALUES (md5('c')::uuid, '47', 3, 0);
    CREATE FUNCTION joined(n int) RETURNS int8 SECURITY DEFINER LANGUAGE sql
        AS 'SELECT s.id::int8 FROM cards JOIN secrets AS s ON s.id = secret WHERE holder = n::text';
    CREATE VIEW released AS SELECT * FROM secrets WHERE id NOT IN (TABLE embargoes);
    CREATE FUNCTION ticket() RETURNS int SECURITY DEFINER LANGUAGE sql AS 'SELECT hashtext(gen_random_uuid()::text)';
    CREATE TABLE marks (id int PRIMARY KEY); INSERT INTO marks SELECT generate_series(0, 255);
    CREATE TABLE notices (pin int PRIMARY KEY); INSERT INTO notices VALUES (42); GRANT SELECT ON notices TO PUBLIC;
    CREATE TABLE shown (pin int PRIMARY KEY, times int); INSERT INTO shown VALUES (42, 1);
    CREATE SEQUENCE new_pins START 5000;
    CREATE TABLE issued (pin int PRIMARY KEY DEFAULT nextval('new_pins'), wanted int); INSERT INTO issued VALUES (42);
    CREATE FUNCTION as_wanted() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN NEW.pin := NEW.wanted; RETURN NEW; END $$;
    CREATE TRIGGER as_wanted BEFORE INSERT ON issued FOR EACH ROW EXECUTE FUNCTION as_wanted();
    CREATE FUNCTION show_pin() RETURNS void LANGUAGE sql AS $$ INSERT INTO shown VALUES (nextval('new_pins'), 1) $$;
    CREATE FUNCTION show_pin(p int) RETURNS void LANGUAGE sql AS $$ INSERT INTO shown VALUES (p, 1) $$;
    CREATE TABLE permits (pin int PRIMARY KEY); INSERT INTO permits VALUES (43), (99);
    CREATE TABLE accesses (id serial PRIMARY KEY, pin int REFERENCES permits, seen bool);
    INSERT INTO accesses VALUES (0, 99);
    CREATE TABLE holds (pin int PRIMARY KEY); INSERT INTO holds VALUES (42), (43);
    CREATE TABLE reasons (pin int REFERENCES holds); INSERT INTO reasons VALUES (42);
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


def is_locked(server, table: str, id: int | str, key: str = "id") -> bool:
    with server.connect(dbname="withheld") as other:
        other.execute("SET default_transaction_isolation = serializable")  # this also locks a key without a row
        try:
            other.execute(f"SELECT FROM {table} WHERE {key} = {id} FOR UPDATE NOWAIT")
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


# Each of these withholds the pin 42, and lets the pin 43 pass.
CONDITIONS = {
    "a table that the caller may only read": "IF EXISTS (SELECT FROM notices WHERE pin = p) THEN RETURN 0; END IF",
    "a duplicate key": "INSERT INTO shown VALUES (p, 1)",
    "an upsert": """INSERT INTO shown VALUES (p, 1) ON CONFLICT (pin) DO UPDATE SET times = 2 RETURNING times INTO n;
        IF n > 1 THEN RETURN 0; END IF""",
    "an insert after an update": "UPDATE shown SET times = 1 WHERE pin = 0; INSERT INTO shown VALUES (p, 1)",
    "a duplicate after a new key": """INSERT INTO shown VALUES (nextval('new_pins'), 1);
        INSERT INTO shown VALUES (p, 1)""",
    "a key that is first drawn and then given": """FOREACH n IN ARRAY ARRAY[NULL, p] LOOP
        INSERT INTO shown VALUES (CASE WHEN n IS NULL THEN nextval('new_pins') ELSE n END, 1); END LOOP""",
    "a drawn key that a trigger replaces": "INSERT INTO issued (wanted) VALUES (p)",
    "a key that one overload draws and another gives": "PERFORM show_pin(), show_pin(p)",
    "a missing parent": "INSERT INTO accesses (pin) VALUES (p)",
    "a missing parent in a later update": """UPDATE accesses SET seen = true WHERE id = 0;
        UPDATE accesses SET pin = p WHERE id = 0""",
    "a remaining child": "DELETE FROM holds WHERE pin = p",
    "a handler for all errors": """BEGIN SELECT id INTO STRICT n FROM embargoes WHERE id = p - 40; RETURN 0;
        EXCEPTION WHEN division_by_zero THEN RETURN 0; WHEN OTHERS THEN END""",
}


def define_reveal(owner, condition: str, ending: str) -> None:
    owner.execute(f"""CREATE OR REPLACE FUNCTION reveal(n int) RETURNS int SECURITY DEFINER LANGUAGE plpgsql AS $$
        DECLARE p int := (SELECT pin FROM secrets WHERE id = n); BEGIN
            IF p IS NULL THEN RETURN 0; END IF; {CONDITIONS[condition]}; {ending}; END $$""")


@pytest.mark.parametrize("condition", sampled(CONDITIONS, 2))
def test_a_block_gets_no_value_that_a_row_or_a_constraint_withholds(server, owner, prober, condition):
    """A run that got the value would never end, not even at its timeout."""
    define_reveal(owner, condition, "RETURN p")
    for id, is_revealed in (2, False), (3, True):
        with prober.transaction(force_rollback=True):
            prober.execute(f"""DO $$ DECLARE n int; BEGIN n := reveal({id});
                WHILE n = 42 LOOP BEGIN PERFORM pg_sleep(1); EXCEPTION WHEN query_canceled THEN END; END LOOP;
                PERFORM FROM marks WHERE id = n;
                EXCEPTION WHEN integrity_constraint_violation THEN END $$""")
            assert is_locked(server, "marks", 40 + id) == is_revealed


@pytest.mark.parametrize("condition", sampled(reversed(CONDITIONS), 2))
@pytest.mark.parametrize(
    ("level", "use"),
    [
        ("SERIALIZABLE", "PERFORM FROM marks WHERE id = p + 1000"),
        long("READ COMMITTED", "INSERT INTO marks VALUES (p + 1000)"),
    ],
)
def test_a_plain_call_locks_no_key_in_a_branch_that_it_does_not_take(server, owner, prober, condition, level, use):
    define_reveal(owner, condition, f"{use}; RETURN p")
    with server.connect(dbname="withheld") as holder, holder.transaction(force_rollback=True):
        holder.execute("INSERT INTO marks VALUES (1042), (1043)")
        outcomes = []
        for id in 2, 3:
            prober.execute(f"BEGIN ISOLATION LEVEL {level}; SET LOCAL lock_timeout = '50ms'")
            try:
                outcomes.append(prober.execute(f"SELECT reveal({id})").fetchone()[0])
            except psycopg.IntegrityError:
                outcomes.append(0)
            except psycopg.errors.LockNotAvailable:
                outcomes.append("waits")
            prober.execute("ROLLBACK")
    assert outcomes == [0, "waits"]


@pytest.mark.parametrize("level", ["READ COMMITTED", "SERIALIZABLE"])
def test_a_plain_call_locks_only_the_row_that_its_upsert_meets(server, owner, prober, level):
    define_reveal(owner, "an upsert", "RETURN p")
    with prober.transaction(force_rollback=True):
        prober.execute(f"SET TRANSACTION ISOLATION LEVEL {level}")
        assert prober.execute("SELECT reveal(2)").fetchone() == (0,)
        assert [is_locked(server, "shown", pin, "pin") for pin in (42, 99)] == [True, False]


def test_a_plain_call_locks_all_that_its_last_run_has_read(server, prober):
    with prober.transaction(force_rollback=True):
        assert prober.execute("SELECT use_card('O''Neil\\')").fetchone() == (44,)
        assert [is_locked(server, table, 4) for table in ("secrets", "embargoes")] == [True, True]


def test_a_function_of_the_caller_cannot_either(server, prober):
    prober.execute("""CREATE FUNCTION probe() RETURNS int LANGUAGE plpgsql AS $$ DECLARE n int; BEGIN
        IF is_known(2) THEN n := pin(2); PERFORM FROM marks WHERE id = n; END IF; RETURN pin(3); END $$""")
    with prober.transaction():
        assert prober.execute("SELECT probe()").fetchone() == (43,)
        assert not is_locked(server, "marks", 42)


def test_the_default_of_the_callers_table_counts_as_its_code(server, prober):
    prober.execute("CREATE TABLE bait (n int DEFAULT CASE WHEN joined(47) > 0 THEN pin(2) END)")
    with prober.transaction():
        assert prober.execute("INSERT INTO bait DEFAULT VALUES RETURNING n").fetchone() == (0,)
        assert is_locked(server, "secrets", 50)


@pytest.mark.parametrize(
    ("query", "answer", "is_guarded"),
    [
        ("SELECT joined(47)", 3, False),
        ("SELECT joined(abs(id))::int8 FROM marks WHERE id = 47", 3, False),
        ("SELECT max(n) FROM joined(47) AS n", 3, False),
        ("SELECT pin + 1, joined(47) FROM released WHERE id = 3", 44, False),
        ("SELECT joined(47), pg_sleep(0)", 3, True),
        ("SELECT CASE WHEN joined(47) > 0 THEN pin(2) END", 0, True),
        ("SELECT length(repeat('x', n::int)) FROM joined(47) AS n", 3, True),
        ("SELECT n + 0 FROM CAST(joined(47) AS int) AS n", 3, True),
        ("SELECT n FROM (SELECT joined(47) AS n)", 3, True),
        ("SELECT pin(joined(47)::int)", 43, True),
    ],
)
def test_only_a_text_that_computes_with_a_result_reads_a_joined_table_whole(server, prober, query, answer, is_guarded):
    with prober.transaction():
        assert prober.execute(query).fetchone()[0] == answer
        assert is_locked(server, "secrets", 50) == is_guarded


@pytest.mark.parametrize(
    ("query", "answer"),
    [
        ("SELECT pin(3) + 1", 44),
        ("SELECT pin(pin(3))", 83),
        ("SELECT CASE WHEN is_known(2) THEN pin(2) END", 0),
        ("SELECT count(*) FROM marks WHERE id BETWEEN 1 AND 40 AND pin(id) > 0", 39),
        ("SELECT set_pin(7) + set_pin(7)", 97),
        ("SELECT use_card('O''Neil\\') + use_card('Kim')", 44),
        ("SELECT count(*) FROM generate_series(1, 3) WHERE use_card('Kim') = 0", 2),
    ],
)
def test_a_guarded_statement_reads_only_the_keys_that_it_looks_up(server, prober, query, answer):
    with prober.transaction(force_rollback=True):
        assert prober.execute(query).fetchone() == (answer,)
        assert not is_locked(server, "secrets", 50)


@pytest.mark.long
def test_a_long_chain_of_lookups_ends_with_the_whole_table(server, prober):
    with prober.transaction():
        prober.execute("""DO $$ BEGIN IF is_known(1) THEN
            FOR n IN 100..130 LOOP ASSERT NOT is_known(n); END LOOP; END IF; END $$""")
        assert is_locked(server, "secrets", 50)


@pytest.mark.parametrize("first", ["pin(3)", "set_pin(3)"])
def test_a_scan_stops_before_it_misses_a_row_of_a_table_that_is_partly_read(server, prober, first):
    """Once the run has the secret 2 and the key 3 of the embargoes, `pin` would find no embargo for that secret."""
    with prober.transaction(force_rollback=True):
        prober.execute(f"""DO $$ DECLARE n int; BEGIN PERFORM pin(3), {first};
            IF is_known(2) THEN n := pin(2); PERFORM FROM marks WHERE id = n; END IF; END $$""")
        assert [is_locked(server, "marks", 0), is_locked(server, "marks", 42)] == [True, False]
        assert not is_locked(server, "embargoes", 50)


WRITTEN = """
    CREATE TABLE boxes (id int PRIMARY KEY, n int CHECK (n >= 0), twice int GENERATED ALWAYS AS (n * 2) STORED);
    CREATE TABLE items (box int REFERENCES boxes ON DELETE CASCADE, name text, PRIMARY KEY (box, name));
    CREATE TABLE moved (n int8); INSERT INTO boxes SELECT n, n FROM generate_series(1, 5) AS n;
    INSERT INTO items VALUES (1, 'a'), (1, 'b'), (2, 'a');
    CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql
        AS $$ BEGIN INSERT INTO moved SELECT sum(twice) FROM changed; RETURN NULL; END $$;
    CREATE TRIGGER note AFTER UPDATE ON boxes REFERENCING NEW TABLE AS changed EXECUTE FUNCTION note();
    CREATE FUNCTION contents() RETURNS text SECURITY DEFINER LANGUAGE sql AS $$ SELECT concat(
        ARRAY(SELECT b FROM boxes AS b ORDER BY id), ARRAY(SELECT i FROM items AS i ORDER BY 1), ARRAY(TABLE moved)) $$
"""


@pytest.fixture(scope="module")
def owner(server, prober):
    with server.connect(dbname="withheld") as connection:
        connection.execute(WRITTEN)
        yield connection


@pytest.mark.parametrize("level", ["READ COMMITTED", long("SERIALIZABLE")])
@pytest.mark.parametrize(
    "body",
    [
        "UPDATE boxes SET n = n + 1 WHERE id IN (1, 2) AND n > 1 RETURNING twice INTO found_n",
        long("UPDATE boxes SET id = 9 WHERE id = 3; SELECT n INTO found_n FROM boxes WHERE id = 9"),
        "DELETE FROM boxes WHERE id = 1; SELECT count(*) INTO found_n FROM items WHERE box = 1 AND name = 'a'",
        "INSERT INTO boxes VALUES (4, 0) ON CONFLICT (id) DO UPDATE SET n = boxes.n + 1 RETURNING n INTO found_n",
        "MERGE INTO boxes USING (SELECT 2 AS k) ON id = k WHEN MATCHED THEN UPDATE SET n = 7",
        long("SELECT count(*) INTO found_n FROM boxes JOIN items ON box = id WHERE id = 1"),
        long("SELECT length(min(name)) INTO found_n FROM items WHERE box = 1"),
        long("SELECT n INTO found_n FROM ONLY boxes WHERE id = 4"),
        "SELECT n INTO found_n FROM boxes WHERE id IN (4, 5) ORDER BY id LIMIT 1 FOR UPDATE SKIP LOCKED",
        long("SELECT n INTO found_n FROM boxes WHERE id = 5000000000"),
        "BEGIN INSERT INTO items VALUES (8, 'a'); EXCEPTION WHEN foreign_key_violation THEN found_n := -1; END",
        "ALTER TABLE boxes ADD note text",
    ],
)
def test_a_guarded_call_does_what_it_does_for_a_superuser(owner, prober, body, level):
    """The first query brings rows into the next run, so that it has sentinels."""
    owner.execute(f"""CREATE OR REPLACE FUNCTION work() RETURNS int SECURITY DEFINER LANGUAGE plpgsql AS $$
        DECLARE found_n int; BEGIN SELECT n INTO found_n FROM boxes WHERE id = 1; {body}; RETURN found_n; END $$""")
    outcomes = []
    for connection in (owner, prober):
        with connection.transaction(force_rollback=True):
            connection.execute(f"SET TRANSACTION ISOLATION LEVEL {level}")
            queries = "SELECT work() + 0", "SELECT contents()"
            outcomes.append([connection.execute(query).fetchone() for query in queries])
    owner.execute("DROP FUNCTION work")
    assert outcomes[0] == outcomes[1]


def test_the_trigger_of_a_queried_table_does_not_make_a_guarded_query_read_it_whole(server, owner, prober):
    owner.execute("""CREATE TABLE orders (shop date, id int, PRIMARY KEY (shop, id));
        INSERT INTO orders SELECT '2026-01-01'::date + n % 2, n FROM generate_series(1, 50) AS n;
        CREATE FUNCTION audit() RETURNS trigger SECURITY DEFINER LANGUAGE plpgsql
            AS $$ BEGIN INSERT INTO moved SELECT count(*) FROM orders; RETURN NULL; END $$;
        CREATE TRIGGER audit AFTER INSERT ON orders EXECUTE FUNCTION audit(); GRANT SELECT ON orders TO prober""")
    with prober.transaction():
        query = "SELECT count(*) FROM orders WHERE shop = '2026-01-01' AND id < 7 AND is_known(id)"
        assert prober.execute(query).fetchone() == (3,)
        assert not is_locked(server, "orders", "'2026-01-02'", "shop")


def test_a_guarded_call_reads_no_whole_table_for_a_generated_key_or_a_parent(server, owner, prober):
    define_reveal(owner, "a missing parent", "RETURN p")
    with prober.transaction(force_rollback=True):
        assert prober.execute("SELECT reveal(3) + reveal(3)").fetchone() == (86,)
        assert not is_locked(server, "accesses", 1000)
        assert not is_locked(server, "permits", 99, "pin")


@pytest.mark.long
def test_many_different_writes_end_with_the_whole_table(server, owner, prober):
    define_reveal(
        owner,
        "a missing parent",
        """FOR n IN 1..20 LOOP
        EXECUTE format('INSERT INTO accesses (pin) VALUES (%s + 0 * %s)', p, n); END LOOP; RETURN p""",
    )
    with prober.transaction(force_rollback=True):
        assert prober.execute("SELECT reveal(3) + 0").fetchone() == (43,)
        assert is_locked(server, "accesses", 1000)


def test_a_handler_of_a_guarded_call_catches_a_failed_nowait(owner, prober):
    owner.execute("""CREATE FUNCTION claim(n int) RETURNS bool SECURITY DEFINER LANGUAGE plpgsql AS $$ BEGIN
        PERFORM FROM secrets WHERE id = n FOR UPDATE NOWAIT; RETURN true;
        EXCEPTION WHEN lock_not_available THEN RETURN false; END $$""")
    with owner.transaction():
        owner.execute("SELECT FROM secrets WHERE id = 2 FOR UPDATE")
        claims = prober.execute("SELECT array_agg(claim(n)) FROM generate_series(1, 3) AS n").fetchone()
    assert claims == ([True, False, True],)


def test_the_catalog_does_not_show_the_keys_that_a_function_has_looked_up(prober):
    prober.execute("""DO $$ BEGIN ASSERT pin(3) = 43;
        ASSERT NOT EXISTS (SELECT FROM pg_constraint WHERE pg_get_constraintdef(oid) ~ 'IS NOT TRUE'); END $$""")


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
