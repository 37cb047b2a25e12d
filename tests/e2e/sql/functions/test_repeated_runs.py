"""Code has the effects that it has on PostgreSQL, although the store runs it several times.

See docs/architecture/sql.md#functions-and-triggers.
"""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import psycopg
import pytest

from tests.e2e.sql.sessions import differences
from tests.support.raw_protocol import SYNC, RawConnection, bind, execute, parse
from tests.support.waiting import TIMEOUT_S, eventually


def function(signature: str, body: str, options: str = "") -> str:
    return f"CREATE FUNCTION {signature} {options} LANGUAGE plpgsql AS $$ {' '.join(body.split())} $$"


def trying(name: str, statement: str, options: str = "") -> str:
    body = f"BEGIN {statement}; RETURN true; EXCEPTION WHEN lock_not_available THEN RETURN false; END"
    return function(f"{name}(n int) RETURNS bool", body, options)


@pytest.mark.smoke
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


@pytest.mark.long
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


def test_a_cursor_commits_no_effects_of_rows_that_were_not_fetched(server, database):
    noting = "FOR SELECT noted(n) FROM generate_series(1, 3) AS n"
    numbering = "FOR SELECT nextval('serials') > 0 FROM generate_series(1, 3)"
    script = f"""
        CREATE TABLE notes (n int); CREATE TABLE due AS SELECT 1 AS n; CREATE SEQUENCE serials
        {function("noted(n int) RETURNS int", "BEGIN INSERT INTO notes VALUES (n); RETURN n; END")}
        {function("doubled(n int) RETURNS int", "BEGIN RETURN 2 * n; END")}
        BEGIN; DECLARE c CURSOR {noting}; FETCH 2 c; FETCH c; CLOSE c; COMMIT
        BEGIN; DECLARE c SCROLL CURSOR {noting}; MOVE ALL c; COMMIT
        BEGIN; DECLARE c NO SCROLL CURSOR WITH HOLD {noting}; FETCH c; COMMIT; CLOSE c
        DECLARE c CURSOR WITH HOLD {noting}
        FETCH c; CLOSE c
        BEGIN; SAVEPOINT s; DECLARE c CURSOR {noting}; FETCH c; ROLLBACK TO s; COMMIT
        BEGIN; DECLARE c CURSOR FOR SELECT doubled(n) FROM generate_series(1, 3) AS n; FETCH c; COMMIT
        BEGIN; DECLARE c CURSOR {noting}; FETCH c; COMMIT -- refused
        BEGIN; DECLARE c CURSOR WITH HOLD {noting}; CLOSE c; COMMIT -- refused
        BEGIN; DECLARE c CURSOR {numbering}; FETCH c; COMMIT
        BEGIN; DECLARE c CURSOR FOR SELECT noted(n) FROM due FOR UPDATE; DELETE FROM due; FETCH c; END -- refused
        TABLE notes ORDER BY 1
        BEGIN; SELECT 1
        DECLARE c CURSOR FOR SELECT pg_advisory_lock(n) FROM generate_series(71, 73) AS n -- refused
        ROLLBACK
        B SELECT pg_try_advisory_lock(72)
    """
    assert not differences(server, database, script)


def test_a_row_limit_commits_no_effects_of_the_later_rows(connection):
    notify = [parse("SELECT pg_notify('limited', n::text) FROM generate_series(1, 2) AS n"), bind(), execute("", 1)]
    with closing(RawConnection(connection)) as raw:
        assert "E 0A000" in raw.send(*notify, SYNC)
        assert "E 0A000" not in raw.send(*notify, execute("", 1), SYNC)


