"""Undoes transactions of a ledger with cascades and an audit trigger, on real nodes."""

from __future__ import annotations

import os
import random
import re
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable, Set
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext, suppress
from pathlib import Path
from typing import Any, NamedTuple
from unittest.mock import ANY

import httpx
import pytest

from monitoring.server.backups import dump
from monitoring.server.backups.archive import Archive
from monitoring.server.undo import worksheet
from monitoring.server.undo.reversal import open_undo
from tests.support.admin import AdminClient
from tests.support.backups import start_log
from tests.support.cluster import ROOT, LocalCluster, drop_everything, running_cluster
from tests.support.processes import peak_rss_kb
from tests.support.tiers import sampled
from tests.support.undo import commit, preview, undo, without_history
from tests.support.waiting import TIMEOUT_MS, TIMEOUT_S, eventually
from tests.support.web import WebServer
from txstore.client import Cluster
from txstore.errors import BadRequest, ConstraintViolation, Forbidden, NotSupported, SnapshotTooOld, StoreError
from txstore.protocol.library_sql import DECISION_CREATE
from txstore.protocol.requests import Request, Statement
from txstore.protocol.undo import JUDGE_UNDO, UNDO_ROWS
from txstore.protocol.versions import RowVersion
from txstore.protocol.visibility import Visibility

LEDGER = [
    """CREATE TABLE accounts (id int PRIMARY KEY, name text UNIQUE, balance int NOT NULL CHECK (balance >= 0),
        parent int REFERENCES accounts ON DELETE SET NULL ON UPDATE CASCADE)""",
    """CREATE TABLE entries (account int REFERENCES accounts ON DELETE CASCADE ON UPDATE CASCADE,
        id int GENERATED ALWAYS AS IDENTITY, amount numeric, twice numeric GENERATED ALWAYS AS (2 * amount) STORED,
        PRIMARY KEY (account, id)) SHARD BY (account)""",
    "CREATE TABLE audit (number serial, line text)",
    """CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql AS
        $$ BEGIN INSERT INTO audit (line) VALUES (TG_OP); RETURN NULL; END $$""",
    "CREATE TRIGGER note AFTER INSERT OR UPDATE OR DELETE ON accounts FOR EACH ROW EXECUTE FUNCTION note()",
    "INSERT INTO accounts SELECT n, 'n' || n, 100, nullif(n / 2, 0) FROM generate_series(1, 6) AS n",
    "INSERT INTO entries (account, amount) SELECT 1 + n % 6, n + 0.50 FROM generate_series(1, 12) AS n",
]
KEYS = {"accounts": slice(1), "entries": slice(2), "audit": slice(1)}  # the columns that identify a row

State = dict[tuple[Any, ...], tuple[Any, ...]]  # the rows, by their table and their key


@pytest.fixture
def empty(client: Cluster) -> Cluster:
    drop_everything(client)
    return client


@pytest.fixture
def ledger(empty: Cluster) -> Cluster:
    commit(empty, *LEDGER)
    return empty


def state_of(client: Cluster) -> State:
    results = client.execute_many([(f"SELECT * FROM {table}", []) for table in KEYS], timeout=TIMEOUT_S).results
    tables = zip(KEYS, results, strict=True)
    return {(table, *row[KEYS[table]]): tuple(row) for table, result in tables for row in result.rows}


def rows_of(client: Cluster, table: str) -> list[str]:
    return sorted(row for (row,) in client.query(f"SELECT t::text FROM {table} AS t", timeout=TIMEOUT_S))


def conflicts_of(client: Cluster, transaction: str) -> list[str]:
    return [conflict for table in preview(client, transaction).tables for conflict in table.conflicts]


@pytest.mark.smoke
def test_the_command_shows_asks_undoes_once_and_logs(
    local_cluster: LocalCluster, ledger: Cluster, web: WebServer
) -> None:
    def command(*options: str, answer: str = "") -> subprocess.CompletedProcess[str]:
        environment = {**os.environ, "TXSTORE_HOME": str(local_cluster.directory)}
        arguments = [sys.executable, str(ROOT / "manage.py"), "undo", wrong, *options]
        return subprocess.run(arguments, env=environment, input=answer, capture_output=True, text=True)

    before = state_of(ledger)
    wrong = commit(ledger, "DELETE FROM accounts WHERE id IN (2, 6)")
    after = state_of(ledger)
    commit(ledger, "UPDATE accounts SET balance = 7 WHERE id = 1")
    later = state_of(ledger)

    declined = command(answer="n\n")
    assert "accounts: 2 updated, 2 deleted\n" in declined.stdout, declined.stderr
    assert "entries: 4 deleted\n" in declined.stdout
    assert "audit: 4 inserted\n" in declined.stdout
    assert "updated (id=4, name=n4, balance=100, parent=2 -> NULL)" in declined.stdout
    assert (declined.returncode, state_of(ledger)) == (1, later)

    assert "Done: undid 12 rows" in command(answer="y\n").stdout
    expected = before | {key: row for key, row in later.items() if after.get(key) != row}
    assert state_of(ledger) == expected
    assert ledger.execute("SELECT id FROM accounts WHERE name = 'n2'").rows == [[2]]
    assert "has already undone it" in command("--yes").stderr

    admin = AdminClient(web.address)
    admin.log_in(web.password)
    log = admin.get("/admin/txstore/operation/")
    assert (log.count(f"undo {wrong}") >= 2, "undid 12 rows" in log, "already undone" in log) == (True, True, True)


@pytest.mark.long
def test_the_button_previews_and_skips_a_conflict(ledger: Cluster, web: WebServer) -> None:
    def press(page: str, action: str, **fields: str) -> tuple[str, str]:
        """Returns the address of the job's page, and its content when the job has ended."""

        def start_job() -> str:
            address = admin.submit(page, f"/admin/undo/{wrong}/", {"action": action, **fields}).url.path
            return address if address.startswith("/admin/undo/jobs/") else ""

        job = eventually(start_job, "the worker has started")
        return job, eventually(lambda: "The worker is busy" not in (content := admin.get(job)) and content)

    web.start_worker()
    wrong = commit(ledger, "UPDATE entries SET amount = 0")
    commit(ledger, "UPDATE entries SET amount = 99 WHERE id = 1")
    admin = AdminClient(web.address)
    admin.log_in(web.password)
    job, content = press(f"/admin/transactions/{wrong}/", "preview")
    assert "entries: 12 updated" in content
    assert "it was changed later" in content
    assert "Skip the conflicts, and undo 11 rows" in content
    assert "Nothing was changed." in press(job, "undo")[1]
    assert 'name="conflicts" value="1"' in content
    unseen = commit(ledger, "UPDATE entries SET amount = 99 WHERE id = 2")
    assert "2 rows would conflict by now, but you agreed to skip 1" in press(job, "undo-skipping", conflicts="1")[1]
    undo(ledger, unseen)
    assert "Done: undid 11 rows and skipped 1" in press(job, "undo-skipping", conflicts="1")[1]
    assert ledger.execute("SELECT sum(amount)::text FROM entries").rows == [["181.50"]]

    script = """from django.contrib.auth.models import *
user = User.objects.create_user("clerk", password="long and secret", is_staff=True)
user.groups.add(Group.objects.get(name="writers"))"""
    web.manage("shell", "--command", script)
    clerk = AdminClient(web.address)
    clerk.post("/admin/login/", {"username": "clerk", "password": "long and secret", "next": "/admin/"})
    assert "Undo…" not in clerk.get(f"/admin/transactions/{wrong}/")
    with pytest.raises(httpx.HTTPStatusError, match="403"):
        clerk.get(job)
    with pytest.raises(httpx.HTTPStatusError, match="403"):
        clerk.submit("/admin/console/", f"/admin/undo/{wrong}/", {"action": "preview"})

    script = """from django.contrib.auth.models import *
user = User.objects.create_user("warden", password="long and secret", is_staff=True)
user.user_permissions.set(Permission.objects.filter(codename__in=["operate", "read"]))"""
    web.manage("shell", "--command", script)
    warden = AdminClient(web.address)
    warden.post("/admin/login/", {"username": "warden", "password": "long and secret", "next": "/admin/"})
    assert "entries: 12 updated" in warden.get(job)
    ledger.execute("REVOKE CONNECT ON DATABASE txstore FROM PUBLIC", timeout=TIMEOUT_S)
    try:
        with pytest.raises(httpx.HTTPStatusError, match="403"):
            warden.get(job)
    finally:
        ledger.execute("GRANT CONNECT ON DATABASE txstore TO PUBLIC", timeout=TIMEOUT_S)


