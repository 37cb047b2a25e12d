"""A read takes from the shards only what it needs, and few rows need no worker on their way."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from itertools import chain, repeat
from unittest.mock import patch

import pytest

from nodes.core.engine import StoreBlocked
from nodes.core.work import ReadRows
from nodes.postgres import loader
from nodes.postgres.execution import evaluation, memory_tables
from nodes.sql.gather import costs
from nodes.sql.gather.rows import max_count
from tests.sim.env.runtime import SimEnvironment
from tests.sim.env.stores import SimEngine
from tests.sim.env.timeline import MS
from tests.sim.lockstep import Client, lockstep, roles_sql
from tests.sim.sql_sessions import SimServer, SimSession
from txstore.protocol.requests import Request, Statement

SCHEMA = [
    "CREATE TABLE sites (id int PRIMARY KEY, name text NOT NULL)",
    "INSERT INTO sites SELECT g, 'site ' || g FROM generate_series(1, 9) g",
    """CREATE TABLE pages (id int PRIMARY KEY, title tsvector NOT NULL, body tsvector NOT NULL, site_id int NOT NULL,
    rank int NOT NULL CHECK (rank > 0), slug text NOT NULL UNIQUE)""",
    "CREATE INDEX ON pages USING gin (body)",
    "CREATE INDEX ON pages (rank)",
    "INSERT INTO pages SELECT g, 'a b', 'unused', 1, g, g FROM generate_series(1, 600) g",
    roles_sql(),
    "GRANT ALL ON sites, pages TO app",
]


@pytest.fixture(scope="module")
def session() -> Iterator[SimSession]:
    with lockstep(*SCHEMA) as cluster:
        yield SimServer(cluster).connect()


def run_again(session: SimSession, sql: str) -> tuple[list[object], list[object]]:
    """Returns the answers and the workers' tasks of a statement whose plan and statistics are known."""
    session.run(sql)
    session.server.cluster.run(100 * MS)
    with patch.object(SimEnvironment, "work", autospec=True, side_effect=SimEnvironment.work) as work:
        return session.run(sql), [call.args[2] for call in work.call_args_list]


@pytest.mark.parametrize(
    ("sql", "rows", "task_count"),
    [
        ("SELECT id FROM sites WHERE name > 'site 7' ORDER BY name DESC", [["9"], ["8"]], 0),
        ("SELECT s.id FROM sites s JOIN pages p ON p.id = s.id WHERE s.name = 'site 3'", [["3"]], 0),
        ("SELECT slug FROM pages WHERE rank BETWEEN 5 AND 6 ORDER BY slug", [["5"], ["6"]], 0),
        ("SELECT count(*) FROM pages WHERE site_id = 1", [["600"]], 2),  # one for each shard
    ],
)
def test_only_the_scan_of_a_large_table_needs_workers(
    session: SimSession, sql: str, rows: list[list[str]], task_count: int
) -> None:
    answers, tasks = run_again(session, sql)
    assert (answers[:-1], len(tasks)) == (rows, task_count)


def test_the_shards_scan_if_an_index_has_a_large_share_of_the_rows(session: SimSession) -> None:
    with patch.object(costs, "FEW_ENTRIES", 100):
        answers, tasks = run_again(session, "SELECT count(*) FROM pages WHERE rank <= 300 AND md5(slug) <> ''")
    assert answers[0] == ["300"]
    assert [task.fragments[-1].is_scan for task in tasks if isinstance(task, ReadRows)] == [True, True]


def test_lists_of_keys_with_similar_lengths_share_their_sql(session: SimSession) -> None:
    sql = "SELECT count(*), md5('') FROM pages WHERE id IN ({})"
    with patch.object(SimEngine, "read", autospec=True, side_effect=SimEngine.read) as read:
        for count in range(40, 60):
            assert session.run(sql.format(", ".join(map(str, range(1, count + 1)))))[0][0] == str(count)
    assert len({call.args[1].sql for call in read.call_args_list if call.args[1].point}) <= 5