def test_a_row_limit_commits_the_effects_that_postgres_has_before_the_first_row(connection, database):
    """asyncpg's `fetchrow` and `fetchval` ask for one row."""
    queries = (
        "INSERT INTO stakes SELECT FROM generate_series(1, 2) RETURNING id",
        "WITH new AS (INSERT INTO stakes SELECT FROM generate_series(1, 2) RETURNING id) SELECT * FROM new",
        "SELECT * FROM public.stake(abs(2)) AS id WHERE id > 0",
        "SELECT pg_advisory_xact_lock(81), set_config('app.tenant', 'a', true) FROM generate_series(1, 2)",
    )
    body = "BEGIN RETURN QUERY INSERT INTO stakes SELECT FROM generate_series(1, n) RETURNING id; END"
    with psycopg.connect(database, autocommit=True) as theirs:
        for session in (theirs, connection):
            session.execute(f"CREATE TABLE stakes (id serial); {function('stake(n int) RETURNS SETOF int', body)}")
            with closing(RawConnection(session)) as raw:
                for sql in queries:
                    assert raw.send(parse(sql), bind(), execute("", 1), SYNC)[-2:] == ["s", "Z b'I'"], sql
            session.execute("BEGIN; DECLARE c CURSOR FOR SELECT * FROM stake(2); FETCH c; COMMIT")
            assert session.execute("SELECT count(*) FROM stakes").fetchone() == (8,)
    for script in (
        "DECLARE c CURSOR FOR SELECT * FROM stake(2)",
        "DECLARE c CURSOR FOR SELECT * FROM generate_series(1, 2) AS n, stake(n); FETCH c",
    ):
        with pytest.raises(psycopg.errors.FeatureNotSupported):
            connection.execute(f"BEGIN; {script}; COMMIT")


def test_all_runs_get_the_same_random_values(server, connection):
    """The first run finds no row. Had the next one other values, it would look for another row."""
    connection.execute(
        'CREATE EXTENSION pgcrypto; CREATE EXTENSION "uuid-ossp"; CREATE TABLE tickets (id int PRIMARY KEY)'
    )
    connection.execute("INSERT INTO tickets SELECT generate_series(0, 255)")
    values = "random(), gen_random_uuid(), uuidv7(), gen_random_bytes(40)"
    values += ", array_shuffle('{1,2,3,4,5,6}'::int[]), array_sample('{{1,2},{3,4},{5,6},{7,8}}'::int[], 3)"
    values += ", clock_timestamp(), timeofday(), uuid_generate_v1(), uuid_generate_v1mc()"
    body = f"DECLARE n int := hashtext(concat({values})) & 255; BEGIN RETURN (SELECT id FROM tickets WHERE id = n); END"
    connection.execute(function("draw() RETURNS int", body))
    with server.cluster.client() as client:
        assert str(client.execute("EXPLAIN SELECT draw()").rows).count("Read tickets") == 1
    query = "SELECT gen_random_uuid(), draw() FROM generate_series(1, 2)"
    drawn = {id for _ in range(2) for id, _ in connection.execute(query)}
    assert [id.version for id in drawn] == [4] * 4


def test_the_replaced_functions_give_the_values_of_postgres(server, database):
    v1 = "uuid_extract_version(id), uuid_extract_timestamp(id) BETWEEN now() - '1 s'::interval AND now() + '1 h'"
    script = f"""
        CREATE EXTENSION IF NOT EXISTS "uuid-ossp"; {function("nothing() RETURNS int", "BEGIN RETURN 0; END")}
        SELECT nothing(), {v1} FROM unnest(ARRAY[uuid_generate_v1(), uuid_generate_v1mc(), uuidv7()]) AS id
        SELECT nothing(), date_trunc('day', uuid_extract_timestamp(uuidv7('2 days 1 hour')) - now())
        SELECT nothing(), timeofday()::timestamptz BETWEEN now() AND clock_timestamp()
        SELECT nothing(), array_agg(n ORDER BY id) = array_agg(n) FROM (SELECT generate_series(1, 1100) n, uuidv7() id)
        SELECT array_dims(a), a @> '{{1,2,3,4}}' FROM array_shuffle('[2:3][0:1]={{{{1,2}},{{3,4}}}}'::int[]) AS a
        SELECT array_sample('{{{{1}},{{1}}}}'::int[], n), array_shuffle('{{}}'::int[]) FROM generate_series(0, 2) AS n
    """
    assert not differences(server, database, script)