def test_conflicts_are_judged_again_under_locks_and_two_operators_undo_once(ledger: Cluster) -> None:
    wrong = commit(ledger, "INSERT INTO accounts VALUES (7, 'n7', 0)", "UPDATE entries SET amount = 0 WHERE id = 1")
    with open_undo(ledger, None, wrong) as pending, ThreadPoolExecutor() as threads:
        assert not pending.preview().conflicts
        commit(ledger, "INSERT INTO entries (account) VALUES (7)")
        later = state_of(ledger)
        with pytest.raises(BadRequest, match="1 row would conflict"):
            pending.apply(False, "first")
        assert state_of(ledger) == later
        (conflict,) = pending.report.tables[0].conflicts
        assert re.fullmatch(r"inserted \(id=7, .*\): rows of entries would still refer to it \(.*fkey.*\)", conflict)
        commit(ledger, "DELETE FROM entries WHERE account = 7")

        # The other operator begins once this one is about to commit, and so has not seen its record.
        others = []

        def start_other(step: str, rows: int) -> None:
            if step == "committing" and not others:
                others.append(threads.submit(undo, ledger, wrong))
                eventually(lambda: any(locks.blocker for locks in ledger.running().locks))

        pending.show = start_other
        assert pending.apply(False, "first").rows == 3
        with pytest.raises(BadRequest, match="first has already undone it"):
            others[0].result()


@pytest.mark.long
def test_it_works_across_a_split_and_changed_columns_and_from_the_archive(tmp_path: Path) -> None:
    with running_cluster(tmp_path / "node", nodes=1, shards=2, replicas=1) as node, node.client() as client:
        commit(client, *LEDGER)
        archive = Archive(str(tmp_path / "archive"))
        _, log = start_log(client, archive)  # so most old versions are only in the full backup
        commit(client, "UPDATE accounts SET balance = 5 WHERE id = 3")
        before = rows_of(client, "(SELECT id, balance, parent, 'new', NULL FROM accounts)"), rows_of(client, "entries")
        first = commit(client, "DELETE FROM accounts WHERE id < 4")
        second = commit(client, "UPDATE accounts SET id = id + 10")
        node.split("s1")
        commit(client, "ALTER TABLE accounts ADD note text NOT NULL DEFAULT 'new', DROP name")
        commit(client, "ALTER TABLE accounts ADD code int UNIQUE")  # this copies the table
        node.split("s2")
        commit(client, "ALTER TABLE accounts RENAME TO books")
        log.extend()
        from_history = preview(client, first).tables
        with without_history():
            assert [table.counts for table in preview(client, first, archive).tables] == [
                table.counts for table in from_history
            ]
        undo(client, second)
        with without_history():
            with pytest.raises(SnapshotTooOld, match="TXSTORE_BACKUPS"):
                undo(client, first)
            undo(client, first, archive=archive)
        assert (rows_of(client, "books"), rows_of(client, "entries")) == before