def test_a_snapshot_scans_a_table_that_has_been_emptied_since(session: SimSession) -> None:
    admin = Client(session.server.cluster, 1)
    for sql in ("CREATE TABLE old (id int PRIMARY KEY)", "INSERT INTO old VALUES (1), (2), (3)"):
        admin.rounds(sql)
    before = admin.response.commit_ts
    admin.rounds("TRUNCATE old")
    request = Request([Statement("SELECT count(*) FROM old", [])], 5_000, as_of=str(before))
    admin.call(partial(admin.driver.gateway.submit, request, 0, False, b"", lambda id: None))
    assert admin.response.results[0].rows == [[3]]


def test_a_local_scan_has_the_write_that_was_just_committed_through_another_node(session: SimSession) -> None:
    reader = SimServer(session.server.cluster, 2).connect()
    for number in range(1, 5):
        session.send(f"UPDATE sites SET name = 'new' WHERE id IN ({number}, {number + 4})")
        session.server.cluster.run_until(lambda: session.has_answered, 1)
        sql = "SELECT count(*) FROM sites s JOIN pages p ON p.id = s.id WHERE s.name = 'new'"
        assert reader.run(sql)[0] == [str(2 * number)]
    assert session.run("UPDATE sites SET name = 'site ' || id")[-1] == "UPDATE 9"


@pytest.mark.parametrize("last_id", [3, 600])  # a pipeline loads few rows, and COPY many
def test_an_unused_column_is_not_read_and_no_rule_misses_it(session: SimSession, last_id: int) -> None:
    with patch.object(loader, "suspend_rules_sql", side_effect=AssertionError("a rule has refused a filler")):
        answers, tasks = run_again(session, f"SELECT sum(length(title)) FROM pages WHERE id <= {last_id}")
    (run,) = [task for task in tasks if isinstance(task, evaluation.EvaluateGathered)]
    assert answers[0] == [str(2 * last_id)]
    assert b"unused" not in b"".join(run.rows[0])


def test_many_rows_get_no_entries_in_the_indexes_of_unused_columns(session: SimSession) -> None:
    sql = "SELECT sum(length(title)) FROM pages WHERE md5(slug) <> ''"
    with (
        patch.object(memory_tables, "MAX_LOADED_ENTRIES", 1_000),
        patch.object(loader, "resume_rules_sql", side_effect=loader.resume_rules_sql) as resume,
    ):
        assert session.run(sql)[0] == ["1200"]
    assert "txstore_other_indexes('pages', ARRAY[1, 2, 6]" in resume.call_args.args[2]
    assert session.run("SELECT count(*) FROM pages WHERE id < 4 AND body @@ 'unused'")[0] == ["3"]


def test_a_local_replica_whose_file_is_blocked_leaves_the_scan_to_the_leader(session: SimSession) -> None:
    sql = "SELECT count(*) FROM sites s JOIN pages p ON p.id = s.id WHERE s.name <> ''"
    run_again(session, sql)
    errors = [StoreBlocked("no descriptor is left")]
    with patch.object(SimEngine, "is_small", side_effect=chain(errors, repeat(True))):
        assert session.run(sql)[0] == ["9"]


def test_a_limit_holds_if_the_statistics_expect_too_few_rows(session: SimSession) -> None:
    sql = "SELECT count(*), md5('') FROM (SELECT FROM pages WHERE rank > 1000 LIMIT 2) AS limited"
    run_again(session, sql)
    session.run("INSERT INTO pages SELECT g, '', '', 1, g, g FROM generate_series(1001, 1040) g")
    with patch.object(SimEnvironment, "work", autospec=True, side_effect=SimEnvironment.work) as work:
        answers = session.run(sql)
    session.run("DELETE FROM pages WHERE id > 1000")
    (run,) = [call.args[2] for call in work.call_args_list if isinstance(call.args[2], evaluation.EvaluateGathered)]
    assert answers[0][0] == "2"
    assert max_count(run.rows[0]) < 10