@pytest.mark.parametrize("source", ["clock_timestamp()", pytest.param("gen_salt('md5')", marks=pytest.mark.long)])
def test_a_value_of_chance_finds_rows_as_often_as_they_exist(connection, source):
    """A run that finds no row must not be preferred. Chance fails one test in a billion."""
    connection.execute("""CREATE EXTENSION IF NOT EXISTS pgcrypto; DROP TABLE IF EXISTS lots;
        DROP FUNCTION IF EXISTS wins; CREATE TABLE lots (id int PRIMARY KEY);
        INSERT INTO lots SELECT generate_series(0, 767)""")
    body = f"""DECLARE n int; BEGIN PERFORM FROM lots WHERE id = 0; n := hashtext({source}::text) & 1023;
        RETURN EXISTS (SELECT FROM lots WHERE id = n); END"""
    connection.execute(function("wins() RETURNS bool", body))
    assert sum(connection.execute("SELECT wins()").fetchone()[0] for _ in range(21)) >= 3


def test_a_statement_that_restarts_keeps_the_times_that_it_has_read(connection):
    """The query restarts as a write, and then for its lock. With other times it would write only by a rare chance."""
    body = """DECLARE n int := hashtext(clock_timestamp()::text); BEGIN
        IF n & 1 = 0 THEN RETURN false; END IF; INSERT INTO calls VALUES (n); PERFORM pg_advisory_xact_lock(n);
        RETURN true; END"""
    connection.execute(f"CREATE TABLE calls (n int); {function('ring() RETURNS bool', body)}")
    rings = sum(connection.execute("SELECT ring()").fetchone()[0] for _ in range(40))
    assert connection.execute("SELECT count(*) FROM calls").fetchone()[0] == rings > 2
    connection.execute("SELECT pg_advisory_xact_lock(hashtext(clock_timestamp()::text))")


def test_an_upsert_keeps_the_key_that_the_clock_has_chosen(connection):
    connection.execute("CREATE TABLE slots (id int PRIMARY KEY); INSERT INTO slots SELECT generate_series(8, 255)")
    upsert = "INSERT INTO slots VALUES (hashtext(clock_timestamp()::text) & 255) ON CONFLICT DO NOTHING"
    assert sum(connection.execute(upsert).rowcount for _ in range(8)) < 7


@pytest.mark.parametrize("level", ["READ COMMITTED", "SERIALIZABLE"])
def test_a_time_that_is_read_under_a_lock_follows_its_last_holder(server, connection, level):
    connection.execute("""DROP TABLE IF EXISTS turns; DROP FUNCTION IF EXISTS take_turn;
        CREATE TABLE turns (id int PRIMARY KEY, at timestamptz); INSERT INTO turns VALUES (1)""")
    body = """DECLARE before timestamptz := clock_timestamp(); last timestamptz; BEGIN
        SELECT at INTO last FROM turns WHERE id = 1 FOR UPDATE; RETURN clock_timestamp() > last; END"""
    connection.execute(function("take_turn() RETURNS bool", body))
    with ThreadPoolExecutor(1) as pool, server.connect() as holder:
        holder.execute("BEGIN; UPDATE turns SET at = now() WHERE id = 1")
        connection.execute(f"SET default_transaction_isolation = '{level}'")
        turn = pool.submit(connection.execute, "SELECT take_turn()")
        waiting = f"SELECT pg_blocking_pids({connection.info.backend_pid})"
        with server.connect() as watcher:
            eventually(lambda: watcher.execute(waiting).fetchone()[0])
        holder.execute("UPDATE turns SET at = clock_timestamp() WHERE id = 1; COMMIT")
        assert turn.result(TIMEOUT_S).fetchone() == (True,)