PEOPLE = [
    "CREATE TABLE people (id int PRIMARY KEY, login text UNIQUE, bio text)",
    "CREATE TABLE by_id (id int PRIMARY KEY, owner int REFERENCES people ON DELETE CASCADE)",
    "CREATE TABLE by_login (id int PRIMARY KEY, owner text REFERENCES people (login) ON DELETE CASCADE)",
    "INSERT INTO people VALUES (1, 'ace', 'private'), (2, 'bee', NULL)",
    "INSERT INTO by_id VALUES (1, 1), (2, 2)",
    "INSERT INTO by_login VALUES (1, 'ace'), (2, 'bee')",
    "CREATE TABLE kinds (id int PRIMARY KEY, name text)",
    "CREATE TABLE things (id int PRIMARY KEY, kind int REFERENCES kinds, note text)",
    "INSERT INTO kinds VALUES (1, 'tea'), (2, 'jam')",
    "INSERT INTO things VALUES (1, 1)",
]
EMPTYING = ["DELETE FROM by_id", "DELETE FROM by_login"]
DELETE_ADA = "DELETE FROM people WHERE id = 1"
ADD_BOB = "INSERT INTO people VALUES (1, 'ace', NULL)"
REINSERT = f"{DELETE_ADA}; {ADD_BOB}"
FILL_PEOPLE = "INSERT INTO people SELECT generate_series(10, 5000)"  # so many rows are spilled
BOTH = {"by_id": 1, "by_login": 1}
COPY_PEOPLE = "ALTER TABLE people ADD number serial"
# Each case has the mistake, the later commits, and the conflicts by table. "UNDO 0" undoes the first later commit.
# A semicolon and a space separate the statements of a later commit.
REPLACEMENTS = {
    "a new parent in one transaction": (EMPTYING, [REINSERT], BOTH),
    "a new parent": (EMPTYING, [DELETE_ADA, ADD_BOB], {"by_id": 1, "by_login": 1}),
    "an equal row in one transaction": (["UPDATE people SET bio = NULL"], [REINSERT], {"people": 1}),
    "a new parent in one statement": (
        EMPTYING,
        [f"DO $$BEGIN {DELETE_ADA};{ADD_BOB};UPDATE people SET bio = 'x';END$$"],
        BOTH,
    ),
    "updates of all kinds": (
        EMPTYING,
        ["UPDATE people SET bio = md5(bio); UPDATE people SET bio = 'x' WHERE login = 'ace'",
         f"{ADD_BOB} ON CONFLICT (id) DO UPDATE SET bio = 'y'",
         "MERGE INTO people USING (VALUES (1)) AS v (n) ON id = n WHEN MATCHED THEN UPDATE SET bio = 'z'",
         "UPDATE people SET login = 'ada' WHERE id = 1", "UNDO 3",
         f"DO $$BEGIN {DELETE_ADA};{ADD_BOB};RAISE 'no';EXCEPTION WHEN OTHERS THEN UPDATE people SET bio = 'w';END$$"],
        {},
    ),
    "a reinsert that is undone": (EMPTYING, [REINSERT, "UNDO 0"], {}),
    "a reinsert that is redone": (EMPTYING, [REINSERT, "UNDO 0", "UNDO 1"], BOTH),
    "a reinsert across spills": (EMPTYING, [f"{DELETE_ADA}; {FILL_PEOPLE}; {ADD_BOB}"], BOTH),
    "a reinsert within a spill": (EMPTYING, [f"{REINSERT}; {FILL_PEOPLE}; UPDATE people SET bio = md5(bio)"], BOTH),
    "a large update": (EMPTYING, [FILL_PEOPLE, "UPDATE people SET bio = md5(bio); UPDATE people SET bio = 'x'"], {}),
    "a reinsert before a copy": (EMPTYING, [f"{REINSERT}; {COPY_PEOPLE}"], BOTH),
    "a reinsert after a copy": (EMPTYING, [f"{COPY_PEOPLE}; {REINSERT}"], BOTH),
    "a key that has shifted": (EMPTYING, ["UPDATE people SET id = id - 1"], {"by_id": 2, "by_login": 2}),
    "a mistake that reinserts": ([DELETE_ADA, ADD_BOB, "DELETE FROM by_id"], ["UPDATE by_login SET id = 3"], {}),
    "a child of the new parent": (
        [DELETE_ADA, ADD_BOB], ["INSERT INTO by_id VALUES (3, 1)"], {"people": 1, "by_id": 1, "by_login": 1},
    ),
    "a child of the name's new holder": (
        [DELETE_ADA, "INSERT INTO people VALUES (3, 'ace')"],
        ["UPDATE by_login SET owner = 'ace'"],
        {"people": 2, "by_id": 1, "by_login": 1},
    ),
    "children that have stayed": (
        ["WITH gone AS (DELETE FROM kinds RETURNING id) INSERT INTO kinds SELECT id, 'wrong' FROM gone", *EMPTYING[:1]],
        ["UPDATE things SET note = 'later'"],
        {},
    ),
    "a cascade": ([DELETE_ADA], [ADD_BOB], {"people": 1, "by_id": 1, "by_login": 1}),
    "the row itself": (["UPDATE people SET bio = NULL"], [DELETE_ADA, ADD_BOB], {"people": 1}),
    "a name that has moved": (
        EMPTYING, ["UPDATE people SET login = 'ada' WHERE id = 1", "UPDATE people SET login = 'ace' WHERE id = 2"],
        {"by_login": 2},
    ),
    "a new row with the name": (
        EMPTYING, ["UPDATE people SET login = 'ada' WHERE id = 1", "INSERT INTO people VALUES (3, 'ace')"],
        {"by_login": 1},
    ),
    "a changed parent": (EMPTYING, ["UPDATE people SET bio = 'new'", COPY_PEOPLE, "UPDATE people SET bio = 'x'"], {}),
    "a parent that is back": (EMPTYING, [DELETE_ADA, ADD_BOB, "UNDO 1", "UNDO 0", "UPDATE people SET bio = 'x'"], {}),
    "across a copy": (EMPTYING, [DELETE_ADA, COPY_PEOPLE, ADD_BOB], {"by_id": 1, "by_login": 1}),
    "a new table": (
        ["DELETE FROM by_id"],
        ["DROP TABLE people CASCADE", PEOPLE[0], PEOPLE[3],
         "ALTER TABLE by_id ADD FOREIGN KEY (owner) REFERENCES people"],
        {"by_id": 2},
    ),
}  # fmt: skip


@pytest.mark.parametrize("case", sampled(REPLACEMENTS, 12))
def test_no_row_goes_to_another_that_has_taken_a_key(empty: Cluster, tmp_path: Path, case: str) -> None:
    mistake, later, expected = REPLACEMENTS[case]
    commit(empty, *PEOPLE)
    archive = Archive(str(tmp_path / "archive"))
    _, log = start_log(empty, archive)
    wrong = commit(empty, *mistake)
    commits: list[str] = []
    for sql in later:
        log.extend()  # so the last commit is only in the store
        statements = sql.split("; ")
        commits.append(undo(empty, commits[int(sql[5:])]).id if sql.startswith("UNDO") else commit(empty, *statements))
    reports = [preview(empty, wrong)]
    with without_history():
        reports.append(preview(empty, wrong, archive))
        log.extend()
        reports.append(preview(empty, wrong, archive))
    for report in reports:
        assert {table.name: table.counts.conflicts for table in report.tables if table.conflicts} == expected
    if expected:
        assert "has taken" in str(conflicts_of(empty, wrong))
        with pytest.raises(BadRequest, match="conflict with later changes"):
            undo(empty, wrong)
    else:
        assert undo(empty, wrong).rows == 4
        assert rows_of(empty, "by_id") == ["(1,1)", "(2,2)"]


