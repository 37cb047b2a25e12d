"""Code has the effects that it has on PostgreSQL, although the store runs it several times (decision 021)."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import psycopg
import pytest

from tests.nodes.pgwire.sessions import differences
from tests.support.waiting import TIMEOUT_S, eventually


def function(signature: str, body: str, options: str = "") -> str:
    return f"CREATE FUNCTION {signature} {options} LANGUAGE plpgsql AS $$ {' '.join(body.split())} $$"


def trying(name: str, statement: str, options: str = "") -> str:
    body = f"BEGIN {statement}; RETURN true; EXCEPTION WHEN lock_not_available THEN RETURN false; END"
    return function(f"{name}(n int) RETURNS bool", body, options)


def test_lock_table_locks_in_code_and_outside(server, database):
    guarded = "BEGIN IF NOT EXISTS (SELECT FROM till WHERE id = 1) THEN LOCK till; END IF; END"
    script = f"""
        CREATE TABLE till (id int PRIMARY KEY, cash int); CREATE VIEW tills AS TABLE till
        INSERT INTO till VALUES (1, 100)
        {trying("try_lock", "LOCK TABLE ONLY public.till NOWAIT")}
        {trying("try_share", "EXECUTE format('LOCK %I IN SHARE MODE NOWAIT', 'tills')")}
        LOCK till -- fails
        B SET lock_timeout = 50
        BEGIN ISOLATION LEVEL READ COMMITTED; LOCK /* its table */ tills IN SHARE MODE
        B SELECT try_lock(0), try_share(0)
        B INSERT INTO till VALUES (2, 0) -- fails
        SELECT try_lock(0)
        B SELECT try_share(0)
        B BEGIN; LOCK till IN ROW SHARE MODE NOWAIT -- fails
        B ROLLBACK; RESET lock_timeout
        LOCK nothing -- fails
        ROLLBACK; BEGIN; DO $$ {guarded} $$
        B SELECT try_share(0)
        ROLLBACK
    """
    assert not differences(server, database, script)


def test_a_handler_catches_the_errors_that_only_the_shards_know(server, database):
    orphan = "BEGIN {}; EXCEPTION WHEN foreign_key_violation THEN INSERT INTO kid VALUES (1, 5); END"
    script = f"""
        CREATE TABLE job (id int PRIMARY KEY, n int); CREATE TABLE kid (job int, n int)
        INSERT INTO job VALUES (1), (2), (3); INSERT INTO kid VALUES (7, 0)
        ALTER TABLE kid ADD FOREIGN KEY (job) REFERENCES job NOT VALID
        DO $$ {orphan.format("INSERT INTO kid VALUES (9)")} $$
        DO $$ {orphan.format("UPDATE kid SET job = job, n = n + 1")} $$
        DO $$ {orphan.format("UPDATE kid SET job = 8")} $$
        TABLE kid ORDER BY 1, 2
        {trying("claim", "PERFORM FROM job WHERE id = $1 FOR UPDATE NOWAIT")}
        {trying("touch", "UPDATE job SET n = 1 WHERE id = $1", "SET lock_timeout = '50ms'")}
        BEGIN; SELECT claim(2)
        B SELECT claim(n) FROM generate_series(1, 3) AS n
        B SELECT touch(2)
        ROLLBACK
    """
    assert not differences(server, database, script)


def test_code_sees_the_names_ids_and_times_of_its_transaction(server, database):
    names = "DECLARE current_time int; BEGIN SELECT 1 user INTO current_time; RETURN 1; END"
    audit = "BEGIN INSERT INTO audit VALUES (TG_RELID); RETURN NULL; END"
    script = f"""
        CREATE TABLE task (id int PRIMARY KEY CHECK ('task'::regclass::text = 'task'), n int)
        CREATE TABLE audit (source oid); {function("audited() RETURNS trigger", audit)}
        CREATE TRIGGER audited AFTER INSERT ON task EXECUTE FUNCTION audited()
        INSERT INTO task VALUES (1), (2)
        ALTER TABLE task ALTER n TYPE text
        SELECT source::regclass::text, source = 'task'::regclass FROM audit
        SELECT pg_try_advisory_lock('task'::regclass::int, id) FROM task WHERE id = 1
        B SELECT pg_try_advisory_lock(oid::int, 1) FROM pg_class WHERE relname = 'task'
        {function("named() RETURNS int", names)}
        {function("as_time(t text) RETURNS timestamptz", "BEGIN RETURN t; END")}
        SELECT named(), as_time('now') = now()
        SELECT a = now() FROM json_to_record('{{"a": "now"}}') AS x (a timestamptz)
        CREATE MATERIALIZED VIEW tasks AS TABLE task
        {function("renew() RETURNS void", "BEGIN REFRESH MATERIALIZED VIEW CONCURRENTLY tasks; END")}
        SELECT renew() -- fails
        CREATE UNIQUE INDEX ON tasks (id); SELECT renew()
        SELECT prosrc FROM pg_proc, audit WHERE proname = 'renew'
        SELECT prosrc, named() FROM pg_proc WHERE proname = 'renew' -- refused
        CREATE FUNCTION pathed() RETURNS int SET search_path FROM CURRENT RETURN 1
        SELECT proconfig FROM pg_proc WHERE proname = 'pathed'
        CREATE MATERIALIZED VIEW placed AS SELECT current_schema -- refused
        BEGIN; DECLARE c CURSOR FOR SELECT id FROM task AS t ORDER BY id FOR UPDATE
        UPDATE task SET n = 1 WHERE id = 2; FETCH ALL c; COMMIT
        BEGIN; DECLARE c CURSOR FOR SELECT id AS md5 FROM task ORDER BY md5 FOR UPDATE; SAVEPOINT s
        DELETE FROM task WHERE id = 2; FETCH c; ROLLBACK TO s; FETCH c; COMMIT
        DO $$ DECLARE d date; BEGIN SELECT INTO d current_date; PERFORM DISTINCT ON (abs(1)) current_date; END $$
    """
    assert not differences(server, database, script)


def test_all_runs_get_the_same_random_values(server, connection):
    """The first run finds no row. Had the next one other values, it would look for another row."""
    connection.execute("CREATE EXTENSION pgcrypto; CREATE TABLE tickets (id int PRIMARY KEY)")
    connection.execute("INSERT INTO tickets SELECT generate_series(0, 255)")
    values = "random(), gen_random_uuid(), right(uuidv7()::text, 9), gen_random_bytes(40)"
    values += ", array_shuffle('{1,2,3,4,5,6}'::int[])"
    body = f"DECLARE n int := hashtext(concat({values})) & 255; BEGIN RETURN (SELECT id FROM tickets WHERE id = n); END"
    connection.execute(function("draw() RETURNS int", body))
    with server.cluster.client() as client:
        assert str(client.execute("EXPLAIN SELECT draw()").rows).count("Read tickets") == 1
    query = "SELECT gen_random_uuid(), draw() FROM generate_series(1, 2)"
    drawn = {id for _ in range(2) for id, _ in connection.execute(query)}
    assert [id.version for id in drawn] == [4] * 4


@pytest.mark.long
def test_a_query_that_turns_out_to_write_keeps_its_random_values(connection):
    """It writes in a tenth of all calls, and would else in a hundredth. Chance fails one test in a billion."""
    connection.execute("CREATE SEQUENCE heads")
    connection.execute(function("toss() RETURNS bool", "BEGIN RETURN random() < 0.1 AND nextval('heads') > 0; END"))
    assert sum(connection.execute("SELECT toss()").fetchone()[0] for _ in range(700)) > 25


def test_a_branch_that_only_missing_rows_lead_to_is_not_refused(connection):
    connection.execute("CREATE TABLE embargo AS SELECT 1 AS id")
    for forbidden in ("LISTEN secret", "PERFORM ctid FROM embargo", "PERFORM FROM txstore_tables"):
        block = f"DO $$ BEGIN IF NOT EXISTS (SELECT FROM embargo WHERE id = {{}}) THEN {forbidden}; END IF; END $$"
        connection.execute(block.format(1))
        with pytest.raises((psycopg.NotSupportedError, psycopg.errors.InsufficientPrivilege)):
            connection.execute(block.format(2))


def test_an_index_whose_keys_could_not_be_found_again_is_refused(server, database):
    script = f"""
        {function("day_of(x timestamptz) RETURNS date", "BEGIN RETURN x::date; END", "IMMUTABLE")}
        {function("is_live(x timestamptz) RETURNS bool", "BEGIN RETURN x > now(); END", "IMMUTABLE")}
        CREATE TABLE visit (at timestamptz); CREATE UNIQUE INDEX ON visit (day_of(at))
        INSERT INTO visit VALUES ('2126-01-01 23:00')
        CREATE UNIQUE INDEX ON visit (at) WHERE is_live(at) -- refused
        B SET TIME ZONE 'Asia/Tokyo'
        B INSERT INTO visit VALUES ('2126-01-05 03:00') -- refused
        B DELETE FROM visit
        INSERT INTO visit VALUES ('2126-01-01 22:00')
    """
    assert not differences(server, database, script)


def test_copy_reads_an_interval_with_the_fields_of_its_column(connection):
    connection.execute("CREATE TEMP TABLE shifts (length interval hour)")
    with connection.cursor().copy("COPY shifts FROM STDIN") as copy:
        copy.write("5\n")
    assert connection.execute("SELECT length::text FROM shifts").fetchall() == [("05:00:00",)]


def test_copy_fills_a_view_and_reports_its_first_fault(connection):
    connection.execute(f"""CREATE TABLE codes (n int, code varchar(2)); CREATE VIEW shown AS TABLE codes;
        {function("fill() RETURNS trigger", "BEGIN INSERT INTO codes SELECT NEW.*; RETURN NULL; END")};
        CREATE TRIGGER fill INSTEAD OF INSERT ON shown FOR EACH ROW EXECUTE FUNCTION fill()""")
    with connection.cursor().copy("COPY shown FROM STDIN") as copy:
        copy.write("1\tab\n")
    assert copy.cursor.rowcount == 1
    too_long = psycopg.errors.StringDataRightTruncation
    with pytest.raises(too_long), connection.cursor().copy("COPY codes FROM STDIN") as copy:
        copy.write("2\ttoo long\n3\n")
    assert connection.execute("TABLE codes").fetchall() == [(1, "ab")]


def test_a_cancel_ends_a_commit_that_waits_for_a_lock(server, connection):
    connection.execute("""CREATE TABLE parent (id int PRIMARY KEY); INSERT INTO parent VALUES (1);
        CREATE TABLE child (id int REFERENCES parent INITIALLY DEFERRED)""")
    with ThreadPoolExecutor(1) as pool, server.connect() as holder:
        holder.execute("BEGIN; DELETE FROM parent WHERE id = 1")
        connection.execute("BEGIN; INSERT INTO child VALUES (1)")
        commit = pool.submit(connection.execute, "COMMIT")
        eventually(lambda: connection.cancel() or commit.done())
        assert commit.exception(TIMEOUT_S).sqlstate == "57014"
    assert connection.execute("TABLE child").fetchall() == []


def test_setval_holds_on_all_nodes_despite_a_cache(server, connection):
    def draw(node: int) -> int:
        with server.cluster.client(node) as client:
            return client.execute("SELECT nextval('cached')").rows[0][0]

    connection.execute("CREATE SEQUENCE cached CACHE 100")
    assert len({draw(node) for node in (1, 2, 3)}) == 3
    connection.execute("SELECT setval('cached', 500)")
    assert min(draw(node) for node in (1, 2, 3)) > 500