def test_the_lock_timeout_of_code_ends_each_of_its_waits(server, database):
    timed = "SET lock_timeout = '50ms'"
    script = f"""
        CREATE TABLE owner (id int PRIMARY KEY); CREATE TABLE pet (owner int REFERENCES owner); CREATE SEQUENCE tag
        INSERT INTO owner VALUES (1)
        {function("widen() RETURNS void", "BEGIN ALTER TABLE owner ADD note text; END", timed)}
        {function("adopt() RETURNS void", "BEGIN INSERT INTO pet VALUES (1); END", timed)}
        {function("next_tag() RETURNS int8", "BEGIN RETURN nextval('tag'); END", timed)}
        BEGIN; DELETE FROM owner WHERE id = 1; ALTER SEQUENCE tag RESTART
        B SELECT widen() -- fails
        B SELECT adopt() -- fails
        B SELECT next_tag() -- fails
        B DO $$ BEGIN PERFORM set_config('lock_timeout', '50ms', true); TRUNCATE owner CASCADE; END $$ -- fails
        B DO $$ BEGIN SET LOCAL lock_timeout = 50; DROP TABLE owner CASCADE; END $$ -- fails
        ROLLBACK
        BEGIN; DO $$ BEGIN SET LOCAL app.tenant TO 'a''b'; SET app.share = 0.5; END $$; SHOW app.tenant; COMMIT
        SELECT current_setting('app.tenant', true) IS DISTINCT FROM 'a''b', current_setting('app.share')
    """
    assert not differences(server, database, script)


def test_the_lock_timeout_of_a_function_that_is_not_called_ends_no_wait(server, connection):
    connection.execute(f"""CREATE TABLE gates (id int PRIMARY KEY, n int); INSERT INTO gates VALUES (1, 0);
        {function("hurry() RETURNS void", "BEGIN END", "SET lock_timeout = '1ms'")}""")
    block = "DO $$ BEGIN IF false THEN PERFORM hurry(); END IF; UPDATE gates SET n = n + 1 WHERE id = 1; END $$"
    with ThreadPoolExecutor(1) as pool, server.connect() as holder, server.connect() as watcher:
        holder.execute("BEGIN; UPDATE gates SET n = 1 WHERE id = 1")
        update = pool.submit(connection.execute, block)
        waiting = f"SELECT pg_blocking_pids({connection.info.backend_pid})"
        eventually(lambda: update.done() or watcher.execute(waiting).fetchone()[0])
        holder.execute("COMMIT")
        update.result(TIMEOUT_S)
    assert connection.execute("SELECT n FROM gates").fetchone() == (2,)


@pytest.mark.long
def test_a_query_that_turns_out_to_write_keeps_its_random_values(connection):
    """It writes in a tenth of all calls, and would else in a hundredth. Chance fails one test in a billion."""
    connection.execute("CREATE SEQUENCE heads")
    connection.execute(function("toss() RETURNS bool", "BEGIN RETURN random() < 0.1 AND nextval('heads') > 0; END"))
    assert sum(connection.execute("SELECT toss()").fetchone()[0] for _ in range(700)) > 25


def test_a_branch_that_only_missing_rows_lead_to_is_not_refused(connection):
    connection.execute("CREATE TABLE embargo AS SELECT 1 AS id")
    for forbidden in ("PREPARE secret AS SELECT", "PERFORM ctid FROM embargo", "PERFORM FROM txstore_tables"):
        block = f"DO $$ BEGIN IF NOT EXISTS (SELECT FROM embargo WHERE id = {{}}) THEN {forbidden}; END IF; END $$"
        connection.execute(block.format(1))
        with pytest.raises((psycopg.NotSupportedError, psycopg.errors.InsufficientPrivilege)):
            connection.execute(block.format(2))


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
