"""Tests what a repeated statement with code saves, and that nobody can notice what it keeps or guesses."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any
from unittest.mock import patch

import pytest

from nodes.postgres import loader
from nodes.postgres.catalog.vacuum import Vacuum
from nodes.postgres.client.connection import PostgresConnection
from nodes.postgres.client.prepared import Command, script_of
from nodes.postgres.client.temp_files import DeleteTempFiles
from nodes.postgres.routines.code import EvaluateCode
from nodes.postgres.routines.recorder import START_SQL
from nodes.postgres.worker import process, with_database
from nodes.workers.pool import Flow, PendingTask
from nodes.workers.process import TaskRunner
from nodes.workers.tasks import WorkerTask, tasks
from tests.sim.env.timeline import MS
from tests.sim.lockstep import USER, Client, lockstep, roles_sql
from tests.sim.workloads.keyed_triggers import KeyedTriggerWorkload
from txstore.errors import NotSupported
from txstore.protocol.messages import TxnOp, TxnRequest
from txstore.protocol.requests import Isolation, Statement

SCHEMA = (
    "CREATE TABLE owners (id int PRIMARY KEY, name text)",
    "CREATE TABLE docs (id int PRIMARY KEY, owner int, edits int DEFAULT 0)",
    "CREATE TABLE notes (id int PRIMARY KEY, doc int, body text)",
    "INSERT INTO owners SELECT n + 200, 'owner ' || n FROM generate_series(1, 9) AS n",
    "INSERT INTO docs SELECT n + 100, n + 200 FROM generate_series(1, 9) AS n",
    "INSERT INTO notes SELECT n, n + 100 FROM generate_series(1, 9) AS n",
    """CREATE FUNCTION touch() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
        IF NEW.body = 'invalid' THEN PERFORM FROM docs WHERE id = 0 FOR UPDATE; RAISE EXCEPTION 'invalid'; END IF;
        IF NEW.body <> 'quiet' THEN UPDATE docs SET edits = edits + 1 WHERE id = NEW.doc; END IF;
        RETURN NULL; END $$""",
    "CREATE TRIGGER touch AFTER UPDATE ON notes FOR EACH ROW EXECUTE FUNCTION touch()",
    """CREATE FUNCTION owner_of(doc int) RETURNS text LANGUAGE plpgsql AS $$
        DECLARE key int := (SELECT owner FROM docs WHERE id = doc);
        BEGIN RETURN (SELECT name FROM owners WHERE id = key); END $$""",
    "CREATE INDEX ON docs (owner)",
    "CREATE FUNCTION docs_of(who int) RETURNS int[] RETURN (SELECT array_agg(id) FROM docs WHERE owner = who)",
    "GRANT ALL ON owners, docs, notes TO app",
)
EDIT = "UPDATE notes SET body = $2 WHERE id = $1"
OWNER_OF = "SELECT owner_of($1)"


@pytest.fixture(scope="module")
def app() -> Iterator[Client]:
    with lockstep(roles_sql(), *SCHEMA) as cluster:
        client = Client(cluster, 1, USER)
        client.isolation = Isolation.READ_COMMITTED
        yield client


def runs_of(client: Client, sql: str, *params: Any) -> int:
    with patch.object(EvaluateCode, "run", autospec=True, side_effect=EvaluateCode.run) as run:
        client.rounds(sql, *params)
    return run.call_count


def test_the_runs_of_code_that_may_sleep_have_a_flow_of_their_own() -> None:
    def sleeps(sql: str) -> bool:
        with patch.object(EvaluateCode, "run", autospec=True, side_effect=EvaluateCode.run) as run:
            client.rounds(sql)
        pending = [PendingTask(WorkerTask("", call.args[0]), None, USER, 0, print) for call in run.call_args_list]
        (flow,) = {task.flow for task in pending}
        return flow != Flow(USER, is_for_scans=False)

    with lockstep(
        "CREATE TABLE jobs (id int PRIMARY KEY)",
        "CREATE FUNCTION one() RETURNS int RETURN 1",
        "CREATE FUNCTION nap() RETURNS int LANGUAGE plpgsql AS $$ BEGIN PERFORM pg_sleep(0); RETURN 1; END $$",
        "CREATE FUNCTION slow() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN PERFORM nap(); RETURN NEW; END $$",
        "CREATE TRIGGER slow BEFORE INSERT ON jobs FOR EACH ROW EXECUTE FUNCTION slow()",
    ) as cluster:
        client = Client(cluster, 1)
        assert sleeps("SELECT nap()")
        assert sleeps("SELECT one(), pg_sleep_for('0 s')")
        assert sleeps("DO $$ BEGIN PERFORM nap(); END $$")
        assert sleeps("INSERT INTO jobs VALUES (1)")
        assert not sleeps("SELECT one() FROM jobs")


@contextmanager
def holding(client: Client, sql: str, *params: Any) -> Iterator[None]:
    interactive = client.driver.gateway.interactive
    client.rounds_of(partial(interactive.begin, client.user, b""))
    id = client.response.id
    statement = Statement(sql, list(params), isolation=Isolation.READ_COMMITTED)
    client.rounds_of(partial(interactive.handle, TxnRequest(0, id, TxnOp.RUN, 0, [statement], user=client.user)))
    try:
        yield
    finally:
        client.rounds_of(partial(interactive.handle, TxnRequest(0, id, TxnOp.COMMIT, user=client.user)))


def learn_edit(client: Client) -> None:
    for id in 1, 2, 3:
        client.rounds(EDIT, id, "edited")


def requests_of(client: Client, sql: str, *params: Any) -> list[list[Command]]:
    """Returns the commands of each request that PostgreSQL gets for a statement, without the last rollback."""
    requests = list[list[Command]]()
    start = PostgresConnection._start
    send = PostgresConnection._send_command

    def starting(connection: PostgresConnection, function: Any, *arguments: Any) -> None:
        connection.settle()
        requests.append([Command(text.decode(), scope=None) for text in arguments if isinstance(text, bytes)])
        start(connection, function, *arguments)

    def sending(connection: PostgresConnection, command: Command) -> None:
        requests[-1].append(command)
        send(connection, command)

    with (
        patch.object(PostgresConnection, "_start", starting),
        patch.object(PostgresConnection, "_send_command", sending),
        patch.object(Vacuum, "after_rollback"),
    ):
        client.rounds(sql, *params)
    return [commands for commands in requests if commands and commands != [Command("ROLLBACK")]]


@pytest.mark.parametrize(("sql", "more", "round_trips"), [(OWNER_OF, (), 1), (EDIT, ("edited",), 2)])
def test_a_repeated_statement_is_prepared_and_forgets_no_plans(
    app: Client, sql: str, more: tuple[str, ...], round_trips: int
) -> None:
    ids = [id + (0 if more else 100) for id in (1, 2, 3, 1, 4)]
    *_, requests = [requests_of(app, f"{sql} AND true" if more else f"{sql} AS known", id, *more) for id in ids]
    commands = [command for request in requests for command in request]
    assert len(requests) == round_trips
    assert [command.sql for command in commands if command.scope is None] == [START_SQL]
    assert not re.search("ALTER|DISCARD PLANS|forget", script_of(commands))
    assert app.rows("SELECT id, edits FROM docs WHERE id IN (104, 109) ORDER BY id") == [[104, len(more)], [109, 0]]


def test_a_write_to_an_index_with_a_function_alters_no_table(app: Client) -> None:
    admin = Client(app.cluster, 1)
    admin.rounds("CREATE FUNCTION half(n int) RETURNS int IMMUTABLE LANGUAGE plpgsql AS 'BEGIN RETURN n / 2; END'")
    admin.rounds("CREATE TABLE seats (id int PRIMARY KEY, place int)")
    admin.rounds("CREATE UNIQUE INDEX ON seats (half(place))")
    *_, requests = [requests_of(admin, "INSERT INTO seats VALUES ($1, $2)", id, 2 * id) for id in (1, 2)]
    assert "ALTER" not in str(requests)
    assert admin.rows("UPDATE seats SET place = 5 WHERE id = 1") == "constraint"
    assert admin.rows("UPDATE seats SET place = 6 WHERE id = 1 RETURNING half(place)") == [[3]]


class TestKeptPlans:
    """Each function runs several times in a row, so that a cached statement would get its chance to hide something."""

    @staticmethod
    def create(app: Client, head: str, body: str) -> Client:
        admin = Client(app.cluster, 1)
        admin.rounds(f"CREATE FUNCTION {head} LANGUAGE plpgsql AS $$ {body} $$")
        return admin

    def test_a_scan_without_parameters_is_read_each_time(self, app: Client) -> None:
        self.create(app, "all_owners(n int) RETURNS int", "BEGIN n := (SELECT count(*) FROM owners); RETURN n; END")
        assert [app.rows("SELECT all_owners($1)", n) for n in range(3)] == [[[9]]] * 3

    def test_a_call_that_planning_has_folded_is_made_again(self, app: Client) -> None:
        body = "BEGIN RETURN (SELECT name FROM owners WHERE id = key); END"
        self.create(app, "name_of(key int) RETURNS text IMMUTABLE", body)
        self.create(app, "first_name(n int) RETURNS text", "BEGIN RETURN name_of(201); END")
        assert [app.rows("SELECT first_name($1)", n) for n in range(3)] == [[["owner 1"]]] * 3

    def test_a_record_may_get_other_fields(self, app: Client) -> None:
        body = """DECLARE r record; BEGIN IF n = 1 THEN r := ROW(n); ELSE r := ROW(n::text); END IF;
            RETURN r.f1::text; END"""
        self.create(app, "boxed(n int) RETURNS text", body)
        assert [app.rows("SELECT boxed($1)", n) for n in (1, 2, 1)] == [[["1"]], [["2"]], [["1"]]]

    def test_a_literal_reads_the_clock_of_each_transaction(self, app: Client) -> None:
        self.create(app, "is_now(n int) RETURNS bool", "BEGIN RETURN ('{now}'::timestamptz[])[n] = now(); END")
        for _ in range(3):
            app.cluster.run(10 * MS)
            assert app.rows("SELECT is_now($1)", 1) == [[True]]

    def test_a_sequence_is_drawn_from_each_time(self, app: Client) -> None:
        admin = self.create(app, "ticket(n int) RETURNS int", "BEGIN RETURN nextval('tickets') * n; END")
        admin.rounds("CREATE SEQUENCE tickets")
        assert [admin.rows("SELECT ticket($1)", 1) for _ in range(4)] == [[[1]], [[2]], [[3]], [[4]]]

    def test_another_role_needs_its_own_privileges(self, app: Client) -> None:
        body = "BEGIN RETURN (SELECT code FROM vault WHERE id = n); END"
        admin = self.create(app, "code_of(n int) RETURNS int", body)
        admin.rounds("CREATE TABLE vault (id int PRIMARY KEY, code int)")
        admin.rounds("INSERT INTO vault VALUES (1, 42)")
        for _ in range(3):
            assert [admin.rows("SELECT code_of($1)", 1) for _ in range(2)] == [[[42]]] * 2
            app.rows("SELECT code_of($1)", 1)
            assert app.response.info.message == "permission denied for table vault"

    def test_other_work_finds_no_cached_statement(self, app: Client) -> None:
        """Only a run of code gets the rows that a function reads. So anything else must refuse it."""
        assert [app.rows(f"{OWNER_OF} AS kept", 101) for _ in range(3)] == [[["owner 1"]]] * 3
        with pytest.raises(NotSupported, match="a function that uses tables"):
            process.database.connection.run("SELECT owner_of(101)")


def test_a_trigger_that_fires_for_several_rows_takes_one_run(app: Client) -> None:
    sql = "UPDATE notes SET body = 'edited' WHERE id IN ($1, $2, $3)"
    assert [runs_of(app, sql, *ids) for ids in ((1, 2, 3), (5, 2, 1), (6, 7, 8))] == [3, 2, 1]
    assert app.rows("SELECT edits FROM docs WHERE id IN (106, 107, 108)") == [[1], [1], [1]]


def test_a_repeated_call_follows_its_chain_of_lookups_in_one_run(app: Client) -> None:
    assert [runs_of(app, OWNER_OF, id) for id in (101, 102, 103)] == [3, 3, 1]
    assert app.response.results[0].rows == [["owner 3"]]
    assert app.rows(OWNER_OF, 99) == [[None]]


def test_a_repeated_lookup_by_an_index_takes_one_run(app: Client) -> None:
    assert [runs_of(app, "SELECT docs_of($1)", owner) for owner in (201, 202, 203)] == [2, 2, 1]
    assert app.response.results[0].rows == [[[103]]]
    assert app.rows("SELECT docs_of($1)", 99) == [[None]]


@pytest.mark.parametrize(("body", "is_locked"), [("quiet", False), ("invalid", False), ("edited", True)])
def test_a_wrong_guess_waits_for_no_lock(app: Client, body: str, is_locked: bool) -> None:
    learn_edit(app)
    holder = Client(app.cluster, 1)
    interactive = holder.driver.gateway.interactive
    holder.rounds_of(partial(interactive.begin, 0, b""))
    id = holder.response.id
    lock = Statement("SELECT FROM docs WHERE id = 105 FOR UPDATE")
    holder.rounds_of(partial(interactive.handle, TxnRequest(0, id, TxnOp.RUN, 0, [lock])))
    answer = app.rows(EDIT, 5, body)
    holder.rounds_of(partial(interactive.handle, TxnRequest(0, id, TxnOp.COMMIT, 0, [])))
    assert (answer not in ([], "bad_request")) == is_locked, app.response


def test_a_revoked_privilege_ends_what_was_kept_for_the_role(app: Client) -> None:
    assert [runs_of(app, OWNER_OF, id) for id in (101, 102, 103)][-1] == 1
    admin = Client(app.cluster, 1)
    admin.rounds("REVOKE ALL ON owners FROM app")
    app.rows(OWNER_OF, 104)
    admin.rounds("GRANT ALL ON owners TO app")
    assert app.response.info.message == "permission denied for table owners"


def test_a_refresh_by_a_trigger_needs_the_owner_and_holds_off_other_refreshes(app: Client) -> None:
    admin = Client(app.cluster, 1)
    for sql in (
        "CREATE TABLE votes (id int PRIMARY KEY)",
        "GRANT INSERT ON votes TO app",
        "CREATE MATERIALIZED VIEW ballots AS TABLE votes",
        """CREATE FUNCTION tally() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
            REFRESH MATERIALIZED VIEW ballots; RETURN NULL; END $$""",
        "CREATE TRIGGER tally AFTER INSERT ON votes EXECUTE FUNCTION tally()",
    ):
        admin.rounds(sql)
    app.rows("INSERT INTO votes VALUES (1)")
    assert app.response.info.message == "permission denied for materialized view ballots"
    admin.rounds("ALTER FUNCTION tally SECURITY DEFINER")
    replies = list[Any]()
    for id in 1, 2, 3:
        app.request("INSERT INTO votes VALUES ($1)", id, timeout_ms=5_000)(replies.append)
    app.rounds("INSERT INTO votes VALUES (4)")
    while len(replies) < 3:
        app.cluster.run(10 * MS)
    assert admin.rows("SELECT id FROM ballots ORDER BY id") == [[1], [2], [3], [4]]


def test_a_kept_check_replaces_no_constraint_of_a_user(app: Client) -> None:
    admin = Client(app.cluster, 1)
    admin.rounds("""CREATE TABLE forms (j jsonb CONSTRAINT "~" CHECK (jsonb_typeof(j) = 'object'))""")
    admin.rounds("CREATE FUNCTION pass() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN RETURN NEW; END $$")
    admin.rounds("CREATE TRIGGER pass BEFORE INSERT ON forms FOR EACH ROW EXECUTE FUNCTION pass()")
    admin.rounds("INSERT INTO forms VALUES ('{}')")
    assert admin.rows("INSERT INTO forms VALUES ('[]')") == "constraint"


class TestKeptRows:
    """Each statement has a text of its own, so that no profile spares it a run."""

    @pytest.fixture(scope="class", autouse=True)
    @staticmethod
    def admin(app: Client) -> Client:
        admin = Client(app.cluster, 1)
        for sql in (
            "CREATE TABLE parts (id int PRIMARY KEY, doc int, uses int DEFAULT 0)",
            "INSERT INTO parts SELECT n, 101 + n % 9 FROM generate_series(1, 600) AS n",
            """CREATE FUNCTION ids(first int, last int) RETURNS int[] LANGUAGE plpgsql AS $$ BEGIN
                RETURN ARRAY(SELECT id FROM parts WHERE id BETWEEN first AND last); END $$""",
            """CREATE FUNCTION is_wanted(id int, doc int) RETURNS bool LANGUAGE plpgsql AS $$ BEGIN
                RETURN id = 1 OR owner_of(doc) IS NULL; END $$""",
            "GRANT ALL ON parts TO app",
        ):
            admin.rounds(sql)
        return admin

    @contextmanager
    def loaded_parts(self) -> Iterator[list[int]]:
        """Yields a list that gets the ids of all parts that the block loads."""
        ids = list[int]()
        with (
            patch.object(loader, "insert_rows", wraps=loader.insert_rows) as inserts,
            patch.object(loader, "copy_in", wraps=loader.copy_in) as copies,
        ):
            yield ids
        calls = inserts.call_args_list + copies.call_args_list
        ids += [row[0] for call in calls if call.args[0].name == "parts" for row in call.args[1]]

    @pytest.mark.parametrize("count", [30, 600])
    def test_each_row_is_loaded_once(self, app: Client, count: int) -> None:
        with self.loaded_parts() as ids:
            assert runs_of(app, f"SELECT count(owner_of(doc)) AS of_{count} FROM parts WHERE id <= $1", count) > 3
        assert (app.response.results[0].rows, ids) == ([[count]], list(range(1, count + 1)))

    def test_a_run_that_finds_no_kept_rows_loads_them_again(self, app: Client) -> None:
        run = EvaluateCode.run

        def after_another_task(task: EvaluateCode, evaluator: Any) -> Any:
            query = "SELECT count(*) FROM parts"
            assert with_database(evaluator, 0, lambda database: database.connection.rows(query)) == [["0"]]
            return run(task, evaluator)

        def in_a_new_worker(task: EvaluateCode, evaluator: Any) -> Any:
            process.disconnect()
            return run(task, evaluator)

        app.rounds("SELECT ids(1, 1)")
        for wrapper in after_another_task, in_a_new_worker:
            with patch.object(EvaluateCode, "run", wrapper):
                sql = f"SELECT count(owner_of(doc)) AS {wrapper.__name__} FROM parts WHERE id <= 30"
                assert app.rows(sql) == [[30]]

    def test_any_other_task_of_the_worker_ends_them(self, app: Client) -> None:
        run = EvaluateCode.run
        states = []

        def before_another_task(task: EvaluateCode, evaluator: Any) -> Any:
            outcome = run(task, evaluator)
            if process.kept_rows is not None:
                assert not TaskRunner().run(tasks.encode(WorkerTask("", DeleteTempFiles([])))).has_failed
                states.append((process.kept_rows, process.database.connection.is_at_savepoint))
            return outcome

        with patch.object(EvaluateCode, "run", before_another_task):
            assert app.rows("SELECT count(owner_of(doc)) AS interrupted FROM parts WHERE id <= 30") == [[30]]
        assert set(states) == {(None, False)}

    def test_the_order_of_rows_does_not_show_which_run_has_found_them(self, app: Client) -> None:
        assert app.rows("SELECT ids(1, (ids(31, 60))[30])") == [[list(range(1, 61))]]

    def test_a_row_that_only_an_earlier_run_has_changed_stays_unlocked(self, app: Client, admin: Client) -> None:
        sql = "UPDATE parts SET uses = uses + 1 WHERE id <= 30 AND is_wanted(id, doc)"
        with self.loaded_parts() as ids, holding(app, sql):
            assert admin.rows("SELECT count(*) FROM (SELECT FROM parts WHERE id = 2 FOR UPDATE NOWAIT)") == [[1]]
        assert ids.count(30) < 3
        assert app.rows("SELECT id FROM parts WHERE uses > 0") == [[1]]


class TestWriteByKey:
    """Its trigger usually only writes, so it locks its row without searching a snapshot."""

    SELL = "UPDATE stock SET units = $2 WHERE id = $1"

    @pytest.fixture(scope="class")
    @staticmethod
    def holder(app: Client) -> Client:
        admin = Client(app.cluster, 1)
        for sql in (
            "CREATE TABLE stock (id int PRIMARY KEY, units int)",
            "CREATE TABLE sales (id serial PRIMARY KEY, units int)",
            "INSERT INTO stock SELECT generate_series(1, 9), 0",
            """CREATE FUNCTION sell() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
                IF NEW.units = -1 THEN NEW.units := (SELECT count(*) FROM owners); END IF;
                INSERT INTO sales (units) VALUES (NEW.units);
                RETURN CASE WHEN NEW.units <> -2 THEN NEW END; END $$""",
            "CREATE TRIGGER sell BEFORE UPDATE ON stock FOR EACH ROW EXECUTE FUNCTION sell()",
            "GRANT ALL ON stock, sales, sales_id_seq TO app",
        ):
            admin.rounds(sql)
        return admin

    @pytest.fixture(autouse=True)
    def learn(self, app: Client, holder: Client) -> None:
        assert [runs_of(app, self.SELL, 1, 5) for _ in range(4)][-1] == 1

    def test_another_search_of_its_trigger_waits_for_no_lock_and_wastes_no_id(
        self, app: Client, holder: Client
    ) -> None:
        with holding(holder, "UPDATE owners SET name = name WHERE id = 201"):
            assert app.rows(self.SELL, 2, -1) == []
        assert app.rows("SELECT units FROM stock WHERE id = 2") == [[9]]
        assert app.rows("SELECT max(id) - count(*) FROM sales") == [[0]]

    def test_it_does_not_wait_for_a_row_that_is_being_inserted(self, app: Client, holder: Client) -> None:
        with holding(holder, "INSERT INTO stock VALUES (20, 0)"):
            assert app.rows(self.SELL, 20, 5) == []
            assert app.response.results[0].row_count == 0

    def test_it_keeps_no_lock_on_a_missing_row(self, app: Client, holder: Client) -> None:
        with holding(app, self.SELL, 21, 5):
            assert holder.rows("INSERT INTO stock VALUES (21, 0)") == []

    def test_its_trigger_keeps_its_writes_and_the_lock_of_a_row_that_it_spares(
        self, app: Client, holder: Client
    ) -> None:
        with holding(app, self.SELL, 3, -2):
            holder.rows("SELECT FROM stock WHERE id = 3 FOR UPDATE NOWAIT")
            assert holder.response.info.sqlstate == "55P03"
        assert app.rows("SELECT count(*) FROM sales WHERE units = -2") == [[1]]

    def test_a_restart_gives_a_random_choice_no_second_chance(self, app: Client) -> None:
        keys = []
        run = EvaluateCode.run

        def noting_key(task: EvaluateCode, evaluator: Any) -> Any:
            keys.append(task.task.work.random_key)
            return run(task, evaluator)

        with patch.object(EvaluateCode, "run", noting_key):
            app.rounds(self.SELL, 4, -1)
        assert (len(keys) > 2, len(set(keys))) == (True, 1)


@pytest.mark.long
@pytest.mark.parametrize("seed", range(20))
def test_random_writes_by_key_with_a_trigger_keep_their_promises(seed: int) -> None:
    KeyedTriggerWorkload(seed, rounds=12, pauses=seed % 2 == 1).run()