@pytest.mark.long
def test_an_update_in_an_old_archive_counts_as_a_reinsert_unless_the_operator_knows_better(
    empty: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def add_as_before(writer: dump.RowCopier, rows: list[RowVersion]) -> None:
        add(writer, [RowVersion(row.table, row.key, row.ts, row.values) for row in rows])

    add = dump.RowCopier._add
    monkeypatch.setattr(dump.RowCopier, "_add", add_as_before)
    commit(empty, *PEOPLE)
    archive = Archive(str(tmp_path / "archive"))
    _, log = start_log(empty, archive)
    wrong = commit(empty, *EMPTYING)
    commit(empty, "UPDATE people SET bio = 'new' WHERE id = 1")
    log.extend()
    with without_history():
        report = preview(empty, wrong, archive)
        assert (report.conflicts, "--assume-updates" in report.warning) == (2, True)
        with open_undo(empty, archive, wrong) as pending:
            pending.assumes_updates = True
            assert pending.apply(False, "tester").rows == 4


@pytest.mark.long
def test_a_parent_that_is_replaced_after_the_preview_stops_the_undo(empty: Cluster) -> None:
    commit(empty, *PEOPLE)
    with open_undo(empty, None, commit(empty, *EMPTYING)) as pending:
        assert not pending.preview().conflicts
        commit(empty, DELETE_ADA)
        commit(empty, ADD_BOB)
        assert pending.apply(True, "tester")[1:] == (2, 2)
    assert rows_of(empty, "by_login") == ["(2,bee)"]


def test_an_operator_needs_connect_on_the_database(ledger: Cluster) -> None:
    """The refusals of the last two transactions would name their tables."""
    statements = ("DELETE FROM entries", "DELETE FROM audit", "DROP TABLE audit")
    for transaction in [commit(ledger, sql) for sql in statements]:
        with open_undo(ledger, None, transaction) as pending:
            pending.visibility = Visibility({"other": "@other#7/"})
            with pytest.raises(Forbidden, match="may not connect"):
                pending.preview()
            assert pending.report is None


@pytest.mark.long
def test_it_works_across_columns_whose_addition_has_copied_the_table(empty: Cluster) -> None:
    commit(empty, "CREATE TABLE t (id int PRIMARY KEY, gone int, n int)")
    commit(empty, "INSERT INTO t VALUES (1, 0, 1), (2, 0, 2), (3, 0, 0)")
    wrong = commit(
        empty, "DELETE FROM t WHERE id > 1", "UPDATE t SET n = 5", "INSERT INTO t VALUES (4, 0, 4), (5, 0, 4)"
    )
    # Like a migration of Django, this has several changes and a write in one transaction.
    commit(
        empty,
        "ALTER TABLE t DROP gone, ADD kind text NOT NULL DEFAULT 'old'",
        "ALTER TABLE t ALTER kind DROP DEFAULT",
        "ALTER TABLE t ADD code int UNIQUE",
        "ALTER TABLE t ADD number serial UNIQUE",
        "UPDATE t SET code = 10 * id WHERE id <> 4",
    )
    commit(empty, "ALTER TABLE t ADD token uuid UNIQUE DEFAULT gen_random_uuid()")
    # The name `type` does not make this a conversion.
    commit(
        empty, "ALTER TABLE t ALTER n SET NOT NULL, ADD type int, ADD share int GENERATED ALWAYS AS (100 / n) STORED"
    )
    commit(empty, "UPDATE t SET number = -1 WHERE id = 4")
    deleted, renumbered, inserted = sorted(conflicts_of(empty, wrong))
    assert re.fullmatch(r"deleted \(id=3, n=0\): .* cannot be computed \(division by zero\)", deleted)
    assert renumbered.startswith("inserted (id=4, n=4): its value in the added column number may be later work")
    assert inserted == "inserted (id=5, n=4): it was changed later"
    assert undo(empty, wrong, skips=True)[1:] == (2, 3)
    shown = "(SELECT id, n, kind, code, number > 3, share FROM t WHERE token IS NOT NULL)"
    assert rows_of(empty, shown) == ["(1,1,old,10,f,100)", "(2,2,old,,t,50)", "(4,4,old,,f,25)", "(5,4,old,50,f,25)"]
    assert empty.execute("SELECT n FROM t WHERE code = 10").rows == [[1]]
    # The preview has taken no value, and the undo one for each deleted row.
    assert empty.execute("SELECT nextval('t_number_seq')").rows == [[6]]


@pytest.mark.long
@pytest.mark.parametrize(
    "change",
    [
        "INSERT INTO t SELECT generate_series(1, 5001); TRUNCATE t; ALTER TABLE t ADD new int UNIQUE",
        "ALTER TABLE t ALTER n TYPE numeric(5, 1); ALTER TABLE t ADD new int UNIQUE",
        "ALTER TABLE t ADD new int UNIQUE, ALTER n TYPE numeric(5, 2) USING 2 * n",
        "ALTER TABLE t DROP CONSTRAINT t_pkey, ADD new serial PRIMARY KEY",
        "ALTER TYPE mood RENAME VALUE 'sad' TO 'blue'",
    ],
)
def test_a_conversion_is_refused_although_it_found_no_row_to_convert(empty: Cluster, change: str) -> None:
    commit(empty, "CREATE TYPE mood AS ENUM ('sad')", "CREATE TABLE t (id int PRIMARY KEY, n numeric(5, 2), m mood)")
    commit(empty, "INSERT INTO t VALUES (1, 1.25, 'sad')")
    wrong = commit(empty, "DELETE FROM t")
    commit(empty, "ALTER TABLE t ADD first serial", *change.split(";"))
    with pytest.raises(BadRequest, match="truncated or rewritten since"):
        undo(empty, wrong)


def test_what_cannot_be_undone_is_refused(empty: Cluster) -> None:
    commit(empty, "CREATE TABLE t (id int PRIMARY KEY)")
    written = commit(empty, "INSERT INTO t VALUES (1)")
    rewritten = commit(empty, "ALTER TABLE t ALTER id TYPE text")
    advice = r"restore --before \d+ --table t --as t_before"
    with pytest.raises(BadRequest, match=f"t has been dropped, truncated or rewritten since.*{advice}"):
        undo(empty, written)
    with pytest.raises(BadRequest, match=f"has changed the schema.*{advice}"):
        undo(empty, rewritten)
    commit(empty, "CREATE SCHEMA s", "CREATE TABLE s.a (id text REFERENCES t)", "CREATE TABLE s.b (id int)")
    filled = commit(empty, "INSERT INTO t VALUES (2)", "INSERT INTO s.a VALUES (2)", "INSERT INTO s.b VALUES (2)")
    commit(empty, "CREATE MATERIALIZED VIEW m AS TABLE s.b")
    dropped = commit(empty, "DROP TABLE s.a, s.b CASCADE")
    for transaction in (filled, dropped):
        with pytest.raises(BadRequest) as refused:
            undo(empty, transaction)
        # The parent t has lost nothing, and copies would lack their triggers and grants.
        assert re.findall("--table (.*?)`", str(refused.value)) == ["s.a --as s.a", "s.b --as s.b"]
    commit(empty, "CREATE TABLE txstore_system_notes (id int PRIMARY KEY)")
    with pytest.raises(BadRequest, match="has changed no row in the tables of users"):
        undo(empty, commit(empty, "INSERT INTO txstore_system_notes VALUES (1)"))
    for command in (JUDGE_UNDO, UNDO_ROWS):
        with pytest.raises(BadRequest, match="permission denied"):
            empty.on_behalf_of(1).submit(Request([Statement(f"{command}t", [b""], is_restore=True)], TIMEOUT_MS))


def test_the_report_warns_of_the_part_in_other_databases(empty: Cluster) -> None:
    commit(empty, DECISION_CREATE, "CREATE TABLE t (id int PRIMARY KEY)")
    decision = "INSERT INTO txstore_decisions VALUES ('a', 0, 'billing', 'billing', now(), now(), 'infinity')"
    distributed = commit(empty, "INSERT INTO t VALUES (1)", decision)
    local = commit(empty, "INSERT INTO t VALUES (2)", "DELETE FROM txstore_decisions")
    assert "other PostgreSQL databases" in preview(empty, distributed).warning
    assert not preview(empty, local).warning


def test_an_overload_does_not_replace_the_built_in_function_of_a_constraint(empty: Cluster) -> None:
    commit(
        empty,
        "CREATE TABLE t (r int4range CHECK (NOT isempty(r)))",
        "INSERT INTO t VALUES ('[1,2)'), ('[3,4)')",
    )
    wrong = commit(empty, "DELETE FROM t WHERE r = '[1,2)'")
    commit(empty, "CREATE FUNCTION isempty(int4range) RETURNS bool RETURN true")
    # A worker loads a function only when it is needed, so a default makes the table need it.
    commit(empty, "ALTER TABLE t ADD n bool")
    commit(empty, "ALTER TABLE t ALTER n SET DEFAULT isempty(int4range(1, 2))")
    assert not conflicts_of(empty, wrong)


@pytest.mark.long
def test_an_orphan_under_a_key_that_is_not_valid_gets_its_unique_value_back(empty: Cluster) -> None:
    commit(empty, "CREATE TABLE u (id int PRIMARY KEY)", "CREATE TABLE t (id int PRIMARY KEY, n int UNIQUE, u int)")
    commit(empty, "INSERT INTO t VALUES (1, 1, 5), (2, 2, 5)")
    commit(empty, "ALTER TABLE t ADD FOREIGN KEY (u) REFERENCES u NOT VALID")
    wrong = commit(empty, "DELETE FROM t WHERE id = 2", "UPDATE t SET n = 3")
    assert undo(empty, wrong, skips=True)[1:] == (1, 1)  # the deleted orphan must not come back
    assert rows_of(empty, "t") == ["(1,1,5)"]


def test_a_check_that_reads_tables_is_refused_with_the_way_out(empty: Cluster) -> None:
    commit(
        empty,
        "CREATE TABLE u (id int PRIMARY KEY)",
        "CREATE FUNCTION is_free(n int) RETURNS bool LANGUAGE plpgsql AS 'BEGIN RETURN n NOT IN (TABLE u); END'",
        "CREATE TABLE t (id int PRIMARY KEY CONSTRAINT free CHECK (is_free(id)))",
    )
    commit(empty, "INSERT INTO t VALUES (1)")
    wrong = commit(empty, "DELETE FROM t")
    with pytest.raises(NotSupported, match="drop that CHECK"):
        undo(empty, wrong)
    commit(empty, "ALTER TABLE t DROP CONSTRAINT free")
    assert undo(empty, wrong).rows == 1


# Each case has the tables, the wrong transaction, later work, and the reason of each conflict. Only `t` is compared:
# after skipping the conflicts, it must have the rows that the last item lists.
CONFLICTS = {
    "exclusion": (
        [
            "CREATE TABLE t (id int PRIMARY KEY, during int4range, EXCLUDE USING gist (during WITH &&))",
            "INSERT INTO t VALUES (1, '[1,3)'), (2, '[3,5)'), (3, '[10,12)')",
        ],
        ["DELETE FROM t WHERE id > 1", "UPDATE t SET during = '[1,5)'"],
        ["INSERT INTO t VALUES (4, '[11,20)')"],
        ["conflict with another row"],
        ['(1,"[1,3)")', '(2,"[3,5)")', '(4,"[11,20)")'],
    ),
    "rules that were added later": (
        [
            "CREATE DOMAIN small AS int",
            "CREATE TABLE t (a int, b int, c small)",
            "INSERT INTO t VALUES (-1, 1, 1), (1, NULL, 1), (1, 1, 100), (2, 2, 2), (2, 2, 2)",
        ],
        ["DELETE FROM t"],
        ["ALTER TABLE t ADD CHECK (a > 0), ALTER b SET NOT NULL", "ALTER DOMAIN small ADD CHECK (VALUE < 10)"],
        ["the constraint t_a_check", "NOT NULL of the column b", "the type of the column c"],
        ["(2,2,2)", "(2,2,2)"],
    ),
    "a MATCH FULL that was added later": (
        [
            "CREATE TABLE u (a int, b int, PRIMARY KEY (a, b))",
            "CREATE TABLE t (id int PRIMARY KEY, a int, b int)",
            "INSERT INTO t VALUES (1, 1, NULL), (2, NULL, NULL)",
        ],
        ["DELETE FROM t"],
        ["ALTER TABLE t ADD FOREIGN KEY (a, b) REFERENCES u MATCH FULL"],
        ["MATCH FULL of the foreign key t_a_b_fkey"],
        ["(2,,)"],
    ),
    "hashed and computed keys": (
        [
            "CREATE TABLE t (id jsonb PRIMARY KEY, mail text)",
            "CREATE UNIQUE INDEX ON t (lower(mail)) WHERE mail <> ''",
            "INSERT INTO t VALUES ('1.0', 'a'), ('2', 'B'), ('3', ''), ('4', 'c')",
        ],
        ["DELETE FROM t"],
        ["INSERT INTO t VALUES ('1', 'x'), ('9', 'b'), ('8', '')"],
        ["conflict with another row", "another row has its old value"],
        ["(1,x)", '(3,"")', "(4,c)", '(8,"")', "(9,b)"],
    ),
    "a cycle of foreign keys": (
        [
            "CREATE TABLE t (id int PRIMARY KEY, other text)",
            "CREATE TABLE u (id int PRIMARY KEY, name text UNIQUE, t int REFERENCES t)",
            "ALTER TABLE t ADD FOREIGN KEY (other) REFERENCES u (name)",
            "WITH u AS (INSERT INTO u VALUES (1, 'a', 1), (2, 'b', 2)) INSERT INTO t VALUES (1, 'a'), (2, 'b')",
        ],
        ["WITH u AS (DELETE FROM u) DELETE FROM t"],
        ["INSERT INTO u VALUES (2, 'z')"],
        ["a later row has its key", "the row of u that it referred to would be missing"],
        ["(1,a)"],
    ),
    "a copy of a table without a key": (
        ["CREATE TABLE t (n int)", "INSERT INTO t VALUES (1), (1), (2)"],
        ["DELETE FROM t WHERE n = 1", "UPDATE t SET n = 3"],
        ["ALTER TABLE t ADD new int GENERATED ALWAYS AS IDENTITY, ADD one int DEFAULT 1 + floor(random())"],
        ["has no usable primary key"],
        ["(1,2,1)", "(1,3,1)", "(3,1,1)"],
    ),
    "an added column whose default is gone": (
        ["CREATE TABLE t (id int PRIMARY KEY, n int)", "INSERT INTO t VALUES (1, 1), (2, 2)"],
        ["DELETE FROM t WHERE id = 1", "UPDATE t SET n = 3"],
        ["ALTER TABLE t ADD new int DEFAULT floor(random())", "ALTER TABLE t ALTER new DROP DEFAULT"],
        ["whose original default is gone"],
        ["(2,2,0)"],
    ),
    "an added volatile column that was changed later": (
        ["CREATE TABLE t (id int PRIMARY KEY, n int)", "INSERT INTO t VALUES (1, 1)"],
        ["UPDATE t SET n = 3", "INSERT INTO t VALUES (2, 2)"],
        ["ALTER TABLE t ADD new int DEFAULT floor(random())", "UPDATE t SET new = 7"],
        ["the added column new may be later work"],
        ["(1,1,7)", "(2,2,7)"],
    ),
    "an added column with the default of a domain": (
        ["CREATE TABLE t (id int PRIMARY KEY, n int)", "INSERT INTO t VALUES (1, 1), (2, 2)"],
        ["DELETE FROM t WHERE id = 1", "UPDATE t SET n = 3"],
        ["CREATE DOMAIN positive AS int DEFAULT 4 CHECK (VALUE > 0)", "ALTER TABLE t ADD new positive"],
        ["whose original default is gone or unknown"],
        ["(2,2,4)"],
    ),
    "an added column whose value is taken": (
        ["CREATE TABLE t (id int PRIMARY KEY, n int)", "INSERT INTO t VALUES (1, 1), (2, 2), (3, 3)"],
        ["DELETE FROM t WHERE id < 3"],
        ["UPDATE t SET n = 1", "ALTER TABLE t ADD j jsonb GENERATED ALWAYS AS (n::text::jsonb) STORED UNIQUE"],
        ["conflict with another row"],
        ["(2,2,2)", "(3,1,1)"],
    ),
    "an added column whose sequence has ended": (
        ["CREATE TABLE t (id int PRIMARY KEY, n int)", "INSERT INTO t VALUES (1, 1), (2, 2)"],
        ["DELETE FROM t WHERE id = 1", "UPDATE t SET n = 0"],
        ["ALTER TABLE t ADD new int GENERATED ALWAYS AS IDENTITY (START 2 MAXVALUE 2)"],
        ["has no value left"],
        ["(2,2,2)"],
    ),
    "values of all kinds": (
        [
            """CREATE TABLE t (id float8, flag bool, at timestamptz, r real UNIQUE, bytes bytea, n numeric, tags text[],
                half float8 GENERATED ALWAYS AS (id / 2) VIRTUAL, PRIMARY KEY (id, flag), CHECK (n::text <> 'x'))""",
            r"""INSERT INTO t VALUES (0, true, 'infinity', 'NaN', '\x00', 1.50, '{NULL}'),
                ('NaN', false, NULL, 0.1, '', 'NaN', '{}'), (1, false, NULL, 0, NULL, 1.0, NULL)""",
        ],
        ["UPDATE t SET r = r + 1, n = n + 1, bytes = bytes || 'a'"],
        ["UPDATE t SET n = 2.00 WHERE id = 1"],
        ["it was changed later"],
        [r'(0,t,infinity,NaN,"\\x00",1.50,{NULL},0)', "(1,f,,1,,2.00,,0.5)", r'(NaN,f,,0.1,"\\x",NaN,{},NaN)'],
    ),
}


@pytest.mark.parametrize(
    "case",
    [name if number == 0 else pytest.param(name, marks=pytest.mark.long) for number, name in enumerate(CONFLICTS)],
)
def test_constraints_hold(empty: Cluster, case: str) -> None:
    tables, mistake, later_work, reasons, expected = CONFLICTS[case]
    commit(empty, *tables)
    wrong = commit(empty, *mistake)
    commit(empty, *later_work)
    conflicts = conflicts_of(empty, wrong)
    assert [sum(reason in conflict for conflict in conflicts) for reason in reasons] == [1] * len(reasons), conflicts
    assert undo(empty, wrong, skips=True).skipped == len(reasons)
    assert rows_of(empty, "t") == expected


@pytest.mark.long
@pytest.mark.parametrize("constraint", ["UNIQUE (v)", "UNIQUE (v) DEFERRABLE", "UNIQUE (j)", "EXCLUDE (v WITH =)"])
def test_duplicates_from_before_a_constraint_do_not_come_back(empty: Cluster, constraint: str) -> None:
    commit(
        empty, "CREATE TABLE t (id int PRIMARY KEY, v int, j jsonb)", "INSERT INTO t VALUES (1, 1, '1'), (2, 1, '1')"
    )
    wrong = commit(empty, "DELETE FROM t")
    commit(empty, f"ALTER TABLE t ADD {constraint}")
    with pytest.raises((BadRequest, ConstraintViolation), match=r"conflict|rewritten"):
        undo(empty, wrong)
    assert rows_of(empty, "t") == []


@pytest.mark.long
@pytest.mark.parametrize("column", ["int DEFAULT 2 CHECK (new > 0)", "int NOT NULL DEFAULT 2 REFERENCES u"])
def test_a_column_that_was_added_to_the_emptied_table_gets_its_value(empty: Cluster, column: str) -> None:
    commit(empty, "CREATE TABLE u (id int PRIMARY KEY)", "INSERT INTO u VALUES (2)")
    commit(empty, "CREATE TABLE t (id int PRIMARY KEY)", "INSERT INTO t VALUES (1)")
    wrong = commit(empty, "DELETE FROM t")
    commit(empty, f"ALTER TABLE t ADD new {column}")
    undo(empty, wrong)
    assert rows_of(empty, "t") == ["(1,2)"]


@pytest.mark.long
def test_an_added_default_runs_as_the_owner_and_cannot_hide_a_sequence(empty: Cluster) -> None:
    commit(empty, "CREATE SEQUENCE s", "CREATE TABLE t (id int PRIMARY KEY)", "INSERT INTO t VALUES (1), (2)")
    commit(empty, "CREATE FUNCTION who() RETURNS text LANGUAGE plpgsql AS 'BEGIN RETURN current_user; END'")
    first = commit(empty, "DELETE FROM t WHERE id = 1")
    second = commit(empty, "DELETE FROM t")
    commit(empty, "ALTER TABLE t ADD who text DEFAULT who()")
    undo(empty, first)
    assert empty.execute("SELECT who = tableowner FROM t, pg_tables WHERE tablename = 't'").rows == [[True]]
    commit(empty, "DELETE FROM t")
    commit(empty, "ALTER TABLE t ADD code text DEFAULT 'n' || nextval('s')")
    (conflict,) = conflicts_of(empty, second)
    assert "uses a sequence within an expression" in conflict


@pytest.mark.long
def test_another_database_a_feed_and_the_undo_of_an_undo(empty: Cluster) -> None:
    empty.execute("CREATE DATABASE shop", timeout=TIMEOUT_S)
    shop = empty.in_database("shop")
    commit(shop, "CREATE SCHEMA s", 'CREATE TABLE s."T t" (id int PRIMARY KEY, v int UNIQUE)')
    commit(shop, 'INSERT INTO s."T t" VALUES (1, 1), (2, 2)')
    swap = ['UPDATE s."T t" SET v = -v', 'UPDATE s."T t" SET v = 3 + v']
    wrong = commit(shop, *swap)
    position = shop.changes("s.T t").position
    undone = undo(empty, wrong)
    assert rows_of(shop, 's."T t"') == ["(1,1)", "(2,2)"]
    changes = shop.changes("s.T t", position).changes
    assert sorted((change.before["v"], change.after["v"]) for change in changes) == [(1, 2), (2, 1)]
    undo(empty, undone.id)
    assert rows_of(shop, 's."T t"') == ["(1,2)", "(2,1)"]


# -- random histories

RANDOM_STATEMENTS = (
    "INSERT INTO accounts VALUES ({a}, 'n{b}', 1, (SELECT max(id) FROM accounts WHERE id < {c}))",
    "INSERT INTO accounts VALUES ({a}, NULL, 1, {a})",
    "INSERT INTO entries (account, amount) SELECT id, {b} FROM accounts WHERE id IN ({a}, {c})",
    "UPDATE accounts SET balance = {b} WHERE id % 3 = {a} % 3",
    "UPDATE accounts SET id = {b} WHERE id = {a}",
    "UPDATE accounts SET name = 'n{b}' WHERE id = {a}",
    "UPDATE accounts SET parent = {b} WHERE id = {a}",
    # These three swap two unique values.
    "UPDATE accounts SET name = 'x' WHERE name = 'n{a}'; UPDATE accounts SET name = 'n{a}' WHERE name = 'n{b}';"
    " UPDATE accounts SET name = 'n{b}' WHERE name = 'x'",
    "UPDATE entries SET account = {b} WHERE account = {a}",
    "DELETE FROM accounts WHERE id IN ({a}, {b})",
    "DELETE FROM accounts WHERE id = {a}; INSERT INTO accounts VALUES ({a}, 'n{a}', 1, NULL)",
    "DELETE FROM entries WHERE id % 5 = {a} % 5",
)
CODE_STATEMENT = "UPDATE accounts SET code = {b} WHERE id IN (SELECT min(id) FROM accounts WHERE id >= {a})"
# The history adds these columns to `accounts`, in this order. All but `kind` copy the table.
ADDED_COLUMNS = (
    "code int UNIQUE",
    "kind text DEFAULT 'old'",
    "triple int GENERATED ALWAYS AS (3 * balance) STORED",
    "number int GENERATED ALWAYS AS IDENTITY UNIQUE",
    "token uuid UNIQUE DEFAULT gen_random_uuid()",
)
ID, NAME, BALANCE, PARENT, CODE, KIND, TRIPLE, NUMBER, TOKEN = range(9)  # the positions in `accounts`


def with_added_columns(old: tuple[Any, ...], present: tuple[Any, ...] | None, width: int) -> tuple[Any, ...]:
    """Returns the old version of an account as an undo writes it, when the table has `width` columns."""
    values = {CODE: None, KIND: "old", NUMBER: ANY, TOKEN: ANY} if present is None else dict(enumerate(present))
    values[TRIPLE] = 3 * old[BALANCE]
    return (*old, *[values[at] for at in range(len(old), width)])


class Commit(NamedTuple):
    """Has the state after a commit, the number of the commit that it has undone, and its reinserted keys."""

    state: State
    undone: int | None = None
    reinserted: frozenset[tuple[Any, ...]] = frozenset()


def run_script(client: Cluster, script: str, before: State) -> tuple[str, Commit]:
    """Commits the statements, and returns the transaction's id and its effect."""
    removed: set[tuple[Any, ...]] = set()
    with client.transaction(TIMEOUT_S) as txn:
        for sql in script.split(";"):
            txn.execute(sql)
            kept = {(table, *row[KEYS[table]]) for table in KEYS for row in txn.execute(f"SELECT * FROM {table}").rows}
            removed |= before.keys() - kept
    state = state_of(client)
    return txn.id, Commit(state, None, frozenset(removed & state.keys()))


def replaced_keys(
    commits: list[Commit],
    first: int,
    ignored: Set[tuple[Any, ...]] = frozenset(),
    part: Callable[..., object] = lambda key, row: None,
) -> set[tuple[Any, ...]]:
    """Returns the keys whose rows have come or gone from the commit number `first` on, unless that was undone.

    The first commit's reinserts of the `ignored` keys do not count. A change of a row's `part` does.
    """
    replaced_by: dict[tuple[Any, ...], int] = {}
    for number in range(first, len(commits)):
        state, undone, reinserted = commits[number]
        if number == first:
            reinserted -= ignored
        old, new = ({(key, part(key, row)) for key, row in each.items()} for each in (commits[number - 1].state, state))
        for key in {key for key, _ in old ^ new} | reinserted:
            if replaced_by.setdefault(key, number) == undone:
                del replaced_by[key]
    return set(replaced_by)


def model_undo(commits: list[Commit], number: int, present: State, width: int) -> tuple[Commit, int, int]:
    """Returns the commit of an undo that skips its conflicts, and the numbers of undone and of skipped rows.

    It tries the whole undo, leaves out the rows that have broken a constraint, and tries again. `width` is the
    present number of columns in `accounts`.
    """
    before, after = commits[number - 1][0], commits[number][0]
    replaced_rows = replaced_keys(commits, number + 1)
    changed = {key for key in before.keys() | after.keys() if before.get(key) != after.get(key)}
    reinserted = commits[number].reinserted
    new_parents = replaced_keys(commits, number, reinserted - changed) & present.keys()

    def parent_of(key: tuple[Any, ...], row: tuple[Any, ...] | None) -> tuple[Any, ...] | None:
        position = {"accounts": PARENT, "entries": 0}.get(key[0])
        account = None if row is None or position is None else row[position]
        return None if account is None else ("accounts", account)

    def unique_values(key: tuple[Any, ...], row: tuple[Any, ...] | None) -> set[tuple[int, Any]]:
        values = enumerate(row if row and key[0] == "accounts" else ())
        unique = [(at, value) for at, value in values if at in (NAME, CODE, NUMBER, TOKEN)]
        return {(at, value) for at, value in unique if value is not None and value is not ANY}

    def is_unchanged(key: tuple[Any, ...]) -> bool:
        if key in present and key in after:
            is_inserted_account = key[0] == "accounts" and key not in before
            expected = with_added_columns(after[key], None, width) if is_inserted_account else after[key]
            is_comparable = all(value is not ANY for value in expected)
            return is_comparable and key not in replaced_rows and present[key][: len(expected)] == expected
        return key not in present and key not in after

    before_today = {
        key: with_added_columns(row, present.get(key), width) if key[0] == "accounts" else row
        for key, row in before.items()
    }

    undone = {key for key in changed if is_unchanged(key)}
    new_children = replaced_keys(commits, number, reinserted - changed, parent_of)
    while True:
        final = {key: row for key, row in present.items() if key not in undone}
        final |= {key: before_today[key] for key in undone if key in before}
        holders = Counter(value for key, row in final.items() for value in unique_values(key, row))
        blamed = set()
        for key, row in final.items():
            gained = unique_values(key, row) - unique_values(key, present.get(key))
            parent = parent_of(key, row)
            if any(holders[value] > 1 for value in gained):
                blamed.add(key)
            stays = parent == parent_of(key, present.get(key)) and key not in reinserted & undone
            if parent is not None and parent not in final:
                blamed.add(parent if stays else key)
            elif parent is not None and parent in reinserted & undone:
                blamed |= {parent} if stays and key in new_children else set()
            elif parent in new_parents and not stays:
                blamed.add(key)
        if not blamed:
            return Commit(final, number, reinserted & undone), len(undone), len(changed - undone)
        assert blamed <= undone
        undone -= blamed


@pytest.mark.long
@pytest.mark.fuzz
def test_random_histories_agree_with_a_model(
    ledger: Cluster, seed: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    rounds = 60
    rng = random.Random(seed)
    monkeypatch.setattr(worksheet, "BATCH_ROWS", 3)  # so the rows of a constraint are in different statements
    archive = Archive(str(tmp_path / "archive"))
    _, log = start_log(ledger, archive)
    history: list[tuple[str, int]] = []  # the transactions that may be undone, with their places in `commits`
    present = state_of(ledger)
    commits = [Commit(present)]
    added = 0
    for round in range(rounds):
        statements = [*RANDOM_STATEMENTS, CODE_STATEMENT, CODE_STATEMENT] if added else RANDOM_STATEMENTS
        while len(history) < 4:
            numbers = dict(zip("abc", rng.sample(range(1, 9), 3), strict=True))
            script = ";".join(rng.sample(statements, rng.randint(1, 3))).format(**numbers)
            with suppress(ConstraintViolation):
                transaction, effect = run_script(ledger, script, present)
                if effect.state != present:
                    history.append((transaction, len(commits)))
                commits.append(effect)
                present = effect.state
        if round % (rounds // len(ADDED_COLUMNS)) == 0:
            commit(ledger, f"ALTER TABLE accounts ADD {ADDED_COLUMNS[added]}")
            added += 1
            present = state_of(ledger)
            commits.append(Commit(present))
        transaction, number = history.pop(rng.randrange(len(history)))
        expected, undone_rows, skipped_rows = model_undo(commits, number, present, CODE + added)
        is_archived = rng.random() < 0.3
        if is_archived:
            log.extend()
        with without_history() if is_archived else nullcontext(), open_undo(ledger, archive, transaction) as pending:
            if skipped_rows:
                with pytest.raises(BadRequest, match="conflict with later changes"):
                    pending.apply(not undone_rows, "tester")
                assert state_of(ledger) == present
            if undone_rows:
                assert pending.apply(bool(skipped_rows), "tester")[1:] == (undone_rows, skipped_rows)
        present = state_of(ledger)
        assert present == expected.state
        commits.append(expected._replace(state=present))
        by_index = ledger.query("SELECT id FROM accounts WHERE name IN ('n1', 'n2', 'n3', 'n4') ORDER BY id")
        named = [key[1] for key, row in present.items() if key[0] == "accounts" and row[1] in ("n1", "n2", "n3", "n4")]
        assert [id for (id,) in by_index] == sorted(named)
        accounts = [row for key, row in present.items() if key[0] == "accounts"]
        for at, column in list(enumerate(ADDED_COLUMNS, CODE))[:added]:
            if "UNIQUE" in column:
                holders = [row for row in accounts if row[at] is not None or at != CODE]
                query = f"SELECT id FROM accounts WHERE {column.split()[0]} = ANY($1) ORDER BY id"
                assert len({row[at] for row in holders}) == len(holders)
                by_index = ledger.query(query, [[row[at] for row in holders]])
                assert [id for (id,) in by_index] == sorted(row[ID] for row in holders)


# -- time and size


@pytest.mark.long
def test_the_archive_serves_when_the_store_has_forgotten_rows_and_id(tmp_path: Path) -> None:
    # Each preview below renews its hold on the snapshot, so that must end by its age.
    constants = dict.fromkeys(("history_kept_ms", "txn_age_max_ms", "outcomes_kept_ms", "snapshot_age_max_ms"), 10_000)
    shape = {"nodes": 1, "shards": 2, "replicas": 1, "constants": constants}
    with running_cluster(tmp_path / "node", **shape) as node, node.client() as client:
        commit(client, *LEDGER)
        archive = Archive(str(tmp_path / "archive"))
        _, log = start_log(client, archive)
        before = state_of(client)
        wrong = commit(client, "DELETE FROM accounts")
        ts = str(client.txn_status(wrong).commit_ts)

        def is_forgotten() -> bool:
            log.extend()
            client.execute("UPDATE audit SET line = line")  # an idle shard forgets nothing
            try:
                return not preview(client, ts)
            except SnapshotTooOld:
                pass
            except BadRequest as error:  # the history may also end in the middle of the preview
                if not isinstance(error.__cause__, SnapshotTooOld):
                    raise
            return client.txn_status(wrong).state == "expired"

        eventually(is_forgotten)
        undo(client, wrong, archive=archive)
        assert state_of(client) == before
        with pytest.raises(BadRequest, match="has already undone it"):
            undo(client, ts, archive=archive)


@pytest.mark.long
def test_the_undo_outlasts_the_death_of_its_node(local_cluster: LocalCluster, ledger: Cluster) -> None:
    before = state_of(ledger)
    wrong = commit(ledger, "DELETE FROM accounts")
    steps = ["undoing", "committing"]

    def kill_once(step: str, rows: int) -> None:
        if step in steps:
            steps.remove(step)
            local_cluster.wait_ready()
            local_cluster.kill(local_cluster.leader_of("s1"))

    with open_undo(ledger, None, wrong, kill_once) as pending:
        for _ in range(len(steps) + 1):  # as the command tells the operator, it is repeated after a failure
            with suppress(StoreError):
                pending.apply(False, "tester")
    assert (steps, state_of(ledger)) == ([], before)


@pytest.mark.long
def test_one_later_child_is_found_among_many_pages_of_children(tmp_path: Path) -> None:
    with running_cluster(tmp_path / "node", nodes=1, shards=2, replicas=1) as node, node.client() as client:
        commit(client, "CREATE TABLE u (id int PRIMARY KEY)", "CREATE TABLE t (id int PRIMARY KEY, u int REFERENCES u)")
        children = "INSERT INTO t SELECT n, 1 FROM generate_series(1, 11000) AS n"
        wrong = commit(client, "INSERT INTO u VALUES (1)", children)
        for sql in ("SELECT 1", "CREATE INDEX ON t (u)"):
            commit(client, sql)
            assert not conflicts_of(client, wrong)
            later = commit(client, "INSERT INTO t VALUES (20000, 1)")
            assert len(conflicts_of(client, wrong)) == 1
            undo(client, later)
        assert undo(client, wrong).rows == 11_001
        assert rows_of(client, "t") == rows_of(client, "u") == []


@pytest.mark.alone
def test_a_million_rows(tmp_path: Path) -> None:
    count = int(os.environ.get("UNDO_ROWS", 1_000_000))
    checksum = "SELECT count(*), sum(id), sum(account), sum(length(note)) FROM entries"
    with running_cluster(tmp_path / "node", nodes=1, shards=2, replicas=1) as node, node.client() as client:
        commit(
            client,
            "CREATE TABLE accounts (id int PRIMARY KEY)",
            "CREATE TABLE entries (id int PRIMARY KEY, account int REFERENCES accounts, note text)",
            "INSERT INTO accounts SELECT generate_series(0, 999)",
        )
        hour = 3_600
        commit(client, f"INSERT INTO entries SELECT n, n % 1000, n FROM generate_series(1, {count}) AS n", timeout=hour)
        before = client.query(checksum, timeout=hour)[:]
        wrong = commit(client, "DELETE FROM entries", "DELETE FROM accounts", timeout=hour)
        WebServer(node).prepare()
        environment = {**os.environ, "TXSTORE_HOME": str(node.directory)}
        start = time.monotonic()
        command = subprocess.Popen([sys.executable, str(ROOT / "manage.py"), "undo", wrong, "--yes"], env=environment)
        # The peak is sampled, because the one that `wait4` reports includes the memory of this process at the fork.
        peak_kb = 0
        while command.poll() is None:
            with suppress(IndexError):  # a process that has just ended reports no memory
                peak_kb = peak_rss_kb(command.pid)
            time.sleep(0.05)
        print(f"Undid {count:,} rows in {time.monotonic() - start:.0f} s, with {peak_kb >> 10} MiB.")
        assert (command.returncode, client.query(checksum, timeout=hour)[:]) == (0, before)
        assert 0 < peak_kb < 250 << 10
